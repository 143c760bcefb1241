//! The routes of the monitoring server: the response to each request. Used by `serve.rs`.

use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, UNIX_EPOCH};

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{self, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use percent_encoding::percent_decode_str;
use serde::Serialize;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use super::{Info, Values, hosts, metrics, report};
use dcc_core::observe::Observe;
use dcc_core::observe::labels::LABELS;
use dcc_core::system::signals::spawn;
use dcc_core::telemetry::stats::Gauges;
use dcc_model::error::Error;

/// Metrics wait this long for gauges that are being computed, and then use the previous ones.
const METRICS_GAUGES_TIMEOUT: Duration = Duration::from_secs(1);

/// The statistics wait this long for gauges. The dashboard requests them every second.
const STATS_GAUGES_TIMEOUT: Duration = Duration::from_millis(500);

/// The dashboard. Each `NONCE` in it is replaced by a fresh nonce, so that no other script or style can run there.
/// `LABEL_PAIRS` is replaced by [`LABELS`] as JSON.
const PAGE: &str = include_str!("page.html");

pub(super) type HttpResponse = Response<Full<Bytes>>;

/// What a server answers with.
pub(super) trait Routes: Send + 'static {
    async fn respond(&self, request: &Request<Incoming>) -> HttpResponse;
}

/// Answers the requests about one cache.
pub(super) struct Router {
    engine: Weak<dyn Observe>,
    values: Values,
    pub(super) info: Option<Info>,
    /// Only the routes that show no keys are served.
    pub(super) is_metrics_only: bool,
    /// Only this machine's names and this address are accepted as Host. `None` accepts any.
    listening_at: Option<IpAddr>,
    /// Held while the gauges are computed.
    gauges_lock: Arc<Semaphore>,
    /// The Unix time of its creation, by which the dashboard detects a restart.
    serving_since: Duration,
}

impl Router {
    pub(super) fn new(engine: &Arc<dyn Observe>, values: Values, listening_at: Option<IpAddr>) -> Self {
        Self {
            engine: Arc::downgrade(engine),
            values,
            info: None,
            is_metrics_only: false,
            listening_at,
            gauges_lock: Arc::new(Semaphore::new(1)),
            serving_since: UNIX_EPOCH.elapsed().unwrap_or_default(),
        }
    }

    /// The gauges. If they are due, another thread computes them, because that scans every key. One thread computes at
    /// a time. If no thread can be started, this one computes.
    async fn gauges(&self, engine: &Arc<dyn Observe>, wait_max: Duration) -> Option<(Gauges, Duration)> {
        let fresh = || engine.recent().last().filter(|(_, _, is_due)| !is_due);
        let refresh = async {
            let permit = Arc::clone(&self.gauges_lock).acquire_owned().await;
            if fresh().is_some() {
                return;
            }

            let (sender, receiver) = oneshot::channel();
            let compute = {
                let engine = Arc::clone(engine);
                move || {
                    let _ = engine.recent_gauges(&mut || true);
                    drop((engine, permit));
                    let _ = sender.send(());
                }
            };

            match spawn("cache-gauges", compute) {
                // The panic hook has already reported a panic.
                Ok(_) => drop(receiver.await),
                Err(_) => drop(engine.recent_gauges(&mut || true)),
            }
        };

        if fresh().is_none() {
            let _ = timeout(wait_max, refresh).await;
        }
        engine.recent().last().map(|(gauges, ago, _)| (gauges, ago))
    }
}

impl Routes for Router {
    async fn respond(&self, request: &Request<Incoming>) -> HttpResponse {
        if let Some(refusal) = refusal(request, self.listening_at) {
            return refusal;
        }

        let Some(engine) = self.engine.upgrade().filter(|engine| !engine.is_closed()) else {
            return cache_closed();
        };

        match route(request) {
            path if self.is_metrics_only && !matches!(path, "/metrics" | "/healthz") => text(
                StatusCode::NOT_FOUND,
                "Not found. With metrics_only, the routes are /metrics and /healthz.\n",
            ),
            "/" => page(),
            "/healthz" if !engine.is_up() => text(StatusCode::SERVICE_UNAVAILABLE, "Every node is down.\n"),
            "/healthz" => text(StatusCode::OK, "ok\n"),
            "/metrics" => {
                let gauges = self.gauges(&engine, METRICS_GAUGES_TIMEOUT).await;
                let info = self.info.as_ref().and_then(|info| info());
                let body = metrics::openmetrics_with_info(&*engine, gauges, (self.values)(), info);
                if wants_openmetrics(request) {
                    build_response(StatusCode::OK, metrics::OPENMETRICS, body)
                } else {
                    build_response(StatusCode::OK, metrics::PROMETHEUS, metrics::prometheus(&body))
                }
            }
            "/api/stats.json" => {
                let gauges = self.gauges(&engine, STATS_GAUGES_TIMEOUT).await;
                let stats = report::stats(&*engine, gauges, &(self.values)(), self.serving_since);
                json(StatusCode::OK, &stats)
            }
            "/api/ring.json" => json(StatusCode::OK, &engine.ring()),
            "/api/explain.json" => explain(&*engine, request.uri().query().unwrap_or("")),
            _ => text(
                StatusCode::NOT_FOUND,
                "Not found. The routes are /, /metrics, /healthz, /api/stats.json, /api/ring.json and \
                 /api/explain.json?key=..\n",
            ),
        }
    }
}

