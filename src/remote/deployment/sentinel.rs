//! Finds a service's primary through Sentinel. Every heartbeat, and every failed call, asks all Sentinels, and
//! `votes.rs` counts their answers. Asking is quicker than waiting for `+switch-master`, which comes only after all
//! replicas are reconfigured. While no Sentinel answers, the client stays with the primary that it knows.
//!
//! A URL with one address may be a *service address*, which leads to any of several Sentinels. The client opens three
//! connections to it, and dials again while one knows no primary or two reach the same Sentinel.

use std::sync::Arc;

use super::Deployment;
use super::layout::Layout;
use super::votes::{Ballot, CurrentPrimary, NamedPrimary, Redial, Role};
use crate::backend::{Backend, Problem};
use crate::protocol::member::State;
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::{ServerBatch, Transport, TransportError};
use dcc_model::hash::{digest, point};
use dcc_model::ids::NodeId;

/// The connections to a service address. Most services have this many Sentinels.
const SERVICE_CONNECTIONS: usize = 3;

/// How often one heartbeat dials again when the answers are new and unexpected.
const REDIALS_MAX: usize = 6;

/// The pause before dialling again. It doubles, because the address may have only one Sentinel, but not without a
/// primary.
const REDIAL_MIN_US: u64 = 500_000;
const REDIAL_MAX_US: u64 = 60_000_000;

/// The name that status reports show until a Sentinel has named the primary.
pub(super) fn placeholder(service: &str) -> Arc<str> {
    format!("primary of {service}").into()
}

/// The address of each connection to these Sentinels.
pub(super) fn connections(sentinels: &[Arc<str>]) -> Vec<Arc<str>> {
    match sentinels {
        [only] => vec![Arc::clone(only); SERVICE_CONNECTIONS],
        _ => sentinels.to_vec(),
    }
}

/// What came back on one connection.
struct SentinelAnswer {
    connection: NodeId,
    /// Identifies the Sentinel behind a service address. 0 if unknown.
    run: u64,
    /// The primary, or why it named none.
    claim: Result<NamedPrimary, String>,
}

impl SentinelAnswer {
    fn new(sentinel: &str, batch: &ServerBatch<'_>) -> Self {
        let responses = batch.reply.as_ref().map_or(&[][..], |reply| &reply.responses);
        let run = match responses.get(2) {
            Some(Response::Hello(hello)) => hello.run,
            _ => 0,
        };

        let claim = match (&batch.reply, responses) {
            (Err(error), _) => Err(format!("{sentinel}: {error}")),
            (_, [state, Response::PrimaryAddress(Some(address)), ..]) => {
                let (config_epoch, is_down) = if let Response::ConfigEpoch { config_epoch, is_down } = *state {
                    (config_epoch, is_down)
                } else {
                    (0, false)
                };
                Ok(NamedPrimary {
                    address: Arc::clone(address),
                    config_epoch,
                    is_down,
                    votes: 1,
                })
            }
            _ => Err(format!(
                "{sentinel}: it does not monitor this service; check the name in the URL"
            )),
        };

        Self {
            connection: batch.server,
            run,
            claim,
        }
    }
}

/// Moves the answers of Sentinels that have answered twice out of `answers`, and returns their connections.
fn take_duplicates(answers: &mut Vec<SentinelAnswer>) -> Vec<NodeId> {
    let mut runs = Vec::new();
    let is_duplicate = |answer: &mut SentinelAnswer| {
        let is_duplicate = answer.run != 0 && runs.contains(&answer.run);
        runs.push(answer.run);
        is_duplicate
    };
    answers
        .extract_if(.., is_duplicate)
        .map(|answer| answer.connection)
        .collect()
}

fn current(layout: &Layout) -> Option<CurrentPrimary<'_>> {
    layout.primaries.first().map(|primary| CurrentPrimary {
        address: &primary.address,
        is_live: primary.state == State::Live,
    })
}

impl<T: Transport> Deployment<T> {
    /// Asks the Sentinels for the primary, and switches to it if it is new.
    pub(super) async fn ask_sentinels(&self, service: &Arc<str>, sentinels: &[Arc<str>]) {
        let before = self.layout.load_full();
        let sent_us = self.now_us();
        let Some(known) = current(&before) else { return };
        let mut redial = before.votes.redial.clone();

        let connection_ids = before
            .numbered_contacts()
            .take(connections(sentinels).len())
            .map(|(id, _)| id);
        let asked: Vec<_> = connection_ids.filter(|id| !redial.duplicates.contains(id)).collect();
        let mut answers = self.poll_sentinels(service, &asked, sentinels.len() == 1).await;
        if sentinels.len() == 1 {
            self.redial_service(service, &before, &mut answers, &mut redial).await;
        }

        let ballot = Ballot::count(answers.iter().map(|answer| answer.claim.as_ref().ok()), known);
        let roles = self.ask_roles(&ballot, &before, sentinels).await;
        let role = |claim: &NamedPrimary| {
            let answer = roles.iter().find(|(address, _)| *address == claim.address);
            answer.map_or(Role::Primary, |&(_, role)| role)
        };

        let now_us = self.now_us();
        let has_switched = self.update(|layout| {
            let Some(current) = current(layout).filter(|_| layout.votes.asked_us <= sent_us) else {
                return false;
            };
            let address = Arc::clone(current.address);
            let is_live = current.is_live;
            let elected = layout.votes.elect(&ballot, current, role, now_us);
            let chosen = Arc::clone(elected.map_or(&address, |claim| &claim.address));

            layout.votes.record(&ballot, &address, &chosen, now_us);
            layout.votes.asked_us = sent_us;
            layout.votes.redial = redial;

            if chosen != address {
                layout.retain(|_| false);
                layout.add(&chosen);
            } else if let Some(primary) = layout.primary_mut(0).filter(|_| !is_live) {
                let mut failures: Vec<_> = answers
                    .iter()
                    .filter_map(|answer| answer.claim.as_ref().err().cloned())
                    .collect();
                failures.dedup();
                primary
                    .problem
                    .take_if(|problem| matches!(problem, Problem::NoPrimary(_)));
                if ballot.claims.is_empty() {
                    primary.problem = Some(Problem::NoPrimary(failures.join("; ")));
                }
            }

            let named = roles.iter().map(|(address, _)| Arc::clone(address));
            layout.contacts = connections(sentinels).into_iter().chain(named).collect();
            chosen != address
        });

        if has_switched {
            self.shared.flush_near();
        }
    }

