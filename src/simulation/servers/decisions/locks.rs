//! `Cache.lock`: takes, extends and releases a lock by its token, and judges that.
//!
//! | | |
//! |---|---|
//! | S11 | A lock has one holder at a time, and keeps that holder's token until its release. |
//! | S12 | No lock stays held after its holder has left: an attempt fails only if another caller may have the lock. |
//!
//! A caller has left when its release has returned. After an error or a cancellation, it has left when its journal is
//! done with the key, which must not take long. A caller whose process ends never leaves.

use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use crate::Violation;
use crate::servers::process::{CallObserver, Process};
use dcc_model::error::Error;
use dcc_model::key::Key;
use dcc_model::lifetime::Ttl;
use dcc_model::value::Value;
use dcc_remote::backend::Backend;
use dcc_remote::client::locks::Holder;

/// Longer than any run.
const TTL: Ttl = Ttl::For(Duration::from_secs(36_000));

/// How long a holder works before and after its extension, at most.
const WORK_US_MAX: u64 = 100_000;

/// How often a caller looks whether its journal is done.
const POLL_US: u64 = 20_000;

/// The journal must be done by then, counted from the time when all servers answer.
const RETRY_US_MAX: u64 = 15_000_000;

/// What a caller does with a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    /// It takes and releases it.
    Release,
    /// It also extends it.
    Extend,
    /// Its task is cancelled during the attempt.
    CancelAttempt,
    /// An interrupt keeps it from sending the release.
    Abandon,
}

/// One caller's use of a lock.
struct Turn {
    key: Vec<u8>,
    /// It was granted the lock, and has not begun to release it.
    is_holding: bool,
    left_us: Option<u64>,
}

/// The turns of a run. A turn's index is its token.
#[derive(Default)]
pub(in crate::servers) struct Turns(Vec<Turn>);

impl Turns {
    fn others(&self, number: usize) -> impl Iterator<Item = (usize, &Turn)> {
        let key = &self.0[number].key;
        let turns = self.0.iter().enumerate();
        turns.filter(move |&(other, turn)| other != number && turn.key == *key)
    }
}

/// The calls of one turn.
struct Caller<'a, S: CallObserver> {
    process: &'a Process<S>,
    name: &'static str,
    number: usize,
    holder: Holder,
}

impl<S: CallObserver> Process<S> {
    pub(super) async fn use_lock(&self, name: &'static str, key: Key<'_>, usage: Usage) -> Result<(), Error> {
        let number = {
            let Turns(turns) = &mut self.network.borrow_mut().common_oracle.turns;
            turns.push(Turn {
                key: key.bytes().to_vec(),
                is_holding: false,
                left_us: None,
            });
            turns.len() - 1
        };

        let caller = Caller {
            process: self,
            name,
            number,
            holder: Holder::new(key, Value::new(&number.to_be_bytes())?),
        };
        caller.run(usage).await;
        Ok(())
    }
}

