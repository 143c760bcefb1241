//! The monitoring server: read-only HTTP/1.1 on one thread of its own, with one task per connection. When it or the cache is
//! closed, it accepts no new connection, answers the requests in progress, and the thread ends.
//!
//! Invariant: it needs no GIL, logs nothing, and survives any request. Unless remote access is allowed, it accepts only its own
//! machine's names, which prevents DNS rebinding. It holds the cache only during a response, so a served cache can be dropped.

use std::borrow::Cow;
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use dcc_core::system::lock::Mutex;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{self, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use percent_encoding::percent_decode_str;
use serde::Serialize;
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{sleep, sleep_until, timeout};

use super::places::{ConnectionSlot, Places};
use super::{Values, hosts, in_memory, inherited, metrics, report};
use dcc_core::model::error::Error;
use dcc_core::observe::Observe;
use dcc_core::observe::services::Service;
use dcc_core::system::signals::{begin, join};
use dcc_core::telemetry::stats::Gauges;

/// The limit on concurrent connections. One more evicts the connection that has been idle longest.
const CONNECTIONS_MAX: usize = 64;

/// A request's line and headers, together: room for most of a key of 64 KiB.
const HEADER_BYTES_MAX: usize = 96 * 1024;

/// A client must send its request headers within this time, or is disconnected. That also applies after a response.
const HEADER_TIME: Duration = Duration::from_secs(5);

/// A client must read its response and send the next request within this time.
const ANSWER_TIME: Duration = Duration::from_secs(30);

/// Metrics wait this long for gauges that are being computed, and then use the previous ones.
const METRICS_TIME: Duration = Duration::from_secs(1);

/// The same wait for the statistics, which the dashboard requests every second.
const STATS_TIME: Duration = Duration::from_millis(500);

/// The grace period for requests in progress when the server stops.
const END_TIME: Duration = Duration::from_secs(1);

/// The dashboard. Each `NONCE` in it is replaced by a fresh nonce, so that no other script or style can run there.
const PAGE: &str = include_str!("page.html");

/// A server of one cache.
pub struct Server {
    address: SocketAddr,
    /// Dropping it ends the thread.
    running: Mutex<Option<(watch::Sender<()>, JoinHandle<()>)>>,
    ended: Arc<AtomicBool>,
}

impl Server {
    /// Where it listens.
    pub const fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Service for Server {
    fn end(&self) {
        let running = self.running.lock().take();
        if let Some((end, thread)) = running {
            drop(end);
            join(thread);
        }
    }

    fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Relaxed)
    }
}

/// Serves a cache from a new thread, until the cache is closed or dropped. With `any_host`, every Host header is accepted;
/// otherwise only this machine's names.
///
/// # Errors
/// If the address cannot be bound, or the thread cannot be started.
pub fn serve(
    engine: &Arc<dyn Observe>,
    values: Values,
    addresses: &[SocketAddr],
    any_host: bool,
) -> io::Result<Arc<Server>> {
    let listener = TcpListener::bind(addresses)?;
    let listening = inherited::Listening::new(listener);
    listening.socket.set_nonblocking(true)?;
    let address = listening.socket.local_addr()?;
    let site = Site {
        engine: Arc::downgrade(engine),
        values,
        listening_at: (!any_host).then(|| address.ip()),
        counting: Arc::new(Semaphore::new(1)),
    };
    let (end, ended) = watch::channel(());
    let has_ended = Arc::new(AtomicBool::new(false));
    let (report_failure, failure) = std::sync::mpsc::channel();
    let run = {
        let has_ended = Arc::clone(&has_ended);
        move || {
            // The runtime needs thread-locals, which an exiting caller no longer has.
            let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => runtime,
                Err(error) => return drop(report_failure.send(error)),
            };
            drop(report_failure);

            LocalSet::new().block_on(&runtime, accept(listening, Rc::new(site), ended));
            // Do not wait for gauges that are being computed.
            runtime.shutdown_background();
            has_ended.store(true, Ordering::Relaxed);
        }
    };
    let thread = begin("cache-server", run)?;
    if let Ok(error) = failure.recv() {
        join(thread);
        return Err(error);
    }

    let server = Arc::new(Server {
        address,
        running: Mutex::new(Some((end, thread))),
        ended: has_ended,
    });
    engine.attach(Arc::clone(&server) as Arc<dyn Service>);
    Ok(server)
}