/// A request's path. A server's URL ends in a slash, so `url + "/metrics"` asks for `//metrics`, which is `/metrics`.
pub(super) fn route(request: &Request<Incoming>) -> &str {
    let path = request.uri().path();
    let is_doubled = path.starts_with("//") && path != "//";
    if is_doubled { &path[1..] } else { path }
}

/// The response to a request for another host, or with a method that writes.
pub(super) fn refusal(request: &Request<Incoming>, listening_at: Option<IpAddr>) -> Option<HttpResponse> {
    if !is_host_allowed(request, listening_at) {
        let why = "This server accepts only its own machine's names in the Host header. Use metrics_only or allow_remote (in a command, --host) to accept others.\n";
        return Some(text(StatusCode::FORBIDDEN, why));
    }

    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        let mut response = text(
            StatusCode::METHOD_NOT_ALLOWED,
            "Only GET and HEAD are allowed: this server is read-only.\n",
        );
        response
            .headers_mut()
            .insert(header::ALLOW, HeaderValue::from_static("GET, HEAD"));
        return Some(response);
    }
    None
}

/// Whether a request is meant for this server, and not sent here under another name.
fn is_host_allowed(request: &Request<Incoming>, listening_at: Option<IpAddr>) -> bool {
    let Some(listening_at) = listening_at else {
        return true;
    };

    let is_allowed = |name: &str| hosts::is_local(name, listening_at);
    let mut host_headers = request.headers().get_all(header::HOST).iter();
    let (Some(host), None) = (host_headers.next(), host_headers.next()) else {
        return false;
    };

    let authority = request.uri().authority();
    authority.is_none_or(|authority| is_allowed(authority.as_str())) && host.to_str().is_ok_and(is_allowed)
}

fn explain(engine: &dyn Observe, query: &str) -> HttpResponse {
    let key = match parse_key(query) {
        Ok(key) => key,
        Err(why) => return bad_request(why),
    };

    match report::explain(engine, &key) {
        Ok(explanation) => json(StatusCode::OK, &explanation),
        Err(Error::Closed) => cache_closed(),
        Err(error) => bad_request(&error.to_string()),
    }
}

fn wants_openmetrics(request: &Request<Incoming>) -> bool {
    let accepted = request.headers().get_all(header::ACCEPT).iter();
    accepted
        .filter_map(|accept| accept.to_str().ok())
        .any(|accept| accept.contains("application/openmetrics-text"))
}

/// The key of a query such as `key=user%3A1`.
fn parse_key(query: &str) -> Result<String, &'static str> {
    let encoded = query.split('&').find_map(|pair| pair.strip_prefix("key="));
    let encoded = encoded.ok_or("the key is missing: use /api/explain.json?key=..")?;

    let spaced = encoded.replace('+', " ");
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

fn build_response(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> HttpResponse {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;

    let headers = response.headers_mut();
    for (name, value) in HEADERS {
        headers.insert(name, HeaderValue::from_static(value));
    }
    headers.insert("cross-origin-resource-policy", HeaderValue::from_static("same-origin"));
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

pub(super) fn text(status: StatusCode, text: impl Into<Bytes>) -> HttpResponse {
    build_response(status, "text/plain; charset=utf-8", text)
}

fn json(status: StatusCode, report: &impl Serialize) -> HttpResponse {
    match serde_json::to_vec(report) {
        Ok(body) => build_response(status, "application/json", body),
        // Serializing plain numbers and names cannot fail.
        Err(_) => text(StatusCode::INTERNAL_SERVER_ERROR, "The report could not be written.\n"),
    }
}

fn bad_request(error: &str) -> HttpResponse {
    json(StatusCode::BAD_REQUEST, &serde_json::json!({ "error": error }))
}

fn cache_closed() -> HttpResponse {
    text(StatusCode::SERVICE_UNAVAILABLE, "The cache is closed.\n")
}

fn page() -> HttpResponse {
    // Hashers have random keys.
    let random = RandomState::new();
    let nonce = format!("{:016x}{:016x}", random.hash_one(0), random.hash_one(1));
    let mut page = build_response(
        StatusCode::OK,
        "text/html; charset=utf-8",
        PAGE.replace("NONCE", &nonce)
            .replace("LABEL_PAIRS", &serde_json::json!(LABELS).to_string()),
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
