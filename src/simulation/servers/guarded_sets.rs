//! Get-then-set as the Django backend does it, and its two invariants. Both hold until the first fault, by the clients' clocks.
//!
//! | | |
//! |---|---|
//! | S4 | A set or an add is not stored if a delete began after its miss, and was acknowledged before the set began. |
//! | S5 | It loses only if a delete, a clear or a rejected set had not ended at its miss. An add does not lose to a release. |
//!
//! These calls have keys of their own, which the other oracles do not see.

use super::process::{CallObserver, Process};
use crate::Violation;
use crate::servers::common_oracle::Delete;
use dcc_core::model::error::Error;
use dcc_core::model::key::Key;
use dcc_core::model::value::Value;
use dcc_core::model::version::Timestamp;
use dcc_core::model::write::{Condition, Write};
use dcc_core::store::guarded_set::{Deletion, Verdict, put_after_misses};
use dcc_core::values::borrowed::OwnedValue;
use dcc_remote::backend::{Backend, Retention};
use dcc_remote::client::edits::EditOp;

impl<S: CallObserver> Process<S> {
    pub(super) async fn get_then_set(&self, key: Key<'_>, compute_us: u64, is_add: bool) -> Result<(), Error> {
        if self.client.get::<OwnedValue>(key, true, None).await?.is_some() {
            return Ok(());
        }

        let missed_at = self.backend().next_timestamp();
        self.compute_for(compute_us).await;

        let began_us = self.now_us();
        let value = missed_at.get().to_be_bytes();
        let condition = if is_add { Condition::IfAbsent } else { Condition::Always };
        let put = Write::put(key, missed_at, Value::new(&value)?)
            .only(condition)
            .by_clock(true);
        let number = {
            let sets = &mut self.network.borrow_mut().common_oracle.deleting_sets;
            sets.push((key.bytes().to_vec(), Timestamp::MAX));
            sets.len() - 1
        };
        let verdict = put_after_misses(&self.client, &self.codec, &[put]).await?[0];

        let span = self.span_since(began_us);
        let ended = (verdict == Verdict::Lost && !is_add).then(|| self.backend().next_timestamp());
        let network = &mut *self.network.borrow_mut();
        let sets = &mut network.common_oracle.deleting_sets;
        sets[number].1 = Timestamp::default();
        let may_follow_rejected_set = sets
            .iter()
            .any(|(other, until)| other == key.bytes() && *until > missed_at);
        sets[number].1 = ended.unwrap_or_default();

        let what = format!(
            "{span:?} {condition:?} of {} after a miss at {missed_at}: {verdict:?}",
            key.bytes().escape_ascii()
        );
        network.log(|| what.clone());

        let is_relevant =
            |delete: &&Delete| delete.key == key.bytes() && !(is_add && delete.deletion == Deletion::Release);
        let mut deletes = network.common_oracle.deletes.iter().filter(is_relevant);
        let invariant = match verdict {
            _ if !S::is_undisturbed(network) || network.common_oracle.has_cleared => return Ok(()),
            Verdict::Lost if may_follow_rejected_set => return Ok(()),
            Verdict::Lost if !deletes.any(|delete| delete.ended.is_none_or(|(at, _)| at > missed_at)) => "S5",
            Verdict::Stored | Verdict::Unguarded
                if deletes
                    .any(|delete| delete.began > missed_at && delete.ended.is_some_and(|(_, us)| us < began_us)) =>
            {
                "S4"
            }
            _ => return Ok(()),
        };

        network.common_oracle.violation.get_or_insert(Violation {
            invariant,
            at_us: span.ended_us,
            what,
        });
        Ok(())
    }

    pub(super) async fn delete(&self, key: Key<'_>, deletion: Deletion) -> Result<(), Error> {
        let began_us = self.now_us();
        let began = self.backend().next_timestamp();
        let number = {
            let deletes = &mut self.network.borrow_mut().common_oracle.deletes;
            deletes.push(Delete {
                key: key.bytes().to_vec(),
                deletion,
                began,
                ended: None,
            });
            deletes.len() - 1
        };

        let operation = EditOp::Delete {
            deletions: vec![deletion],
            reads: true,
            retention: Retention::Short,
        };
        if self
            .client
            .read_and_apply(&self.codec, &[key], &operation)
            .await?
            .is_none()
        {
            self.client.record_deletes(&[key], &[deletion]).await?;
            self.client.remove(key, None, None).await?;
        }

        let span = self.span_since(began_us);
        let ended = self.backend().next_timestamp();
        let mut network = self.network.borrow_mut();
        network.log(|| {
            format!(
                "{span:?} {deletion:?} of {} from {began} to {ended}",
                key.bytes().escape_ascii()
            )
        });
        network.common_oracle.deletes[number].ended = Some((ended, span.ended_us));
        Ok(())
    }
}
