//! Delivers invalidations to the clients' near caches, in virtual time. A partitioned connection stays silent, until
//! the client notices that and reconnects.
//! ```text
//!   every 250 ms:  client  --PING-->  server          in order both ways, as on one connection
//!                          <--a, b changed--
//!                          <--PONG--                  so every invalidation from before the PING has arrived
//! ```

use std::collections::BTreeMap;

use super::happening::Happening;
use super::hearing::{Hearing, PATIENCE_US, PAUSE_US, Pair, Said};
use super::network::{Client, Event, Network, members};
use super::world::World;
use crate::model::ids::NodeId;
use crate::model::key::Key;
use crate::remote::backend::Backend;

impl Network {
    /// Sends a message to a client, if its invalidation connection to this server still works.
    fn say(&mut self, pair: Pair, said: Said) {
        let (now_us, is_cut) = (self.events.now_us(), self.cut.contains(&pair));
        let slow_us = self.slow_us.get(&pair.1).copied().unwrap_or(0);
        // The delay does not use the random stream, so that it does not change the rest of a seed's run.
        self.hearings.last += 1;
        let delay_us = 50 + self.hearings.last.wrapping_mul(0x9E37_79B9_7F4A_7C15) % 2_000 + slow_us;
        let Some(hearing) = self.hearings.of.get_mut(&pair) else { return };
        hearing.is_silent |= is_cut;
        if hearing.is_silent {
            return;
        }
        hearing.last_us = hearing.last_us.max(now_us + delay_us);
        let (number, after_us) = (hearing.number, hearing.last_us - now_us);
        self.events.after(after_us, Event::Happen(Happening::Hear(pair, number, said)));
    }

    /// Sends invalidations for the changes on all servers since the last call.
    pub fn tell_changes(&mut self) {
        for place in 0..self.servers.len() {
            if !self.servers[place].changed.0 && self.servers[place].changed.1.is_empty() {
                continue;
            }
            let (is_all, changed) = std::mem::take(&mut self.servers[place].changed);
            let run = self.servers[place].run;
            let hear = |(pair, hearing): (&Pair, &Hearing)| (pair.1 == place && hearing.run == run).then_some(*pair);
            let pairs: Vec<Pair> = self.hearings.of.iter().filter_map(hear).collect();
            for pair in pairs {
                self.say(pair, Said::Changed((!is_all).then(|| changed.clone())));
            }
        }
    }

    /// Pings a client's invalidation connection to a server, or reconnects if it is lost.
    fn ask_for_changes(&mut self, pair: Pair, client_us: u64) {
        let (now_us, server) = (self.events.now_us(), &self.servers[pair.1]);
        let (run, is_up) = (server.run, server.is_up);
        let is_over = |hearing: &Hearing| !is_up || hearing.run != run || now_us > hearing.came_us + PATIENCE_US;
        if self.hearings.of.get(&pair).is_some_and(is_over) {
            self.hearings.of.remove(&pair);
        }
        if !is_up || self.cut.contains(&pair) {
            return;
        }
        if self.hearings.of.contains_key(&pair) {
            return self.say(pair, Said::Pong(client_us));
        }
        self.hearings.last += 1;
        let number = self.hearings.last;
        let hearing = Hearing { number, run, last_us: now_us, is_silent: false, heard_us: 0, came_us: now_us };
        self.hearings.of.insert(pair, hearing);
        self.say(pair, Said::Tracked);
    }

    /// Drops the connections of a client that died, so that its successor gets none of their messages.
    pub fn forget_client(&mut self, client: usize) {
        self.hearings.of.retain(|pair, _| pair.0 != client);
    }
}

impl World {
    /// Pings all servers of a client, and updates how long its near cache may serve hits.
    pub(super) fn listen(&mut self, client: usize) {
        self.network.borrow_mut().events.after(PAUSE_US, Event::Happen(Happening::Listen(client)));
        let fleet = self.clients.borrow().get(&client).filter(|fleet| fleet.near().is_some()).cloned();
        let Some(fleet) = fleet else { return };
        for (_, place) in members(&fleet.backend.view().topology) {
            let client_us = fleet.backend.now_us();
            self.network.borrow_mut().ask_for_changes((client, place), client_us);
        }
        self.trust(client, &fleet);
    }

    /// Handles a message from the invalidation connection with this number.
    pub(super) fn hear(&mut self, pair: Pair, number: u64, said: &Said) {
        let Some(fleet) = self.clients.borrow().get(&pair.0).cloned() else { return };
        let Some(near) = fleet.near() else { return };
        {
            let mut network = self.network.borrow_mut();
            let now_us = network.events.now_us();
            let Some(hearing) = network.hearings.of.get_mut(&pair).filter(|hearing| hearing.number == number) else {
                return;
            };
            hearing.came_us = now_us;
            if let Said::Pong(client_us) = said {
                hearing.heard_us = *client_us;
            }
        }
        match said {
            Said::Tracked | Said::Changed(None) => near.invalidate_all(),
            Said::Changed(Some(keys)) => {
                keys.iter().filter_map(|key| Key::new(key).ok()).for_each(|key| near.invalidate(key));
            }
            Said::Pong(_) => self.trust(pair.0, &fleet),
        }
    }

    fn trust(&self, client: usize, fleet: &Client) {
        let places: BTreeMap<NodeId, usize> = members(&fleet.backend.view().topology).into_iter().collect();
        let heard = |place: usize| {
            let heard_us = self.network.borrow().hearings.of.get(&(client, place))?.heard_us;
            Some(heard_us).filter(|&heard_us| heard_us > 0)
        };
        fleet.backend.trust_near(|member_id| heard(*places.get(&member_id.id)?));
    }
}
