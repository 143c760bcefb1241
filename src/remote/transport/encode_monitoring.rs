//! Turns the requests of reports and statistics into commands.

use super::encode::{Encoder, KEYS_PER_PAGE};
use crate::protocol::keyspace::METADATA_PATTERN;
use crate::protocol::monitoring::Monitoring;

/// A page of summaries must not make a small server evict entries.
const SUMMARIES_PER_PAGE: i64 = 32;

impl Encoder<'_> {
    pub(super) fn for_monitoring(&mut self, request: &Monitoring) {
        let keyspace = self.keyspace;
        let out = &mut *self.out;
        let text = |number: &u64| number.to_string().into_bytes();

        match request {
            Monitoring::Publish(period, process, summary) => out
                .command(b"HSET", 3)
                .argument(&keyspace.summaries(*period))
                .argument(&text(process))
                .argument(summary),
            Monitoring::Expire(period, ms) => out
                .command(b"PEXPIRE", 2)
                .argument(&keyspace.summaries(*period))
                .argument(&text(ms)),
            Monitoring::HasSummary(period, process) => out
                .command(b"HEXISTS", 2)
                .argument(&keyspace.summaries(*period))
                .argument(&text(process)),
            Monitoring::Summaries(period, cursor) => {
                let command = out
                    .command(b"HSCAN", 4)
                    .argument(&keyspace.summaries(*period))
                    .argument(&text(cursor));
                command.argument(b"COUNT").number(SUMMARIES_PER_PAGE)
            }
            Monitoring::MetadataKeys(cursor) => {
                let command = out.command(b"SCAN", 5).argument(&text(cursor));
                command
                    .argument(b"MATCH")
                    .argument(METADATA_PATTERN)
                    .argument(b"COUNT")
                    .number(KEYS_PER_PAGE)
            }
            Monitoring::DatabaseSize => out.command(b"DBSIZE", 0),
            Monitoring::RandomKey => out.command(b"RANDOMKEY", 0),
            Monitoring::Info(section) => out.command(b"INFO", 1).argument(section.as_bytes()),
            Monitoring::RecordBytes(key) => out.command(b"STRLEN", 1).argument_of(&keyspace.name_parts(key)),
            Monitoring::IdleSeconds(key) => out
                .command(b"OBJECT", 2)
                .argument(b"IDLETIME")
                .argument_of(&keyspace.name_parts(key)),
        };
    }
}
