"""Mutants of the rules of a cache on servers, by their numbers in docs/fleet-rules.md.

Those that name no test are for the seeds of fleets. See mutants.py.
"""

from typing import Final

from mutant import Edit, Mutant

BEAT: Final = "src/fleet/beat.rs"
CHANGE: Final = "src/fleet/change.rs"
CLOCK: Final = "src/fleet/clock.rs"
LEVEL: Final = "src/fleet/level.rs"
NEAR: Final = "src/near/mod.rs"
READ: Final = "src/fleet/read.rs"
RECORD: Final = "src/fleet/record.rs"
REPAIR: Final = "src/fleet/repair.rs"
VERBS: Final = "src/fleet/verbs.rs"
VIEW: Final = "src/fleet/view.rs"
SERVER: Final = "src/simulation/fleet/server.rs"
WATCHING: Final = "src/fleet/watching.rs"
WRITE: Final = "src/fleet/write.rs"

FLEET: Final = (
    # ---- clears
    Mutant(
        "clear-not-told",
        "Rule 21: a server that was down during a clear is never told of it.",
        (
            Edit(
                BEAT,
                "let is_behind = |beat: &Beat| beat.cleared",
                "let is_behind = |beat: &Beat| false && beat.cleared",
            ),
        ),
        test="fleet_rules::a_beat_tells_a_server_of_the_clear_that_it_missed",
    ),
    Mutant(
        "cleared-is-read",
        "Rule 21: what was written before a clear is an answer.",
        (Edit(VIEW, "self.cleared.is_some_and(|cleared| cleared.clears(header))", "false && header.written_ms == 0"),),
        test="fleet::all_keys_are_found_and_cleared_and_what_is_put_afterwards_counts",
    ),
    Mutant(
        "written-before-its-clear",
        "Rule 21: who has not heard of a clear does not write again.",
        (Edit(WRITE, "if !follows_read && self.tries < TRIES_MAX {", "if false {"),),
        test="fleet::a_clear_is_heard_of_by_a_server_that_was_down_and_by_a_client_that_was_not_told",
    ),
    Mutant(
        "hint-of-what-was-cleared",
        "Rule 21: the hint of a write that was cleared is taken for a newer one, and what is there now goes.",
        (Edit(LEVEL, "let known = known.filter(|known| !view.is_cleared(known));", ""),),
        test="fleet_rules::the_hint_of_a_cleared_remove_does_not_hide_what_was_put_since",
    ),
    Mutant(
        "touch-after-clear",
        "Rule 21: a touch writes again what was cleared since it was read.",
        (Edit(VERBS, "since_ms: Some(header.written_ms)", "since_ms: None"),),
        test="fleet_rules::a_touch_that_read_before_it_heard_of_a_clear_brings_nothing_back",
    ),
    Mutant(
        "what-was-cleared-forgets",
        "Rule 21: a header from before a clear takes away what was written since.",
        (Edit(SERVER, "if !is_old && self.held", "if self.held"),),
        test="fleet::a_clear_parts_what_was_known_before_it_from_what_was_written_since",
    ),
    Mutant(
        "server-ignores-a-writes-clear",
        "Rule 21: a server does not remember the clear that a write tells of.",
        (Edit(SERVER, "self.clear(cleared);", "let _ = cleared;"),),
        test="fleet::a_clear_parts_what_was_known_before_it_from_what_was_written_since",
    ),
    Mutant(
        "new-servers-are-not-asked",
        "Rule 10: servers that a newer ring document names are asked with the next beat, a second later.",
        (Edit(VIEW, "None => view.asked_us = 0,", "None => {}"),),
        test="fleet_rules::a_process_that_slept_asks_the_servers_that_joined_meanwhile_before_it_reads",
    ),
    Mutant(
        "older-goes-while-newer-is-out-of-reach",
        "Rule 14: an older copy is forgotten though who has the newer one does not answer.",
        (Edit(LEVEL, "_ if !is_settled && !is_newest => drop(self.done.lacks.insert(id)),", ""),),
        test="fleet::an_older_copy_stays_while_who_has_the_newer_one_does_not_answer",
    ),
    Mutant(
        "who-came-last-decides",
        "Rule 22: clients that have not heard of the same have a condition decided by different servers.",
        (Edit(VIEW, "Reverse(since_s(id))", "Reverse(since_s(id) * 0)"),),
        test="fleet::all_clients_have_conditions_decided_by_one_server",
    ),
    # ---- records
    Mutant(
        "tombstone-remembered-anew",
        "Rule 3: a tombstone that is copied is remembered from the copying on.",
        (Edit(RECORD, "(self.written_ms + remember_ms).saturating_sub(now_ms).min(remember_ms)", "remember_ms"),),
        test="src/fleet/record.rs::a_tombstone_is_remembered_from_the_remove_on",
    ),
    Mutant(
        "ended-leaves-nothing",
        "Rule 3: what has ended is no tombstone: a put from before it is taken at once.",
        (Edit(RECORD, "lived_ms.clamp(ENDED_MS / 10, ENDED_MS).min(remember_ms)", "0 * lived_ms.min(ENDED_MS)"),),
        test="fleet_rules::a_value_that_has_just_expired_refuses_an_older_put",
    ),
    # ---- who owns what
    Mutant(
        "next-owners-not-written",
        "Rule 16: while keys move, writes go to the old owners only.",
        (
            Edit(
                VIEW,
                "present.iter().chain(next.iter().filter(|node| !present.contains(node))).copied()",
                "present.iter().chain(next.iter().filter(|_| false)).copied()",
            ),
        ),
    ),
    Mutant(
        "few-change-the-ring",
        "Rule 5: the next ring document is made though most servers do not answer.",
        (Edit(CHANGE, "if reached < required {", "if reached == 0 {", "make_next"),),
        test="fleet_rules::a_minority_of_servers_does_not_change_the_ring",
    ),
    Mutant(
        "turn-of-some",
        "Rule 5: a change is made though a server says that it is another's turn.",
        (Edit(CHANGE, "gave(false).is_empty() && !gave(true).is_empty()", "!gave(true).is_empty()"),),
        test="fleet_rules::the_ring_is_not_changed_while_one_server_says_that_it_is_anothers_turn",
    ),
    # ---- writes
    Mutant(
        "down-without-hint",
        "Rule 6: owners that are known to be down are named in no hint.",
        (Edit(WRITE, "self.hinted.iter().filter_map(|id| view.document.seat(id)).collect()", "Vec::new()"),),
    ),
    Mutant(
        "silent-without-hint",
        "Rule 6: who turns out to be down while a write is under way is named in no hint.",
        (Edit(WRITE, "} else if self.missed.difference(self.hinted).is_empty() {", "} else if true {", "weigh"),),
        test="fleet_rules::a_process_that_slept_hears_first_which_server_missed_writes",
    ),
    Mutant(
        "every-owner-decides",
        "Only if absent: each owner decides by itself whether a key has a value.",
        (
            Edit(
                WRITE,
                "if write.only.is_condition() { Stage::Decide } else { Stage::Spread }",
                "if write.only.is_condition() { Stage::Spread } else { Stage::Spread }",
            ),
        ),
        test="fleet::only_one_of_two_adds_wins_and_a_touch_changes_the_end",
    ),
    Mutant(
        "wrong-clock-is-followed",
        "Rule 8: a stamp that is an hour ahead puts this process's clock an hour ahead.",
        (
            Edit(
                CLOCK,
                "(OF_CLOCK_FROM_US..=self.time_us(now_us) + AHEAD_MAX_MS * 1000)",
                "(OF_CLOCK_FROM_US..=self.time_us(now_us) + 3_600_000 * 1000)",
            ),
        ),
        test="src/fleet/clock.rs::a_wrong_clock_and_numbers_of_the_users_own_are_not_followed",
    ),
    # ---- whose word counts
    Mutant(
        "old-news-is-used",
        "Rule 10: a process that was stopped goes on by what it knew before.",
        (Edit(BEAT, "if since_us > AGE_MAX_MS * 1000 {", "if since_us == u64::MAX {", "begin"),),
        test="fleet_rules::a_process_that_slept_hears_first_which_server_missed_writes",
    ),
    Mutant(
        "restarted-is-believed",
        "Rule 11: a server that restarted is live, whatever its memory is.",
        (
            Edit(
                VIEW,
                "standing.beat.filled != Some((standing.beat.run, standing.seat))",
                "standing.beat.filled.is_none()",
            ),
        ),
        test="fleet_rules::a_server_that_restarts_with_old_memory_is_not_believed_before_a_beat_or_after_it",
    ),
    Mutant(
        "behind-is-believed",
        "Rule 11: a server that missed writes is live.",
        (Edit(VIEW, "} else if self.missed(standing.seat.id).next().is_some() {", "} else if false {", "weighed"),),
    ),
    Mutant(
        "any-link-counts",
        "Rule 11: what a server says counts in full by a connection by which it did not say how it is.",
        (
            Edit(
                VIEW,
                "Some(standing) if standing.link == link => standing.state,",
                "Some(standing) if standing.link == link || link > 0 => standing.state,",
            ),
        ),
        test="fleet_rules::an_answer_by_an_earlier_connection_does_not_count_though_a_beat_has_overtaken_it",
    ),
    # ---- reads
    Mutant(
        "cold-not-asked",
        "Rule 12: beside a live owner, those that lost what they knew of it are not asked.",
        (Edit(READ, "matches!(state(id), State::Unheard | State::Cold)", "matches!(state(id), State::Down)"),),
        test="fleet::a_server_that_forgot_what_another_missed_is_asked_beside_it",
    ),
    Mutant(
        "first-answer-counts",
        "Rule 12: of two answers the first counts, and not the newest.",
        (Edit(READ, "if Some(record.header.version) > known {", "if known.is_none() {", "hear"),),
    ),
    Mutant(
        "denied-is-found",
        "Rule 12: what only a cold server has is an answer, though a live owner has nothing.",
        (Edit(READ, "self.live.is_empty() || !self.having.is_empty()", "true", "counts"),),
        test="fleet_rules::a_server_that_restarts_with_old_memory_is_not_believed_before_a_beat_or_after_it",
    ),
    # ---- repair
    Mutant(
        "hint-gone-unbrought",
        "Rule 14: a hint is forgotten though the server did not take what was brought.",
        (Edit(REPAIR, "leveled.has.contains(seat.id) || !needs(&key)", "leveled.has.contains(seat.id) || true"),),
        test="fleet_rules::a_hint_stays_until_its_server_has_the_write",
    ),
    Mutant(
        "whole-too-soon",
        "Rule 15: a cold server counts as whole though not everything was compared.",
        (Edit(REPAIR, "Subject::Own(..) => repaired.complete,", "Subject::Own(..) => true,"),),
        test="fleet_rules::a_server_stays_cold_while_it_cannot_be_compared_with_another",
    ),
    Mutant(
        "filled-once",
        "Rule 17: what was repaired, or could not be, is not repaired again.",
        (
            Edit(
                REPAIR,
                "if !repaired.complete && repaired.lacking.iter().any(cannot_have) && situation(&view) == before {",
                "if repaired.complete || repaired.lacking.iter().any(cannot_have) {",
            ),
            Edit(
                REPAIR,
                "before, now_us + PAUSE_TIMES * now_us.saturating_sub(began_us)",
                "before, now_us.saturating_mul(PAUSE_TIMES)",
            ),
        ),
        test="fleet::a_server_that_is_emptied_again_or_was_away_while_it_was_filled_is_filled_again",
    ),
    Mutant(
        "handed-over-unheard",
        "Rule 16: keys are handed over before every client knows of the change.",
        (Edit(REPAIR, "SETTLED_MS.saturating_sub(known_ms)", "SETTLED_MS.saturating_sub(SETTLED_MS + known_ms)"),),
        test="fleet_rules::the_next_ring_counts_only_when_all_keys_are_handed_over_and_all_clients_know_of_it",
    ),
    Mutant(
        "handed-over-in-part",
        "Rule 16: the next ring counts though not all keys were handed over.",
        (Edit(REPAIR, "if repaired.complete && view.document.is_moving() {", "if view.document.is_moving() {"),),
        test="fleet_rules::the_next_ring_counts_only_when_all_keys_are_handed_over_and_all_clients_know_of_it",
    ),
    Mutant(
        "older-copies-stay",
        "Rule 13: an owner that has something older is not brought the newest.",
        (Edit(LEVEL, "(is_older || held.is_none() && has_room())", "(held.is_none() && has_room())"),),
        test="fleet::a_server_that_missed_writes_is_not_asked_until_it_has_them",
    ),
    Mutant(
        "evicted-comes-back-old",
        "Rule 14: the newest write was evicted, and what is older than it stays.",
        (Edit(LEVEL, "_ if is_older => round.ask(id, about, Ask::Forget(key, newest)),", ""),),
        test="fleet_rules::an_older_copy_goes_when_the_write_that_it_missed_was_evicted",
    ),
    Mutant(
        "forgotten-removes-undone",
        "Rule 15: what only a cold server has comes back, from before the time for which removes are remembered.",
        (Edit(LEVEL, "(self.is_forgotten(view, now_ms), self.is_settled())", "(false, self.is_settled())", "next"),),
        test="fleet::what_was_removed_and_forgotten_does_not_come_back_with_old_memory",
    ),
    # ---- what is near
    Mutant(
        "kept-though-changed",
        "Rule 19: what was changed while it was fetched is kept.",
        (Edit(NEAR, "if self.begin(write.key) != begun {", "if false {"),),
        test="near::what_was_changed_while_it_was_on_its_way_is_not_kept",
    ),
    Mutant(
        "trusted-for-ever",
        "Rule 18: what is near is an answer however long nothing was heard.",
        (
            Edit(
                NEAR,
                "now_us < self.trusted_until_us.load(Ordering::Acquire)",
                "self.trusted_until_us.load(Ordering::Acquire) > now_us.min(0)",
            ),
        ),
        test="near::no_answer_is_older_than_the_last_word_of_the_servers_by_more_than_the_staleness",
    ),
    Mutant(
        "unheard-changes-stay",
        "Rule 20: what was near while not all was heard is an answer when all is heard again.",
        (Edit(NEAR, "if is_news {", "if false {"),),
        test="near::while_some_changes_are_not_heard_of_nothing_here_is_older_than_half_of_it",
    ),
    Mutant(
        "changes-not-heard",
        "Rule 18: a change that a server tells of is not forgotten here.",
        (Edit(NEAR, "let was_here = self.node.lock().let_go(key);", "let was_here = false;"),),
    ),
    Mutant(
        "behind-is-well",
        "Rule 20: what is near is an answer for long though a server missed writes.",
        (Edit(WATCHING, "up.iter().all(|of| of.state == State::Live)", "up.iter().all(|of| of.state > State::Down)"),),
        test="fleet_rules::what_is_near_is_an_answer_for_half_as_long_while_a_server_is_behind",
    ),
    Mutant(
        "write-tells-of-no-clear",
        "Rule 21: a server that missed a clear does not hear of it with a write.",
        (Edit(WRITE, "cleared: view.cleared,", "cleared: None,"),),
        test="fleet::a_server_that_missed_a_clear_takes_a_lower_timestamp_after_it_and_keeps_that",
    ),
    Mutant(
        "clock-ahead-is-taken",
        "Rule 8: servers are not asked to refuse the stamp of a clock that is ahead.",
        (Edit(WRITE, "is_checked = self.write.by_clock", "is_checked = false"),),
        test="fleet::a_stamp_that_is_ahead_of_all_owners_is_refused_and_one_slow_clock_refuses_nothing",
    ),
    Mutant(
        "slow-clock-refuses",
        "Rule 8: a server that is known to be slow is asked whether a stamp is right.",
        (Edit(WRITE, "&& !view.is_slow(server)", ""),),
        test="fleet::a_stamp_that_is_ahead_of_all_owners_is_refused_and_one_slow_clock_refuses_nothing",
    ),
    Mutant(
        "own-wrong-stamp-is-sent",
        "Rule 8: what the clock stamped before it was set back is sent.",
        (Edit(WRITE, "write.by_clock && self.is_ahead(", "false && self.is_ahead("),),
        test="fleet::what_a_clock_stamped_before_it_was_set_back_is_sent_nowhere_and_is_to_be_made_again",
    ),
    Mutant(
        "own-write-unseen",
        "Rule 19: whoever writes may find what was near before.",
        (Edit(WRITE, "writes.iter().for_each(|write| near.forget(write.key))", "drop((near, writes))"),),
        test="tests_py/fleet/test_near.py::test_whoever_writes_sees_it_at_once",
    ),
)
