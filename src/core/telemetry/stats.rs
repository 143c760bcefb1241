//! The statistics types. A node's are counted under its lock, and those of a gossip exchange by the caller that drives
//! it.

use std::fmt;

use crate::telemetry::counters::declared::{Miss, each_counter};
pub use crate::telemetry::gauges::Gauges;
use crate::telemetry::near::{NearReport, ScopeReport};
use crate::telemetry::servers::{FleetReport, ServerReport};
use dcc_model::config::Compression;
use dcc_model::ids::NodeId;

/// The categories of memory use.
pub const MEMORY_KINDS: [&str; 5] = ["values", "keys", "overhead", "markers", "clocks"];

macro_rules! node_stats {
    ({} by_calls { $($calls:tt)* } by_nodes { $($(#[$doc:meta])* $name:ident: $help:literal,)* } $($others:tt)*) => {
        /// What one node holds now, and what it has counted since its last restart.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct NodeStats {
            /// Live entries, including expired ones that still take space.
            pub entries: u64,
            /// Markers: removed or evicted keys that are still remembered.
            pub markers: u64,
            /// Bytes of these markers.
            pub marker_bytes: u64,
            /// Bytes used: keys, values, slots, tables, markers and clocks.
            pub bytes_used: u64,
            /// The capacity in bytes.
            pub bytes_max: u64,
            /// Partitions held.
            pub partitions: u64,
            /// Partitions that the node still has to resync.
            pub unsynced_partitions: u64,
            /// Partitions in which markers had to be dropped before every owner had seen them.
            pub lost_partitions: u64,
            /// Bytes of the keys of live entries.
            pub key_bytes: u64,
            /// Bytes of their values, as they are stored.
            pub value_bytes: u64,
            /// Bytes of clocks.
            pub vector_bytes: u64,
            /// Reads that found a live entry here.
            pub hits: u64,
            /// Evictions that made room for clocks, not for other entries, because the node holds many partitions.
            pub evictions_for_clocks: u64,
            /// Values from repair for which there was no free room.
            pub refused: u64,
            /// Markers dropped before they were stable.
            pub markers_lost: u64,
            $($(#[$doc])* pub $name: u64,)*
        }

        impl NodeStats {
            /// Adds the counters from before a restart of the node, but not its contents.
            pub const fn add_counters(&mut self, other: &Self) {
                self.hits += other.hits;
                self.evictions_for_clocks += other.evictions_for_clocks;
                self.refused += other.refused;
                self.markers_lost += other.markers_lost;
                $(self.$name += other.$name;)*
            }

            /// Its counters, as an [`Activity`].
            pub fn activity(&self) -> Activity {
                Activity { hits: self.hits, $($name: self.$name,)* ..Activity::default() }
            }
        }
    };
}
each_counter! { node_stats! {} }

impl NodeStats {
    /// Adds what another node holds.
    pub const fn add_contents(&mut self, other: &Self) {
        self.entries += other.entries;
        self.markers += other.markers;
        self.marker_bytes += other.marker_bytes;
        self.bytes_used += other.bytes_used;
        self.bytes_max += other.bytes_max;
        self.key_bytes += other.key_bytes;
        self.value_bytes += other.value_bytes;
        self.vector_bytes += other.vector_bytes;
        self.partitions += other.partitions;
        self.unsynced_partitions += other.unsynced_partitions;
        self.lost_partitions += other.lost_partitions;
    }

    /// Bytes used for each of [`MEMORY_KINDS`]. They add up to `bytes_used`.
    pub const fn bytes_by_kind(&self) -> [u64; MEMORY_KINDS.len()] {
        [
            self.value_bytes,
            self.key_bytes,
            self.overhead_bytes(),
            self.marker_bytes,
            self.vector_bytes,
        ]
    }

    /// Bytes that are used for something else than keys, values, markers and clocks: slots, tables and rounding.
    pub const fn overhead_bytes(&self) -> u64 {
        self.bytes_used
            .saturating_sub(self.key_bytes + self.value_bytes + self.marker_bytes + self.vector_bytes)
    }
}

/// The description of a counter, for code that reports all of them.
#[derive(Clone, Copy, Debug)]
pub struct Counter {
    /// Its name in reports.
    pub name: &'static str,
    /// What it counts, in a few words.
    pub help: &'static str,
    /// Calls count it, in every engine. Otherwise in-process nodes count it.
    pub is_counted_by_calls: bool,
    /// Reads it.
    pub read: fn(&Activity) -> u64,
}

macro_rules! activity {
    ({} $($by:ident { $($(#[$doc:meta])* $name:ident: $help:literal,)* })*) => {
        /// The counters of one node or of all, since the cache was created. They survive a node's restart.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Activity {
            /// Reads that found a value. For a node: reads that returned its value.
            pub hits: u64,
            /// Misses, for each [`Miss`]. For a node: misses of reads that asked it first.
            pub misses: [u64; Miss::ALL.len()],
            $($($(#[$doc])* pub $name: u64,)*)*
        }

        impl Activity {
            /// All counters but hits and misses, in the order in which they are declared.
            pub const COUNTERS: &[Counter] = &[
                $($(Counter {
                    name: stringify!($name),
                    help: $help,
                    is_counted_by_calls: matches!(stringify!($by).as_bytes(), b"by_calls"),
                    read: |activity| activity.$name,
                },)*)*
            ];

            /// Adds other counters.
            pub fn add(&mut self, other: &Self) {
                self.hits = self.hits.wrapping_add(other.hits);
                for (sum, misses) in self.misses.iter_mut().zip(other.misses) {
                    *sum += misses;
                }
                $($(self.$name += other.$name;)*)*
            }

            /// Takes the higher one of each of [`Activity::COUNTERS`].
            pub(crate) fn raise_to(&mut self, other: &Self) {
                $($(self.$name = self.$name.max(other.$name);)*)*
            }
        }
    };
}
each_counter! { activity! {} }

impl Activity {
    /// The number of misses.
    pub fn total_misses(&self) -> u64 {
        self.misses.iter().sum()
    }

    /// The number of misses with this reason.
    pub const fn missed(&self, reason: Miss) -> u64 {
        self.misses[reason as usize]
    }

    /// The share of reads that found a value; 0 without reads.
    pub fn hit_rate(&self) -> f64 {
        let reads = self.hits + self.total_misses();
        if reads == 0 {
            0.0
        } else {
            self.hits as f64 / reads as f64
        }
    }
}

/// One or more numbers of a report.
#[derive(Clone, Debug, PartialEq)]
pub enum Figure {
    /// A count.
    Count(u64),
    /// A fraction or a ratio.
    Share(f64),
    /// A count for each name.
    Counts(Vec<(&'static str, u64)>),
    /// A short text, or `None`.
    Text(Option<String>),
}

/// The counters and contents of one node or of all, with their public names and in their public order.
pub fn figures(activity: &Activity, contents: &NodeStats, reasons: &[Miss]) -> Vec<(&'static str, Figure)> {
    let by_reason = reasons
        .iter()
        .map(|reason| (reason.name(), activity.missed(*reason)))
        .collect();
    let by_kind = MEMORY_KINDS.into_iter().zip(contents.bytes_by_kind()).collect();

    let mut figures = vec![
        ("hits", Figure::Count(activity.hits)),
        ("misses", Figure::Count(activity.total_misses())),
        ("misses_by_reason", Figure::Counts(by_reason)),
    ];
    for counter in Activity::COUNTERS {
        figures.push((counter.name, Figure::Count((counter.read)(activity))));
    }
    figures.extend([
        ("entries", Figure::Count(contents.entries)),
        ("markers", Figure::Count(contents.markers)),
        ("bytes_used", Figure::Count(contents.bytes_used)),
        ("bytes_max", Figure::Count(contents.bytes_max)),
        ("bytes_by_kind", Figure::Counts(by_kind)),
        ("unsynced_partitions", Figure::Count(contents.unsynced_partitions)),
        ("hit_rate", Figure::Share(activity.hit_rate())),
    ]);
    figures
}

/// One node in a report, or one server.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeReport {
    /// Its id.
    pub node: NodeId,
    /// Its state.
    pub state: &'static str,
    /// Whether it answers.
    pub is_live: bool,
    /// What it holds.
    pub holds: NodeStats,
    /// Its counters.
    pub activity: Activity,
    /// Its server statistics, if it is a server.
    pub server: Option<ServerReport>,
}

impl NodeReport {
    /// Why reads that ask this node first may miss.
    pub const fn reasons(&self) -> &'static [Miss] {
        if self.server.is_some() {
            Miss::ON_SERVERS
        } else {
            Miss::ON_NODES
        }
    }
}

/// A cache's counters and contents.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Statistics {
    /// Changes when the membership changes.
    pub epoch: u64,
    /// The nodes that belong to the cache.
    pub nodes: Vec<NodeReport>,
    /// What they hold together.
    pub holds: NodeStats,
    /// The total counters, including those of nodes that have left.
    pub total: Activity,
    /// Bytes of cleared entries that have not been freed yet.
    pub bytes_to_free: u64,
    /// Rounds of gossip.
    pub gossip_rounds: u64,
    /// Items that they moved.
    pub gossip_items: u64,
    /// Bytes that they moved.
    pub gossip_bytes: u64,
    /// How long gets, puts and removes took.
    pub latency: [Latency; 3],
    /// Retries and repairs, if the nodes are servers.
    pub fleet: Option<FleetReport>,
    /// The near cache, if there is one.
    pub near: Option<NearReport>,
    /// Why the near cache has dropped some or all keys. `None` while it keeps all.
    pub near_scope: Option<ScopeReport>,
}

impl Statistics {
    /// Why reads may miss.
    pub const fn reasons(&self) -> &'static [Miss] {
        if self.fleet.is_some() {
            Miss::ON_SERVERS
        } else {
            Miss::ON_NODES
        }
    }
}

/// The latency of one kind of call in seconds, from a sample.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[cfg_attr(feature = "monitor", derive(serde::Serialize))]
pub struct Latency {
    /// The number of timed calls.
    pub count: u64,
    /// Their mean.
    pub mean: f64,
    /// The median.
    pub p50: f64,
    /// The 90th percentile.
    pub p90: f64,
    /// The 99th percentile.
    pub p99: f64,
    /// The 99.9th percentile.
    pub p999: f64,
    /// The maximum.
    pub max: f64,
}

/// Statistics of compression and signing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValueStats {
    /// The compression in use. It is Zstandard without a dictionary if the nodes are too small for one.
    pub compression: Compression,
    /// Values for which compression was tried.
    pub tried: u64,
    /// Tried values that became smaller, and were stored compressed.
    pub packed: u64,
    /// Bytes of the values that were tried.
    pub bytes_in: u64,
    /// Bytes of the same values as stored.
    pub bytes_out: u64,
    /// The state of dictionary training.
    pub dictionary: DictionaryState,
    /// Values that were sampled for a dictionary.
    pub samples: u64,
    /// Dictionaries that were trained here, or adopted, and are kept.
    pub dictionaries: u64,
    /// Dictionaries that were trained, including those that were no better.
    pub trainings: u64,
    /// Values that could not be decompressed: they are corrupt, or their dictionary is gone.
    pub corrupt: u64,
    /// Values that lacked the signature that this cache requires.
    pub refused: u64,
}

impl ValueStats {
    /// The compression ratio of the tried values; 1 if there are none.
    pub fn ratio(&self) -> f64 {
        if self.bytes_out == 0 {
            1.0
        } else {
            self.bytes_in as f64 / self.bytes_out as f64
        }
    }

    /// All figures, with their public names and in their public order.
    pub fn figures(&self) -> Vec<(&'static str, Figure)> {
        vec![
            ("compression", Figure::Text(self.compression.name().map(str::to_owned))),
            ("tried", Figure::Count(self.tried)),
            ("packed", Figure::Count(self.packed)),
            ("bytes_in", Figure::Count(self.bytes_in)),
            ("bytes_out", Figure::Count(self.bytes_out)),
            ("ratio", Figure::Share(self.ratio())),
            ("dictionary", Figure::Text(Some(self.dictionary.to_string()))),
            ("samples", Figure::Count(self.samples)),
            ("dictionaries", Figure::Count(self.dictionaries)),
            ("trainings", Figure::Count(self.trainings)),
            ("corrupt", Figure::Count(self.corrupt)),
            ("refused", Figure::Count(self.refused)),
        ]
    }
}

/// The state of dictionary training.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DictionaryState {
    /// Dictionaries are turned off.
    Off,
    /// There is no dictionary yet. This percentage of the samples has been collected.
    Collecting(u8),
    /// The first dictionary is being trained.
    Training,
    /// A dictionary is in use.
    InUse,
    /// A dictionary is in use, but its ratio has dropped. This percentage of the samples for the next has been
    /// collected.
    Renewing(u8),
}

impl fmt::Display for DictionaryState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Off => write!(f, "off"),
            Self::Collecting(percent) => write!(f, "collecting {percent} %"),
            Self::Training => write!(f, "training"),
            Self::InUse => write!(f, "in use"),
            Self::Renewing(percent) => write!(f, "in use, collecting {percent} % for the next"),
        }
    }
}

/// What rounds of gossip moved.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SyncReport {
    /// Rounds. In each, every live node reconciles with one other node, or with all.
    pub rounds: u64,
    /// Entries and markers that were sent.
    pub items: u64,
    /// Bytes that were sent, fingerprints and clocks included.
    pub bytes: u64,
    /// All live replicas agree, and no rebalancing is pending.
    pub converged: bool,
    /// How long it took, in seconds.
    pub seconds: f64,
}

impl SyncReport {
    /// Adds what another exchange moved.
    pub fn add(&mut self, other: &Self) {
        self.items += other.items;
        self.bytes += other.bytes;
    }
}

/// The result of saving a snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SaveReport {
    /// Keys with their values.
    pub entries: u64,
    /// Tombstones, which keep older puts rejected.
    pub removes: u64,
    /// Bytes of the file.
    pub bytes: u64,
    /// How long it took, in seconds.
    pub seconds: f64,
}

/// The contents of a snapshot, and the result of restoring it.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RestoreReport {
    /// Keys with their values in the snapshot.
    pub entries: u64,
    /// Removed keys in the snapshot.
    pub removes: u64,
    /// Records that were written or already present, and are the newest known. The least recently used may since have
    /// been evicted by the others.
    pub applied: u64,
    /// Records that are the newest known, but have expired.
    pub expired: u64,
    /// Records that were rejected because a newer version is known.
    pub superseded: u64,
    /// Records that were rejected because they fit in no node.
    pub too_large: u64,
    /// Bytes of the file.
    pub bytes: u64,
    /// How long it took, in seconds.
    pub seconds: f64,
}
