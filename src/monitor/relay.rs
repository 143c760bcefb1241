//! The server of `serve.rs`, with its limits on clients, for routes that the caller's threads answer. Used by the commands.
//!
//! Invariant: a response is made after its request has arrived. Requests that wait together share one.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::Arc;

use hyper::body::Incoming;
use hyper::header::{HeaderName, HeaderValue};
use hyper::{Request, StatusCode};
use tokio::sync::watch;

use super::routes::{HttpResponse, Routes, refusal, route, text};
use super::serve::{Server, start};
use dcc_core::system::channel::{Receiver, Sender, channel};
use dcc_core::system::close_on_fork::CloseOnFork;
use dcc_core::system::lock::Mutex;

/// Reaches the requests for a path that no thread has begun to answer.
type Waiting = Arc<Mutex<Option<watch::Sender<HttpResponse>>>>;

struct Paths {
    /// The channel wakes the thread that answers.
    queues: BTreeMap<String, (Waiting, Sender<()>)>,
    listening_at: Option<IpAddr>,
}

impl Routes for Paths {
    async fn respond(&self, request: &Request<Incoming>) -> HttpResponse {
        if let Some(refusal) = refusal(request, self.listening_at) {
            return refusal;
        }
        let Some((waiting, wake)) = self.queues.get(route(request)) else {
            let paths: Vec<_> = self.queues.keys().map(String::as_str).collect();
            return text(
                StatusCode::NOT_FOUND,
                format!("not found: try {}\n", paths.join(" or ")),
            );
        };

        let begin = || {
            wake.send(());
            watch::Sender::new(text(StatusCode::INTERNAL_SERVER_ERROR, "The request has failed.\n"))
        };
        let mut response = waiting.lock().get_or_insert_with(begin).subscribe();
        // If the sender is dropped, the first value stands.
        let _ = response.changed().await;
        response.borrow().clone()
    }
}

/// A server whose requests wait for [`Relay::next_requests`].
pub struct Relay {
    /// Stopping it ends each wait.
    pub server: Arc<Server>,
    queues: BTreeMap<String, (Waiting, Receiver<()>)>,
}

impl Relay {
    /// Listens for requests to these paths. With `is_local`, only this machine's names are accepted as Host.
    ///
    /// # Errors
    /// If the address cannot be bound, or the thread cannot be started.
    pub fn listen(addresses: &[SocketAddr], paths: Vec<String>, is_local: bool) -> io::Result<Self> {
        let listener = CloseOnFork::new(TcpListener::bind(addresses)?);
        let mut routes = Paths {
            queues: BTreeMap::new(),
            listening_at: is_local.then_some(listener.local_addr()?.ip()),
        };

        let mut queues = BTreeMap::new();
        for path in paths {
            let waiting = Arc::new(Mutex::new(None));
            let (wake, woken) = channel();
            routes.queues.insert(path.clone(), (Arc::clone(&waiting), wake));
            queues.insert(path, (waiting, woken));
        }
        let server = start(listener, routes)?;
        Ok(Self { server, queues })
    }

    /// Waits for requests to a path. `None` once the server has stopped.
    pub fn next_requests(&self, path: &str) -> Option<Requests> {
        let (waiting, woken) = self.queues.get(path)?;
        woken.recv()?;
        waiting.lock().take().map(Requests)
    }
}

/// Requests that get the same response.
pub struct Requests(watch::Sender<HttpResponse>);

impl Requests {
    /// Responds with plain text, unless the headers say otherwise.
    pub fn respond(self, status: u16, headers: BTreeMap<String, String>, body: Vec<u8>) {
        let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = text(status, body);
        for (name, value) in headers {
            if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::try_from(value)) {
                response.headers_mut().insert(name, value);
            }
        }
        self.0.send_replace(response);
    }
}
