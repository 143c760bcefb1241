//! How far the scan of a resync or a rebalance has come. Three members of a fleet store it in the field `scan` of their
//! metadata key, so that any client can continue the scan. `fleet/repair/full_scan.rs` has the rules.
//!
//! ```text
//!   1 7310 2 99 1800000000000 41 0,2 3 1 26496
//!   the format, the ticket, the rank of the membership record, the time, the scanning client or 0,
//!   the servers that are scanned, those that lack records, and the server being scanned with its cursor
//! ```

use std::fmt;

use super::member::Rank;
use dcc_model::ids::{NODES_MAX, NodeId};
use dcc_model::node_set::NodeSet;

const FORMAT: &str = "1";

/// Stands for no servers.
const NONE: &str = "-";

/// The position of a scan over several servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScanPosition {
    /// The servers that were scanned to the end.
    pub scanned: NodeSet,
    /// The server that is being scanned, and the cursor of its next page.
    pub cursor: Option<(NodeId, u64)>,
}

/// The state of a scan. Every key before its position was reconciled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScanProgress {
    /// The tickets of its resyncs are derived from this.
    pub ticket: u64,
    /// The membership record that it began with.
    pub rank: Rank,
    /// When it was stored, by the fleet's clock.
    pub stored_ms: u64,
    /// The ticket of the client that is scanning. 0 if that has stopped.
    pub client: u64,
    /// The leaving servers that were down, and could be left out.
    pub lacking: NodeSet,
    /// How far it has come.
    pub position: ScanPosition,
}

impl ScanProgress {
    /// `None` for another format, so that the scan begins again.
    pub fn parse(text: &str) -> Option<Self> {
        let words: Vec<_> = text.split(' ').collect();
        let [
            FORMAT,
            ticket,
            number,
            digest,
            stored_ms,
            client,
            scanned,
            lacking,
            server,
            cursor,
        ] = words[..]
        else {
            return None;
        };

        let server = parse_servers(server)?.iter().next();
        Some(Self {
            ticket: ticket.parse().ok()?,
            rank: (number.parse().ok()?, digest.parse().ok()?),
            stored_ms: stored_ms.parse().ok()?,
            client: client.parse().ok()?,
            lacking: parse_servers(lacking)?,
            position: ScanPosition {
                scanned: parse_servers(scanned)?,
                cursor: server.zip(Some(cursor.parse().ok()?)),
            },
        })
    }
}

impl fmt::Display for ScanProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (number, digest) = self.rank;
        let (server, cursor) = self.position.cursor.unzip();
        write!(
            f,
            "{FORMAT} {} {number} {digest} {} {} {} {} {} {}",
            self.ticket,
            self.stored_ms,
            self.client,
            servers_text(self.position.scanned),
            servers_text(self.lacking),
            servers_text(server),
            cursor.unwrap_or(0),
        )
    }
}

fn parse_servers(text: &str) -> Option<NodeSet> {
    let ids = text.split(',').filter(|_| text != NONE);
    ids.map(|id| id.parse().ok().filter(|&id| id < NODES_MAX)).collect()
}

fn servers_text(servers: impl IntoIterator<Item = NodeId>) -> String {
    let ids: Vec<_> = servers.into_iter().map(|id| id.to_string()).collect();
    if ids.is_empty() { NONE.to_owned() } else { ids.join(",") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_read_and_written() {
        let midway = ScanProgress {
            ticket: 7310,
            rank: (2, 99),
            stored_ms: 1_800_000_000_000,
            client: 41,
            lacking: [3].into_iter().collect(),
            position: ScanPosition {
                scanned: [0, 2].into_iter().collect(),
                cursor: Some((1, 26_496)),
            },
        };

        for (text, progress) in [
            ("1 7310 2 99 1800000000000 41 0,2 3 1 26496", midway),
            ("1 0 0 0 0 0 - - - 0", ScanProgress::default()),
        ] {
            assert_eq!(ScanProgress::parse(text), Some(progress));
            assert_eq!(progress.to_string(), text);
        }
    }

    #[test]
    fn other_texts_are_no_progress() {
        for text in ["", "2 0 0 0 0 0 - - - 0", "1 0 0 0 0 0 200 - - 0", "1 0 0 0 0 0 - - -"] {
            assert_eq!(ScanProgress::parse(text), None, "{text}");
        }
    }
}
