//! Services that run while a cache is open, such as the metrics server. The engine stops them when it is closed or
//! dropped, and knows nothing else about them.

use std::sync::Arc;

use crate::system::lock::{Mutex, RawLock, raw};

/// A service that stops with the cache. It must not keep the engine alive.
pub trait Service: Send + Sync {
    /// Stops it, and waits for that. It may be called twice, and from the service's own thread.
    fn stop(&self);

    /// Whether it has stopped by itself.
    fn has_stopped(&self) -> bool;
}

/// The services of one cache.
#[derive(Default)]
pub struct Services(Mutex<Vec<Arc<dyn Service>>>);

impl Services {
    /// Adds a service, and drops those that have stopped by themselves.
    pub(super) fn add(&self, service: Arc<dyn Service>) {
        let mut services = self.0.lock();
        services.retain(|service| !service.has_stopped());
        services.push(service);
    }

    /// Stops all services. The lock is not held, because each may take a while.
    pub fn stop(&self) {
        let services = std::mem::take(&mut *self.0.lock());
        for service in &services {
            service.stop();
        }
    }

    /// The lock that `fork` must hold.
    pub fn locks(&self, visit: &mut dyn FnMut(&RawLock)) {
        visit(raw(&self.0));
    }

    /// Abandons the services in a forked child: they and their resources belong to the parent.
    pub fn in_child(&self) {
        std::mem::forget(std::mem::take(&mut *self.0.lock()));
    }
}
