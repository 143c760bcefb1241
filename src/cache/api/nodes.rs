//! The methods of a cache whose nodes are in this process: membership, repair and snapshots.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use super::Cache;
use dcc_core::snapshot::verify;
use dcc_core::telemetry::stats::{RestoreReport, SaveReport, SyncReport};
use dcc_core::values::ValueCodec;
use dcc_embedded::cluster::Cluster;
use dcc_embedded::runtime::embedded::Embedded;
use dcc_model::config::Config;
use dcc_model::error::Error;
use dcc_model::hybrid_clock;
use dcc_model::ids::NodeId;
use dcc_model::key::Key;

impl Cache {
    /// Starts the nodes. With a gossip interval, it also starts background gossip and, if configured, dictionary
    /// training. Without one, each call of [`gossip`](Self::gossip) and [`sync`](Self::sync) runs a training
    /// step.
    pub fn new(config: Config) -> Self {
        let codec = Arc::new(ValueCodec::new(&config));
        let cluster = Arc::new(Cluster::new(config, Embedded::default()));

        cluster.start_gossip();
        if codec.trains() {
            let codec = Arc::clone(&codec);
            cluster.start_training(move |cluster| codec.train_if_due(cluster, Instant::now()));
        }

        Self { store: cluster, codec }
    }

    /// The nodes that are up.
    pub fn live_nodes(&self) -> Vec<NodeId> {
        self.store.view().live().iter().collect()
    }

    /// The live nodes that own a key, in read order.
    ///
    /// # Errors
    /// [`Error::KeyTooLarge`] and [`Error::Closed`].
    pub fn owners_of(&self, key: &str) -> Result<Vec<NodeId>, Error> {
        self.store.owners(Key::new(key.as_bytes())?)
    }

    /// A timestamp from the cache's own clock: microseconds since 1970, unique within this process. A write
    /// with it is rejected after a later clear, until the timestamp is ten minutes old.
    pub fn now() -> u64 {
        hybrid_clock::now().get()
    }

    /// Loads a snapshot written by [`save`](Self::save) into a new cache with the saved configuration. For another
    /// configuration, create the cache yourself and call [`restore`](Self::restore).
    ///
    /// ```
    /// # use distributed_consistent_cache::{Cache, Config};
    /// # let folder = std::env::temp_dir().join(format!("snapshot-{}", std::process::id()));
    /// # std::fs::create_dir_all(&folder)?;
    /// let path = folder.join("cache.snapshot");
    /// let cache = Cache::new(Config::new(5, Some(3))?);
    /// cache.put("user:1", b"Ada", 1)?;
    /// cache.save(&path)?;
    ///
    /// let (again, report) = Cache::load(&path)?;
    /// assert_eq!(again.get("user:1")?, Some((b"Ada".to_vec(), 1)));
    /// assert_eq!((report.applied, report.superseded), (1, 0));
    /// # std::fs::remove_dir_all(&folder)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// [`Error::File`] and [`Error::Snapshot`].
    pub fn load(path: impl AsRef<Path>) -> Result<(Self, RestoreReport), Error> {
        let path = path.as_ref();
        let cache = Self::new(verify::info(path)?.header.config);
        let report = cache.restore(path)?;
        Ok((cache, report))
    }

    /// Writes a snapshot of the cache to a file, which it replaces atomically.
    ///
    /// # Errors
    /// [`Error::File`], [`Error::FileReplaced`] and [`Error::Closed`].
    pub fn save(&self, path: impl AsRef<Path>) -> Result<SaveReport, Error> {
        self.store.save(path)
    }

    /// Merges a snapshot into this cache. The newest timestamp of each key wins.
    ///
    /// # Errors
    /// [`Error::File`], [`Error::Snapshot`], [`Error::BrokenOff`] and [`Error::Closed`].
    pub fn restore(&self, path: impl AsRef<Path>) -> Result<RestoreReport, Error> {
        self.store.restore(path)
    }

    /// Fails a node. With `lose_memory` it has crashed, and otherwise it is unreachable and keeps its entries.
    ///
    /// # Errors
    /// [`Error::NoSuchNode`] and [`Error::Closed`].
    pub fn fail_node(&self, node: usize, lose_memory: bool) -> Result<(), Error> {
        self.store.fail_node(node, lose_memory)
    }

    /// Recovers a failed node. On return, it has the writes that it missed.
    ///
    /// # Errors
    /// [`Error::NoSuchNode`] and [`Error::Closed`].
    pub fn recover_node(&self, node: usize) -> Result<SyncReport, Error> {
        self.store.recover_node(node)
    }

    /// Adds a node of this capacity, or of the configured one, and returns its id. On return, it has its entries.
    ///
    /// # Errors
    /// [`Error::Invalid`] beyond 100 nodes or for the capacity, [`Error::OutOfMemory`] and [`Error::Closed`].
    pub fn add_node(&self, bytes_max: Option<u64>) -> Result<NodeId, Error> {
        self.store.add_node(bytes_max)
    }

    /// Removes a node permanently. A live node first hands over its entries.
    ///
    /// # Errors
    /// [`Error::NoSuchNode`], [`Error::Invalid`] for the last node, and [`Error::Closed`].
    pub fn remove_node(&self, node: usize) -> Result<(), Error> {
        self.store.remove_node(node)
    }

    /// Runs one round of gossip.
    pub fn gossip(&self) -> SyncReport {
        self.store.gossip()
    }

    /// Repairs until all replicas that can reach each other agree.
    pub fn sync(&self) -> SyncReport {
        self.store.sync()
    }
}
