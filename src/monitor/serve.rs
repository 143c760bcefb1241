//! The monitoring server: read-only HTTP/1.1 on one thread of its own, with one task per connection. When it or the
//! cache is closed, it accepts no new connection, answers the requests in progress, and the thread ends.
//!
//! Invariant: it needs no GIL, logs nothing, and survives any request. With [`Access::Local`], it accepts only its own
//! machine's names, which prevents DNS rebinding. It holds the cache only during a response, so a served cache can be
//! dropped.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{sleep, sleep_until, timeout};

use super::connection_limit::{ConnectionLimiter, ConnectionSlot};
use super::in_memory::MemoryStream;
use super::routes::{Router, Routes};
use super::{Info, Values};
use dcc_core::observe::Observe;
use dcc_core::observe::services::Service;
use dcc_core::system::channel::channel;
use dcc_core::system::close_on_fork::CloseOnFork;
use dcc_core::system::lock::Mutex;
use dcc_core::system::signals::{join, spawn};

/// The limit on concurrent connections. One more evicts the connection that has been idle longest.
const CONNECTIONS_MAX: usize = 64;

/// A request's line and headers, together: room for most of a key of 64 KiB.
const HEADER_BYTES_MAX: usize = 96 * 1024;

/// A client must send its request headers within this time, or is disconnected. That also applies after a response.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// A client must read its response and send the next request within this time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The grace period for requests in progress when the server stops.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);

/// Who may read what.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Every route, for this machine's own names in the Host header.
    Local,
    /// Every route, for any Host header.
    Remote,
    /// `/metrics` and `/healthz`, which show no keys, for any Host header.
    MetricsOnly,
}

/// A server of one cache.
pub struct Server {
    address: SocketAddr,
    /// Dropping it ends the thread.
    running: Mutex<Option<(watch::Sender<()>, JoinHandle<()>)>>,
    is_stopped: Arc<AtomicBool>,
}

impl Server {
    /// Where it listens.
    pub const fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Service for Server {
    fn stop(&self) {
        let running = self.running.lock().take();
        if let Some((stop_sender, thread)) = running {
            drop(stop_sender);
            join(thread);
        }
    }

    fn has_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }
}

/// Serves a cache from a new thread, until the cache is closed or dropped. With `allows_any_host`, every Host header is
/// accepted; otherwise only this machine's names.
///
/// # Errors
/// If the address cannot be bound, or the thread cannot be started.
pub fn serve(
    engine: &Arc<dyn Observe>,
    values: Values,
    addresses: &[SocketAddr],
    allows_any_host: bool,
) -> io::Result<Arc<Server>> {
    let access = if allows_any_host { Access::Remote } else { Access::Local };
    serve_with(engine, values, None, addresses, access)
}

/// Serves like [`serve`], with `dcc_cache_info` and any kind of access.
///
/// # Errors
/// Those of [`serve`].
pub fn serve_with(
    engine: &Arc<dyn Observe>,
    values: Values,
    info: Option<Info>,
    addresses: &[SocketAddr],
    access: Access,
) -> io::Result<Arc<Server>> {
    let listener = CloseOnFork::new(TcpListener::bind(addresses)?);
    let address = listener.local_addr()?;

    let mut router = Router::new(engine, values, (access == Access::Local).then(|| address.ip()));
    router.info = info;
    router.is_metrics_only = access == Access::MetricsOnly;

    let server = start(listener, router)?;
    engine.attach(Arc::clone(&server) as Arc<dyn Service>);
    Ok(server)
}

/// Starts the server's thread.
pub(super) fn start(listener: CloseOnFork<TcpListener>, router: impl Routes) -> io::Result<Arc<Server>> {
    listener.set_nonblocking(true)?;
    let address = listener.local_addr()?;

    let (stop_sender, stop_signal) = watch::channel(());
    let is_stopped = Arc::new(AtomicBool::new(false));
    let (report_failure, failure) = channel();
    let run = {
        let is_stopped = Arc::clone(&is_stopped);
        move || {
            // The runtime needs thread-locals, which an exiting caller no longer has.
            let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => runtime,
                Err(error) => return report_failure.send(error),
            };
            drop(report_failure);

            LocalSet::new().block_on(&runtime, accept(listener, Rc::new(router), stop_signal));
            // Do not wait for gauges that are being computed.
            runtime.shutdown_background();
            is_stopped.store(true, Ordering::Relaxed);
        }
    };

    let thread = spawn("cache-server", run)?;
    if let Some(error) = failure.recv() {
        join(thread);
        return Err(error);
    }

    Ok(Arc::new(Server {
        address,
        running: Mutex::new(Some((stop_sender, thread))),
        is_stopped,
    }))
}

