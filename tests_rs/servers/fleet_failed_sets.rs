//! What a framework's backend is told about a `set` that has raised, on modelled servers with majorities.

use dcc_core::system::block_on::block_on;
use dcc_model::value::Form;
use dcc_model::version::{Timestamp, Version};
use dcc_model::write::Condition;
use dcc_remote::backend::Backend;
use dcc_remote::client::failed_calls::Progress;
use dcc_remote::protocol::record::{Header, Record};
use dcc_remote::protocol::request::{PutRequest, Request};
use dcc_remote::protocol::transport::Transport;
use dcc_remote::recovery::delivery::CallKind::{Set, YieldingSet};
use dcc_remote::recovery::delivery::{CallKind, FailedCall};

use super::fleet::{key, second};
use super::fleet_decisions::{cut_off, incr, number, set, tick};
use super::fleet_majorities::{majorities, try_write};

const KEY: &str = "visits";

const fn put(timestamp: Timestamp) -> Version {
    Version::put(timestamp, u64::MAX >> 17)
}

/// A write by its version, and the servers that it reaches.
type LaterWrite<'a> = (fn(Timestamp) -> Version, &'a [usize]);

/// A set raises, an increment continues the value before it, and later writes arrive. The set's client then reaches
/// every server but `silent`.
fn progress_after(kind: CallKind, later: &[LaterWrite<'_>], silent: &[usize]) -> Progress {
    let (servers, client, other) = majorities();
    set(&client, KEY, 1);
    second(&client);

    let mut call = FailedCall {
        kind,
        since_us: client.backend.now_us(),
        may_have_arrived: true,
    };
    client.backend.transport().cut_off_from.replace(vec![0, 1, 2]);
    assert!(try_write(&client, KEY, 60, Condition::Always).is_err());
    // This read gives the set an effect. Without one, no later value would settle it.
    cut_off(&client, &[]);
    assert_eq!(number(&client, KEY), Some(60));
    cut_off(&client, &[0, 1, 2]);
    assert_eq!(incr(&other, KEY), Ok(2));

    for &(version_at, holders) in later {
        tick(&other);
        let version = version_at(other.backend.next_timestamp());
        let record = Record {
            header: Header::new(version, version.timestamp.get() / 1000, Form::Raw),
            value: Vec::new().into(),
        };
        for &holder in holders {
            let copy = PutRequest::copy(KEY.as_bytes().into(), record.clone(), None, None);
            servers.servers.borrow_mut()[holder].answer(Request::Put(copy), servers.now_us());
        }
    }

    second(&client);
    cut_off(&client, silent);
    block_on(client.recover());
    let progress = block_on(client.progress_of(&mut call, &[key(KEY)]));
    progress.expect("answered").expect("retried")[0]
}

#[test]
fn failed_set_is_sent_again_if_a_later_delete_has_reached_only_a_minority() {
    assert_eq!(progress_after(Set, &[(Version::remove, &[0])], &[]), Progress::Undone);
}

#[test]
fn failed_set_is_sent_again_if_a_later_set_has_reached_only_a_minority() {
    assert_eq!(progress_after(Set, &[(put, &[0])], &[]), Progress::Undone);
}

#[test]
fn failed_set_is_settled_if_two_later_sets_have_replaced_the_old_value_on_a_majority() {
    assert_eq!(progress_after(Set, &[(put, &[0]), (put, &[1])], &[]), Progress::Settled);
}

#[test]
fn failed_set_is_sent_again_if_a_live_replica_lacks_the_later_write_and_the_third_is_silent() {
    assert_eq!(progress_after(Set, &[(put, &[0])], &[2]), Progress::Undone);
    assert_eq!(progress_after(Set, &[(Version::remove, &[0])], &[2]), Progress::Undone);
}

#[test]
fn failed_set_does_not_undo_a_later_write_that_has_reached_a_majority() {
    assert_eq!(
        progress_after(Set, &[(Version::remove, &[0, 1])], &[]),
        Progress::Applied
    );
    assert_eq!(
        progress_after(Set, &[(Version::remove, &[0, 1])], &[2]),
        Progress::Settled
    );
    assert_eq!(progress_after(Set, &[(put, &[0, 1])], &[]), Progress::Settled);
    assert_eq!(progress_after(Set, &[(put, &[0, 1])], &[2]), Progress::Settled);
}

#[test]
fn failed_state_of_a_task_yields_to_a_later_state_that_only_a_minority_has() {
    assert_eq!(progress_after(YieldingSet, &[(put, &[0])], &[]), Progress::Settled);
    assert_eq!(
        progress_after(YieldingSet, &[(Version::remove, &[0])], &[]),
        Progress::Undone
    );
}

/// A set raises without being sent, and another client then sets the key. The first client may read it in between.
fn progress_after_a_later_set(is_read: bool) -> Option<Vec<Progress>> {
    let (_, client, other) = majorities();
    set(&client, KEY, 1);
    second(&client);
    cut_off(&client, &[0, 1, 2]);

    let mut call = FailedCall {
        kind: Set,
        since_us: client.backend.now_us(),
        may_have_arrived: false,
    };
    assert!(try_write(&client, KEY, 60, Condition::Always).is_err());
    cut_off(&client, &[]);
    if is_read {
        assert_eq!(number(&client, KEY), Some(60));
    }

    set(&other, KEY, 2);
    block_on(client.recover());
    block_on(client.progress_of(&mut call, &[key(KEY)])).expect("answered")
}

#[test]
fn unsent_set_is_sent_again_over_a_later_value_only_if_no_read_has_returned_it() {
    assert_eq!(progress_after_a_later_set(false), Some(vec![Progress::Undone]));
    assert_eq!(progress_after_a_later_set(true), Some(vec![Progress::Settled]));
}
