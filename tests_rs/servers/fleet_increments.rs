//! A fleet's increment of a key that the replica which decides does not have (rule 22), on modelled servers.

use std::rc::Rc;

use dcc_core::store::operations::IncrementOutcome;
use dcc_core::system::block_on::block_on;
use dcc_model::lifetime::Ttl;
use dcc_remote::protocol::request::Request;
use dcc_remote::protocol::transport::Transport;

use super::fleet::{interrupt_after, key};
use super::fleet_decisions::{DECIDER, FleetClient, codec, fleet, held, numbers, set, tick};

fn increment(client: &FleetClient, creates: Option<Ttl>) -> IncrementOutcome {
    tick(client);
    block_on(client.increment(&codec(), key("visits"), 1, creates, None)).expect("answered")
}

#[test]
fn missing_counter_is_created_on_all_replicas_only_on_request() {
    let (servers, client, _) = fleet(2, 2);
    assert_eq!(increment(&client, None), IncrementOutcome::Missing);
    assert_eq!(numbers(&servers, "visits"), [None; 2]);

    assert_eq!(increment(&client, Some(Ttl::Forever)), IncrementOutcome::Sum(1));
    assert_eq!(numbers(&servers, "visits"), [Some(1); 2]);
}

#[test]
fn counter_that_the_decider_has_evicted_does_not_begin_again() {
    for creates in [None, Some(Ttl::Forever)] {
        let (servers, client, _) = fleet(2, 2);
        set(&client, "visits", 7);
        let header = held(&servers, DECIDER, "visits").expect("stored").header;
        let forget = Request::DeleteUpTo(b"visits"[..].into(), header);
        servers.servers.borrow_mut()[DECIDER].answer(forget, servers.now_us());

        assert_eq!(increment(&client, creates), IncrementOutcome::Sum(8));
        assert_eq!(numbers(&servers, "visits"), [Some(8); 2]);
    }
}

#[test]
fn no_increment_is_lost_when_two_callers_create_a_counter_at_once() {
    for round_trips in 0..3 {
        let (servers, client, other) = fleet(2, 2);
        let rival = Rc::clone(&other);
        interrupt_after(&servers, round_trips, move |_| {
            assert!(matches!(
                increment(&rival, Some(Ttl::Forever)),
                IncrementOutcome::Sum(_)
            ));
        });

        assert!(matches!(
            increment(&client, Some(Ttl::Forever)),
            IncrementOutcome::Sum(_)
        ));
        assert_eq!(
            numbers(&servers, "visits"),
            [Some(2); 2],
            "after {round_trips} round trips"
        );
    }
}
