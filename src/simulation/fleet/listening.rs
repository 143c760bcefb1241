//! ```text
//!   every quarter of a second:  client  --PING-->  server          both ways in order, as on one connection
//!                                       <--a, b were changed--
//!                                       <--PONG--                  so all that was changed before the PING has been heard of
//! ```
//! How clients hear what others change, for their near caches, in virtual time. What is cut off stays silent: the client finds
//! that nothing comes, and connects anew.

use std::collections::BTreeMap;

use super::happening::Happening;
use super::hearing::{Hearing, PATIENCE_US, PAUSE_US, Pair, Said};
use super::network::{Client, Event, Network, members};
use super::world::World;
use crate::model::ids::NodeId;
use crate::model::key::Key;
use crate::remote::backend::Backend;

impl Network {
    /// Says something to a client, if it still hears this server.
    fn say(&mut self, pair: Pair, said: Said) {
        let (now_us, is_cut) = (self.events.now_us(), self.cut.contains(&pair));
        let slow_us = self.slow_us.get(&pair.1).copied().unwrap_or(0);
        // Chance is for what happens, and is not asked here: a seed stays the same day.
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

    /// Tells clients what servers have changed since this was called last.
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

    /// A client asks whether it still hears a server, and connects if it does not.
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

    /// A client begins anew: nothing of what was said to the former is for it.
    pub fn forget_client(&mut self, client: usize) {
        self.hearings.of.retain(|pair, _| pair.0 != client);
    }
}

impl World {
    /// A client asks all its servers, and looks whether what is near is to be trusted.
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

    /// Something came over the connection with this number.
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
