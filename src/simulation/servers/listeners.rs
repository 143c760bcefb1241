//! The clients' invalidation streams: a model of `remote::invalidation` and of `CLIENT TRACKING ON BCAST`.
//!
//! Invariant: messages on one connection arrive in order, and none arrives after one that was lost.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use super::fresh_oracle::push_delay_us;
use super::network::{Event, Network, ServerSet};
use super::tracking::{Listener, Push, Stream};
use dcc_model::key::Key;
use dcc_remote::backend::activity::Activity;
use dcc_remote::backend::{Backend, ServerState};
use dcc_remote::protocol::member::MemberId;

/// The wait before a listener connects again.
const RETRY_US: u64 = 100_000;

impl<S: ServerSet> Network<S> {
    /// Sends the nodes' invalidations since the last call.
    pub(super) fn send_invalidations(&mut self) {
        for node in 0..self.nodes.count() {
            let server = self.nodes.server_mut(node);
            let changed = std::mem::take(&mut server.changed);
            let message = if changed.all {
                Push::InvalidateAll
            } else if changed.keys.is_empty() {
                continue;
            } else {
                Push::Invalidate(changed.keys)
            };
            server.replicate();

            let listens = |listener: &Listener| listener.stream.as_ref().is_some_and(|stream| stream.node == node);
            let listening = self.listeners.0.iter().filter(|(_, listener)| listens(listener));
            let numbers: Vec<_> = listening.map(|(number, _)| *number).collect();
            for number in numbers {
                self.push(number, message.clone());
            }
        }
    }

    /// Sends a message to a listener. `None` if it will not arrive.
    fn push(&mut self, number: u64, mut message: Push) -> Option<()> {
        let now_us = self.events.now_us();
        let listener = self.listeners.0.get(&number)?;
        let mut late_us = 0;
        if let Push::Invalidate(keys) = &mut message {
            keys.retain(|key| listener.scope.contains(key));
            if keys.is_empty() {
                return None;
            }
            late_us = push_delay_us(keys);
        }

        let client = listener.client;
        let node = listener.stream.as_ref()?.node;
        let run = listener.run;
        let delay_us = self
            .delay_us(client, node)
            .filter(|_| self.nodes.server(node).run == run);

        let stream = self.listeners.0.get_mut(&number)?.stream.as_mut()?;
        stream.last_arrival_us = stream
            .last_arrival_us
            .zip(delay_us)
            .map(|(last_us, us)| last_us.max(now_us + us + late_us));
        let after_us = stream.last_arrival_us? - now_us;
        self.events.after(after_us, Event::Push(client, stream.number, message));
        Some(())
    }

    /// Sends a call's `PING` on a listener's connection. `None` if the server has no working listener.
    pub(super) fn send_barrier(&mut self, client: usize, member_id: MemberId, client_us: u64) -> Option<()> {
        let is_working = |listener: &Listener| {
            listener.client == client && listener.member_id == member_id && listener.tracked_us.is_some()
        };
        let (&number, listener) = self.listeners.0.iter().find(|(_, listener)| is_working(listener))?;

        let node = listener.stream.as_ref()?.node;
        if self.is_in_run(node, listener.run) && self.nodes.frozen_until_us(node) <= self.events.now_us() {
            self.push(number, Push::Pong(client_us));
        }
        Some(())
    }

    /// One step of a listener: gives up a silent connection, connects, or sends a `PING`. Returns whether it has failed.
    fn step_listener(&mut self, number: u64, client_us: u64, staleness_us: u64, activity: &Activity) -> bool {
        let now_us = self.events.now_us();
        let new_number = self.next_number();
        let Some(listener) = self.listeners.0.get_mut(&number) else {
            return false;
        };

        let silent_us = listener
            .tracked_us
            .map(|tracked_us| client_us.saturating_sub(tracked_us));
        let skips_ping =
            silent_us.is_some_and(|silent_us| activity.skips_ping(silent_us, Duration::from_micros(staleness_us)));
        if let Some(stream) = listener.stream.as_mut().filter(|_| skips_ping) {
            // No reply is due, so a silent connection goes unnoticed.
            stream.received_us = now_us;
        }

        let is_same_run = |node: usize| self.nodes.server(node).is_up && self.nodes.server(node).run == listener.run;
        listener
            .stream
            .take_if(|stream| !is_same_run(stream.node) || now_us > stream.received_us + staleness_us * 3 / 4);
        let has_failed = listener.stream.is_none() && listener.tracked_us.take().is_some();

        let node = listener
            .stream
            .as_ref()
            .map(|stream| stream.node)
            .or_else(|| self.nodes.resolve(&listener.address));
        let node = node.filter(|&node| is_same_run(node) && self.nodes.frozen_until_us(node) <= now_us);
        let pause_us = if node.is_some() { staleness_us / 4 } else { RETRY_US };
        self.events.after(pause_us, Event::Ping(listener.client, number));

        let Some(node) = node else { return has_failed };
        if listener.stream.is_none() {
            listener.stream = Some(Stream {
                number: new_number,
                node,
                last_arrival_us: Some(now_us),
                received_us: now_us,
            });
            self.push(number, Push::InvalidateAll);
        }
        if has_failed || !skips_ping {
            self.push(number, Push::Pong(client_us));
        }
        has_failed
    }
}

