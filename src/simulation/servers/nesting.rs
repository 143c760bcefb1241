//! Nested computations: a page uses a section, which uses a row. It does what `_compute/dependencies.py` does.
//!
//! A hit of a page or a section says that its row was not invalidated, so the oracles take it for a read of that row.

use std::time::Duration;

use super::call::{Nested, Row, Span};
use super::process::{CallObserver, Process, ReadResult};
use dcc_core::model::error::Error;
use dcc_core::model::key::Key;
use dcc_core::model::lifetime::{RemainingTtl, Ttl};
use dcc_core::model::value::Form;
use dcc_core::model::version::Timestamp;
use dcc_core::store::fill::Computed;
use dcc_core::values::borrowed::OwnedValue;
use dcc_core::values::layout::tags_of;
use dcc_core::values::tags;
use dcc_remote::client::dependencies::NewGenerationKey;

/// A result that may be used: its row, and the stamps for its user.
type NestedResult = (Row, Vec<(Vec<u8>, Timestamp)>);

impl<S: CallObserver> Process<S> {
    /// `get_or_compute` at one level. `None` if a computation around it must not be stored.
    pub(super) async fn call_nested(&self, call: &Nested, level: u8) -> Result<Option<NestedResult>, Error> {
        let name = if level == 0 {
            call.row.clone()
        } else {
            [&call.row[..], &[b'/', b'0' + level]].concat()
        };
        let key = Key::new(&name)?;

        let began_us = self.now_us();
        let found = self.client.get::<OwnedValue>(key, true, None).await?;
        let hit = found
            .as_ref()
            .map(|(version, stored)| (self.decode_hit(key, *version, stored.value()), stored.value()));
        if let Some((ReadResult::Hit { version, value }, stored)) = hit {
            let row = if level == 0 {
                (version, value)
            } else {
                self.network.borrow().common_oracle.row_in(&value)
            };
            self.check_row(call, level, self.span_since(began_us), &row)?;
            if level == call.level {
                return Ok(None);
            }

            // The server confirms the hit only after some time, as at the end of a computation.
            self.compute_for(call.compute_us).await;
            let own = self.stamp_generation(key, Some(version.timestamp), began_us).await?;
            let stamps = own.zip(tags::read(tags_of(stored)));
            return Ok(stamps.map(|(own, inherited)| (row, [vec![own], inherited].concat())));
        }

        self.compute_nested(call, level, key).await
    }

    /// Computes and stores the result at one level, after a miss of its `key`.
    async fn compute_nested(&self, call: &Nested, level: u8, key: Key<'_>) -> Result<Option<NestedResult>, Error> {
        let own = if level < call.level {
            self.stamp_generation(key, None, self.now_us()).await?
        } else {
            None
        };
        let Some(fill) = self.begin_leased_fill(key).await? else {
            return Ok(None);
        };

        if level == 0 {
            // `get_or_compute` keeps a fresh value that was stored since its miss, unless a fault hides it.
            // Where the oracle allows refills, this one stands for a refresh.
            if fill.start.remaining_ttl != RemainingTtl::Missing
                && !S::allows_refills()
                && S::is_undisturbed(&self.network.borrow())
            {
                self.client.end_fills(&self.codec, vec![(fill, None)]).await?;
                return Ok(None);
            }
            let stored = self.compute(key, fill, call.compute_us, call.ttl_ms, None).await?;
            return Ok(stored.zip(own).map(|(row, own)| (row, vec![own])));
        }

        let inner = Box::pin(self.call_nested(call, level - 1)).await?;
        self.compute_for(call.compute_us).await;
        let computed = inner.as_ref().map(|(row, stamps)| Computed {
            value: (
                self.network.borrow_mut().common_oracle.value_with(row.clone()),
                Form::Raw,
            ),
            timestamp: fill.start.timestamp,
            lifetime: self.client.lifetime_from_now(Ttl::Forever),
            tags: tags::write(stamps.iter().map(|(name, timestamp)| (&name[..], *timestamp))),
        });

        let results = self.client.end_fills(&self.codec, vec![(fill, computed)]).await?;
        if !matches!(results[..], [Ok(true)]) {
            return Ok(None);
        }
        Ok(inner
            .zip(own)
            .map(|((row, inherited), own)| (row, [vec![own], inherited].concat())))
    }

    async fn stamp_generation(
        &self,
        key: Key<'_>,
        seen: Option<Timestamp>,
        read_us: u64,
    ) -> Result<Option<(Vec<u8>, Timestamp)>, Error> {
        let new = NewGenerationKey {
            value: (b"marker".to_vec(), Form::Raw),
            ttl: Ttl::Forever,
        };
        let age = Duration::from_micros(self.now_us() - read_us);
        let mut stamps = self
            .client
            .ensure_generation_keys(&self.codec, &[(key, seen)], age, &new)
            .await?;
        Ok(stamps.pop().flatten())
    }

    fn check_row(&self, call: &Nested, level: u8, span: Span, row: &Row) -> Result<(), Error> {
        let (version, value) = row;
        self.network
            .borrow_mut()
            .log(|| format!("{span:?} {call:?} has the row {version:?} {value:?}"));

        let version = match level {
            0 => *version,
            _ => S::version_after_refills(&self.network.borrow(), &call.row, *version),
        };
        let hit = ReadResult::Hit {
            version,
            value: value.clone(),
        };
        S::check_read(self, span, Key::new(&call.row)?, &hit);
        Ok(())
    }
}
