//! The declarations of the counters, the miss reasons and the kinds of calls. Each is declared once.
//!
//! ```text
//!   one line here  ->  the number that is counted, its sum over nodes, dcc_NAME_total, the key in JSON and in `as_dict`,
//!                      the row of a printed table, and Python's attribute with its docstring
//! ```
//!
//! A new counter takes a line here, the line that counts it, and its type in `_core.pyi`.

/// Whether calls are counted.
pub const ON: bool = cfg!(feature = "statistics");

/// Passes the counters to a macro: `each_counter! { name! { its other arguments } }`.
///
/// The doc comment becomes Python's docstring, and the string is Prometheus's help. A name that ends in `_bytes` counts
/// bytes. Hits and misses are not here, because [`Counters`](super::Counters) derives them from several counts.
#[doc(hidden)]
#[macro_export]
macro_rules! each_counter {
    ($callback:ident! { $($arguments:tt)* }) => {
        $callback! {
            { $($arguments)* }

            // Counted by calls, with `Counters::count`.
            by_calls {
                /// Reads and writes that raised an error because they did not reach their
                /// quorum.
                unanswered: "Reads and writes that did not reach their quorum",
                /// Puts that were accepted.
                puts: "Puts that were accepted",
                /// Puts rejected because a newer write exists.
                puts_refused: "Puts rejected because a newer write exists",
                /// Removes that were accepted, whether or not the key had a value.
                removes: "Removes that were accepted",
                /// Removes rejected because a newer write exists.
                removes_refused: "Removes rejected because a newer write exists",
                /// Values that `get_or_compute` computed.
                computed: "Values computed after a miss",
                /// Calls of `get_or_compute` that waited for another caller's computation.
                compute_waits: "Calls that waited for another caller's computation",
                /// Calls of `get_or_compute` that were served a stale value after its TTL.
                stale_answers: "Calls that were served a stale value after its TTL",
                /// Values refreshed before they expired.
                refreshes: "Values refreshed before they expired",
                /// Computed values that were not stored, because of a newer write or an
                /// error.
                fills_lost: "Computed values that were not stored",
                /// Guarded sets and adds that were not stored, because their key was
                /// deleted since the miss before them.
                sets_lost: "Sets rejected because the key was deleted after the caller's miss",
                /// Hits that `verify` has recomputed and compared.
                verified: "Hits that were recomputed and compared",
                /// Verified hits that differed from the recomputed value, although no
                /// invalidation was under way.
                mismatches: "Verified hits that differed from the recomputed value",
            }

            // Counted by a node under its lock, in its `NodeStats`.
            by_nodes {
                /// Entries evicted by a node, each replica by itself. For a server, all
                /// keys that it has evicted, of any program. A restart does not lower it.
                evictions: "Entries evicted; on a server, the total of all applications",
                /// Bytes of these.
                evicted_bytes: "Bytes of evicted entries",
                /// Expired replicas whose memory was freed. They do not count as evictions.
                expired: "Expired entries whose memory was freed",
                /// Entries, tombstones and ghosts updated by gossip.
                repairs: "Replicas repaired by gossip",
                /// Entries, tombstones and ghosts updated in reply to an older version.
                fixes: "Replicas repaired after their node sent an outdated version",
            }

            // Counted by the runtime that delivers messages to nodes.
            by_runtime {
                /// Times that a call waited for a node's lock.
                lock_waits: "Messages that waited for the node's lock",
            }
        }
    };
}
pub use each_counter;

/// An enum whose variants have names that people and programs read.
macro_rules! named_enum {
    ($(#[$doc:meta])* $Enum:ident { $($(#[$variant_doc:meta])* $Variant:ident = $name:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u8)]
        pub enum $Enum {
            $($(#[$variant_doc])* $Variant,)*
        }

        impl $Enum {
            /// All of them, in their order.
            pub const ALL: [Self; [$($name),*].len()] = [$(Self::$Variant),*];

            /// Its name.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$Variant => $name,)*
                }
            }
        }
    };
}

named_enum! {
    /// Why a read found nothing.
    Miss {
        /// No live owner knows the key, and it is not in the removal log. Or its value cannot be read.
        NeverSeen = "never_seen",
        /// It was removed, or invalidated by a tag or another dependency.
        Removed = "removed",
        /// Its TTL has passed.
        Expired = "expired",
        /// It was evicted from the nodes that had it.
        Evicted = "evicted",
        /// A newer version is known, and only older replicas are left, which are not served.
        Superseded = "superseded",
        /// No owner answered, or every node that the key belongs on is down.
        OwnerDown = "owner_down",
        /// An owner that lacks the key has yet to pull the writes that it missed.
        NotSynced = "not_synced",
        /// No server that owns it answered.
        ServerDown = "server_down",
        /// The servers that answered lost their data, and need a resync.
        Cold = "cold",
        /// The servers that answered missed writes.
        Behind = "behind",
    }
}

impl Miss {
    /// The reasons for a miss on in-process nodes.
    pub(crate) const ON_NODES: &[Self] = &[
        Self::NeverSeen,
        Self::Removed,
        Self::Expired,
        Self::Evicted,
        Self::Superseded,
        Self::OwnerDown,
        Self::NotSynced,
    ];

    /// The reasons for a miss on servers. A server keeps no record of its evictions.
    pub(crate) const ON_SERVERS: &[Self] = &[
        Self::NeverSeen,
        Self::Removed,
        Self::Expired,
        Self::Superseded,
        Self::ServerDown,
        Self::Cold,
        Self::Behind,
    ];
}

named_enum! {
    /// The kinds of calls whose latency is sampled.
    Call {
        /// A read of one key.
        Get = "get",
        /// A write of one key.
        Put = "put",
        /// A remove of one key.
        Remove = "remove",
    }
}
