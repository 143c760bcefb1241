//! How long generation keys live. Each write of a value extends its generation keys, so they expire soon after their last
//! value. `remote/client/generation_ttls.rs` holds them during long computations.

use std::time::Duration;

use pyo3::prelude::*;

use crate::cache::Cache;
use crate::engine::Engine;
use dcc_model::lifetime::{TTL_MAX, Ttl};

/// The TTL of a generation key that has no values yet, while a computation on servers holds it.
pub(super) const HELD_TTL: Duration = Duration::from_secs(60);
/// That TTL where no computation holds the key, as in the process.
pub(super) const UNHELD_TTL: Duration = Duration::from_secs(3600);
/// A generation key outlives its values by this much, which covers the time between extending it and storing a value.
pub(super) const MARGIN: Duration = Duration::from_secs(10);

/// A generation key that has less than `min_ttl` left gets `ttl`.
#[derive(Clone, Copy)]
pub(crate) struct Extension {
    pub(crate) min_ttl: Ttl,
    pub(crate) ttl: Ttl,
}

impl Extension {
    /// For a value with this TTL. The new TTL has some slack, so that few writes extend it.
    pub(crate) fn of(engine: &Engine, value_ttl: Ttl) -> Self {
        Self::outlasting(engine, duration_of(engine, value_ttl))
    }

    /// `None` stands for values that never expire.
    pub(super) fn outlasting(engine: &Engine, values: Option<Duration>) -> Self {
        let with_slack = |time: Duration| match engine {
            Engine::Servers(_) => time + time / 10 + HELD_TTL / 2,
            Engine::Nodes(_) => 2 * time + UNHELD_TTL,
        };

        match values.filter(|&time| time <= TTL_MAX && with_slack(time) <= TTL_MAX) {
            Some(time) => Self {
                min_ttl: Ttl::For(time + MARGIN),
                ttl: Ttl::For(with_slack(time)),
            },
            None => Self {
                min_ttl: Ttl::Forever,
                ttl: Ttl::Forever,
            },
        }
    }
}

/// How long a value with this TTL lives. `None` if it never expires.
pub(crate) fn duration_of(engine: &Engine, ttl: Ttl) -> Option<Duration> {
    match (ttl, engine) {
        (Ttl::For(time), _) => Some(time),
        (Ttl::Forever, _) => None,
        (Ttl::CacheDefault, Engine::Nodes(cluster)) => cluster.config().ttl(),
        (Ttl::CacheDefault, Engine::Servers(servers)) => servers.default_ttl(),
    }
}

/// The TTL of a generation key that has no values yet.
pub(crate) const fn new_ttl(engine: &Engine) -> Ttl {
    match engine {
        Engine::Servers(_) => Ttl::For(HELD_TTL),
        Engine::Nodes(_) => Ttl::For(UNHELD_TTL),
    }
}

fn seconds(ttl: Ttl) -> f64 {
    match ttl {
        Ttl::For(time) => time.as_secs_f64(),
        Ttl::Forever | Ttl::CacheDefault => f64::INFINITY,
    }
}

/// The TTLs of generation keys, in seconds.
#[pyclass(frozen, name = "_GenerationTtls", module = "distributed_consistent_cache")]
pub(crate) struct GenerationTtls;

#[pymethods]
impl GenerationTtls {
    /// Returns the TTL of a generation key that has no values yet.
    #[staticmethod]
    fn initial(cache: &Cache) -> PyResult<f64> {
        Ok(seconds(new_ttl(cache.engine()?)))
    }

    /// Returns the least TTL of a generation key whose value has this TTL, and
    /// the TTL for one that has less. None is the cache's default.
    #[staticmethod]
    fn extension(cache: &Cache, ttl: Option<f64>) -> PyResult<(f64, f64)> {
        let engine = cache.engine()?;
        let time = ttl.map_or(duration_of(engine, Ttl::CacheDefault), |ttl| {
            Duration::try_from_secs_f64(ttl).ok()
        });
        let extension = Extension::outlasting(engine, time);
        Ok((seconds(extension.min_ttl), seconds(extension.ttl)))
    }
}
