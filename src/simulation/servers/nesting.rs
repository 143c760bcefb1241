//! Nested computations: a page uses a section, which uses a row. It does what `_compute/dependencies.py` does.
//!
//! A hit of a page or a section says that its row was not invalidated, so the oracles take it for a read of that row.

use super::call::{Nested, Row, Span};
use super::workload::{Checked, Process, Seen};
use dcc_core::model::error::Error;
use dcc_core::model::key::Key;
use dcc_core::model::lifetime::Ttl;
use dcc_core::model::value::Form;
use dcc_core::model::version::Timestamp;
use dcc_core::store::fill::Computed;
use dcc_core::values::layout::tags_of;
use dcc_core::values::lent::OwnedValue;
use dcc_core::values::tags;
use dcc_remote::client::dependencies::NewMarker;

/// A result that may be used: its row, and the stamps for its user.
type Used = (Row, Vec<(Vec<u8>, Timestamp)>);

impl<S: Checked> Process<S> {
    /// `get_or_compute` at one level. `None` if a computation around it must not be stored.
    pub(super) async fn call_nested(&self, call: &Nested, level: u8) -> Result<Option<Used>, Error> {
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
            .map(|(version, stored)| (self.hit(key, *version, stored.value()), stored.value()));
        if let Some((Seen::Hit { version, value }, stored)) = hit {
            let row = if level == 0 {
                (version, value)
            } else {
                self.network.borrow().common_oracle.row_in(&value)
            };
            self.check_row(call, self.span_since(began_us), &row)?;
            if level == call.level {
                return Ok(None);
            }
            // The server confirms the hit only after some time, as at the end of a computation.
            self.spend(call.compute_us).await;
            let stamps = self
                .mark(key, Some(version.timestamp))
                .await?
                .zip(tags::read(tags_of(stored)));
            return Ok(stamps.map(|(own, inherited)| (row, [vec![own], inherited].concat())));
        }
        let own = if level < call.level {
            self.mark(key, None).await?
        } else {
            None
        };
        let Some(fill) = self
            .client
            .begin_fills(&[key])
            .await?
            .pop()
            .filter(|fill| fill.start.is_granted)
        else {
            return Ok(None);
        };
        if level == 0 {
            // `get_or_compute` keeps a fresh value that was stored since its miss, unless a fault hides it.
            // Where the oracle allows refills, this one stands for a refresh.
            if fill.start.time_left.is_some() && !S::allows_refills() && S::is_undisturbed(&self.network.borrow()) {
                self.client.end_fills(&self.codec, vec![(fill, None)]).await?;
                return Ok(None);
            }
            let stored = self.compute(key, fill, call.compute_us, call.ttl_ms, None).await?;
            return Ok(stored.zip(own).map(|(row, own)| (row, vec![own])));
        }
        let used = Box::pin(self.call_nested(call, level - 1)).await?;
        self.spend(call.compute_us).await;
        let computed = used.as_ref().map(|(row, stamps)| Computed {
            value: (
                self.network.borrow_mut().common_oracle.value_with(row.clone()),
                Form::Raw,
            ),
            timestamp: fill.start.timestamp,
            lifetime: self.client.lifetime_from_now(Ttl::Forever),
            tags: tags::write(stamps.iter().map(|(marker, timestamp)| (&marker[..], *timestamp))),
        });
        let is_stored = matches!(
            self.client.end_fills(&self.codec, vec![(fill, computed)]).await?[..],
            [Ok(true)]
        );
        Ok(used
            .zip(own)
            .filter(|_| is_stored)
            .map(|((row, inherited), own)| (row, [vec![own], inherited].concat())))
    }

    async fn mark(&self, key: Key<'_>, seen: Option<Timestamp>) -> Result<Option<(Vec<u8>, Timestamp)>, Error> {
        let new = NewMarker {
            value: (b"marker".to_vec(), Form::Raw),
            ttl: Ttl::Forever,
        };
        Ok(self
            .client
            .mark_keys(&self.codec, &[(key, seen)], &new)
            .await?
            .pop()
            .flatten())
    }

    fn check_row(&self, call: &Nested, span: Span, (version, value): &Row) -> Result<(), Error> {
        self.network
            .borrow_mut()
            .note(|| format!("{span:?} {call:?} has the row {version:?} {value:?}"));
        if S::allows_refills() || call.ttl_ms.is_none() && S::is_undisturbed(&self.network.borrow()) {
            S::check_read(
                self,
                span,
                Key::new(&call.row)?,
                &Seen::Hit {
                    version: *version,
                    value: value.clone(),
                },
            );
        }
        Ok(())
    }
}
