//! The methods of a cache on Valkey or Redis servers.

use std::sync::Arc;

use super::Cache;
use dcc_core::store::Store;
use dcc_core::telemetry::stats::SyncReport;
use dcc_core::values::ValueCodec;
use dcc_model::config::Config;
use dcc_model::error::Error;
use dcc_remote::connect::Options;
use dcc_remote::engine::{ServerStatus, Servers};

impl Cache<Servers> {
    /// Connects to Valkey or Redis servers. All processes that use the same prefix share the cache. Only the
    /// compression and signing settings of `config` apply, and dictionaries are only for in-process nodes.
    ///
    /// ```no_run
    /// use distributed_consistent_cache::servers::Options;
    /// use distributed_consistent_cache::{Cache, Config};
    ///
    /// let urls = ["valkey://10.0.0.1".to_owned(), "valkey://10.0.0.2".to_owned()];
    /// let cache = Cache::connect(&urls, Options::default(), &Config::new(1, None)?)?;
    /// cache.put("user:1", b"Ada", 1)?;
    /// assert_eq!(cache.get("user:1")?, Some((b"Ada".to_vec(), 1)));
    /// # Ok::<(), distributed_consistent_cache::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`Error::Url`], [`Error::Invalid`] for an option, [`Error::Unreachable`] and [`Error::Server`].
    pub fn connect(urls: &[String], options: Options, config: &Config) -> Result<Self, Error> {
        Ok(Self {
            store: Servers::connect(urls, options)?,
            codec: Arc::new(ValueCodec::new(config)),
        })
    }

    /// Each server's state, as this process last saw it. Sends nothing.
    pub fn status(&self) -> Vec<ServerStatus> {
        self.store.watch_status()
    }

    /// Compares the replicas of all keys in a fleet, and repairs those that differ.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub fn repair(&self) -> Result<SyncReport, Error> {
        self.store.sync(&mut || true)
    }
}
