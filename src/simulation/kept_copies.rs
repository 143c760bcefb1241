//! Counts the copies that replicas keep through failures, restarts, loads and resizes (invariants I25 to I27).
//!
//! The trials of `swarm` have few keys, and allow any miss once a node has run out of space. Here the nodes are half
//! full to overflowing, sizes are mixed, traffic comes in long phases of one kind, and at most R - 1 nodes are down.

use std::collections::HashSet;

use super::oracle::Violation;
use super::world::TempDir;
use dcc_embedded::cluster::Cluster;
use dcc_embedded::cluster::view::State;
use dcc_embedded::runtime::embedded::Embedded;
use dcc_embedded::runtime::simulated::Rng;
use dcc_embedded::runtime::{Runtime, Wait};
use dcc_model::config::{Config, Quorum};
use dcc_model::error::Error;
use dcc_model::ids::NodeId;
use dcc_model::key::Key;
use dcc_model::known::Known;
use dcc_model::value::Value;
use dcc_model::version::Timestamp;
use dcc_model::write::Write;
use dcc_node::storage::{Node, entry_bytes};

const NODE_BYTES: u64 = 96 << 10;

/// About how much of a node is left for entries.
const ENTRY_BYTES_OF_A_NODE: u64 = 76 << 10;

const VALUE_BYTES_MAX: usize = 2_000;

/// A node with this many unused bytes has room for any entry, beside its reserve for metadata.
const ROOM_BYTES: u64 = NODE_BYTES / 16 + 3 * VALUE_BYTES_MAX as u64;

const STEPS: u64 = 14;

const ROUNDS_MAX: usize = 64;

/// The most recently written keys that take this part of the capacity count as recent.
const RECENT_DIVISOR: u64 = 16;

/// What a run has checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checked {
    /// Copies that a replica with room had to have.
    pub copies: u64,
    /// Copies of recent keys that a fallback of a full cache had to have.
    pub recent_copies: u64,
    /// Hits of overlapping quorums.
    pub hits: u64,
}

/// Runs one seed.
///
/// # Errors
/// A replica lacks an entry, a read was stale or missed needlessly, or a call failed.
pub fn run(seed: u64) -> Result<Checked, Violation> {
    let result = Violation::or_panic(|| Run::new(seed)?.check_history())?;
    result.map_err(|Failure(invariant, what)| Violation {
        invariant,
        at_us: 0,
        what,
    })
}

/// The violated invariant, and how.
struct Failure(&'static str, String);

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self("I25", error.to_string())
    }
}

fn name_of(key: u64) -> Vec<u8> {
    format!("{key:08}").into_bytes()
}

struct Run {
    cluster: Cluster<Embedded>,
    rng: Rng,
    /// Nodes may fail. Otherwise the cache stays healthy, and every read is checked.
    has_failures: bool,
    has_mixed_sizes: bool,
    /// The share of writes that go through a random node, per thousand.
    via_permille: u64,
    /// The timestamp of each key's last write, if that is a put.
    current: Vec<Option<Timestamp>>,
    /// The key of every put since the last phase of reads or removes.
    recent_puts: Vec<u64>,
    writes: u64,
    /// The versions that each node has held, and so may have evicted.
    held: HashSet<(NodeId, Timestamp)>,
    /// A put or a load has made a node evict.
    is_full: bool,
    /// The data may fit all the same (rule 4): only outages have evicted, or all nodes have had room since.
    may_fit: bool,
    checked: Checked,
}

impl Run {
    fn new(seed: u64) -> Result<Self, Error> {
        let mut rng = Rng::new(seed ^ 0xC0B1E5);
        let replicas = 2 + rng.below(3) as u8;
        let nodes = replicas + rng.below(4) as u8;
        let has_failures = rng.permille(600);

        // The two quorums of a healthy cache overlap.
        let writes = if has_failures && rng.permille(700) {
            replicas
        } else {
            1 + rng.below(replicas.into()) as u8
        };
        let (writes, reads) = match (has_failures, writes == replicas) {
            (_, true) => (Quorum::All, Quorum::One),
            (true, false) => (Quorum::One, Quorum::One),
            (false, false) => (Quorum::Count(writes), Quorum::Count(replicas + 1 - writes)),
        };
        let config = Config::new(nodes.into(), Some(replicas.into()))?
            .node_bytes(NODE_BYTES)?
            .write_quorum(writes)?
            .read_quorum(reads)?;

        Ok(Self {
            cluster: Cluster::new(config, Embedded::in_virtual_time(1)),
            has_failures,
            has_mixed_sizes: rng.permille(500),
            via_permille: rng.below(2) * 300,
            current: Vec::new(),
            recent_puts: Vec::new(),
            writes: 0,
            held: HashSet::new(),
            is_full: false,
            may_fit: true,
            checked: Checked::default(),
            rng,
        })
    }

