//! The near cache: in any order of operations, it serves an entry only while the entry is known to be current.

use std::time::Duration;

use dcc_core::telemetry::counters::Miss;
use dcc_model::key::Key;
use dcc_model::lifetime::Lifetime;
use dcc_model::value::Value;
use dcc_model::version::Timestamp;
use dcc_model::write::Write;
use dcc_remote::near::{FillToken, Near, NearLookup, Pace, Settings, Usage};

const SECOND: u64 = 1_000_000;

fn near() -> Near {
    let near = Near::new(Settings {
        bytes: 1 << 20,
        ..Settings::default()
    });
    near.trust(Some((1, 0)), 0);
    near
}

fn key(name: &str) -> Key<'_> {
    Key::new(name.as_bytes()).expect("valid")
}

/// Caches this version of a key, as if the servers had returned it.
fn insert(near: &Near, token: FillToken, name: &str, timestamp: u64) {
    let timestamp = Timestamp::new(timestamp).expect("in range");
    let write = Write::put(key(name), timestamp, Value::new(b"a value").expect("valid"));
    near.insert(token, write.key, write.version, write.value.expect("a put"), 1);
}

fn fetch(near: &Near, name: &str, timestamp: u64) {
    insert(near, near.begin_fill(key(name)), name, timestamp);
}

fn read(near: &Near, name: &str, now_us: u64) -> NearLookup {
    near.read(key(name), Usage::Counted, true, now_us, || 1, &mut |_, _| {})
}

fn value(timestamp: u64) -> NearLookup {
    NearLookup::Hit(Timestamp::new(timestamp).expect("in range"))
}

#[test]
fn only_keys_in_the_scope_are_cached_and_a_new_scope_voids_reads_in_flight() {
    let pace = Pace {
        window_pushes: 10,
        window_us: 0,
        retry_us: SECOND,
    };
    let near = Near::with_pace(
        Settings {
            bytes: 1 << 20,
            ..Settings::default()
        },
        Some(pace),
    );
    near.trust(Some((1, 0)), 0);

    for name in ["page:1", "session:1"] {
        fetch(&near, name, 5);
    }
    for _ in 0..10 {
        assert_eq!(read(&near, "page:1", 1), value(5));
        near.note_push([&b"session:2"[..]].into_iter());
    }

    assert!(near.review(1, || 0));
    near.trust(Some((1, 1)), 1);
    assert_eq!(read(&near, "session:1", 2), NearLookup::Unknown);
    assert_eq!(read(&near, "page:1", 2), value(5));

    for name in ["page:1", "session:1"] {
        fetch(&near, name, 6);
    }
    assert_eq!(
        [read(&near, "page:1", 2), read(&near, "session:1", 2)],
        [value(6), NearLookup::Unknown]
    );

    assert!(near.review(1 + SECOND, || 0) && near.scope_to_track().is_all());
    fetch(&near, "session:1", 6);
    let untracked = near.begin_fill(key("session:1"));
    near.confirm_tracking();
    assert_eq!(read(&near, "page:1", SECOND), value(6));
    near.trust(Some((1, SECOND)), SECOND);
    insert(&near, untracked, "session:1", 6);
    assert_eq!(read(&near, "session:1", SECOND), NearLookup::Unknown);
    fetch(&near, "session:1", 7);
    assert_eq!(read(&near, "session:1", SECOND), value(7));
}

#[test]
fn fetched_value_is_cached_until_invalidated() {
    let near = near();
    assert_eq!(read(&near, "a", 1), NearLookup::Unknown);
    fetch(&near, "a", 5);
    assert_eq!(read(&near, "a", 1), value(5));

    near.invalidate(key("a"));
    assert_eq!(read(&near, "a", 1), NearLookup::Unknown);

    // An older version may be the newest that the servers have, because they evict.
    fetch(&near, "a", 3);
    assert_eq!(read(&near, "a", 1), value(3));

    let report = near.report(1);
    assert_eq!((report.hits, report.invalidated, report.keys), (2, 1, 1));
}

#[test]
fn misses_are_cached_until_invalidated() {
    let near = near();
    near.insert_miss(near.begin_fill(key("a")), key("a"), Miss::Removed, 1);
    assert_eq!(read(&near, "a", 1), NearLookup::Miss(Miss::Removed));

    near.invalidate(key("a"));
    fetch(&near, "a", 0);
    assert_eq!(read(&near, "a", 1), value(0));
}

#[test]
fn value_invalidated_during_its_fetch_is_not_cached() {
    let near = near();
    let token = near.begin_fill(key("a"));
    near.invalidate(key("a"));
    insert(&near, token, "a", 5);
    assert_eq!(read(&near, "a", 1), NearLookup::Unknown);

    let token = near.begin_fill(key("a"));
    near.invalidate_all();
    insert(&near, token, "a", 5);
    assert_eq!(read(&near, "a", 1), NearLookup::Unknown);
}

