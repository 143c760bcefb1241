//! Sequences of heartbeats, and the losses and quarantines that they cause.

use super::*;
use crate::protocol::durability::{EpochReport, Persistence, Promotion, Replication, StoredEpoch};
use crate::recovery::epoch::LossVerdict;
use crate::recovery::journal::RepeatReason;
use crate::recovery::quarantine::{WITHOUT_OUTAGE_US, first_quarantine};

const SECOND: u64 = 1_000_000;

fn at(time_us: u64) -> ClockReading {
    ClockReading {
        monotonic_us: time_us,
        server_us: time_us,
    }
}

fn promotion(primary_id: u64, first_missing_offset: u64) -> Option<Promotion> {
    Some(Promotion {
        primary_id,
        first_missing_offset,
    })
}

fn observation(second: u64, run: u64, id: u64, offset: u64, promoted_from: Option<Promotion>) -> Observation {
    Observation {
        name: "".into(),
        server: 0,
        slots: Vec::new(),
        run,
        link: run,
        sent_us: second * SECOND,
        server_us: None,
        replication: Some(Replication {
            id,
            offset,
            promoted_from,
            ..Replication::default()
        }),
        persistence: None,
        metadata: Some(0),
        epoch: None,
        may_be_successor: false,
        is_new_shard: false,
        is_fleet_member: false,
        is_covered: false,
    }
}

/// The loss, and whether the server is quarantined, after a primary was seen at the offsets 10, 20 and 30.
fn after(next: &Observation) -> (Option<DataLoss>, bool) {
    let history = History::default();
    for second in 1..=3 {
        let before = Observation {
            persistence: Some(Persistence::Snapshot(2)),
            ..observation(second, 1, 7, 10 * second, None)
        };
        assert_eq!(history.observe(&before, at(before.sent_us), false), None);
    }

    let loss = history.observe(next, at(next.sent_us), false);
    assert!(!history.has_suspects(next.sent_us + WITHOUT_OUTAGE_US));
    (loss, history.is_suspect(0, None, None, next.sent_us))
}

fn loss(replay_from: u64, intact_until: u64) -> Option<DataLoss> {
    Some(DataLoss {
        replay_from_us: replay_from * SECOND,
        intact_until_us: Some(intact_until * SECOND),
        reason: RepeatReason::Lost,
    })
}

#[test]
fn migrated_metadata_key_does_not_bring_the_quarantine_of_its_old_shard() {
    let mut importer = observation(9, 1, 7, 0, None);
    importer.server_us = Some(9 * SECOND);
    importer.replication = Some(Replication {
        started_empty: true,
        ..Replication::default()
    });

    let own_id = importer.history_id();
    for (history_id, is_quarantined) in [(own_id, true), (own_id ^ 1, false)] {
        importer.epoch = Some(EpochReport {
            stored: Some(StoredEpoch {
                history_id,
                began_us: 0,
            }),
            quarantined_us: 8 * SECOND,
            ..EpochReport::default()
        });
        assert_eq!(first_quarantine(&importer, at(9 * SECOND)).is_some(), is_quarantined);
    }
}

#[test]
fn first_client_of_a_restarted_server_begins_a_quarantine() {
    let mut restarted = observation(9, 1, 7, 0, None);

    let own_id = restarted.history_id();
    for (history_id, is_quarantined) in [(own_id, false), (own_id ^ 1, true)] {
        restarted.epoch = Some(EpochReport {
            stored: Some(StoredEpoch {
                history_id,
                began_us: 0,
            }),
            ..EpochReport::default()
        });
        assert_eq!(first_quarantine(&restarted, at(9 * SECOND)).is_some(), is_quarantined);
    }
}

#[test]
fn failover_replays_the_writes_since_the_last_heartbeat_whose_offset_the_replica_had_reached() {
    assert_eq!(after(&observation(4, 2, 8, 25, promotion(7, 26))), (loss(2, 2), true));
    assert_eq!(
        after(&observation(4, 1, 9, 25, promotion(8, 26))),
        (loss(0, 0), true),
        "there and back, under one run_id"
    );
}

