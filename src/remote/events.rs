//! Turns changes of the servers' states into events (`server_down`, `server_up`, `ring_changed` and so on). Called by the
//! background thread after each heartbeat and repair.
//!
//! Invariant: the last event about a server describes its current state, as far as this process knows it.

use super::backend::Roster;
use super::protocol::member::State;
use super::status::ServerStatus;
use dcc_core::model::ids::NodeId;
use dcc_core::telemetry::events::{Became, Events, What};

/// The states that were last reported.
pub(super) struct ServerEvents {
    epoch: u32,
    servers: Vec<(NodeId, State)>,
}

impl ServerEvents {
    /// Starts from the current states, which cause no events. The exception is a server that went down since `initial`.
    pub(super) fn new(roster: &Roster, initial: &[(NodeId, State)], now: &[ServerStatus]) -> Self {
        let was_up = |id| initial.iter().any(|&(of, state)| of == id && state > State::Down);
        let known = |of: &ServerStatus| {
            (
                of.id,
                if of.state == State::Down && was_up(of.id) {
                    State::Live
                } else {
                    of.state
                },
            )
        };
        Self {
            epoch: roster.epoch,
            servers: now.iter().map(known).collect(),
        }
    }

    /// Emits an event for each change since the last call.
    pub(super) fn report(&mut self, roster: &Roster, servers: Vec<ServerStatus>, events: &Events) {
        if self.epoch != roster.epoch {
            let addresses = || {
                roster
                    .servers
                    .iter()
                    .map(|server| server.member.address.clone())
                    .collect()
            };
            events.tell(|| What::RingChanged {
                servers: addresses(),
                is_moving: roster.is_rebalancing(),
            });
        }
        self.epoch = roster.epoch;
        let mut reported = Vec::with_capacity(self.servers.len());
        for now in servers {
            let before = self
                .servers
                .iter()
                .find(|(id, _)| *id == now.id)
                .map(|&(_, state)| state);
            // Until it answers a heartbeat, it keeps its last known state.
            let state = if now.state == State::Unheard {
                before.unwrap_or(State::Unheard)
            } else {
                now.state
            };
            for became in before.map_or(&[][..], |before| changes(before, state)) {
                let node = now.id;
                let address = now.address.clone();
                let trouble = now.trouble();
                events.tell(|| What::Server {
                    node,
                    address,
                    became: *became,
                    trouble,
                });
            }
            reported.push((now.id, state));
        }
        self.servers = reported;
    }
}

/// The events for a change from one state to another.
const fn changes(before: State, now: State) -> &'static [Became] {
    use Became::{Behind, CaughtUp, Cold, Down, Filled, Up};
    match (before, now) {
        (State::Unheard, _) | (_, State::Unheard) => &[],
        (State::Down, State::Down) | (State::Cold, State::Cold) => &[],
        (State::Behind, State::Behind) | (State::Live, State::Live) => &[],
        (_, State::Down) => &[Down],
        (State::Down, State::Cold) => &[Up, Cold],
        (State::Down, State::Behind) => &[Up, Behind],
        (State::Down, State::Live) => &[Up],
        (_, State::Cold) => &[Cold],
        (State::Cold, State::Behind) => &[Filled, Behind],
        (State::Cold, State::Live) => &[Filled],
        (State::Live, State::Behind) => &[Behind],
        (State::Behind, State::Live) => &[CaughtUp],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_event_of_a_server_matches_its_state() {
        let known = [State::Down, State::Cold, State::Behind, State::Live];
        for (before, now) in known.into_iter().flat_map(|before| known.map(|now| (before, now))) {
            let says = changes(before, now).last().map_or(before, |became| match became {
                Became::Down => State::Down,
                Became::Cold => State::Cold,
                Became::Behind => State::Behind,
                Became::Up | Became::Filled | Became::CaughtUp => State::Live,
            });
            assert_eq!(says, now, "{before:?}");
        }
    }
}
