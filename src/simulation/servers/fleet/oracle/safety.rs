//! Judges each call as it ends: by the promises of `docs/guarantees.md`, and for the budgets of `quality.rs`.
//!
//! | | |
//! |---|---|
//! | F1 | A read returns only a value that was written under its key. |
//! | F2 | A read is at most 2 seconds behind. |
//! | F5 | An acknowledged set survives, unless a later or overlapping call removes it, or its TTL ends. |
//! | F7 | A computation that overlaps an invalidation does not store its result. |
//! | F8 | No set or delete raises on a healthy fleet. |
//!
//! `common_oracle.rs` and `decisions/` have the promises that hold on every kind of servers.

use crate::quality::Measure;
use crate::servers::call::{Change, PendingChange, Span};
use crate::servers::fleet::nodes::Nodes;
use crate::servers::network::Network;
use crate::servers::process::{CallObserver, ReadResult};

impl Network<Nodes> {
    /// Judges the read of one key.
    pub(crate) fn judge_read(&mut self, read: Span, key: &[u8], seen: &ReadResult) {
        let is_hit = matches!(seen, ReadResult::Hit { .. });
        if let ReadResult::Hit { value, .. } = seen {
            self.judge_hit(read, key, value);
        }

        let Some(lasting) = self.oracle.history.lasting_write(read, key) else {
            return;
        };
        if lasting.call.change == Change::Fill {
            self.count(Measure::ResultMisses, read, !is_hit);
        } else if self.oracle.is_settled && !is_hit {
            let what = format!("{} is lost: {lasting} has left {seen:?}", key.escape_ascii());
            self.oracle.fail("F5", read.ended_us, what);
        } else {
            self.count(Measure::ValueMisses, read, !is_hit);
        }
    }

    fn judge_hit(&mut self, read: Span, key: &[u8], value: &[u8]) {
        let history = &self.oracle.history;
        let describe = || format!("client {} reads {}", read.client, key.escape_ascii());
        let Some(source) = history.source(key, value) else {
            let what = format!("{} as a value that was never put there", describe());
            return self.oracle.fail("F1", read.ended_us, what);
        };
        let Some(last) = history.last_replacement(read, key) else {
            return;
        };

        let covered_from_us = self.covered_from_us(read, key);
        let is_covered = last.call.began_us >= covered_from_us;
        self.counts.add_read_at_risk(!is_covered);

        match history.replacement(read, key, source) {
            Some(newer) if newer.call.began_us >= covered_from_us => {
                let what = format!("{} from {source}, which {newer} has replaced", describe());
                self.oracle.fail("F2", read.ended_us, what);
            }
            newer if !is_covered => self.count(Measure::StaleReads, read, newer.is_some()),
            _ => {}
        }
    }

    /// Judges a write. `result` says whether it was applied, and is `None` if it has raised.
    pub(crate) fn judge_write(&mut self, span: Span, call: &PendingChange, result: Option<bool>) {
        if let Some(is_applied) = result {
            self.oracle.history.end(call, is_applied, span.ended_us);
        }
        let Some(key) = call.key.as_deref() else { return };

        match call.change {
            Change::Fill => self.judge_fill(span, key, call, result == Some(true)),
            Change::Put | Change::Remove if result.is_none() && self.is_calm && Nodes::is_undisturbed(self) => {
                let what = format!("{:?} {} of {} has raised", call.change, call.number, key.escape_ascii());
                self.oracle.fail("F8", span.ended_us, what);
            }
            Change::Put | Change::Remove => self.count(Measure::WriteErrors, span, result.is_none()),
            _ => {}
        }
    }

    fn judge_fill(&mut self, span: Span, key: &[u8], fill: &PendingChange, is_stored: bool) {
        let covered_from_us = self.covered_from_us(span, key);
        let history = &self.oracle.history;
        if let Some(invalidation) = history.invalidation_during(key, fill)
            && is_stored
            && fill.began_us >= covered_from_us
        {
            let name = key.escape_ascii();
            let what = format!("{span:?} has stored a result under {name}, in spite of {invalidation}");
            self.oracle.fail("F7", span.ended_us, what);
        } else if history.is_alone(key, fill) {
            self.count(Measure::RejectedResults, span, !is_stored);
        }
    }

    /// Judges the conditional writes, at the end of a run. In a fault, the manual promises neither that every refusal is
    /// justified, nor that a set or a delete takes effect only once. So those count against budgets.
    pub(crate) fn judge_decisions(&mut self, first_fault_us: u64) {
        let history = &mut self.common_oracle.decisions;
        let is_inexact = history.violation().is_some();
        let mut has_repeat = false;
        if is_inexact {
            history.allow_false_refusals(first_fault_us);
            has_repeat = history.violation().is_some();
            history.allow_repeats(first_fault_us);
            self.common_oracle.check_decisions();
        }

        if self.nodes.has_one_decider {
            let faults = self.kind_of_faults();
            let quality = &mut self.counts.quality;
            quality.count(Measure::FalseRefusals, faults, is_inexact && !has_repeat);
            quality.count(Measure::RepeatedWrites, faults, has_repeat);
        }
    }

    /// Counts a call for a budget, unless its client is cut off.
    pub(crate) fn count(&mut self, measure: Measure, span: Span, is_bad: bool) {
        if !self.is_cut_off(span) {
            let faults = self.kind_of_faults();
            self.counts.quality.count(measure, faults, is_bad);
        }
    }
}