    fn check_history(mut self) -> Result<Checked, Failure> {
        let percent = [50, 80, 90, 100, 300, 500][self.rng.below(6) as usize];
        self.put_new(self.capacity_bytes() * percent / 100)?;
        self.sync_and_check()?;

        for _ in 0..STEPS {
            let step = self.rng.below(10);
            match step {
                0..4 if self.has_failures => self.fail_or_recover()?,
                4 if self.has_failures => self.restart_all()?,
                5 => self.resize()?,
                6 if self.down().is_empty() => self.save_and_load()?,
                _ => self.serve()?,
            }
            self.record_held();
            self.check_reads()?;

            // Nodes that have just started must stand in for a failed one, although they have not evicted yet.
            if self.has_failures && matches!(step, 4 | 6) && self.down().is_empty() && self.rng.permille(600) {
                self.fail_or_recover()?;
                self.sync_and_check()?;
            }
            if self.rng.permille(if self.has_failures { 600 } else { 200 }) {
                self.sync_and_check()?;
            }
        }

        for node in self.down() {
            self.cluster.recover_node(node.into())?;
            self.record_held();
        }
        self.sync_and_check()?;
        Ok(self.checked)
    }

    // ---- Traffic

    /// One long phase of one kind of call.
    fn serve(&mut self) -> Result<(), Error> {
        let known = self.current.len() as u64;
        let window = known.min(self.capacity_bytes() / 150);
        let kind = self.rng.below(5);
        if kind == 0 {
            let bytes = self.rng.below(2 * self.capacity_bytes());
            return self.put_new(bytes);
        }

        self.recent_puts.clear();
        for _ in 0..self.rng.below(window) {
            let key = known - 1 - self.rng.below(window);
            match kind {
                1 => drop(self.read(key, true)?),
                2 => self.write(key, true)?,
                _ => self.write(key, false)?,
            }
        }

        // The tombstones of absent keys push out the earlier ones.
        if kind == 4 {
            for _ in 0..self.rng.below(4 * window) {
                self.current.push(None);
                self.write(self.current.len() as u64 - 1, false)?;
            }
        }
        Ok(())
    }

    fn put_new(&mut self, mut bytes: u64) -> Result<(), Error> {
        let evictions = self.evictions();
        while bytes > 0 {
            let key = self.current.len() as u64;
            self.current.push(None);
            self.write(key, true)?;
            bytes = bytes.saturating_sub(self.entry_bytes(key));
        }

        let has_evicted = self.evictions() > evictions;
        self.is_full |= has_evicted;
        self.may_fit &= !(has_evicted && self.down().is_empty());
        Ok(())
    }

    fn write(&mut self, key: u64, is_put: bool) -> Result<(), Error> {
        self.writes += 1;
        let timestamp = Timestamp::new(self.writes).unwrap_or_default();
        let name = name_of(key);
        let write = if is_put {
            let value = Value::new(&[0; VALUE_BYTES_MAX][..self.value_bytes(key)])?;
            Write::put(Key::new(&name)?, timestamp, value)
        } else {
            Write::remove(Key::new(&name)?, timestamp)
        };

        let via = self.rng.permille(self.via_permille).then(|| self.any_live());
        self.cluster.write(write, None, via)?;
        self.current[key as usize] = is_put.then_some(timestamp);
        if is_put {
            self.recent_puts.push(key);
            let holders = self.copies(key)?.into_iter();
            self.held.extend(holders.filter_map(|(node, held)| Some((node, held?))));
        }
        Ok(())
    }

    fn read(&self, key: u64, promote: bool) -> Result<Option<Timestamp>, Error> {
        let name = name_of(key);
        let answer = self
            .cluster
            .read(Key::new(&name)?, promote, None, Wait::Blocking, &mut |_, _| {});
        answer.found()
    }

    fn value_bytes(&self, key: u64) -> usize {
        let mut rng = Rng::new(key);
        match self.has_mixed_sizes {
            true if rng.permille(50) => 1 + rng.below(VALUE_BYTES_MAX as u64) as usize,
            true => 1 + rng.below(200) as usize,
            false => 150,
        }
    }

