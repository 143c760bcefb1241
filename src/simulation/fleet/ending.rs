//! The end of a fleet's fault-injection run: checks that the servers converge.
//! ```text
//!   faults end  ->  one repair  ->  does every server hold what it should, and is every server seen as in sync?
//! ```

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use super::network::{Client, members};
use super::oracle::Oracle;
use super::world::World;
use crate::model::hash::KeyHash;
use crate::model::ids::NodeId;
use crate::remote::protocol::member::{Part, State};
use crate::simulation::oracle::Violation;
use crate::simulation::world::Counts;

/// All servers are in sync this long after the last fault, without a manual repair. The repairing client may have died,
/// so that the next waits for its lease; a rebalance may be in progress; and each message takes time.
const REPAIRED_US: u64 = 30_000_000;

impl World {
    /// Ends the faults, lets one client repair once, and has the oracle check the final state.
    pub fn settle(&mut self) -> Result<Counts, Violation> {
        self.end_faults();
        // Let calls finish, heartbeats spread, and background repair run.
        let now_us = self.network.borrow().events.now_us();
        self.run_until(now_us + 4_000_000);
        let Some(fleet) = self.clients.borrow().values().next().cloned() else {
            self.oracle.borrow_mut().fail("F6", now_us, "no client could connect".to_owned());
            return self.result();
        };
        // Half of all runs check that background repair is enough.
        if now_us.is_multiple_of(2) {
            self.wait_for_repair(&fleet, now_us);
        }
        let before: Vec<usize> = members(&fleet.backend.view().topology).into_iter().map(|(_, place)| place).collect();
        let newest = Oracle::newest(&self.network.borrow(), &before);
        let repaired = Rc::new(RefCell::new(None));
        let (fleet_, repaired_) = (Rc::clone(&fleet), Rc::clone(&repaired));
        self.spawn(usize::MAX, async move { *repaired_.borrow_mut() = Some(fleet_.sync().await) });
        let now_us = self.network.borrow().events.now_us();
        // Allow for the slowest repair: a rebalance, which starts only once all clients know of it.
        let mut until_us = now_us;
        while repaired.borrow().is_none() && until_us < now_us + 60_000_000 && self.oracle.borrow().violation.is_none()
        {
            until_us += 1_000_000;
            self.run_until(until_us);
        }

        // Another client may be in the middle of a repair, so let it finish.
        self.run_until(until_us + 3_000_000);
        let (view, mut network) = (fleet.backend.view(), self.network.borrow_mut());
        let now_us = network.now_us();
        network.servers.iter_mut().for_each(|server| server.expire(now_us));
        let mut oracle = self.oracle.borrow_mut();
        if !matches!(*repaired.borrow(), Some(Ok(repaired)) if repaired.complete) {
            oracle.fail("F6", network.events.now_us(), format!("a repair ended as {:?}", repaired.borrow()));
        }
        for member in view.members().iter().filter(|member| member.state != State::Live) {
            oracle.fail(
                "F6",
                network.events.now_us(),
                format!("server {} is {:?} in the end", member.member_id, member.state),
            );
        }
        if view.topology.members.iter().any(|member| member.part != Part::Stays) {
            oracle.fail("F6", network.events.now_us(), "keys are still to be handed over".to_owned());
        }
        let places: BTreeMap<NodeId, usize> = members(&view.topology).into_iter().collect();
        for key in oracle.keys() {
            let owners: Vec<usize> = view.owners(KeyHash::of(&key)).map(|id| places[&id]).collect();
            oracle.end(&network, &key, &owners, newest.get(&key).copied());
        }
        drop((network, oracle));
        self.result().map(|counts| Counts { rounds: 1, ..counts })
    }

    /// Ends all faults: every server is up, has room, and is reachable without delay.
    fn end_faults(&mut self) {
        let mut network = self.network.borrow_mut();
        (network.lost_permille, network.late_permille) = (0, 0);
        network.cut.clear();
        network.slow_us.clear();
        let mut chance = network.events.chance.clone();
        for (place, server) in network.servers.iter_mut().enumerate() {
            (server.is_full, server.is_evicting) = (false, false);
            if !server.is_up {
                server.start(chance.bits() | 1);
                self.oracle.borrow_mut().disturb((0, place), 0);
            }
        }
        network.events.chance = chance;
    }

    fn wait_for_repair(&mut self, fleet: &Client, now_us: u64) {
        self.run_until(now_us + REPAIRED_US);
        let view = fleet.backend.view();
        for of in view.members().iter().filter(|of| of.state != State::Live) {
            let what = format!("server {} is {:?} still, and no client repairs it", of.member_id, of.state);
            self.oracle.borrow_mut().fail("F6", now_us, what);
        }
    }
}
