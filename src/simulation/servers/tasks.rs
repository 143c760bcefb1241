//! The executor of the fleet and deployment simulators: each client's tasks, polled only when the simulator says so.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::task::{Context, Waker};

struct Task {
    client: usize,
    future: Pin<Box<dyn Future<Output = ()>>>,
}

/// The unfinished tasks of all clients. A task's number is reused after it ends, so a task must tolerate extra polls.
#[derive(Default)]
pub(super) struct Tasks {
    tasks: Vec<Option<Task>>,
    /// When each frozen client continues.
    frozen_until_us: BTreeMap<usize, u64>,
}

impl Tasks {
    /// Adds a task without polling it, and returns its number.
    pub(super) fn insert(&mut self, client: usize, future: impl Future<Output = ()> + 'static) -> usize {
        let number = self.tasks.iter().position(Option::is_none).unwrap_or(self.tasks.len());
        if number == self.tasks.len() {
            self.tasks.push(None);
        }
        self.tasks[number] = Some(Task {
            client,
            future: Box::pin(future),
        });
        number
    }

    /// The client of a task, or `None` if the task has ended.
    pub(super) fn client_of(&self, number: usize) -> Option<usize> {
        self.tasks.get(number)?.as_ref().map(|task| task.client)
    }

    /// How many tasks have not ended.
    pub(super) fn unfinished(&self) -> usize {
        self.tasks.iter().flatten().count()
    }

    /// Polls a task once, and drops it if it is done.
    pub(super) fn poll(&mut self, number: usize) {
        let context = &mut Context::from_waker(Waker::noop());
        self.tasks[number].take_if(|task| task.future.as_mut().poll(context).is_ready());
    }

    /// Drops all tasks of a client.
    pub(super) fn cancel(&mut self, client: usize) {
        for slot in &mut self.tasks {
            slot.take_if(|task| task.client == client);
        }
    }

    /// Freezes a client until this time. A freeze is never shortened, so postponed events keep their order.
    pub(super) fn freeze(&mut self, client: usize, until_us: u64) {
        let known_us = self.frozen_until_us.entry(client).or_default();
        *known_us = until_us.max(*known_us);
    }

    /// How much longer a client is frozen. 0 if it runs.
    pub(super) fn frozen_for_us(&self, client: usize, now_us: u64) -> u64 {
        self.frozen_until_us
            .get(&client)
            .map_or(0, |until_us| until_us.saturating_sub(now_us))
    }
}
