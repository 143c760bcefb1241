//! Iteration over the keys on servers, a few round trips at a time. The caller keeps the position, and may pause for as
//! long as it likes.
//!
//! Invariant: a key that has a value throughout appears exactly once. A server's restart or a change of the membership
//! can hide keys from a `SCAN`, so another pass then follows, for the keys that have not appeared.

use std::collections::HashSet;

use super::Client;
use crate::backend::nested_caches::NestedCaches;
use crate::backend::scan::Scan;
use crate::backend::{Backend, Fetch, Lookup, Roster};
use dcc_core::store::Keys;
use dcc_core::telemetry::counters::Miss;
use dcc_model::error::Error;
use dcc_model::generation_key;
use dcc_model::hash::KeyFingerprint;
use dcc_model::ids::NodeId;
use dcc_model::key::Key;
use dcc_model::node_set::NodeSet;

/// Why a scan fails.
pub(super) const NOT_SCANNED: &str = "it does not answer, and may have keys that no other server has";

/// The first step looks at this many keys, which is enough for a sample. Each later one doubles that.
const FIRST_STEP_KEYS: usize = 64;

/// The pages that one step searches for nested caches. That completes the search on a small server.
const SEARCH_PAGES: usize = 3;

/// Until the search is complete, a step looks up this many prefixes for each of its keys, and at most a page of them.
const PROBES_PER_KEY: usize = 4;
const PROBES_MAX: usize = 1000;

/// The bytes that have a meaning in a pattern of `SCAN`.
const PATTERN_BYTES: &[u8] = b"*?[]\\";

/// Ends an iteration over servers that keep changing.
const PASSES_MAX: u32 = 3;

/// The position of an iteration: see [`Client::next_keys`].
pub struct KeyScan {
    pattern: Box<[u8]>,
    /// Without it, no record is read.
    is_only_live: bool,
    /// Values that a tag has invalidated are left out.
    checks_stamps: bool,
    pass: Option<Pass>,
    passes: u32,
    step_keys: usize,
    seen: HashSet<KeyFingerprint>,
    has_ended: bool,
}

/// One scan of all servers.
struct Pass {
    /// The servers at its start.
    roster: Roster,
    scan: Scan,
    /// The server of the current page, the page's remaining keys, and that server's nested caches.
    server: Option<NodeId>,
    names: Vec<Vec<u8>>,
    nested: NestedCaches,
    /// The servers of which a page was dropped.
    failed: NodeSet,
    /// A key's record could not be read.
    has_gaps: bool,
}

impl KeyScan {
    /// An iteration over the keys that have a value and begin with `prefix`. A few others may appear too.
    pub fn live(prefix: &[u8]) -> Self {
        let literal = prefix.iter().take_while(|byte| !PATTERN_BYTES.contains(byte));
        Self {
            pattern: literal.chain(b"*").copied().collect(),
            is_only_live: true,
            checks_stamps: true,
            pass: None,
            passes: 0,
            step_keys: FIRST_STEP_KEYS,
            seen: HashSet::new(),
            has_ended: false,
        }
    }

    /// An iteration over the keys that match a pattern of literals and stars, including those with a tombstone.
    pub fn matching(pattern: &[u8]) -> Self {
        Self {
            pattern: pattern.into(),
            is_only_live: false,
            ..Self::live(b"")
        }
    }

    /// Also returns the keys whose values a tag has invalidated. No value is read then.
    pub const fn include_invalidated(&mut self) {
        self.checks_stamps = false;
    }

    /// A pattern that begins with text names its keys, as on plain Redis.
    fn skips_nested_caches(&self) -> bool {
        self.is_only_live || self.pattern.starts_with(b"*")
    }

    /// Decides what follows a pass. After an error, the next step begins another.
    fn end_pass(&mut self, roster: &Roster) -> Result<(), Error> {
        let Some(pass) = self.pass.take() else { return Ok(()) };
        let may_repeat = self.passes + 1 < PASSES_MAX;

        let has_changed = has_changed(&pass.roster, roster);
        if !(has_changed && may_repeat) {
            roster.check_covered(pass.scan.scanned.difference(pass.failed), NOT_SCANNED)?;
        }

        self.passes += 1;
        if !may_repeat || !has_changed && !pass.has_gaps {
            self.has_ended = true;
            self.seen = HashSet::new();
        }
        Ok(())
    }
}

/// Whether the membership has changed, or a server has restarted.
fn has_changed(before: &Roster, now: &Roster) -> bool {
    let mut servers = before.servers.iter().zip(&now.servers);
    before.revision != now.revision || servers.any(|(before, now)| before.run != now.run && before.run.min(now.run) > 0)
}