/// Starts a listener for each server that has none, and stops those of servers that changed.
pub(super) fn update_listeners(network: &RefCell<Network<impl ServerSet>>, client: usize, backend: &impl Backend) {
    let Some(near) = &backend.shared().near else { return };
    let scope = near.scope_to_track();
    let roster = backend.roster();
    let network = &mut *network.borrow_mut();

    let has_other_scope = |listener: &Listener| listener.client == client && listener.scope != scope;
    if network.listeners.0.values().any(has_other_scope) {
        let what = match (scope.is_all(), scope.is_empty()) {
            (true, _) => "all keys again",
            (_, true) => "no key",
            _ => "some keys",
        };
        network.log(|| format!("client {client} listens to {what}"));
    }

    network.listeners.0.retain(|_, listener| {
        let is_same = |server: &ServerState| {
            server.member.member_id == listener.member_id
                && server.run == listener.run
                && server.member.address == listener.address
        };
        listener.client != client || !scope.is_empty() && roster.servers.iter().any(is_same)
    });

    for ServerState { member, run, .. } in roster.up() {
        if !scope.is_empty() && network.listeners.find(client, member.member_id).is_none() {
            let member_id = member.member_id;
            let address = member.address.clone();
            let id = network.next_number();
            let listener = Listener {
                client,
                member_id,
                address,
                run: *run,
                scope: Arc::clone(&scope),
                stream: None,
                tracked_us: None,
            };
            network.listeners.0.insert(id, listener);
            network.events.after(100, Event::Ping(client, id));
        }
    }

    if !network.listeners.0.values().any(has_other_scope) {
        near.confirm_tracking();
    }
}

/// Has the backend decide how long the near cache may serve hits.
pub(super) fn trust_near(network: &RefCell<Network<impl ServerSet>>, client: usize, backend: &impl Backend) {
    backend.trust_near(|member_id| network.borrow().listeners.find(client, member_id)?.tracked_us);
}

/// Handles [`Event::Ping`].
pub(super) fn ping(network: &RefCell<Network<impl ServerSet>>, client: usize, backend: &impl Backend, listener: u64) {
    let Some(near) = &backend.shared().near else { return };
    let client_us = backend.now_us();
    let staleness_us = near.settings().staleness.as_micros() as u64;

    // Real listeners hand over between two connections, with the effect of one that changes its prefixes.
    if let Some(listener) = network.borrow_mut().listeners.0.get_mut(&listener) {
        listener.scope = near.scope_to_track();
    }
    if network
        .borrow_mut()
        .step_listener(listener, client_us, staleness_us, &backend.shared().activity)
    {
        trust_near(network, client, backend);
    }
}

/// Handles [`Event::Push`].
pub(super) fn receive(
    network: &RefCell<Network<impl ServerSet>>,
    client: usize,
    backend: &impl Backend,
    stream: u64,
    message: &Push,
) {
    let Some(near) = &backend.shared().near else { return };
    let mut borrowed = network.borrow_mut();
    let now_us = borrowed.events.now_us();

    let listeners = borrowed.listeners.0.values_mut();
    let mut streams = listeners.filter_map(|listener| Some((listener.stream.as_mut()?, &mut listener.tracked_us)));
    let Some((stream, tracked_us)) = streams.find(|(open, _)| open.number == stream) else {
        return;
    };

    stream.received_us = now_us;
    match message {
        Push::InvalidateAll => near.invalidate_all(),
        Push::Invalidate(keys) => {
            for key in keys.iter().filter_map(|key| Key::new(key).ok()) {
                near.invalidate(key);
            }
            near.note_push(keys.iter().map(|key| &key[..]));
        }
        Push::Pong(sent_us) => {
            *tracked_us = Some(*sent_us);
            drop(borrowed);
            trust_near(network, client, backend);
        }
    }
}
