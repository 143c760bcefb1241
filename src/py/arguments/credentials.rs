//! The `credentials=` callable of `Cache.connect`. A Python daemon thread calls it (`_runtime/credentials.py`) and stores the result
//! here, where connections read it.
//!
//! Invariant: no call runs the callable. A fork at any moment is safe.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, ArcSwapOption};
use pyo3::prelude::*;

use crate::arguments::convert;
use crate::runtime::native::WithoutGil;
use crate::runtime::package::PackageModule;
use crate::runtime::unwinding::Run;
use dcc_core::system::channel::{Sender, channel};
use dcc_core::system::signals::block_signals;
use dcc_remote::targets::{CredentialProvider, Credentials};

const LOG_TARGET: &str = "distributed_consistent_cache::py::credentials";

/// How often a rejected connection looks whether the fetch has finished.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The pause between fetches doubles up to this while servers reject the credentials. A secret store may limit and bill requests.
const REJECTED_PAUSE_MAX: Duration = Duration::from_secs(10);

/// The latest credentials, shared by the connections and the refresh thread.
struct LatestCredentials {
    credentials: ArcSwap<Credentials>,
    version: AtomicU64,
    /// Counts finished fetches, successful or not.
    fetches: AtomicU64,
    /// A server has rejected the credentials.
    needs_refresh: AtomicBool,
    /// Counts the fetches after a rejection, since a server last accepted a login.
    futile_fetches: AtomicU32,
    is_stopped: AtomicBool,
    /// Ends the wait of the refresh thread.
    waker: ArcSwapOption<Sender<()>>,
}

impl LatestCredentials {
    fn wake(&self, flag: &AtomicBool) {
        flag.store(true, Ordering::SeqCst);
        if let Some(waker) = &*self.waker.load() {
            waker.send(());
        }
    }
}

impl CredentialProvider for LatestCredentials {
    fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    fn credentials(&self) -> Credentials {
        Credentials::clone(&self.credentials.load())
    }

    fn refresh(&self, deadline: Instant) {
        let fetches = self.fetches.load(Ordering::Acquire);
        self.wake(&self.needs_refresh);
        let is_pending = || self.fetches.load(Ordering::Acquire) == fetches && !self.is_stopped.load(Ordering::SeqCst);
        while is_pending() && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn accepted(&self) {
        self.futile_fetches.store(0, Ordering::Relaxed);
    }
}

/// Owns the refresh thread of one cache. Dropping it stops the thread.
pub(crate) struct Refresher {
    callable: Py<PyAny>,
    latest: Arc<LatestCredentials>,
}

impl Refresher {
    /// Calls `callable` once and starts the thread.
    ///
    /// # Errors
    /// `TypeError` if it is not callable. If `must_succeed`, also whatever the first call raises; otherwise that is logged.
    pub(crate) fn start(callable: &Bound<'_, PyAny>, must_succeed: bool) -> PyResult<Self> {
        if !callable.is_callable() {
            return Err(convert::wrong_type("credentials", "a callable or None", callable));
        }

        let latest = Arc::new(LatestCredentials {
            credentials: ArcSwap::from_pointee(Credentials {
                username: None,
                password: String::new(),
            }),
            version: AtomicU64::new(0),
            fetches: AtomicU64::new(0),
            needs_refresh: AtomicBool::new(false),
            futile_fetches: AtomicU32::new(0),
            is_stopped: AtomicBool::new(false),
            waker: ArcSwapOption::empty(),
        });
        let slot = CredentialSlot(Arc::clone(&latest));

        let refresher = Self {
            callable: callable.clone().unbind(),
            latest,
        };

        PackageModule::Credentials
            .import(callable.py())?
            .run_method("start", (callable, slot, must_succeed))?;
        Ok(refresher)
    }

    pub(crate) fn provider(&self) -> Arc<dyn CredentialProvider> {
        self.latest.clone()
    }

    /// Starts the thread again in a forked child.
    pub(crate) fn restart(&self, py: Python<'_>) {
        let arguments = (self.callable.bind(py), CredentialSlot(Arc::clone(&self.latest)));
        let restarted = PackageModule::Credentials
            .import(py)
            .and_then(|module| module.run_method("restart", arguments));
        if let Err(error) = restarted {
            log::warn!(target: LOG_TARGET, "credentials are not refreshed in this process: {}", error.value(py));
        }
    }

    pub(crate) fn stop(&self) {
        self.latest.wake(&self.latest.is_stopped);
    }
}

impl Drop for Refresher {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Where the refresh thread stores credentials.
#[pyclass(frozen, name = "_CredentialSlot", module = "distributed_consistent_cache._core")]
pub(crate) struct CredentialSlot(Arc<LatestCredentials>);

#[pymethods]
impl CredentialSlot {
    /// Store the result of a fetch.
    fn store(&self, username: Option<String>, password: String) {
        let credentials = Credentials { username, password };
        if **self.0.credentials.load() != credentials {
            self.0.credentials.store(Arc::new(credentials));
            self.0.version.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Mark a fetch as finished, and wait until the next one is due: after
    /// `most` seconds, or after `least` if a server rejects the credentials.
    /// `least` doubles with each rejection in a row. Returns False when the cache is closed.
    fn wait(&self, py: Python<'_>, least: f64, most: f64) -> bool {
        let latest = &*self.0;
        let [least, most] = [least, most].map(|seconds| Duration::try_from_secs_f64(seconds).unwrap_or_default());
        py.without_gil(|| {
            let _signals = block_signals();
            let started_at = Instant::now();
            let (waker, woken) = channel();
            latest.waker.store(Some(Arc::new(waker)));
            latest.fetches.fetch_add(1, Ordering::AcqRel);

            while !latest.is_stopped.load(Ordering::SeqCst) {
                let futile_fetches = latest.futile_fetches.load(Ordering::Relaxed);
                let backoff = least.saturating_mul(2_u32.saturating_pow(futile_fetches));
                let needs_refresh = latest.needs_refresh.load(Ordering::SeqCst);
                let due = if needs_refresh {
                    backoff.min(REJECTED_PAUSE_MAX).min(most)
                } else {
                    most
                };

                let Some(remaining) = due.checked_sub(started_at.elapsed()) else {
                    latest.futile_fetches.fetch_add(needs_refresh.into(), Ordering::Relaxed);
                    latest.needs_refresh.store(false, Ordering::SeqCst);
                    return true;
                };

                let _ = woken.recv_timeout(remaining);
            }
            false
        })
    }
}