    fn entry_bytes(&self, key: u64) -> u64 {
        entry_bytes(8, self.value_bytes(key)) + 8
    }

    /// About how many bytes of distinct entries fit on the live nodes.
    fn capacity_bytes(&self) -> u64 {
        let view = self.cluster.view();
        ENTRY_BYTES_OF_A_NODE * view.live().len() as u64 / view.owners(0).len() as u64
    }

    // ---- Membership

    fn down(&self) -> Vec<NodeId> {
        let view = self.cluster.view();
        let down = view.members().filter(|member| member.state != State::Live);
        down.map(|member| member.peer.node).collect()
    }

    fn any_live(&mut self) -> NodeId {
        let live: Vec<NodeId> = self.cluster.view().live().iter().collect();
        live[self.rng.below(live.len() as u64) as usize]
    }

    fn fail_or_recover(&mut self) -> Result<(), Error> {
        let down = self.down();
        let may_fail = down.len() + 1 < usize::from(self.cluster.config().replicas());
        if may_fail && (down.is_empty() || self.rng.permille(700)) {
            let node = self.any_live();
            let lose_memory = self.rng.permille(700);
            return self.fail(node, lose_memory);
        }

        let node = down[self.rng.below(down.len() as u64) as usize];
        self.cluster.recover_node(node.into()).map(drop)
    }

    fn fail(&mut self, node: NodeId, lose_memory: bool) -> Result<(), Error> {
        if lose_memory {
            self.held.retain(|&(holder, _)| holder != node);
        }
        self.cluster.fail_node(node.into(), lose_memory)
    }

    /// A rolling restart.
    fn restart_all(&mut self) -> Result<(), Error> {
        for node in self.down() {
            self.cluster.recover_node(node.into())?;
        }
        for node in self.cluster.view().live().iter() {
            self.fail(node, true)?;
            self.cluster.recover_node(node.into())?;
            self.record_held();
        }
        Ok(())
    }

    /// Adds or removes a node. Some changes advance one exchange at a time, as another thread would see them.
    fn resize(&mut self) -> Result<(), Failure> {
        let members = self.cluster.view().members().count();
        let leaving = (members > self.cluster.config().replicas().into() && self.rng.permille(500)).then(|| {
            let down = self.down().pop();
            down.unwrap_or_else(|| self.any_live())
        });
        match leaving {
            Some(node) => self.cluster.retire_node(node.into())?,
            None if self.rng.permille(500) => return Ok(self.cluster.add_node(None).map(drop)?),
            None => drop(self.cluster.admit_node(None)?),
        }

        for round in 0..self.rng.below(6) {
            let node = self.any_live();
            if let Some(mut exchange) = self.cluster.exchanges_of(node, round).pop() {
                while let Some((to, request)) = exchange.next() {
                    let reply = self.cluster.runtime().send(to, &request, Wait::Blocking);
                    exchange.reply(reply);
                }
            }
            self.record_held();
            self.cluster.release_handed_over();
            self.check_reads()?;
        }

        if let Some(node) = leaving {
            self.cluster.remove_node(node.into())?;
            self.held.retain(|&(holder, _)| holder != node);
        }
        Ok(())
    }

    /// Replaces the cache by a new one that has loaded its snapshot.
    fn save_and_load(&mut self) -> Result<(), Failure> {
        let directory = TempDir::new().map_err(|error| Failure("I25", error.to_string()))?;
        self.cluster.save(directory.file())?;

        self.cluster = Cluster::new(self.cluster.config().clone(), Embedded::in_virtual_time(1));
        self.cluster.restore(directory.file())?;
        self.held.clear();
        self.is_full = self.evictions() > 0;
        self.may_fit = !self.is_full;

        // The load wrote each entry to all its replicas.
        for key in 0..self.current.len() as u64 {
            let copies = self.copies(key)?;
            let loaded = copies.iter().find_map(|&(_, held)| held);
            self.held
                .extend(copies.iter().filter_map(|&(node, _)| Some((node, loaded?))));
        }
        Ok(())
    }

    // ---- Checks

    fn evictions(&self) -> u64 {
        let nodes = self.cluster.nodes().into_iter();
        nodes
            .map(|(_, stats)| stats.evictions - stats.evictions_for_clocks)
            .sum()
    }

    /// Each owner of a key, and the timestamp of its value there.
    fn copies(&self, key: u64) -> Result<Vec<(NodeId, Option<Timestamp>)>, Error> {
        let name = name_of(key);
        let key = Key::new(&name)?;
        let copy_on = |node| Ok((node, self.cluster.read_at(node, key, &mut |_, _| {})?));
        self.cluster.owners(key)?.into_iter().map(copy_on).collect()
    }