impl<S: CallObserver> Caller<'_, S> {
    async fn run(&self, usage: Usage) {
        let began_us = self.process.now_us();
        let taken = self.take(usage).await;
        self.log(|| format!("began at {began_us}, {usage:?}, taken: {taken:?}"));

        match taken {
            Ok(_) if usage == Usage::CancelAttempt => self.wait_for_journal().await,
            Ok(true) => self.hold(usage).await,
            Ok(false) => return self.check_refusal(began_us),
            Err(_) => self.wait_for_journal().await,
        }
        self.log(|| "has left".to_owned());

        let now_us = self.process.now_us();
        self.with_turns(|turns| turns.0[self.number].left_us = Some(now_us));
    }

    /// A write goes on after its task is cancelled.
    async fn take(&self, usage: Usage) -> Result<bool, Error> {
        let Process { client, codec, .. } = self.process;
        let mut polls_left = (usage == Usage::CancelAttempt).then(|| self.draw(3));
        let mut attempt = pin!(client.take_lock(codec, &self.holder, TTL));

        let written = poll_fn(|context| {
            let polled = attempt.as_mut().poll(context);
            if polls_left.take_if(|left| *left == 0 || polled.is_ready()).is_some() {
                client.release_lock_later(&self.holder);
            }
            polls_left = polls_left.map(|left| left - 1);
            polled
        });
        Ok(written.await?.0.outcome.newest)
    }

    async fn hold(&self, usage: Usage) {
        let Process { client, codec, .. } = self.process;
        let rival = self.with_turns(|turns| {
            turns.0[self.number].is_holding = true;
            let rival = turns.others(self.number).find(|(_, turn)| turn.is_holding);
            rival.map(|(number, _)| number)
        });
        if let Some(rival) = rival {
            self.fail("S11", &format!("got the lock while turn {rival} held it"));
        }

        self.process.compute_for(self.draw(WORK_US_MAX)).await;
        if usage == Usage::Extend {
            let extended = client.extend_lock(codec, &self.holder, TTL).await;
            self.check_own("extension", &extended);
            self.process.compute_for(self.draw(WORK_US_MAX)).await;
        }

        self.with_turns(|turns| turns.0[self.number].is_holding = false);
        if usage == Usage::Abandon {
            client.release_lock_later(&self.holder);
            return self.wait_for_journal().await;
        }

        let released = client.release_lock(&self.holder).await;
        self.check_own("release", &released);
        if released.is_err() {
            self.wait_for_journal().await;
        }
    }

    fn check_own(&self, step: &str, result: &Result<bool, Error>) {
        self.log(|| format!("{step}: {result:?}"));
        if *result == Ok(false) {
            self.fail("S11", &format!("did not find its token at its {step}"));
        }
    }

    /// Judges a failed attempt. It never had the lock, so it explains no other refusal.
    fn check_refusal(&self, began_us: u64) {
        let is_explained = self.with_turns(|turns| {
            turns.0[self.number].left_us = Some(0);
            let mut others = turns.others(self.number);
            others.any(|(_, turn)| turn.left_us.is_none_or(|left_us| left_us >= began_us))
        });
        if !is_explained {
            self.fail("S12", "was refused, although all other callers had left");
        }
    }

    async fn wait_for_journal(&self) {
        let process = self.process;
        let backend = process.backend();
        let key = self.holder.key();
        let mut since_us = process.now_us();

        while !backend.shared().journal.pending(Some(key.bytes())).is_empty() {
            if S::undisturbed_from_us(&process.network.borrow(), key.bytes()) > process.now_us() {
                since_us = process.now_us();
            }
            if process.now_us() > since_us + RETRY_US_MAX {
                return self.fail("S12", "has a release that its journal does not deliver");
            }
            backend.transport().wait(POLL_US, || false).await;
        }
    }

    /// Reports a violation, unless a clear has begun since the attempt.
    fn fail(&self, invariant: &'static str, what: &str) {
        let network = &mut *self.process.network.borrow_mut();
        let at_us = network.events.now_us();
        let oracle = &mut network.common_oracle;
        if oracle.decisions.key(self.name).as_deref() == Some(self.holder.key().bytes()) {
            oracle.violation.get_or_insert(Violation {
                invariant,
                at_us,
                what: format!("{} {what}", self.describe()),
            });
        }
    }

    fn log(&self, what: impl Fn() -> String) {
        let mut network = self.process.network.borrow_mut();
        network.log(|| format!("{} {}", self.describe(), what()));
    }

    fn describe(&self) -> String {
        let key = self.holder.key().bytes().escape_ascii();
        format!("{key}: turn {} of client {}", self.number, self.process.number)
    }

    fn draw(&self, limit: u64) -> u64 {
        self.process.network.borrow_mut().events.rng.below(limit)
    }

    fn with_turns<T>(&self, change: impl FnOnce(&mut Turns) -> T) -> T {
        change(&mut self.process.network.borrow_mut().common_oracle.turns)
    }
}