/// Accepts connections until the server stops.
async fn accept(listener: CloseOnFork<TcpListener>, router: Rc<impl Routes>, stop_signal: watch::Receiver<()>) {
    let Ok(listener) = listener.try_convert(tokio::net::TcpListener::from_std) else {
        return;
    };
    let limiter = Rc::new(ConnectionLimiter::new(CONNECTIONS_MAX));
    let mut connections = JoinSet::new();

    let accepting = async {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    let stream = CloseOnFork::new(stream);
                    let slot = limiter.acquire();
                    let limiter = Rc::clone(&limiter);
                    let connection =
                        serve_connection(stream, Rc::clone(&router), Rc::clone(&slot), stop_signal.clone());

                    connections.spawn_local(async move {
                        connection.await;
                        limiter.release(&slot);
                    });
                }
                // The client is gone, or file descriptors have run out: free one.
                Err(_) => {
                    limiter.evict_idle_connection();
                    sleep(Duration::from_millis(50)).await;
                }
            }

            // Collect the finished tasks.
            while connections.try_join_next().is_some() {}
            // Answer a request that has already arrived before the next accept, so that a burst does not evict itself.
            tokio::task::yield_now().await;
        }
    };

    let mut stop = stop_signal.clone();
    tokio::select! {
        () = accepting => {}
        // The sender sends no value: it is dropped.
        _ = stop.changed() => {}
    }
    drop(listener);

    // Connections that are not finished by then are closed.
    let _ = timeout(SHUTDOWN_GRACE, async {
        while connections.join_next().await.is_some() {}
    })
    .await;
}

/// Serves one connection until it ends.
async fn serve_connection(
    mut stream: CloseOnFork<TcpStream>,
    router: Rc<impl Routes>,
    slot: Rc<ConnectionSlot>,
    mut stop_signal: watch::Receiver<()>,
) {
    let request_slot = Rc::clone(&slot);
    let service = service_fn(move |request| {
        let router = Rc::clone(&router);
        let slot = Rc::clone(&request_slot);
        async move {
            slot.record_request();
            let response = router.respond(&request).await;
            slot.record_response();
            Ok::<_, Infallible>(response)
        }
    });

    let mut connection = pin!(http().serve_connection(TokioIo::new(&mut *stream), service));
    let mut is_stopping = false;
    loop {
        tokio::select! {
            // A client's protocol error is ignored.
            _ = connection.as_mut() => return,
            _ = stop_signal.changed(), if !is_stopping => {
                is_stopping = true;
                connection.as_mut().graceful_shutdown();
            }
            () = slot.evicted() => return,
            () = sleep_until(slot.last_active() + RESPONSE_TIMEOUT) => {
                if slot.last_active().elapsed() >= RESPONSE_TIMEOUT {
                    return;
                }
            }
        }
    }
}

/// The HTTP settings.
fn http() -> http1::Builder {
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(HEADER_BYTES_MAX);
    http
}

/// The responses to a client that sends these bytes and then closes its side. `listening_at`: `None` accepts every Host
/// header. It uses no socket, and is for tests and fuzzing.
///
/// # Errors
/// If no runtime can be created.
pub fn serve_in_memory(
    engine: &Arc<dyn Observe>,
    values: Values,
    listening_at: Option<IpAddr>,
    requests: &[u8],
) -> io::Result<Vec<u8>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let router = &Router::new(engine, values, listening_at);
    let service = service_fn(|request| async move { Ok::<_, Infallible>(router.respond(&request).await) });

    let mut responses = Vec::new();
    let stream = MemoryStream {
        requests,
        responses: &mut responses,
    };
    // A client's protocol error is ignored.
    let _ = runtime.block_on(http().half_close(true).serve_connection(stream, service));

    runtime.shutdown_background();
    Ok(responses)
}
