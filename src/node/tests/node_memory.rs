//! One node is an exact LRU cache with a byte limit: it holds the same entries as a list-based model.

use dcc_core::values::borrowed::BorrowedValue;
use dcc_model::error::Error;
use dcc_model::key::Key;
use dcc_model::known::Known;
use dcc_model::value::Value;
use dcc_model::version::Timestamp;
use dcc_model::write::Write;
use dcc_node::protocol::recency::UseTime;
use dcc_node::protocol::version_vector::Incarnation;
use dcc_node::protocol::{Peer, Reply, Request, WriteReply};
use dcc_node::storage::{Node, entry_bytes, entry_bytes_max};
use proptest::prelude::*;

const PARTITIONS: u16 = 4;

fn node(bytes_max: u64) -> Node {
    let mut node = Node::new(
        Peer {
            node: 0,
            incarnation: Incarnation::new(1, 0),
        },
        bytes_max,
        PARTITIONS,
    );

    for partition in 0..PARTITIONS {
        node.handle(&Request::Hold {
            partition,
            peers: &[],
            maybe_stale: false,
            serves: true,
        })
        .expect("held");
    }
    node
}

fn at(timestamp: u64) -> Timestamp {
    Timestamp::new(timestamp).expect("valid")
}

fn put(node: &mut Node, key: &[u8], value: &[u8], timestamp: u64) -> Result<WriteReply, Error> {
    let write = Write::put(
        Key::new(key).expect("valid"),
        at(timestamp),
        Value::new(value).expect("valid"),
    );
    match node.handle(&Request::Write { write, force: false })? {
        Reply::Written(written) => Ok(written),
        other => panic!("{other:?}"),
    }
}

fn get(node: &mut Node, key: &[u8], promote: bool) -> Option<(Vec<u8>, u64)> {
    let mut bytes = Vec::new();
    let read = node.get(Key::new(key).expect("valid"), promote, &mut |_, lent| {
        bytes = match lent {
            BorrowedValue::Locked(value) => value.original_bytes().into_owned(),
            BorrowedValue::Shared(share) => share.value().original_bytes().into_owned(),
        }
    });

    match read.known {
        Known::Live(version) => Some((bytes, version.timestamp.get())),
        _ => None,
    }
}

struct ModelEntry {
    key: Vec<u8>,
    value: Vec<u8>,
    timestamp: u64,
    /// The use clock just before the entry's last use.
    clock_before: u64,
}

/// The model: a list of entries, the most recently used last.
#[derive(Default)]
struct Model {
    entries: Vec<ModelEntry>,
    now: u64,
}

impl Model {
    fn peek(&self, key: &[u8]) -> Option<(Vec<u8>, u64)> {
        let entry = self.entries.iter().find(|entry| entry.key == key)?;
        Some((entry.value.clone(), entry.timestamp))
    }

    fn get(&mut self, key: &[u8]) -> Option<(Vec<u8>, u64)> {
        let (value, timestamp) = self.peek(key)?;
        self.put(key, &value, timestamp);
        Some((value, timestamp))
    }

    fn put(&mut self, key: &[u8], value: &[u8], timestamp: u64) {
        self.remove(key);
        self.entries.push(ModelEntry {
            key: key.to_vec(),
            value: value.to_vec(),
            timestamp,
            clock_before: self.now,
        });
    }

    fn remove(&mut self, key: &[u8]) {
        self.entries.retain(|entry| entry.key != key);
    }

    /// Evicts from the LRU end down to `len` entries, and returns the evicted ones in eviction order.
    fn evict_down_to(&mut self, len: usize) -> Vec<ModelEntry> {
        let evicted = self.entries.len() - len;
        self.entries.drain(..evicted).collect()
    }
}

#[derive(Clone, Debug)]
enum Step {
    Put(u8, usize),
    Get(u8),
    Peek(u8),
    Remove(u8),
    UsesElsewhere(u64),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let size = prop_oneof![8 => 0..200usize, 3 => 200..2000usize, 1 => 2000..20_000usize];
    let step = prop_oneof![
        6 => (any::<u8>(), size).prop_map(|(key, size)| Step::Put(key, size)),
        3 => any::<u8>().prop_map(Step::Get),
        1 => any::<u8>().prop_map(Step::Peek),
        1 => any::<u8>().prop_map(Step::Remove),
        2 => (0..36_u32).prop_flat_map(|bits| 0..1_u64 << bits).prop_map(Step::UsesElsewhere),
    ];
    prop::collection::vec(step, 1..300)
}