#[test]
fn hits_stop_when_the_servers_have_been_silent_for_the_staleness_bound() {
    let near = near();
    fetch(&near, "a", 5);
    assert_eq!(read(&near, "a", 2 * SECOND - 1), value(5));

    // As after the process was suspended: nothing else ran meanwhile.
    assert_eq!(read(&near, "a", 2 * SECOND), NearLookup::Unknown);
    near.trust(Some((1, 2 * SECOND)), 2 * SECOND);
    assert_eq!(read(&near, "a", 4 * SECOND - 1), value(5));
}

#[test]
fn entries_last_half_the_staleness_bound_while_invalidations_may_be_missing() {
    let near = near();
    fetch(&near, "a", 5);

    near.trust(None, SECOND);
    assert_eq!(read(&near, "a", SECOND), NearLookup::Unknown);
    fetch(&near, "a", 5);
    near.trust(None, SECOND + 500_000);
    assert_eq!(read(&near, "a", 2 * SECOND - 1), value(5));
    assert_eq!(read(&near, "a", 2 * SECOND), NearLookup::Unknown);

    near.trust(None, 2 * SECOND);
    assert_eq!(read(&near, "a", 2 * SECOND), NearLookup::Unknown);

    // When invalidations resume, the cached entries may have missed one.
    fetch(&near, "a", 5);
    near.trust(Some((1, 2 * SECOND)), 2 * SECOND);
    assert_eq!(read(&near, "a", 2 * SECOND), NearLookup::Unknown);
}

#[test]
fn cache_is_flushed_when_the_set_of_servers_changes() {
    let near = near();
    fetch(&near, "a", 5);
    near.trust(Some((1, SECOND)), SECOND);
    assert_eq!(read(&near, "a", SECOND), value(5));

    near.trust(Some((2, SECOND)), SECOND);
    assert_eq!(read(&near, "a", SECOND), NearLookup::Unknown);

    // Also when a remaining server sends no invalidations.
    fetch(&near, "a", 5);
    near.trust(None, SECOND);
    assert_eq!(read(&near, "a", SECOND), NearLookup::Unknown);
}

#[test]
fn entries_expire_by_their_own_ttl_and_by_the_near_cache_ttl() {
    let near = Near::new(Settings {
        ttl: Some(Duration::from_millis(10)),
        ..Settings::default()
    });
    near.trust(Some((1, 0)), 0);
    let at = |name: &str, now_ms| near.read(key(name), Usage::Counted, true, 1, || now_ms, &mut |_, _| {});

    fetch(&near, "a", 5);
    assert_eq!((at("a", 10), at("a", 11)), (value(5), NearLookup::Unknown));

    let lifetime = Lifetime::new(1, Some(Duration::from_millis(3)));
    let timestamp = Timestamp::new(1).expect("in range");
    let write = Write::put_expiring(key("b"), timestamp, Value::new(b"a value").expect("valid"), lifetime);
    near.insert(
        near.begin_fill(key("b")),
        write.key,
        write.version,
        write.value.expect("a put"),
        1,
    );
    assert_eq!((at("b", 3), at("b", 4)), (value(1), NearLookup::Unknown));
}

#[test]
fn least_recently_used_entry_is_evicted() {
    let near = Near::new(Settings {
        bytes: 64 << 10,
        ..Settings::default()
    });
    near.trust(Some((1, 0)), 0);
    fetch(&near, "used", 1);

    for number in 0..5_000 {
        fetch(&near, &format!("key {number}"), 1);
        assert_eq!(read(&near, "used", 1), value(1));
    }

    assert_eq!(
        (read(&near, "key 0", 1), read(&near, "key 4999", 1)),
        (NearLookup::Unknown, value(1))
    );
    assert!(near.report(1).bytes_used <= 64 << 10);
}

#[test]
fn concurrent_invalidation_and_fetch_never_leave_a_stale_value() {
    let near = near();
    let newest = std::sync::atomic::AtomicU64::new(0);
    let load = || newest.load(std::sync::atomic::Ordering::SeqCst);

    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                for _ in 0..20_000 {
                    // A fetch reads the servers' value between its begin and its insert.
                    let token = near.begin_fill(key("a"));
                    let timestamp = load();
                    insert(&near, token, "a", timestamp);
                }
            });
        }

        scope.spawn(|| {
            for written in 1..20_000 {
                newest.store(written, std::sync::atomic::Ordering::SeqCst);
                near.invalidate(key("a"));
                if let NearLookup::Hit(timestamp) = read(&near, "a", 1) {
                    assert!(
                        timestamp.get() >= written,
                        "{timestamp} is cached, but the servers have {written}"
                    );
                }
            }
        });
    });
}