/// What is served.
struct Site {
    engine: Weak<dyn Observe>,
    values: Values,
    /// Only this machine's names and this address are accepted as Host. `None` accepts any.
    listening_at: Option<IpAddr>,
    /// Held while the gauges are computed.
    counting: Arc<Semaphore>,
}

async fn accept(listening: inherited::Listening, site: Rc<Site>, ended: watch::Receiver<()>) {
    let inherited::Listening { entry, socket } = listening;
    let Ok(listener) = tokio::net::TcpListener::from_std(socket) else {
        return;
    };
    let places = Rc::new(Places::new(CONNECTIONS_MAX));
    let mut talks = JoinSet::new();
    let accepting = async {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    let entry = inherited::Entry::new(&stream);
                    let place = places.enter();
                    let places = Rc::clone(&places);
                    let talk = talk(stream, Rc::clone(&site), Rc::clone(&place), ended.clone());
                    talks.spawn_local(async move {
                        talk.await;
                        drop(entry);
                        places.leave(&place);
                    });
                }
                // The client is gone, or file descriptors have run out: free one.
                Err(_) => {
                    places.have_one_give_way();
                    sleep(Duration::from_millis(50)).await;
                }
            }
            // Collect the finished tasks.
            while talks.try_join_next().is_some() {}
            // Answer a request that has already arrived before the next accept, so that a burst does not evict itself.
            tokio::task::yield_now().await;
        }
    };
    let mut end = ended.clone();
    tokio::select! {
        () = accepting => {}
        // The sender sends no value: it is dropped.
        _ = end.changed() => {}
    }
    // In this order: once the socket is closed, another file may get its descriptor.
    drop(entry);
    drop(listener);
    // Connections that are not finished by then are closed.
    let _ = timeout(END_TIME, async { while talks.join_next().await.is_some() {} }).await;
}