#[test]
fn only_a_restart_or_a_failover_to_a_lagging_replica_needs_a_new_epoch() {
    let history = History::default();
    assert_eq!(history.verdict(&observation(1, 1, 7, 10, None)), LossVerdict::Unknown);
    history.observe(&observation(0, 1, 7, 0, None), at(0), false);
    assert_eq!(
        history.verdict(&observation(1, 1, 7, 10, None)),
        LossVerdict::Unknown,
        "its epoch was not read yet"
    );

    for second in 1..=3 {
        let current = Observation {
            epoch: Some(EpochReport::default()),
            ..observation(second, 1, 7, 10 * second, None)
        };
        history.observe(&current, at(second * SECOND), false);
    }

    let promoted = |lacks_from| history.verdict(&observation(4, 2, 8, 0, promotion(7, lacks_from)));
    assert_eq!(
        [31, 21, 11].map(promoted),
        [LossVerdict::Intact, LossVerdict::Intact, LossVerdict::Lost]
    );
    assert_eq!(
        [1, 2].map(|run| history.verdict(&observation(4, run, 7, 0, None))),
        [LossVerdict::Intact, LossVerdict::Replaced]
    );
}

#[test]
fn failover_with_a_short_lag_needs_a_new_epoch_if_a_process_ended_during_the_lag() {
    let history = History::default();
    for (second, watermark) in [(1, 4), (2, 4), (3, 5)] {
        let epoch = Some(EpochReport {
            watermark,
            ..EpochReport::default()
        });
        let before = Observation {
            epoch,
            ..observation(second, 1, 7, 10 * second, None)
        };
        history.observe(&before, at(before.sent_us), false);
    }

    let promoted = |lacks_from| history.verdict(&observation(4, 2, 8, 0, promotion(7, lacks_from)));
    assert_eq!([31, 21].map(promoted), [LossVerdict::Intact, LossVerdict::Lost]);
}

#[test]
fn planned_failover_is_replayed_without_a_quarantine() {
    assert_eq!(after(&observation(4, 2, 8, 30, promotion(7, 31))), (loss(2, 3), false));
}

#[test]
fn cluster_primary_that_restarted_after_its_promotion_causes_a_full_replay_and_a_quarantine() {
    let successor = Observation {
        name: "replica".into(),
        may_be_successor: true,
        ..observation(4, 2, 8, 0, None)
    };
    assert_eq!(after(&successor), (loss(0, 0), true));
}

#[test]
fn restart_without_a_checkpoint_replays_the_whole_journal_and_trusts_the_data_up_to_the_snapshot() {
    assert_eq!(after(&observation(4, 2, 8, 0, None)), (loss(0, 2), true));
}

#[test]
fn restart_replays_from_the_last_checkpoint_that_was_seen_before_it() {
    let with = |second, run, checkpoints| Observation {
        epoch: Some(EpochReport {
            checkpoints,
            ..EpochReport::default()
        }),
        ..observation(second, run, run, 0, None)
    };
    let after_restart = |checkpoints| {
        let history = History::default();
        for (second, checkpoints) in [(1, [10, 0, 0, 0]), (2, [10, 20, 0, 0]), (3, [10, 20, 30, 0])] {
            history.observe(&with(second, 1, checkpoints), at(second * SECOND), false);
        }

        let restarted = with(4, 2, checkpoints);
        let verdict = history.verdict(&restarted);
        let loss = history.observe(&restarted, at(4 * SECOND), false).expect("a restart");
        (loss.replay_from_us / SECOND, verdict)
    };

    assert_eq!(after_restart([10, 20, 30, 40]), (2, LossVerdict::Replaced));
    assert_eq!(after_restart([10, 20, 0, 0]), (1, LossVerdict::Restored));
    assert_eq!(
        after_restart([10, 99, 0, 0]),
        (0, LossVerdict::Restored),
        "99 is from after the restart"
    );
}

