//! The Lua scripts: everything that must be atomic on a server and is not a single command.
//!
//! Each script is a file in `scripts/`. It calls the functions in `scripts/lib/` and `scripts/put/`, and writes `$NAME`
//! for one of the [`constants()`]. [`Assembler`] makes one text of these. `simulation/servers/model` models the
//! scripts, and a test sends the same requests to the model and to real servers.

mod assembler;
mod constants;

use std::sync::Arc;

use arc_swap::ArcSwapOption;

use assembler::Assembler;
use constants::constants;

/// A script, by its index in [`texts`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(usize)]
pub(crate) enum Script {
    /// Stores records if they are newer, with hints for the owners that miss them.
    Put,
    /// Deletes a record unless it is newer.
    Forget,
    /// Reports a fleet member's state.
    Heartbeat,
    /// Deletes delivered hints.
    Delivered,
    /// Begins or ends a resync.
    Resync,
    /// Stores a membership record if it is newer.
    StoreTopology,
    /// Takes or releases a lease.
    Lease,
    /// Replaces a record's header.
    Renew,
    /// Stores a clear record if it is newer.
    Clear,
    /// Deletes records that the server's clear record covers.
    Sweep,
    /// Deletes one record that a given clear covers.
    Purge,
    /// Reads a header for a fill, and stores a placeholder if there is none.
    Fence,
    /// Takes or releases the lease of a fill, and reads the header for it.
    Claim,
    /// Gives a value a new expiry time.
    Touch,
    /// Adds to a counter.
    Increment,
    /// Takes memory for tombstones from a budget.
    Reserve,
    /// Sets the place of records in the eviction order.
    SetUsage,
    /// Reads the hint of one key for one member.
    Hint,
    /// Tells a stand-in of a decision.
    Announce,
    /// Reads the membership record of database 0.
    FindTopology,
}

/// The text of each script, as it is sent to a server.
pub(crate) fn texts() -> impl Iterator<Item = String> {
    // A command opens many clients. A `OnceLock` could stay locked in a forked child.
    static TEXTS: ArcSwapOption<[String; SOURCES.len()]> = ArcSwapOption::const_empty();

    let texts = TEXTS.load_full().unwrap_or_else(|| {
        let assembler = Assembler::new(&LIBRARY, constants());
        let texts = Arc::new(SOURCES.map(|source| assembler.assemble(source)));
        TEXTS.store(Some(Arc::clone(&texts)));
        texts
    });
    Arc::unwrap_or_clone(texts).into_iter()
}

const SOURCES: [&str; 20] = [
    include_str!("scripts/put.lua"),
    include_str!("scripts/forget.lua"),
    include_str!("scripts/heartbeat.lua"),
    include_str!("scripts/delivered.lua"),
    include_str!("scripts/resync.lua"),
    include_str!("scripts/store_topology.lua"),
    include_str!("scripts/lease.lua"),
    include_str!("scripts/renew.lua"),
    include_str!("scripts/clear.lua"),
    include_str!("scripts/sweep.lua"),
    include_str!("scripts/purge.lua"),
    include_str!("scripts/fence.lua"),
    include_str!("scripts/claim.lua"),
    include_str!("scripts/touch.lua"),
    include_str!("scripts/increment.lua"),
    include_str!("scripts/reserve.lua"),
    include_str!("scripts/set_usage.lua"),
    include_str!("scripts/hint.lua"),
    include_str!("scripts/announce.lua"),
    include_str!("scripts/find_topology.lua"),
];

const LIBRARY: [&str; 9] = [
    include_str!("scripts/lib/header.lua"),
    include_str!("scripts/lib/keys.lua"),
    include_str!("scripts/lib/hints.lua"),
    include_str!("scripts/lib/mandate.lua"),
    include_str!("scripts/put/usual.lua"),
    include_str!("scripts/put/batch.lua"),
    include_str!("scripts/put/clock.lua"),
    include_str!("scripts/put/conditions.lua"),
    include_str!("scripts/put/write.lua"),
];