/// Serves one connection until it ends.
async fn talk(stream: TcpStream, site: Rc<Site>, place: Rc<ConnectionSlot>, mut ended: watch::Receiver<()>) {
    let of_request = Rc::clone(&place);
    let service = service_fn(move |request| {
        let site = Rc::clone(&site);
        let place = Rc::clone(&of_request);
        async move {
            place.asks();
            let answer = site.answer(&request).await;
            place.is_served();
            Ok::<_, Infallible>(answer)
        }
    });
    let mut connection = pin!(http().serve_connection(TokioIo::new(stream), service));
    let mut ending = false;
    loop {
        tokio::select! {
            // A client's protocol error is ignored.
            _ = connection.as_mut() => return,
            _ = ended.changed(), if !ending => {
                ending = true;
                connection.as_mut().graceful_shutdown();
            }
            () = place.is_wanted() => return,
            () = sleep_until(place.asked() + ANSWER_TIME) => {
                if place.asked().elapsed() >= ANSWER_TIME {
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
        .header_read_timeout(HEADER_TIME)
        .max_buf_size(HEADER_BYTES_MAX);
    http
}

/// The responses to a client that sends these bytes and then closes its side. `listening_at`: `None` accepts every Host header.
/// It uses no socket, and is for tests and fuzzing.
///
/// # Errors
/// If no runtime can be created.
pub fn say(
    engine: &Arc<dyn Observe>,
    values: Values,
    listening_at: Option<IpAddr>,
    asked: &[u8],
) -> io::Result<Vec<u8>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let site = Site {
        engine: Arc::downgrade(engine),
        values,
        listening_at,
        counting: Arc::new(Semaphore::new(1)),
    };
    let mut said = Vec::new();
    let site = &site;
    let service = service_fn(|request| async move { Ok::<_, Infallible>(site.answer(&request).await) });
    // A client's protocol error is ignored.
    let _ = runtime.block_on(
        http()
            .half_close(true)
            .serve_connection(in_memory::Talk { asked, said: &mut said }, service),
    );
    runtime.shutdown_background();
    Ok(said)
}

type HttpResponse = Response<Full<Bytes>>;

impl Site {
    async fn answer(&self, request: &Request<Incoming>) -> HttpResponse {
        if !self.is_ours(request) {
            let why = "This server accepts only its own machine's names in the Host header. Use allow_remote to accept others.\n";
            return text(StatusCode::FORBIDDEN, why);
        }
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            let mut answer = text(
                StatusCode::METHOD_NOT_ALLOWED,
                "Only GET and HEAD: nothing can be changed here.\n",
            );
            answer
                .headers_mut()
                .insert(header::ALLOW, HeaderValue::from_static("GET, HEAD"));
            return answer;
        }
        let Some(engine) = self.engine.upgrade().filter(|engine| !engine.is_closed()) else {
            return gone();
        };
        match request.uri().path() {
            "/" => page(),
            "/healthz" if !engine.is_up() => text(StatusCode::SERVICE_UNAVAILABLE, "Every node is down.\n"),
            "/healthz" => text(StatusCode::OK, "ok\n"),
            "/metrics" => {
                let said = metrics::openmetrics(&*engine, self.gauges(&engine, METRICS_TIME).await, (self.values)());
                if wants_openmetrics(request) {
                    answer(StatusCode::OK, metrics::OPENMETRICS, said)
                } else {
                    answer(StatusCode::OK, metrics::PROMETHEUS, metrics::prometheus(&said))
                }
            }
            "/api/stats.json" => {
                let gauges = self.gauges(&engine, STATS_TIME).await;
                json(StatusCode::OK, &report::stats(&*engine, gauges, &(self.values)()))
            }
            "/api/ring.json" => json(StatusCode::OK, &engine.ring()),
            "/api/explain.json" => match key(request.uri().query().unwrap_or("")) {
                Ok(key) => match report::explain(&*engine, &key) {
                    Ok(explained) => json(StatusCode::OK, &explained),
                    Err(Error::Closed) => gone(),
                    Err(error) => wrong(error.to_string()),
                },
                Err(why) => wrong(why.to_owned()),
            },
            _ => text(
                StatusCode::NOT_FOUND,
                "Not found. The routes are /, /metrics, /healthz, /api/stats.json, /api/ring.json and \
                 /api/explain.json?key=..\n",
            ),
        }
    }

    /// Whether a request is meant for this server, and not sent here under another name.
    fn is_ours(&self, request: &Request<Incoming>) -> bool {
        let Some(listening_at) = self.listening_at else {
            return true;
        };
        let ours = |name: &str| hosts::is_own(name, listening_at);
        let mut named = request.headers().get_all(header::HOST).iter();
        let (Some(host), None) = (named.next(), named.next()) else {
            return false;
        };
        let authority = request
            .uri()
            .authority()
            .is_none_or(|authority| ours(authority.as_str()));
        authority && host.to_str().is_ok_and(ours)
    }

    /// The gauges. If they are due, another thread computes them, because that scans every key. One thread computes at a time.
    /// If no thread can be started, this one computes.
    async fn gauges(&self, engine: &Arc<dyn Observe>, patience: Duration) -> Option<(Gauges, Duration)> {
        let fresh = || engine.recent().last().filter(|(_, _, is_due)| !is_due);
        let counting = async {
            let turn = Arc::clone(&self.counting).acquire_owned().await;
            if fresh().is_some() {
                return;
            }
            let (tell, told) = oneshot::channel();
            let count = {
                let engine = Arc::clone(engine);
                move || {
                    let _ = engine.recent_gauges(&mut || true);
                    drop((engine, turn));
                    let _ = tell.send(());
                }
            };
            match begin("cache-gauges", count) {
                // The panic hook has already reported a panic.
                Ok(_) => drop(told.await),
                Err(_) => drop(engine.recent_gauges(&mut || true)),
            }
        };
        if fresh().is_none() {
            let _ = timeout(patience, counting).await;
        }
        engine.recent().last().map(|(gauges, ago, _)| (gauges, ago))
    }
}

fn wants_openmetrics(request: &Request<Incoming>) -> bool {
    let accepted = request.headers().get_all(header::ACCEPT).iter();
    accepted
        .filter_map(|accept| accept.to_str().ok())
        .any(|accept| accept.contains("application/openmetrics-text"))
}

/// The key of a query such as `key=user%3A1`.
fn key(query: &str) -> Result<String, &'static str> {
    let given = query.split('&').find_map(|pair| pair.strip_prefix("key="));
    let given = given.ok_or("the key is missing: use /api/explain.json?key=..")?;
    let spaced: Cow<'_, str> = if given.contains('+') {
        given.replace('+', " ").into()
    } else {
        given.into()
    };
    let key = percent_decode_str(&spaced)
        .decode_utf8()
        .map_err(|_| "the key is not in UTF-8")?;
    Ok(key.into_owned())
}

