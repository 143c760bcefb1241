//! Finds a service's primary through Sentinel. Every heartbeat, and every failed call, asks all Sentinels.
//!
//! The answer with the highest configuration epoch wins, so a partitioned Sentinel cannot send the client back to an old
//! primary. Asking is quicker than waiting for `+switch-master`, which comes only after all replicas are reconfigured.
//! While no Sentinel answers, the client stays with the primary that it knows.

use std::sync::Arc;

use super::Deployment;
use crate::remote::backend::{Backend, Problem};
use crate::remote::protocol::member::State;
use crate::remote::protocol::request::{Request, Response};
use crate::remote::protocol::transport::{ServerBatch, Transport};

/// A lower epoch is ignored for this long after a Sentinel reported the known one, even if the primary does not answer. After a
/// failover, Sentinels take about this long to turn the old primary into a replica.
const EPOCH_VALID_US: u64 = 10_000_000;

/// The name that status reports show until a Sentinel has named the primary.
pub(super) fn placeholder(service: &str) -> Arc<str> {
    format!("primary of {service}").into()
}

impl<T: Transport> Deployment<T> {
    /// Asks the Sentinels for the primary, and switches to it if it is new.
    pub(super) async fn ask_sentinels(&self, service: &Arc<str>) {
        let before = self.layout.load_full();
        // The epoch first: if a failover comes between the two, the old address must not get the new epoch.
        let requests =
            || vec![Request::PrimaryEpoch(Arc::clone(service)), Request::PrimaryAddress(Arc::clone(service))];
        let batches = before.numbered_contacts().map(|(id, _)| ServerBatch::new(id, requests())).collect();
        let (mut answers, mut failures) = (Vec::new(), Vec::new());
        for (sentinel, batch) in before.contacts.iter().zip(self.transport.execute(batches).await) {
            match batch.reply.as_ref().map(|reply| &reply.responses[..]) {
                Ok([epoch, Response::PrimaryAddress(Some(address))]) => {
                    answers.push((
                        if let Response::PrimaryEpoch(epoch) = epoch { *epoch } else { 0 },
                        Arc::clone(address),
                    ));
                }
                Ok(_) => {
                    failures.push(format!("{sentinel}: it does not monitor this service; check the name in the URL"))
                }
                Err(error) => failures.push(format!("{sentinel}: {error}")),
            }
        }
        let now_us = self.now_us();
        let has_switched = self.update(|layout| {
            let Some(current) = layout.primaries.first_mut() else { return false };
            // At an equal epoch, a Sentinel that names the current primary wins.
            let best = answers.iter().max_by_key(|(epoch, address)| (*epoch, *address == current.address));
            let Some((epoch, address)) = best else {
                if current.state != State::Live {
                    current.problem = Some(Problem::NoPrimary(failures.join("; ")));
                }
                return false;
            };
            // Epochs start again when the Sentinels are set up anew, so a lower one counts if the known primary is gone.
            let is_gone = current.state != State::Live && now_us > layout.sentinel_epoch_us + EPOCH_VALID_US;
            if *epoch < layout.sentinel_epoch && !is_gone {
                return false;
            }
            (layout.sentinel_epoch, layout.sentinel_epoch_us) = (*epoch, now_us);
            let has_switched = *address != current.address;
            if has_switched {
                layout.retain(|_| false);
                layout.add(address);
            }
            has_switched
        });
        if has_switched {
            self.shared.flush_near();
        }
    }
}