    /// Whether the cache counts as full. Where rule 4 leaves that open, the nodes say it.
    fn is_full(&self) -> bool {
        let view = self.cluster.view();
        let mut say_so = false;
        for id in view.live().iter() {
            let ask = &mut |node: &mut Node| say_so |= node.is_cache_full;
            // The node is live.
            let _ = self.cluster.runtime().visit(view.peer(id), Wait::Blocking, ask);
        }
        self.is_full && (say_so || !self.may_fit)
    }

    fn record_held(&mut self) {
        let mut nodes = self.cluster.nodes().into_iter();
        self.may_fit |= self.down().is_empty() && nodes.all(|(_, stats)| stats.bytes_used <= NODE_BYTES / 16 * 15);

        let view = self.cluster.view();
        for id in view.live().iter() {
            // The node is live.
            let _ = self
                .cluster
                .runtime()
                .visit(view.peer(id), Wait::Blocking, &mut |node| {
                    node.check();
                    for partition in node.partitions() {
                        node.keys(partition, |_, known, _| {
                            if let Known::Live(version) = known {
                                self.held.insert((id, version.timestamp));
                            }
                        });
                    }
                });
        }
    }

    /// I26: on a healthy cache, reads and scans find no deleted or replaced value, and recent puts hit.
    fn check_reads(&mut self) -> Result<(), Failure> {
        if self.has_failures {
            return Ok(());
        }

        let listed: HashSet<Vec<u8>> = self.cluster.keys().into_iter().collect();
        let recent: HashSet<u64> = self.recent_keys().collect();
        for (key, &current) in (0_u64..).zip(&self.current) {
            let found = match self.read(key, false) {
                // Too few of the new owners have pulled.
                Err(Error::Quorum { .. }) if !self.cluster.is_converged() => continue,
                found => found?,
            };
            self.checked.hits += u64::from(found.is_some());

            if found != current && (found.is_some() || recent.contains(&key)) {
                return Err(Failure(
                    "I26",
                    format!("key {key} is {current:?}, and a read found {found:?}"),
                ));
            }
            if current.is_none() && listed.contains(&name_of(key)) {
                return Err(Failure("I26", format!("key {key} is deleted, and a scan lists it")));
            }
        }
        Ok(())
    }

    fn recent_keys(&self) -> impl Iterator<Item = u64> + '_ {
        let mut bytes_left = self.capacity_bytes() / RECENT_DIVISOR;
        self.recent_puts.iter().rev().copied().take_while(move |&key| {
            bytes_left = bytes_left.saturating_sub(self.entry_bytes(key));
            bytes_left > 0
        })
    }

    /// I25: a replica with room has every entry that it has not evicted. I27: in a full cache, so has a fallback
    /// without room, if the entry is recent.
    fn sync_and_check(&mut self) -> Result<(), Failure> {
        // `sync` does the same on several threads, so a seed would not replay exactly.
        if !(0..ROUNDS_MAX).any(|_| self.cluster.gossip().converged) {
            return Err(Failure("I7", "the nodes did not converge".to_owned()));
        }
        self.cluster.backfill_all();

        let nodes = self.cluster.nodes().into_iter();
        let with_room: HashSet<NodeId> = nodes
            .filter(|(_, stats)| stats.bytes_used + ROOM_BYTES <= stats.bytes_max)
            .map(|(member, _)| member.peer.node)
            .collect();
        let has_fallbacks = self.is_full() && !self.down().is_empty();
        let recent: HashSet<u64> = self.recent_keys().filter(|_| has_fallbacks).collect();

        for key in 0..self.current.len() as u64 {
            let copies = self.copies(key)?;
            let Some(newest) = copies.iter().filter_map(|&(_, held)| held).max() else {
                continue;
            };

            for &(node, held) in &copies {
                let invariant = if with_room.contains(&node) {
                    self.checked.copies += 1;
                    "I25"
                } else if recent.contains(&key) && self.current[key as usize] == Some(newest) {
                    self.checked.recent_copies += 1;
                    "I27"
                } else {
                    continue;
                };
                if held != Some(newest) && !self.held.contains(&(node, newest)) {
                    return Err(Failure(invariant, format!("node {node} lacks key {key}: {copies:?}")));
                }
            }
        }

        self.record_held();
        Ok(())
    }
}