/// Headers of every response: no caching, no content sniffing, and no use by other pages.
const HEADERS: [(header::HeaderName, &str); 5] = [
    (header::CACHE_CONTROL, "no-store"),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::X_FRAME_OPTIONS, "DENY"),
    (header::REFERRER_POLICY, "no-referrer"),
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; frame-ancestors 'none'",
    ),
];

fn answer(status: StatusCode, kind: &'static str, body: impl Into<Bytes>) -> HttpResponse {
    let mut answer = Response::new(Full::new(body.into()));
    *answer.status_mut() = status;
    for (name, value) in HEADERS {
        answer.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    let same_origin = HeaderValue::from_static("same-origin");
    answer.headers_mut().insert("cross-origin-resource-policy", same_origin);
    answer
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    answer
}

fn text(status: StatusCode, text: &'static str) -> HttpResponse {
    answer(status, "text/plain; charset=utf-8", text)
}

fn json(status: StatusCode, report: &impl Serialize) -> HttpResponse {
    match serde_json::to_vec(report) {
        Ok(body) => answer(status, "application/json", body),
        // Serializing plain numbers and names cannot fail.
        Err(_) => text(StatusCode::INTERNAL_SERVER_ERROR, "The report could not be written.\n"),
    }
}

#[derive(Serialize)]
struct Wrong {
    error: String,
}

fn wrong(error: String) -> HttpResponse {
    json(StatusCode::BAD_REQUEST, &Wrong { error })
}

fn gone() -> HttpResponse {
    text(StatusCode::SERVICE_UNAVAILABLE, "The cache is closed.\n")
}

fn page() -> HttpResponse {
    use std::hash::BuildHasher;
    // Hashers have random keys.
    let nonce = std::hash::RandomState::new();
    let nonce = format!("{:016x}{:016x}", nonce.hash_one(0), nonce.hash_one(1));
    let mut page = answer(
        StatusCode::OK,
        "text/html; charset=utf-8",
        PAGE.replace("NONCE", &nonce),
    );
    let policy = format!(
        "default-src 'none'; script-src 'nonce-{nonce}'; style-src 'nonce-{nonce}'; connect-src 'self'; img-src data:; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    if let Ok(policy) = HeaderValue::from_str(&policy) {
        page.headers_mut().insert(header::CONTENT_SECURITY_POLICY, policy);
    }
    page
}
