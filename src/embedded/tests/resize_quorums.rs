//! Majority reads find every majority write while a new node has pulled from only some replicas (rules 11 and 14).

use dcc_embedded::cluster::Cluster;
use dcc_embedded::runtime::embedded::Embedded;
use dcc_embedded::runtime::{Runtime, Wait};
use dcc_model::config::{Config, Quorum};
use dcc_model::error::Error;
use dcc_model::key::Key;
use dcc_model::value::Value;
use dcc_model::version::Timestamp;
use dcc_model::write::Write;

const KEYS: u16 = 600;
const NEW_NODE: u8 = 3;

/// Three nodes, of which one has missed each key's second write, and a fourth that has had one exchange.
fn half_resized(round: u64) -> Result<Cluster<Embedded>, Error> {
    let config = Config::new(3, Some(3))?.gossip_interval(None)?;
    let cluster = Cluster::new(config, Embedded::in_virtual_time(1));
    for (timestamp, quorum) in [(1, Quorum::All), (2, Quorum::Majority)] {
        for number in 0..KEYS {
            let name = number.to_be_bytes();
            let timestamp = Timestamp::new(timestamp).expect("small");
            let put = Write::put(Key::new(&name)?, timestamp, Value::new(b"value")?);
            cluster.write(put, Some(quorum), Some((number % 3) as u8))?;
        }
    }

    cluster.admit_node(None)?;
    let mut exchange = cluster.exchanges_of(NEW_NODE, round).pop().expect("a partner");
    while let Some((to, request)) = exchange.next() {
        let reply = cluster.runtime().send(to, &request, Wait::Blocking);
        exchange.reply(reply);
    }
    Ok(cluster)
}

fn assert_reads_are_current(cluster: &Cluster<Embedded>) -> Result<(), Error> {
    for number in 0..KEYS {
        let name = number.to_be_bytes();
        let quorum = Some(Quorum::Majority);
        let answer = cluster.read(Key::new(&name)?, false, quorum, Wait::Blocking, &mut |_, _| {});
        assert_eq!(answer.found()?, Timestamp::new(2), "key {number}");
    }
    Ok(())
}

#[test]
fn majority_read_is_current_when_a_new_replica_has_pulled_from_a_lagging_one() -> Result<(), Error> {
    (0..3).try_for_each(|round| assert_reads_are_current(&half_resized(round)?))
}

#[test]
fn former_replica_serves_until_the_replicas_have_its_writes() -> Result<(), Error> {
    for round in 0..3 {
        let cluster = half_resized(round)?;
        cluster.release_handed_over();
        assert_reads_are_current(&cluster)?;
    }
    Ok(())
}
