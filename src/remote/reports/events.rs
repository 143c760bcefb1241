//! Turns changes of the servers' states into events (`server_down`, `server_up`, `ring_changed` and so on). Called by
//! the background thread after each heartbeat and repair.
//!
//! Invariant: the last event about a server describes its current state, as far as this process knows it.

use super::status::{LOG_TARGET, ServerStatus};
use crate::backend::Roster;
use crate::protocol::member::State;
use dcc_core::telemetry::events::{EventKind, Events, ServerTransition};
use dcc_model::escape::Escaped;
use dcc_model::ids::NodeId;

/// The states that were last reported.
pub(crate) struct ServerEvents {
    revision: u32,
    servers: Vec<(NodeId, State)>,
}

impl ServerEvents {
    /// Starts from the current states, which cause no events. The exception is a server that went down since `initial`.
    pub(crate) fn new(roster: &Roster, initial: &[(NodeId, State)], current: &[ServerStatus]) -> Self {
        let was_up = |id| {
            initial
                .iter()
                .any(|&(server, state)| server == id && state > State::Down)
        };
        let known = |server: &ServerStatus| {
            let went_down = server.state == State::Down && was_up(server.id);
            let state = if went_down { State::Live } else { server.state };
            (server.id, state)
        };

        Self {
            revision: roster.revision,
            servers: current.iter().map(known).collect(),
        }
    }

    /// Emits an event for each change since the last call.
    pub(crate) fn report(&mut self, roster: &Roster, servers: Vec<ServerStatus>, events: &Events) {
        if self.revision != roster.revision {
            let addresses = || {
                roster
                    .servers
                    .iter()
                    .map(|server| server.member.address.clone())
                    .collect()
            };
            events.emit(|| EventKind::RingChanged {
                servers: addresses(),
                is_moving: roster.is_rebalancing(),
            });
        }
        self.revision = roster.revision;

        let mut reported = Vec::with_capacity(self.servers.len());
        for current in servers {
            let before = self
                .servers
                .iter()
                .find(|(id, _)| *id == current.id)
                .map(|&(_, state)| state);
            // Until it answers a heartbeat, it keeps its last known state.
            let state = if current.state == State::Unheard {
                before.unwrap_or(State::Unheard)
            } else {
                current.state
            };

            // These are warnings, like an outage and its end, so that the default log level shows them.
            if before.is_none() && roster.is_rebalancing() {
                log::warn!(target: LOG_TARGET, "{}: the server has joined the fleet", Escaped(&current.url));
            }
            for transition in before.map_or(&[][..], |before| transitions(before, state)) {
                if *transition == ServerTransition::Filled {
                    log::warn!(target: LOG_TARGET, "{}: the server's resync has finished", Escaped(&current.url));
                }

                let node = current.id;
                let address = current.address.clone();
                let trouble = current.trouble();
                events.emit(|| EventKind::Server {
                    node,
                    address,
                    transition: *transition,
                    trouble,
                });
            }
            reported.push((current.id, state));
        }
        self.servers = reported;
    }
}

/// The events for a change from one state to another.
const fn transitions(before: State, current: State) -> &'static [ServerTransition] {
    use ServerTransition::{Behind, CaughtUp, Cold, Down, Filled, Up};
    match (before, current) {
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
        for (before, current) in known
            .into_iter()
            .flat_map(|before| known.map(|current| (before, current)))
        {
            let implied = transitions(before, current)
                .last()
                .map_or(before, |transition| match transition {
                    ServerTransition::Down => State::Down,
                    ServerTransition::Cold => State::Cold,
                    ServerTransition::Behind => State::Behind,
                    ServerTransition::Up | ServerTransition::Filled | ServerTransition::CaughtUp => State::Live,
                });
            assert_eq!(implied, current, "{before:?}");
        }
    }
}