impl Pass {
    fn new(roster: Roster, pattern: &[u8]) -> Self {
        Self {
            scan: Scan::new(&roster).matching(pattern),
            roster,
            server: None,
            names: Vec::new(),
            nested: NestedCaches::default(),
            failed: NodeSet::new(),
            has_gaps: false,
        }
    }

    /// Fetches the next page, without the keys that have appeared. Returns false at the end.
    async fn next_page(&mut self, backend: &impl Backend, seen: &HashSet<KeyFingerprint>) -> bool {
        let Some((server, mut names)) = self.scan.next_page(backend).await else {
            return false;
        };
        if self.server.replace(server) != Some(server) {
            self.nested = NestedCaches::default();
        }

        names.retain(|name| !generation_key::is_hidden(name) && !seen.contains(&KeyFingerprint::of(name)));
        self.names = names;
        true
    }

    /// Takes up to `count` keys of the page, and returns those that belong to no nested cache.
    async fn take_own(&mut self, backend: &impl Backend, count: usize) -> Vec<Vec<u8>> {
        self.names.retain(|name| !self.nested.owns(name));
        let Some(server) = self.server.filter(|_| !self.names.is_empty()) else {
            return Vec::new();
        };

        for _ in 0..SEARCH_PAGES {
            if !self.nested.is_complete() && self.nested.search_page(backend, server).await.is_none() {
                self.failed.insert(server);
                self.names.clear();
                return Vec::new();
            }
        }

        let mut decided = count.min(self.names.len());
        if !self.nested.is_complete() {
            let probes_max = count.saturating_mul(PROBES_PER_KEY).min(PROBES_MAX);
            decided = self
                .nested
                .probe(backend, server, &self.names[..decided], probes_max)
                .await;
        }
        let names = self.names.drain(..decided);
        names.filter(|name| !self.nested.owns(name)).collect()
    }
}

impl<B: Backend> Client<B> {
    /// Advances an iteration by a few round trips, however many keys there are. Returns the keys that it has found,
    /// which may be none, or `None` at the end. A key that is written or removed meanwhile may or may not appear.
    ///
    /// # Errors
    /// [`Error::Closed`], and [`Error::Server`] if some keys may be only on servers that do not answer. The iteration
    /// can be continued after that.
    pub async fn next_keys(&self, scan: &mut KeyScan) -> Result<Option<Keys>, Error> {
        if scan.has_ended {
            return Ok(None);
        }
        let backend = &self.backend;
        backend.ready().await?;

        let skips_nested_caches = scan.skips_nested_caches();
        let new_pass = || Pass::new(backend.roster(), &scan.pattern);
        let pass = scan.pass.get_or_insert_with(new_pass);
        if pass.names.is_empty() && !pass.next_page(backend, &scan.seen).await {
            scan.end_pass(&backend.roster())?;
            return Ok((!scan.has_ended).then(Keys::default));
        }

        let mut names = if skips_nested_caches {
            pass.take_own(backend, scan.step_keys).await
        } else {
            std::mem::take(&mut pass.names)
        };
        scan.step_keys = scan.step_keys.saturating_mul(2);
        names.retain(|name| str::from_utf8(name).is_ok() && scan.seen.insert(KeyFingerprint::of(name)));

        let keys: Vec<_> = names.iter().filter_map(|name| Key::new(name).ok()).collect();
        let mut found = Keys::default();
        if !scan.is_only_live || keys.is_empty() {
            keys.iter().for_each(|key| found.push(key.bytes()));
            return Ok(Some(found));
        }

        let mut unchecked = Vec::new();
        let read = backend.read_many(&keys, Fetch::Header, None);
        for (key, outcome) in keys.iter().zip(self.read_validated(&keys, read).await) {
            match outcome.map(|outcome| outcome.lookup) {
                Ok(Lookup::Hit(record)) if scan.checks_stamps => unchecked.push((*key, record.header)),
                Ok(Lookup::Hit(_)) => found.push(key.bytes()),
                Ok(Lookup::Miss(Miss::ServerDown)) => {
                    scan.seen.remove(&KeyFingerprint::of(key.bytes()));
                    pass.has_gaps = true;
                }
                Ok(Lookup::Miss(_)) | Err(_) => {}
            }
        }

        for key in self.without_invalidated(&unchecked).await {
            found.push(key.bytes());
        }
        Ok(Some(found))
    }
}
