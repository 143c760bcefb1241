//! Turns the requests of recovery, discovery and repair into commands.

use super::encode::Encoder;
use crate::protocol::durability::CHECKPOINT_FIELDS;
use crate::protocol::eviction::{KeyUsage, UsageMetric};
use crate::protocol::mandate::{Mandate, StandInRequest};
use crate::protocol::member::MemberId;
use crate::protocol::record::Header;
use crate::protocol::request::{Request, ResyncTarget};
use crate::protocol::script::Script;

/// How many hints one request reads.
const HINTS_PER_PAGE: i64 = 500;

impl Encoder<'_> {
    /// The requests with which clients notice and prevent losses.
    pub(super) fn for_recovery(&mut self, request: &Request<'_>) {
        let keyspace = self.keyspace;
        match request {
            Request::ReadHistory(number) => {
                self.out
                    .command(b"HGET", 2)
                    .argument(&keyspace.metadata(*number))
                    .argument(b"history");
            }
            Request::SetHistory(number, id) => {
                let command = self.out.command(b"HSET", 3).argument(&keyspace.metadata(*number));
                command.argument(b"history").argument(id.to_string().as_bytes());
            }
            Request::ReadEpoch(number) => {
                let fields = ["epoch", "watermark", "quarantine"];
                let command = self.out.command(b"HMGET", 1 + fields.len() + CHECKPOINT_FIELDS.len());
                command.argument(&keyspace.metadata(*number));
                for field in fields.into_iter().chain(CHECKPOINT_FIELDS) {
                    command.argument(field.as_bytes());
                }
            }
            Request::SetCheckpoint(number, checkpoint) => {
                let command = self.out.command(b"HSET", 3).argument(&keyspace.metadata(*number));
                command
                    .argument(CHECKPOINT_FIELDS[checkpoint.field].as_bytes())
                    .argument(checkpoint.number.to_string().as_bytes());
            }
            Request::SetEpoch(number, epoch, quarantined_us) => {
                let command = self.out.command(b"HSET", 5).argument(&keyspace.metadata(*number));
                let command = command
                    .argument(b"epoch")
                    .argument(epoch.in_database(self.database).text().as_bytes());
                command
                    .argument(b"quarantine")
                    .argument(quarantined_us.to_string().as_bytes());
            }
            Request::AdvanceWatermark(number) => {
                let command = self.out.command(b"HINCRBY", 3).argument(&keyspace.metadata(*number));
                command.argument(b"watermark").argument(b"1");
            }
            Request::Reserve(number, reservation) => {
                let command = self.call_script(Script::Reserve, &[&keyspace.metadata(*number)], 4);
                command.argument(reservation.term.field());
                for us in [reservation.now_us, reservation.cost_us, reservation.term.period_us()] {
                    command.number(us.cast_signed());
                }
            }
            Request::Wait { replicas, ms } => {
                self.out
                    .command(b"WAIT", 2)
                    .argument(replicas.to_string().as_bytes())
                    .argument(ms.to_string().as_bytes());
            }
            other => self.for_deployment(other),
        }
    }

    /// The requests that only a deployment sends.
    fn for_deployment(&mut self, request: &Request<'_>) {
        let keyspace = self.keyspace;
        match request {
            Request::ReadClearState(number) => {
                self.out
                    .command(b"HMGET", 4)
                    .argument(&keyspace.metadata(*number))
                    .argument(b"cleared")
                    .argument(b"swept")
                    .argument(b"sweep");
            }
            Request::ReadClearRecord(number) => {
                self.out
                    .command(b"HMGET", 2)
                    .argument(&keyspace.metadata(*number))
                    .argument(b"cleared");
            }
            Request::Purge(key, cleared) => {
                self.call_script(Script::Purge, &[&keyspace.name_parts(key).concat()], 1)
                    .argument(&cleared.to_bytes());
            }
            Request::SetSweep(number, sweep) => {
                let command = self
                    .out
                    .command(b"HSET", 3)
                    .argument(&keyspace.metadata(*number))
                    .argument(b"swept");
                command.argument(format!("{} {} {}", sweep.cleared_ms, sweep.cursor, sweep.run).as_bytes());
            }
            Request::ProbeWrite(number) => {
                self.out
                    .command(b"HSETNX", 3)
                    .argument(&keyspace.metadata(*number))
                    .argument(b"swept")
                    .argument(b"0 0 0");
            }
            Request::Slots => _ = self.out.command(b"CLUSTER", 1).argument(b"SLOTS"),
            Request::ClusterInfo => _ = self.out.command(b"CLUSTER", 1).argument(b"INFO"),
            Request::NodeName => _ = self.out.command(b"CLUSTER", 1).argument(b"MYID"),
            Request::ConfigEpoch(service) => {
                _ = self
                    .out
                    .command(b"SENTINEL", 2)
                    .argument(b"MASTER")
                    .argument(service.as_bytes())
            }
            Request::PrimaryAddress(service) => {
                self.out
                    .command(b"SENTINEL", 2)
                    .argument(b"GET-MASTER-ADDR-BY-NAME")
                    .argument(service.as_bytes());
            }
            other => self.for_fleet(other),
        }
    }

    /// The requests that only a fleet sends.
    fn for_fleet(&mut self, request: &Request<'_>) {
        let keyspace = self.keyspace;
        match request {
            Request::DeleteUpTo(key, newest) => {
                let keys = [&keyspace.metadata(0)[..], &keyspace.name_parts(key).concat()];
                self.call_script(Script::Forget, &keys, 1).argument(&newest.to_bytes());
            }
            Request::Discard(key, header, mandate) => self.discard(key, *header, mandate),
            Request::Lags(member_ids) => self.lags(member_ids),
            Request::StandIn(request) => self.for_stand_in(request),
            Request::Sweep(keys) => {
                self.begin_script(Script::Sweep, 1 + keys.len(), 0);
                self.out.argument(&keyspace.metadata(0));
                for key in keys {
                    self.out.argument_of(&keyspace.name_parts(key));
                }
            }
            Request::Heartbeat(member_ids) => self.heartbeat(member_ids),
            Request::Hints(member_id) => {
                let command = self.out.command(b"HRANDFIELD", 3).argument(&keyspace.hints(*member_id));
                command.number(HINTS_PER_PAGE).argument(b"WITHVALUES");
            }
            Request::Hint(member_id, key) => {
                let keys = [&keyspace.metadata(0)[..], &keyspace.hints(*member_id)];
                self.call_script(Script::Hint, &keys, 2)
                    .argument(member_id.to_string().as_bytes())
                    .argument_of(&keyspace.name_parts(key));
            }
            Request::DeleteHints(member_id, hints) => {
                let keys = [&keyspace.metadata(0)[..], &keyspace.hints(*member_id)];
                let command = self.call_script(Script::Delivered, &keys, 1 + 2 * hints.len());
                command.argument(member_id.to_string().as_bytes());
                for (key, header) in hints {
                    command
                        .argument_of(&keyspace.name_parts(key))
                        .argument(&header.to_bytes());
                }
            }
            Request::BeginResync(target, ticket, now_ms) => self.resync(b"begin", *target, *ticket, *now_ms),
            Request::EndResync(target, ticket) => self.resync(b"end", *target, *ticket, 0),
            Request::CheckResync(target, ticket) => self.resync(b"check", *target, *ticket, 0),
            Request::ReadProgress => {
                let command = self.out.command(b"HGET", 2).argument(&keyspace.metadata(0));
                command.argument(b"scan");
            }
            Request::StoreProgress(progress) => {
                self.call_script(Script::Resync, &[&keyspace.metadata(0)], 2)
                    .argument(b"progress")
                    .argument(progress.to_string().as_bytes());
            }
            Request::Touch(keys) => {
                self.out.command(b"TOUCH", keys.len());
                for key in keys {
                    self.out.argument_of(&keyspace.name_parts(key));
                }
            }
            Request::Usage(metric, key) => {
                self.out
                    .command(b"OBJECT", 2)
                    .argument(metric.keyword())
                    .argument_of(&keyspace.name_parts(key));
            }
            Request::SetUsage(metric, usages) => self.set_usage(*metric, usages),
            other => self.for_membership(other),
        }
    }

    fn for_membership(&mut self, request: &Request<'_>) {
        let keyspace = self.keyspace;
        match request {
            Request::StoreTopology(text) => {
                let keys = [&keyspace.membership_record()[..], &keyspace.metadata(0)];
                self.call_script(Script::StoreTopology, &keys, 1)
                    .argument(text.as_bytes());
            }
            Request::TopologyCopy => {
                let command = self.out.command(b"HGET", 2).argument(&keyspace.metadata(0));
                command.argument(b"ring");
            }
            Request::TopologyOfDatabaseZero => {
                let keys = [&keyspace.membership_record()[..], &keyspace.metadata(0)];
                self.call_script(Script::FindTopology, &keys, 0);
            }
            other => debug_assert!(false, "{other:?} has no encoding"),
        }
    }

    fn discard(&mut self, key: &[u8], header: Header, mandate: &Mandate) {
        let keys = [&self.keyspace.metadata(0)[..], &self.keyspace.name_parts(key).concat()];
        self.call_script(Script::Forget, &keys, 2)
            .argument(&header.to_bytes())
            .argument(mandate.to_string().as_bytes());
    }

    fn for_stand_in(&mut self, request: &StandInRequest) {
        let keyspace = self.keyspace;
        match request {
            StandInRequest::Announce(group, timestamp, mandate) => {
                let keys = [&keyspace.metadata(0)[..], &keyspace.announcement(*group)];
                self.call_script(Script::Announce, &keys, 2)
                    .argument(mandate.to_string().as_bytes())
                    .number(timestamp.get().cast_signed());
            }
            StandInRequest::Announced(group) => {
                self.out.command(b"GET", 1).argument(&keyspace.announcement(*group));
            }
        }
    }

    fn lags(&mut self, member_ids: &[MemberId]) {
        let fields = ["hints", "all", "caught up"];
        let command = self.out.command(b"HMGET", 1 + fields.len() * member_ids.len());
        command.argument(&self.keyspace.metadata(0));
        for member_id in member_ids.iter() {
            for field in fields {
                command.argument(format!("{field} {member_id}").as_bytes());
            }
        }
    }

    fn set_usage(&mut self, metric: UsageMetric, usages: &[KeyUsage]) {
        self.begin_script(Script::SetUsage, 1 + usages.len(), 1 + 2 * usages.len());
        self.out.argument(&self.keyspace.metadata(0));
        for KeyUsage { key, .. } in usages {
            self.out.argument_of(&self.keyspace.name_parts(key));
        }

        self.out.argument(metric.keyword());
        for KeyUsage { header, usage, .. } in usages {
            self.out.argument(&header.to_bytes()).number(usage.cast_signed());
        }
    }

    fn heartbeat(&mut self, member_ids: &[MemberId]) {
        let hints: Vec<_> = member_ids
            .iter()
            .map(|member_id| self.keyspace.hints(*member_id))
            .collect();
        let internal_keys = [
            self.keyspace.metadata(0).into_owned(),
            self.keyspace.membership_record(),
        ];
        let keys: Vec<&[u8]> = internal_keys.iter().chain(&hints).map(Vec::as_slice).collect();

        let command = self.call_script(Script::Heartbeat, &keys, member_ids.len());
        for member_id in member_ids {
            command.argument(member_id.to_string().as_bytes());
        }
    }

    fn resync(&mut self, step: &[u8], target: ResyncTarget, ticket: u64, now_ms: u64) {
        let (kind, member_id, sync_state) = match target {
            ResyncTarget::Own(run, member_id) => (&b"own"[..], member_id, format!("{run} {member_id}")),
            ResyncTarget::Other(member_id) => (&b"other"[..], member_id, String::new()),
        };

        let keys = [&self.keyspace.metadata(0)[..], &self.keyspace.hints(member_id)];
        let command = self.call_script(Script::Resync, &keys, 6).argument(step).argument(kind);
        command
            .argument(member_id.to_string().as_bytes())
            .argument(ticket.to_string().as_bytes())
            .argument(sync_state.as_bytes())
            .argument(now_ms.to_string().as_bytes());
    }
}
