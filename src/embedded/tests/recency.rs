//! Touches: reads on one owner keep entries alive on the others, so a replica that takes over has the hot set.

use dcc_core::values::borrowed::BorrowedValue;
use dcc_embedded::cluster::Cluster;
use dcc_embedded::cluster::get::ReadResult;
use dcc_embedded::runtime::Wait;
use dcc_embedded::runtime::embedded::Embedded;
use dcc_embedded::runtime::simulated::Rng;
use dcc_model::config::Config;
use dcc_model::ids::NodeId;
use dcc_model::key::Key;
use dcc_model::value::Value;
use dcc_model::version::Timestamp;
use dcc_model::write::Write;

const KEYS: usize = 100_000;

/// Draws ranks from a Zipf distribution: the probability of rank r is proportional to 1 / r^0.99.
struct Zipf {
    sums: Vec<f64>,
    rng: Rng,
}

impl Zipf {
    fn new(seed: u64) -> Self {
        let mut sum = 0.0;
        let sums = (1..=KEYS).map(|rank| {
            sum += (rank as f64).powf(-0.99);
            sum
        });
        Self {
            sums: sums.collect(),
            rng: Rng::new(seed),
        }
    }

    fn next(&mut self) -> usize {
        let point = self.rng.below(1 << 53) as f64 / (1_u64 << 53) as f64 * self.sums[KEYS - 1];
        self.sums.partition_point(|&sum| sum < point)
    }
}

/// Reads Zipf-distributed keys and puts each miss, with a gossip round every `gossip_every` calls. Returns the hits per
/// thousand reads.
fn hits(cluster: &Cluster<Embedded>, zipf: &mut Zipf, calls: usize, gossip_every: usize) -> usize {
    let mut hits = 0;
    for call in 1..=calls {
        let name = format!("key {}", zipf.next());
        let key = Key::new(name.as_bytes()).expect("valid");
        if let ReadResult::Hit(_) = cluster.read(key, true, None, Wait::Blocking, &mut |_, _| {}) {
            hits += 1;
        } else {
            let write = Write::put(key, Timestamp::default(), Value::new(&[7; 100]).expect("valid"));
            cluster.write(write, None, None).expect("written");
        }
        if call % gossip_every == 0 {
            cluster.gossip();
        }
    }
    hits * 1000 / calls
}

/// Hits per thousand reads before a node fails, and in the second after it. At ten gossip rounds a second and 5,000
/// calls per round, a second is 50,000 calls.
fn hits_around_a_failure(nodes: usize, replicas: usize, failed: NodeId) -> (usize, usize) {
    let config = Config::new(nodes, Some(replicas))
        .expect("valid")
        .node_bytes(256 * 1024)
        .expect("valid");
    let cluster = Cluster::new(config, Embedded::default());
    let mut zipf = Zipf::new(failed.into());

    hits(&cluster, &mut zipf, 150_000, 5_000);
    let before = hits(&cluster, &mut zipf, 50_000, 5_000);
    cluster.fail_node(failed.into(), true).expect("failed");
    (before, hits(&cluster, &mut zipf, 50_000, 5_000))
}

/// Hits per thousand reads of a hot set, during a stream of entries that are written once and never read.
fn hot_hits(cluster: &Cluster<Embedded>, rng: &mut Rng, calls: usize) -> usize {
    const HOT: u64 = 2_000;
    let mut hits = 0;
    let mut reads = 0;

    for _ in 0..calls {
        let is_read = rng.permille(750);
        let name = if is_read {
            format!("hot {}", rng.below(HOT))
        } else {
            format!("cold {}", rng.bits())
        };
        let key = Key::new(name.as_bytes()).expect("valid");
        let take = &mut |_, _: BorrowedValue<'_>| {};
        let is_hit = is_read && matches!(cluster.read(key, true, None, Wait::Blocking, take), ReadResult::Hit(_));
        hits += usize::from(is_hit);
        reads += usize::from(is_read);
        if !is_hit {
            let write = Write::put(key, Timestamp::default(), Value::new(&[7; 100]).expect("valid"));
            cluster.write(write, None, None).expect("written");
        }
    }
    hits * 1000 / reads
}

#[test]
fn hot_set_survives_the_failure_of_its_primary_during_write_only_traffic() {
    let config = Config::new(5, Some(2))
        .expect("valid")
        .node_bytes(512 * 1024)
        .expect("valid");
    let cluster = Cluster::new(config, Embedded::default());
    let mut rng = Rng::new(1);

    hot_hits(&cluster, &mut rng, 100_000);
    let before = hot_hits(&cluster, &mut rng, 20_000);
    cluster.fail_node(1, true).expect("failed");
    let after = hot_hits(&cluster, &mut rng, 5_000);
    assert!(
        before > 950 && after * 100 >= before * 97,
        "{before} hits in a thousand before, {after} after"
    );
}

#[test]
fn hit_rate_stays_above_97_percent_of_its_level_in_the_second_after_a_failure() {
    for (nodes, replicas, failed) in [(10, 2, 0), (10, 2, 7), (10, 3, 3), (20, 3, 11)] {
        let (before, after) = hits_around_a_failure(nodes, replicas, failed);
        assert!(before > 400, "{before} hits in a thousand: the caches are not warm");
        assert!(
            after * 100 >= before * 97,
            "{nodes} nodes, {replicas} replicas: {before} before, {after} after"
        );
    }
}
