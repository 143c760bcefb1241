//! Recent writes keep their copies when the data outgrows the cache during a resize or an outage (rules 4 and 19).

use dcc_embedded::cluster::Cluster;
use dcc_embedded::runtime::Wait;
use dcc_embedded::runtime::embedded::Embedded;
use dcc_model::config::{Config, Quorum};
use dcc_model::error::Error;
use dcc_model::ids::NodeId;

use crate::single_node::{key, put};

const VALUE: &[u8] = &[0; 150];

fn small_nodes(nodes: usize, replicas: usize) -> Result<Cluster<Embedded>, Error> {
    let config = Config::new(nodes, Some(replicas))?.node_bytes(64 << 10)?;
    Ok(Cluster::new(config, Embedded::in_virtual_time(1)))
}

fn copies(cluster: &Cluster<Embedded>, number: u64) -> Result<usize, Error> {
    let name = number.to_string();
    let has_value = |&node: &NodeId| matches!(cluster.read_at(node, key(&name), &mut |_, _| {}), Ok(Some(_)));
    Ok(cluster.owners(key(&name))?.into_iter().filter(has_value).count())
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

#[test]
fn recovery_replicates_the_newest_keys_if_the_data_has_outgrown_the_cache() -> Result<(), Error> {
    // Four nodes hold about 500 keys. Three hold one copy of 580, and must evict for 700.
    for (keys, failed) in [(580, 1), (580, 3), (700, 1), (700, 3)] {
        let cluster = small_nodes(4, 2)?;
        cluster.fail_node(failed, false)?;
        for number in 0..keys {
            cluster.write(put(&number.to_string(), VALUE, 1 + number), None, None)?;
        }

        cluster.recover_node(failed)?;
        cluster.sync();
        for number in keys - 300..keys {
            assert_eq!(copies(&cluster, number)?, 2, "key {number} of {keys}, node {failed}");
        }
    }
    Ok(())
}

#[test]
fn recovering_node_gets_the_newest_keys_that_a_replica_has_evicted_as_spare() -> Result<(), Error> {
    // One of the three live nodes finds the cache full. Until the next round, the others still evict spare copies.
    for keys in [700, 750] {
        for recovering in [0, 1] {
            let cluster = small_nodes(5, 3)?;
            cluster.fail_node(0, true)?;
            cluster.fail_node(1, true)?;
            for number in 0..keys {
                cluster.write(put(&number.to_string(), VALUE, 1 + number), None, None)?;
            }

            cluster.recover_node(recovering)?;
            cluster.sync();
            for number in keys - 40..keys {
                assert_eq!(
                    copies(&cluster, number)?,
                    3,
                    "key {number} of {keys}, node {recovering}"
                );
            }
        }
    }
    Ok(())
}
