//! Recent writes keep their copies when the data outgrows the cache during a resize or an outage (rules 4 and 19).

use dcc_embedded::cluster::Cluster;
use dcc_embedded::runtime::Wait;
use dcc_embedded::runtime::embedded::Embedded;
use dcc_model::config::{Config, Quorum};
use dcc_model::error::Error;
use dcc_model::ids::NodeId;

use crate::replication_faults::{key, put};

const VALUE: &[u8] = &[0; 150];

fn small_nodes(nodes: usize, replicas: usize) -> Result<Cluster<Embedded>, Error> {
    let config = Config::new(nodes, Some(replicas))?.node_bytes(64 << 10)?;
    Ok(Cluster::new(config, Embedded::in_virtual_time(1)))
}

#[test]
fn recent_puts_hit_while_former_replicas_fill_up_during_a_resize() -> Result<(), Error> {
    let cluster = small_nodes(4, 3)?;
    cluster.admit_node(None)?;

    // Different nodes coordinate, so no replica has seen all that a former one has.
    for number in 0..2_000_u64 {
        let name = number.to_string();
        let via = Some((number % 4) as NodeId);
        cluster.write(put(&name, VALUE, 1 + number), Some(Quorum::One), via)?;

        for recent in number.saturating_sub(20)..=number {
            let name = recent.to_string();
            let quorum = Some(Quorum::All);
            let answer = cluster.read(key(&name), false, quorum, Wait::Blocking, &mut |_, _| {});
            assert!(answer.found()?.is_some(), "key {recent} misses after put {number}");
        }
    }
    Ok(())
}