#[test]
fn server_that_restarts_empty_gets_a_replay_of_only_the_writes_since_its_start_unless_it_is_in_a_fleet() {
    for (is_fleet_member, replay_from_us) in [(false, 3 * SECOND), (true, 0)] {
        let replication = Some(Replication {
            started_empty: true,
            started_us: 3 * SECOND,
            ..Replication::default()
        });
        let (loss, _) = after(&Observation {
            replication,
            is_fleet_member,
            ..observation(4, 2, 8, 0, None)
        });
        assert_eq!(
            loss.map(|loss| (loss.replay_from_us, loss.reason)),
            Some((replay_from_us, RepeatReason::Emptied))
        );
    }
}

#[test]
fn quarantine_follows_the_slots_and_not_a_reused_server_number() {
    let history = History::default();
    let observe = |current: Observation| history.observe(&current, at(current.sent_us), false);
    observe(observation(1, 1, 7, 10, None));
    observe(Observation {
        slots: std::iter::once(0..=99).collect(),
        ..observation(2, 2, 8, 0, None)
    });

    let suspects =
        || [(0, 100), (1, 99), (1, 100)].map(|(id, slot)| history.is_suspect(id, Some(slot), None, 2 * SECOND));
    assert_eq!(suspects(), [true, true, false]);

    observe(Observation {
        name: "new".into(),
        ..observation(2, 3, 9, 0, None)
    });
    assert_eq!(suspects(), [false, true, false]);
}

#[test]
fn empty_restart_and_a_new_replica_cause_no_quarantine() {
    let replication = Some(Replication {
        started_empty: true,
        ..Replication::default()
    });
    let (loss, is_suspect) = after(&Observation {
        replication,
        ..observation(4, 2, 8, 0, None)
    });
    assert_eq!((loss.map(|loss| loss.intact_until_us), is_suspect), (Some(None), false));
    assert_eq!(after(&observation(4, 1, 8, 30, None)), (None, false));
}

#[test]
fn outage_quarantines_stored_values_only_if_the_server_has_restarted() {
    for (run, has_restarted) in [(1, false), (2, true)] {
        let history = History::default();
        history.observe(&observation(1, 1, 7, 10, None), at(SECOND), false);
        history.note_failure("");
        history.observe(&observation(4, run, 7, 10, None), at(4 * SECOND), false);

        let is_suspect = |is_result| history.is_suspect_as(0, None, None, 4 * SECOND, is_result);
        assert_eq!((is_suspect(true), is_suspect(false)), (true, has_restarted));
    }
}

#[test]
fn outage_counts_from_the_last_answer_before_its_first_failed_heartbeat() {
    for (answered_us, is_quarantined) in [(0, true), (2 * SECOND, false)] {
        let history = History::default();
        history.observe(&observation(1, 1, 7, 10, None), at(SECOND), false);
        history.note_failure_after("", answered_us);
        history.note_failure_after("", 2 * SECOND);
        history.observe(&observation(3, 1, 7, 10, None), at(3 * SECOND), false);

        assert_eq!(history.is_suspect(0, None, None, 3 * SECOND), is_quarantined);
    }
}

#[test]
fn heartbeats_that_reach_the_server_out_of_order_are_not_taken_for_a_swapdb() {
    let heartbeat = |sent_us, server_us, is_decided: bool| {
        let base = observation(0, 1, 7, 0, None);
        let stored = StoredEpoch {
            history_id: if is_decided { base.history_id() } else { 0 },
            began_us: 0,
        };
        let epoch = EpochReport {
            stored: Some(stored),
            ..EpochReport::default()
        };
        Observation {
            sent_us,
            server_us: Some(server_us),
            epoch: Some(epoch),
            ..base
        }
    };
    let history = History::default();
    history.observe(&heartbeat(100, 900, true), at(1_000), false);

    assert_eq!(history.verdict(&heartbeat(200, 800, false)), LossVerdict::Intact);
    assert_eq!(history.verdict(&heartbeat(200, 950, false)), LossVerdict::Swapped);
    assert_eq!(history.verdict(&heartbeat(SECOND, 800, false)), LossVerdict::Swapped);
}
