//! Display labels for states, miss reasons and counters. The dashboard, the printed tables and the commands share them.
//!
//! Invariant: attributes, JSON and metrics keep the released names.

/// The released names that are not standard terms, each with its label.
pub const LABELS: [(&str, &str); 16] = [
    // States of nodes and servers. The first two are also miss reasons.
    ("behind", "lagging"),
    ("cold", "needs resync"),
    ("unheard", "connecting"),
    ("cut off", "unreachable"),
    // Miss reasons.
    ("never_seen", "not found"),
    ("superseded", "outdated replica"),
    ("owner_down", "node down"),
    ("not_synced", "lagging"),
    // The state of a key on one replica.
    ("nothing", "absent"),
    // Kinds of memory.
    ("markers", "tombstones and ghosts"),
    ("clocks", "version vectors"),
    // Counters.
    ("unanswered", "quorum failures"),
    ("stale_answers", "stale hits"),
    ("fills_lost", "results not stored"),
    ("sets_lost", "stale sets rejected"),
    ("fixes", "reverse repairs"),
];

/// The label of a released name. Without an entry in [`LABELS`], it is the name with spaces for underscores.
pub fn label(name: &str) -> String {
    let known = LABELS.iter().find(|(released, _)| *released == name);
    known.map_or(name, |(_, label)| label).replace('_', " ")
}
