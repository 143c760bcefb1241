//! A `SCAN` over all reachable servers, one page at a time. Used by iteration, snapshots, checks and repair.
//!
//! A key appears once for each server that has it, and a server may return it twice.

use super::nested_caches::NestedCaches;
use super::{Backend, Roster, ServerState};
use crate::protocol::progress::ScanPosition;
use dcc_model::ids::NodeId;
use dcc_model::node_set::NodeSet;

/// The position of a scan.
#[derive(Debug)]
pub(crate) struct Scan {
    servers: Vec<NodeId>,
    /// The index of the server being scanned.
    index: usize,
    cursor: u64,
    pattern: Option<Box<[u8]>>,
    /// The nested caches on the server being scanned, if their keys are left out.
    nested: Option<NestedCaches>,
    /// The servers that were scanned to the end.
    pub scanned: NodeSet,
}

impl Scan {
    /// A scan of the servers that are up.
    pub(crate) fn new(roster: &Roster) -> Self {
        Self::beginning_with(NodeSet::new(), roster)
    }

    /// A scan of the servers that are up, which visits those in `first` before the others.
    pub(crate) fn beginning_with(first: NodeSet, roster: &Roster) -> Self {
        let mut servers: Vec<NodeId> = roster.up().map(ServerState::id).collect();
        servers.sort_by_key(|id| !first.contains(*id));
        Self::of_servers(servers)
    }

    /// A scan of these servers, which need not be members.
    pub(crate) const fn of_servers(servers: Vec<NodeId>) -> Self {
        Self {
            servers,
            index: 0,
            cursor: 0,
            pattern: None,
            nested: None,
            scanned: NodeSet::new(),
        }
    }

    /// Lets the servers leave out the keys that do not match a pattern of literals and stars.
    pub(crate) fn matching(mut self, pattern: &[u8]) -> Self {
        self.pattern = Some(pattern.into());
        self
    }

    /// Leaves out the keys of caches whose prefix starts with this one's. Pages are empty while it looks for those.
    pub(crate) fn without_nested_caches(mut self) -> Self {
        self.nested = Some(NestedCaches::default());
        self
    }

    /// The part that is done, from 0 to 1.
    pub(crate) fn progress(&self) -> f64 {
        (self.index as f64 + cursor_progress(self.cursor)) / self.servers.len().max(1) as f64
    }

    /// Leaves out what an earlier scan has covered. The servers must not have restarted since.
    pub(crate) fn resumed_at(mut self, position: ScanPosition) -> Self {
        let (server, cursor) = position.cursor.unzip();
        self.servers
            .sort_by_key(|&id| (!position.scanned.contains(id), Some(id) != server));

        self.scanned = self
            .servers
            .iter()
            .copied()
            .filter(|&id| position.scanned.contains(id))
            .collect();
        self.index = self.scanned.len();
        self.cursor = cursor.filter(|_| self.server() == server).unwrap_or(0);
        self
    }

    /// The argument of [`Scan::resumed_at`] with which the next page comes first.
    pub(crate) fn position(&self) -> ScanPosition {
        ScanPosition {
            scanned: self.scanned,
            cursor: self.server().map(|server| (server, self.cursor)),
        }
    }

    /// The server of the next page. `None` at the end.
    pub(crate) fn server(&self) -> Option<NodeId> {
        self.servers.get(self.index).copied()
    }

    /// The next page and the server that it is from. A server that stops answering is skipped.
    pub(crate) async fn next_page(&mut self, backend: &impl Backend) -> Option<(NodeId, Vec<Vec<u8>>)> {
        loop {
            let server = self.server()?;
            match self.try_page(backend).await {
                Some(keys) => return Some((server, keys)),
                None => self.next_server(),
            }
        }
    }

    /// The next page of [`Scan::server`]. If that does not answer, the position stays.
    pub(crate) async fn try_page(&mut self, backend: &impl Backend) -> Option<Vec<Vec<u8>>> {
        let server = self.server()?;
        if let Some(nested) = self.nested.as_mut().filter(|nested| !nested.is_complete()) {
            return nested.search_page(backend, server).await.map(|()| Vec::new());
        }

        let (mut keys, next) = backend.scan(server, self.cursor, self.pattern.as_deref()).await?;
        if let Some(nested) = &self.nested {
            keys.retain(|key| !nested.owns(key));
        }

        self.cursor = next;
        if next == 0 {
            self.scanned.insert(server);
            self.next_server();
        }
        Some(keys)
    }

    /// Skips the rest of a server.
    pub(crate) fn next_server(&mut self) {
        self.index += 1;
        self.cursor = 0;
        if let Some(nested) = &mut self.nested {
            *nested = NestedCaches::default();
        }
    }
}

/// The part of a server's keys that comes before a `SCAN` cursor, from 0 to 1. Cursors count with their bits reversed.
pub(crate) fn cursor_progress(cursor: u64) -> f64 {
    cursor.reverse_bits() as f64 / u64::MAX as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_gives_the_share_of_keys_before_it() {
        // The cursors of a Valkey server with 130,000 keys after 1, 10 and 50 pages of a thousand.
        for (cursor, keys) in [(26_496, 1002.0), (32_200, 10_021.0), (1_862, 50_081.0)] {
            let estimate = keys / cursor_progress(cursor);
            assert!((125_000.0..136_000.0).contains(&estimate), "{estimate}");
        }
    }
}
