//! Runs a history of [`crate::mixed_rows`] on servers. It is judged until a fault or a clear may have touched its key,
//! which the other oracles do not see.

use super::process::{CallObserver, Process};
use crate::mixed_rows::{Row, STEPS, Step, computed};
use dcc_model::error::Error;
use dcc_model::key::Key;
use dcc_model::value::Value;
use dcc_model::write::{GivenTimestamp, Write};
use dcc_remote::backend::{Backend, Lookup};

impl<S: CallObserver> Process<S> {
    pub(super) async fn mix_row(&self, seed: u64) -> Result<(), Error> {
        let Self { client, codec, .. } = self;
        let name = format!("mixed {seed:x}");
        let key = Key::new(name.as_bytes())?;
        self.backend().ready().await?;

        let began_us = self.now_us();
        let mut row = Row::new(seed, self.backend().time_us());
        let mut fill = None;

        for _ in 0..STEPS {
            if self.now_us() >= self.network.borrow().calls_end_us {
                break;
            }

            let step = row.next_step();
            match step {
                Step::Put(value, timestamp) => {
                    let put = Write::put(key, timestamp, Value::new(std::slice::from_ref(&value))?);
                    client.put(codec, put.by_caller(true), &[], None).await?;
                }
                Step::Remove(timestamp) => _ = client.remove(key, Some(GivenTimestamp::new(timestamp)), None).await?,
                Step::Set(value) => {
                    let timestamp = self.backend().next_timestamp();
                    let put = Write::put(key, timestamp, Value::new(std::slice::from_ref(&value))?);
                    client.put(codec, put.by_clock(true), &[], None).await?;
                }
                Step::Delete => _ = client.remove(key, None, None).await?,
                Step::BeginFill => fill = client.begin_fills(&[key]).await?.pop(),
                Step::EndFill(value) => {
                    let ended = fill.take().map(|fill| {
                        let result = computed(value, fill.start.timestamp);
                        (fill, Some(result))
                    });
                    client
                        .end_fills(codec, Vec::from_iter(ended))
                        .await?
                        .pop()
                        .transpose()?;
                }
            }

            let read = match client.read(key).await? {
                Lookup::Hit(record) => Some(record.value),
                Lookup::Miss(_) => None,
            };
            let now_us = self.now_us();
            let network = &mut *self.network.borrow_mut();
            network.log(|| format!("client {} {step:?} of {name}, then read {read:?}", self.number));

            let from_us = S::fresh_from_us(network, key.bytes());
            let limits = S::fresh_limits(network, key.bytes());
            if began_us >= network.common_oracle.after_clears_us(from_us, limits)
                && let Err(violation) = row.check(read.as_deref(), now_us)
            {
                network.common_oracle.violation.get_or_insert(violation);
            }
        }
        Ok(())
    }
}