fn name(key: u8) -> Vec<u8> {
    format!("key {key}").repeat(1 + usize::from(key % 4)).into_bytes()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    /// After each step the node holds the model's entries in the same LRU order, and knows when each was last used. It
    /// evicts only when it must, and only the least recently used entries.
    #[test]
    fn contents_and_lru_order_match_a_list_model(steps in steps(), kib in 16..64u64) {
        let bytes_max = kib * 1024;
        let mut node = node(bytes_max);
        let mut model = Model::default();

        for (number, step) in steps.into_iter().enumerate() {
            let timestamp = number as u64 + 1;
            let before = node.stats();
            match step {
                Step::Put(key, size) => {
                    let value = vec![key; size];
                    let key = name(key);
                    match put(&mut node, &key, &value, timestamp) {
                        Ok(_) => model.put(&key, &value, timestamp),
                        Err(Error::ValueTooLarge { .. }) => {
                            prop_assert_eq!(node.stats(), before, "a rejected put changes nothing");
                        }
                        Err(other) => panic!("{other}"),
                    }
                }
                Step::Get(key) => prop_assert_eq!(get(&mut node, &name(key), true), model.get(&name(key))),
                Step::Peek(key) => prop_assert_eq!(get(&mut node, &name(key), false), model.peek(&name(key))),
                Step::Remove(key) => {
                    let name = name(key);
                    let write = Write::remove(Key::new(&name).expect("valid"), at(timestamp));
                    node.handle(&Request::Write { write, force: false }).expect("removed");
                    model.remove(&name);
                }
                Step::UsesElsewhere(uses) => {
                    model.now += uses;
                    node.advance_use_clock(UseTime(model.now));
                }
            }
            node.check();
            let keys = node.keys_by_use();
            let stats = node.stats();
            let evicted = model.evict_down_to(keys.len());
            prop_assert_eq!(stats.evictions - before.evictions, evicted.len() as u64);

            if let Some(ModelEntry { key, value, .. }) = evicted.last() {
                // Keeping the last evicted entry would have left less room than the tables and a page may need.
                let last = entry_bytes(key.len(), value.len());
                prop_assert!(stats.bytes_used + last + 8192 > bytes_max, "it evicted without need: {:?}", stats);
            }
            let newest_first: Vec<_> = model.entries.iter().rev().map(|entry| entry.key.clone()).collect();
            prop_assert_eq!(keys, newest_first);

            model.now = node.use_clock().0;

            // A last use is exact until 500 million others have followed it.
            let exact_from = model.now.saturating_sub(500_000_000);
            for ModelEntry { key, clock_before, .. } in &model.entries {
                let last_use = node.describe(Key::new(key).expect("valid")).last_use.expect("it is live");
                prop_assert_eq!(last_use.0.max(exact_from), (clock_before + 1).max(exact_from));
            }
        }
    }
}

#[test]
fn entry_takes_one_slot_and_one_rounded_up_block() {
    // A 48-byte slot, and key + value + 8 bytes rounded up to 16, at least 32. A large block counts 16 more.
    for (key, value, block) in [
        (1, 0, 32),
        (8, 16, 32),
        (8, 17, 48),
        (16, 104, 128),
        (16, 105, 144),
        (8, 16_376, 16_416),
    ] {
        assert_eq!(entry_bytes(key, value), 48 + block, "{key} and {value} bytes");
    }
}

#[test]
fn overhead_is_at_most_80_bytes_for_a_16_byte_key_and_100_byte_value() {
    let mut node = node(1 << 20);
    // The pickle of a 100-byte `bytes` object: 115 bytes, of which the 11-byte envelope is not stored.
    let pickle = [&b"\x80\x05\x95\x68\0\0\0\0\0\0\0C\x64"[..], &[7; 100], b"\x94."].concat();

    for number in 0..20_000 {
        put(&mut node, format!("{number:016}").as_bytes(), &pickle, 1).expect("room");
    }

    node.check();
    let stats = node.stats();
    assert!(stats.entries >= 5500, "{stats:?}");
    assert!(stats.bytes_used / stats.entries - 116 <= 80, "{stats:?}");
    assert_eq!(
        get(&mut node, format!("{:016}", 19_999).as_bytes(), false),
        Some((pickle, 1))
    );
}

#[test]
fn value_that_can_never_fit_evicts_nothing() {
    let mut node = node(64 * 1024);
    for number in 0..100 {
        put(&mut node, format!("{number}").as_bytes(), b"value", 1).expect("room");
    }

    let before = node.stats();
    let bytes_max = entry_bytes_max(64 * 1024) as usize;
    assert!(matches!(
        put(&mut node, b"large", &vec![0; bytes_max], 1),
        Err(Error::ValueTooLarge { .. })
    ));
    assert_eq!(node.stats(), before);

    put(&mut node, b"large", &vec![0; bytes_max - 200], 1).expect("room, when all else is evicted");
    node.check();
}