    async fn poll_sentinels(
        &self,
        service: &Arc<str>,
        connections: &[NodeId],
        identifies: bool,
    ) -> Vec<SentinelAnswer> {
        // The epoch first: if a failover comes between the two, the old address must not get the new epoch.
        let mut requests = vec![
            Request::ConfigEpoch(Arc::clone(service)),
            Request::PrimaryAddress(Arc::clone(service)),
        ];
        requests.extend(identifies.then_some(Request::Hello));
        let batches = connections
            .iter()
            .map(|&id| ServerBatch::new(id, requests.clone()))
            .collect();
        let batches = self.transport.execute(batches).await;

        let layout = self.layout.load();
        let address = |id| {
            layout
                .numbered_contacts()
                .find(|(contact, _)| *contact == id)
                .map_or("", |(_, address)| address)
        };
        batches
            .iter()
            .map(|batch| SentinelAnswer::new(&self.transport.url_of(address(batch.server)), batch))
            .collect()
    }

    /// Looks for more Sentinels behind a service address, and leaves one answer for each in `answers`.
    async fn redial_service(
        &self,
        service: &Arc<str>,
        layout: &Layout,
        answers: &mut Vec<SentinelAnswer>,
        redial: &mut Redial,
    ) {
        let Some(current) = current(layout) else { return };
        let now_us = self.now_us();

        let digest_of = |answers: &[SentinelAnswer]| {
            let claims = answers.iter().filter_map(|answer| answer.claim.as_ref().ok());
            claims.fold(1, |sum: u64, claim| {
                sum.wrapping_add(point(&[digest(claim.address.as_bytes()), claim.config_epoch]))
            })
        };
        redial.duplicates.extend(take_duplicates(answers));
        if !current.is_live || digest_of(answers) != redial.answers_digest {
            redial.pause_us = REDIAL_MIN_US;
        }

        // A client's first answers are trusted if they agree, so that one Sentinel costs a start nothing.
        let are_unexpected = |answers: &[SentinelAnswer]| {
            let first = answers
                .first()
                .and_then(|answer| answer.claim.as_ref().ok())
                .filter(|_| layout.votes.is_first());
            let expected = first.map_or(current.address, |claim| &claim.address);
            let is_expected = |claim: &NamedPrimary| claim.address == *expected && !claim.is_down;
            !answers
                .iter()
                .all(|answer| answer.claim.as_ref().is_ok_and(is_expected))
        };

        let is_due = redial.answers_digest != 0 && now_us >= redial.at_us + redial.pause_us;
        for round in 0..REDIALS_MAX {
            let has_changed = digest_of(answers) != redial.answers_digest;
            if !(round == 0 && is_due || has_changed && are_unexpected(answers)) {
                break;
            }

            let mut spare = std::mem::take(&mut redial.duplicates);
            let failed = answers.extract_if(.., |answer| answer.claim.is_err());
            spare.extend(failed.map(|answer| answer.connection));
            if spare.is_empty() {
                break;
            }

            for &id in &spare {
                self.transport.reconnect(id);
            }
            answers.extend(self.poll_sentinels(service, &spare, true).await);
            redial.duplicates = take_duplicates(answers);
        }

        if is_due {
            redial.at_us = now_us;
            redial.pause_us = REDIAL_MAX_US.min(2 * redial.pause_us);
        }
        redial.answers_digest = digest_of(answers);
    }

    /// Asks the named servers for their roles, unless the ballot leaves no choice.
    async fn ask_roles(&self, ballot: &Ballot, before: &Layout, sentinels: &[Arc<str>]) -> Vec<(Arc<str>, Role)> {
        let (Some(current), Some(strongest)) = (current(before), ballot.claims.first()) else {
            return Vec::new();
        };
        let is_current = strongest.address == *current.address;
        if is_current && current.is_live || ballot.claims.len() == 1 && (is_current || before.votes.is_first()) {
            return Vec::new();
        }

        let named = || ballot.claims.iter().map(|claim| Arc::clone(&claim.address));
        let batches: Vec<_> = self.update(|layout| {
            layout.contacts = connections(sentinels).into_iter().chain(named()).collect();
            named()
                .filter_map(|address| Some(ServerBatch::new(layout.number_of(&address)?, vec![Request::Hello])))
                .collect()
        });

        let role = |batch: ServerBatch<'_>| match batch.reply.as_ref().map(|reply| &reply.responses[..]) {
            Ok([Response::Hello(hello)]) if hello.is_primary => Role::Primary,
            Ok(_) => Role::Replica,
            Err(TransportError::Refused(error)) if error.is_replica() => Role::Replica,
            Err(_) => Role::Unreachable,
        };
        let replies = self.transport.execute(batches).await;
        named().zip(replies.into_iter().map(role)).collect()
    }
}
