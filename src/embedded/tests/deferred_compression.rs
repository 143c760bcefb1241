//! Nodes compress deferred values before they evict, also through overwrites, removes and restarts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dcc_core::values::ValueCodec;
use dcc_embedded::cluster::Cluster;
use dcc_embedded::runtime::embedded::Embedded;
use dcc_embedded::runtime::{Runtime, Wait};
use dcc_model::config::Config;
use dcc_model::error::Error;
use dcc_model::lifetime::Ttl;
use dcc_model::value::Value;
use dcc_model::write::Write;
use proptest::prelude::*;

use crate::single_node::{at, key};

const NODE_BYTES: u64 = 256 << 10;

#[derive(Clone, Debug)]
enum Step {
    Put { name: u8, bytes: usize, expires: bool },
    Remove { name: u8 },
    Restart { node: usize },
}

/// Uncompressed, the values of all keys would fill a node three times.
fn step() -> impl Strategy<Value = Step> {
    let put = (0..60_u8, 100..25_000_usize, any::<bool>());
    prop_oneof![
        20 => put.prop_map(|(name, bytes, expires)| Step::Put { name, bytes, expires }),
        3 => (0..60_u8).prop_map(|name| Step::Remove { name }),
        1 => (0..3_usize).prop_map(|node| Step::Restart { node }),
    ]
}

fn read(cluster: &Cluster<Embedded>, codec: &ValueCodec, node: u8, name: &str) -> Result<Option<Vec<u8>>, Error> {
    let mut found = None;
    cluster.read_at(node, key(name), &mut |read, value| {
        found = read.known.version().map(|version| (version, value.keep()));
    })?;

    let Some((version, stored)) = found else {
        return Ok(None);
    };
    Ok(Some(
        codec
            .unpack(key(name), version, stored.value(), cluster)?
            .0
            .into_owned(),
    ))
}

fn run(steps: &[Step]) -> Result<(), Error> {
    let config = Config::new(3, Some(3))?.node_bytes(NODE_BYTES)?;
    let codec = Arc::new(ValueCodec::new(&config));
    let cluster = Cluster::new(config, Embedded::in_virtual_time(1));
    cluster.defer_compression(&codec);

    let mut expected = BTreeMap::new();
    for (step, timestamp) in steps.iter().zip(1..) {
        match *step {
            Step::Put { name, bytes, expires } => {
                let name = name.to_string();
                let value = vec![timestamp as u8; bytes];
                let ttl = if expires {
                    Ttl::For(Duration::from_secs(60))
                } else {
                    Ttl::Forever
                };
                let put = Write::put_expiring(
                    key(&name),
                    at(timestamp),
                    Value::unframed(&value)?,
                    cluster.lifetime(ttl),
                );
                cluster.write(codec.pack(put)?.write(), None, None)?;
                expected.insert(name, Some(value));
            }
            Step::Remove { name } => {
                let name = name.to_string();
                cluster.write(Write::remove(key(&name), at(timestamp)), None, None)?;
                expected.insert(name, None);
            }
            Step::Restart { node } => {
                cluster.fail_node(node, true)?;
                cluster.recover_node(node)?;
                cluster.sync();
            }
        }

        for member in cluster.view().members() {
            let checked = cluster
                .runtime()
                .visit(member.peer, Wait::Blocking, &mut |node| node.check());
            assert!(checked.is_ok());
        }
    }

    for (name, value) in &expected {
        for node in 0..3 {
            assert_eq!(read(&cluster, &codec, node, name)?, *value, "key {name} on node {node}");
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn every_replica_keeps_data_that_fits_only_when_compressed(steps in prop::collection::vec(step(), 1..200)) {
        run(&steps).expect("no call fails");
    }
}
