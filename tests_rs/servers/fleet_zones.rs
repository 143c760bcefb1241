//! Zones and changes of the number of replicas: the placement, the stored record, and steps on modelled servers.

use std::collections::BTreeSet;

use dcc_core::system::block_on::block_on;
use dcc_model::config::Quorum;
use dcc_model::hash::digest;
use dcc_model::ring::Ring;
use dcc_model::value::Value;
use dcc_model::write::{Condition, Write};
use dcc_remote::backend::WritePolicy;
use dcc_remote::backend::placement::Placement;
use dcc_remote::backend::{Backend, Lookup, Settings, WriteOptions};
use dcc_remote::client::Client;
use dcc_remote::client::key_scan::KeyScan;
use dcc_remote::fleet::membership::topology::Topology;
use dcc_remote::protocol::member::Consent;
use dcc_remote::protocol::transport::Transport;
use dcc_remote::selection::SelectedBackend;
use dcc_simulation::servers::direct::Direct;
use dcc_simulation::servers::model::Memory;
use distributed_consistent_cache::Error;

use super::fleet::{at, client_of, get, key, put};

type FleetClient = Client<SelectedBackend<Direct>>;

const KEYS: usize = 60;

fn names() -> impl Iterator<Item = String> {
    (0..KEYS).map(|number| format!("user:{number}"))
}

/// `zones` has a letter for each server, or `-` for none.
fn zone_of(zones: &str, server: usize) -> Option<String> {
    Some(zones[server..=server].to_owned()).filter(|zone| zone != "-")
}

fn record(zones: &str, replicas: u8) -> Result<Topology, Error> {
    let addresses: Vec<_> = (0..zones.len()).map(|server| format!("sim:{server}")).collect();
    let first = Topology::first(&addresses, replicas, 3_600_000)?;
    first.in_zones(|address| zone_of(zones, address.strip_prefix("sim:")?.parse().ok()?))
}

fn placement(zones: &str, replicas: u8) -> Placement {
    let named = (0..zones.len()).map(|server| (format!("sim:{server}"), zone_of(zones, server)));
    Placement {
        zones: named.collect(),
        replicas: Some(replicas),
    }
}

fn lists_of(ring: &Ring) -> Vec<u8> {
    let lists = (0..ring.partitions()).flat_map(|partition| ring.preference_list(partition));
    lists.copied().collect()
}

/// A fleet in which every key has the value "old".
struct Zoned {
    servers: Direct,
    given: Topology,
    client: FleetClient,
}

impl Zoned {
    fn new(zones: &str, replicas: u8) -> Self {
        let servers = Direct::new(zones.len());
        let given = Topology {
            partitions: 32,
            ..record(zones, replicas).expect("valid")
        };
        let client = client_of(|| servers.another_client(), Settings::default(), given.clone());
        let fleet = Self { servers, given, client };

        fleet.sync();
        put_all(&fleet.client, "old", 1);
        fleet
    }

    fn another_client(&self, quorum: Quorum) -> FleetClient {
        let settings = Settings {
            write_policy: WritePolicy::Chosen(quorum),
            read_quorum: quorum,
            ..Settings::default()
        };
        client_of(|| self.servers.another_client(), settings, self.given.clone())
    }

    fn change(&self, zones: &str, replicas: u8) {
        block_on(self.client.backend.fleet.change_placement(&placement(zones, replicas))).expect("a majority");
    }

    fn sync(&self) {
        assert!(block_on(self.client.sync()).expect("open").complete);
    }

    /// Stops these servers, and lets the others run.
    fn stop_only(&self, stopped: &[usize]) {
        for (index, server) in self.servers.servers.borrow_mut().iter_mut().enumerate() {
            server.is_up = !stopped.contains(&index);
        }
        block_on(self.client.backend.heartbeat());
    }

    fn margins(&self) -> (u8, Option<u8>) {
        let margins = self.client.backend.roster().failure_margins().expect("a fleet");
        (margins.servers, margins.zones)
    }

    fn can_list_keys(&self) -> bool {
        let mut scan = KeyScan::live(b"");
        let mut pages = std::iter::from_fn(|| block_on(self.client.next_keys(&mut scan)).transpose());
        pages.all(|page| page.is_ok())
    }

    fn records(&self) -> usize {
        self.servers
            .servers
            .borrow()
            .iter()
            .map(|server| server.keys().count())
            .sum()
    }
}

fn put_all(client: &FleetClient, value: &str, timestamp: u64) {
    for name in names() {
        put(client, &name, value, timestamp).expect("written");
    }
}

fn count(client: &FleetClient, value: &str) -> usize {
    names().filter(|name| get(client, name).as_deref() == Ok(value)).count()
}

#[test]
fn equal_zones_spread_every_key_and_load_servers_evenly() {
    let large = "abc".repeat(33);
    let layouts = [
        ("aabb", 2),
        ("abab", 3),
        ("aabbcc", 2),
        ("aaabbbccc", 3),
        ("aabbccddee", 2),
        (&*large, 2),
    ];

    for (zones, replicas) in layouts {
        let topology = record(zones, replicas).expect("valid");
        let (ring, _) = topology.rings();
        ring.check();

        let zone_count = zones.chars().collect::<BTreeSet<_>>().len();
        let mut primaries = vec![0; zones.len()];
        for partition in 0..ring.partitions() {
            let owners = ring.owners(partition, ring.members());
            let spread: BTreeSet<_> = owners.map(|id| &topology.members[usize::from(id)].zone).collect();
            assert_eq!(spread.len(), zone_count.min(replicas.into()), "{zones}");
            primaries[usize::from(ring.preference_list(partition)[0])] += 1;
        }

        let fullest = topology
            .forecast()
            .servers
            .iter()
            .map(|server| server.load)
            .fold(0.0, f64::max);
        assert!(fullest <= 1.05, "{zones}: {fullest}");
        assert!(
            primaries.iter().all(|&count| count <= 1600 / zones.len() + 3),
            "{zones}: {primaries:?}"
        );
    }
}

#[test]
fn placement_without_zones_or_with_one_server_in_each_is_the_plain_ring() {
    let plain = Ring::new(1600, 2, &[(0, 1), (1, 1), (2, 1), (3, 1)]);
    for zones in ["----", "abcd", "aaaa"] {
        assert_eq!(record(zones, 2).expect("valid").rings().0, plain, "{zones}");
    }
}

/// Keys are stored by it, so another release must compute the same.
#[test]
fn placement_in_zones_never_changes() {
    let digest_of = |(zones, replicas)| digest(&lists_of(&record(zones, replicas).expect("valid").rings().0));
    let digests = [("aabbcc", 2), ("abcabcabc", 3), ("aaaabbc", 2), ("aaabb", 3)].map(digest_of);
    assert_eq!(
        digests,
        [
            0x3f3a_26d1_b665_204d,
            0x7179_9787_1493_fd78,
            0x8113_46a2_2344_7c18,
            0xb350_44b8_a993_c6f7
        ]
    );
}

#[test]
fn record_has_format_2_only_with_zones_or_a_change_of_replicas() {
    const STORED: &str = "dcc-fleet 2 2 1331779022\ncopies 1>2 partitions 1600 remember_ms 3600000\n\
                          0.1 stays 1 sim:0 >a\n1.1 stays 1 sim:1 >a\n2.1 stays 1 sim:2 >b\n";
    let placed = |topology: &Topology, zones, replicas| topology.placed(&placement(zones, replicas)).expect("valid");
    let format_of = |topology: &Topology| topology.to_text().split(' ').nth(1).map(str::to_owned);

    let plain = record("---", 1).expect("valid");
    let zoning = placed(&plain, "aab", 2).expect("a change");
    assert_eq!(&*zoning.to_text(), STORED);
    assert_eq!(Topology::parse(STORED).as_ref(), Some(&zoning));
    assert_eq!(Topology::parse(&STORED.replace("fleet 2", "fleet 1")), None);
    assert_eq!(placed(&zoning, "aab", 2), None);

    let growing = placed(&plain, "---", 2).expect("a change");
    let unzoning = placed(&zoning.settled(), "---", 2).expect("a change");
    for changing in [growing, unzoning] {
        assert_eq!(Topology::parse(&changing.to_text()).as_ref(), Some(&changing));
        assert_eq!(format_of(&changing).as_deref(), Some("2"));
        assert_eq!(format_of(&changing.settled()).as_deref(), Some("1"));
    }
}

#[test]
fn all_servers_need_a_valid_zone_or_none() {
    let is_refused = |result: Result<Option<Topology>, Error>| matches!(result, Err(Error::Invalid { .. }));
    let zoned = record("aab", 2).expect("valid");

    assert!(is_refused(record("a-b", 2).map(Some)));
    assert!(is_refused(record("a b", 2).map(Some)));
    assert!(is_refused(record("a>b", 2).map(Some)));
    assert!(is_refused(zoned.with("sim:3", 1).map(Some)));
    assert!(is_refused(zoned.placed(&placement("aa-", 2))));
    assert!(is_refused(zoned.placed(&placement("aab", 4))));
}

#[test]
fn load_estimate_reports_the_only_server_of_a_small_zone_as_overloaded() {
    let forecast = record("aaaab", 2).expect("valid").forecast();
    let overloaded: Vec<_> = forecast
        .servers
        .iter()
        .filter(|server| server.is_overloaded())
        .collect();
    assert!(matches!(overloaded[..], [server] if server.id == 4 && server.share == 1.0 && server.load == 2.5));
}

#[test]
fn dead_zone_loses_no_key_and_fails_no_call() {
    for (zones, replicas, dead) in [
        ("aabb", 2, &[0, 1][..]),
        ("aabbcc", 2, &[2, 3]),
        ("aaabbbccc", 3, &[6, 7, 8]),
    ] {
        let fleet = Zoned::new(zones, replicas);
        assert_eq!(fleet.margins(), (replicas - 1, Some(replicas - 1)));

        fleet.stop_only(dead);
        assert_eq!(fleet.margins(), (replicas - 2, Some(replicas - 2)));
        assert_eq!(count(&fleet.client, "old"), KEYS, "{zones}");
        assert!(fleet.can_list_keys(), "{zones}");
        put_all(&fleet.client, "new", 2);

        fleet.stop_only(&[]);
        assert_eq!(count(&fleet.client, "new"), KEYS, "{zones}");
    }
}

#[test]
fn keys_cannot_be_listed_while_servers_of_two_zones_are_down() {
    let fleet = Zoned::new("aabb", 2);
    fleet.stop_only(&[0, 2]);
    assert!(!fleet.can_list_keys());
}

#[test]
fn restart_of_a_zone_causes_no_quarantine() {
    let fleet = Zoned::new("aabb", 2);
    for server in [0, 1] {
        fleet
            .servers
            .restart(server, |server| server.memory = Memory::default());
    }
    block_on(fleet.client.backend.heartbeat());
    let restarted_us = fleet.servers.now_us();

    assert_eq!(count(&fleet.client, "old"), KEYS);
    assert_eq!(fleet.servers.now_us(), restarted_us, "a read has waited");
}

#[test]
fn one_server_grows_to_three_zones_and_two_replicas() {
    let fleet = Zoned::new("-", 1);
    let worker = fleet.another_client(Quorum::One);
    fleet.change("a", 1);
    assert!(
        !fleet.client.backend.fleet.view().topology.is_rebalancing(),
        "no key moves"
    );

    for (address, zone) in [("sim:1", "b"), ("sim:2", "c")] {
        fleet.servers.add();
        let backend = &fleet.client.backend;
        block_on(
            backend
                .fleet
                .add_server_with(address, 1, Some(zone), None, Consent::Majority),
        )
        .expect("a majority");
    }
    fleet.change("abc", 2);
    fleet.sync();

    assert_eq!(fleet.records(), 2 * KEYS);
    block_on(worker.backend.fleet.join());
    for server in 0..3 {
        fleet.stop_only(&[server]);
        block_on(worker.backend.heartbeat());
        assert_eq!(count(&worker, "old"), KEYS, "without server {server}");
    }
}

#[test]
fn assigning_zones_moves_keys_so_that_any_zone_can_fail() {
    let fleet = Zoned::new("------", 2);
    fleet.change("aabbcc", 2);
    fleet.sync();

    assert_eq!(fleet.records(), 2 * KEYS);
    for zone in [[0, 1], [2, 3], [4, 5]] {
        fleet.stop_only(&zone);
        assert_eq!(count(&fleet.client, "old"), KEYS, "without servers {zone:?}");
    }
}

#[test]
fn reader_with_an_old_membership_record_sees_new_writes_after_the_number_of_replicas_is_lowered() {
    let fleet = Zoned::new("---", 3);
    fleet.change("---", 1);
    block_on(fleet.servers.sleep(3_000));
    block_on(fleet.client.backend.heartbeat());
    let reader = fleet.another_client(Quorum::One);

    block_on(fleet.client.backend.fleet.repair(false));
    put_all(&fleet.client, "new", 2);

    assert_eq!(fleet.client.backend.replicas(), 1);
    assert_eq!(count(&reader, "new"), KEYS);
    assert_eq!(reader.backend.replicas(), 3);
}

#[test]
fn lowering_the_number_of_replicas_keeps_a_write_that_only_a_dropped_replica_has() {
    let fleet = Zoned::new("--", 2);
    let old = fleet.servers.servers.borrow()[0].memory.clone();
    put_all(&fleet.client, "new", 2);
    // As if the writer had died between its two messages.
    fleet.servers.servers.borrow_mut()[0].memory = old;

    fleet.change("--", 1);
    block_on(fleet.client.backend.fleet.repair(false));

    assert_eq!(fleet.client.backend.replicas(), 1);
    assert_eq!(count(&fleet.client, "new"), KEYS);
}

#[test]
fn quorum_above_the_new_number_of_replicas_means_all_of_them() {
    let fleet = Zoned::new("---", 3);
    let worker = fleet.another_client(Quorum::Count(3));
    fleet.change("---", 2);
    fleet.sync();

    put_all(&worker, "new", 2);
    assert_eq!(count(&worker, "new"), KEYS);

    fleet.stop_only(&[0]);
    let too_few = Err(Error::Quorum {
        required: 2,
        reached: 1,
    });
    assert!(names().any(|name| put(&worker, &name, "later", 3).map(drop) == too_few));
}

#[test]
fn majority_write_during_a_rebalance_also_needs_a_majority_of_the_future_replicas() {
    let fleet = Zoned::new("---", 1);
    fleet.change("---", 3);
    let writer = fleet.another_client(Quorum::Majority);

    fleet.stop_only(&[2]);
    let is_stored = |name: &String| put(&writer, name, "new", 2).is_ok();
    assert!(names().filter(is_stored).count() > KEYS / 2);

    // After the rebalance, a majority of the other two would not have the write.
    fleet.stop_only(&[1, 2]);
    assert!(names().all(|name| put(&writer, &name, "later", 3).is_err()));
}

#[test]
fn zone_that_is_cut_off_takes_no_lock_and_the_others_see_no_error() {
    let fleet = Zoned::new("aaabbbccc", 3);
    let [inside, outside] = [0..3_usize, 3..9].map(|reached| {
        let client = fleet.another_client(Quorum::Majority);
        let unreached = (0..9).filter(|server| !reached.contains(server));
        client.backend.transport().cut_off_from.borrow_mut().extend(unreached);
        block_on(client.backend.heartbeat());
        client
    });
    let add = |client: &FleetClient, name: &str, timestamp| {
        let write = Write::put(key(name), at(timestamp), Value::new(b"token").expect("valid"));
        let outcome = block_on(client.write(write.only(Condition::IfAbsent), &WriteOptions::default()));
        outcome.map(|outcome| outcome.newest)
    };

    for name in names() {
        let lock = format!("lock:{name}");
        assert!(matches!(add(&inside, &lock, 5), Err(Error::Quorum { .. })), "{lock}");
        assert_eq!(add(&outside, &lock, 6), Ok(true), "{lock}");
        assert!(
            matches!(block_on(outside.read(key(&name))), Ok(Lookup::Hit(_))),
            "{name}"
        );
    }
}

#[test]
fn clients_that_create_the_same_fleet_with_different_zones_agree_on_the_newest_values() {
    for (first, second) in [("----", "aabb"), ("aabb", "----")] {
        let fleet = Zoned::new(first, 2);
        for server in fleet.servers.servers.borrow_mut().iter_mut() {
            server.memory = Memory::default();
        }
        let given = Topology {
            partitions: 32,
            ..record(second, 2).expect("valid")
        };
        let rival = client_of(|| fleet.servers.another_client(), Settings::default(), given);
        put_all(&rival, "new", 2);

        for client in [&fleet.client, &rival, &fleet.client, &rival] {
            super::fleet::second(client);
        }
        assert_eq!(
            fleet.client.backend.fleet.view().topology,
            rival.backend.fleet.view().topology
        );
        assert_eq!(rival.backend.fleet.view().topology.number, 2, "the servers must resync");
        assert_eq!(
            [count(&fleet.client, "new"), count(&rival, "new")],
            [KEYS; 2],
            "{first}"
        );
    }
}

#[cfg(unix)]
#[test]
fn raising_the_number_of_replicas_needs_force_if_they_would_not_fit_on_noeviction_servers() {
    use dcc_remote::placement::Zones;
    use distributed_consistent_cache::servers::{Options, Servers};
    use distributed_consistent_cache::{Cache, Compression, Config};

    use super::real::{RealServer, programs};

    let Some(program) = programs().into_iter().next() else {
        return;
    };
    let limits = ["--maxmemory", "20mb", "--maxmemory-policy", "noeviction"];
    let servers = [(); 3].map(|()| RealServer::start(&program, &limits));
    let urls: Vec<_> = servers.iter().map(RealServer::url).collect();
    let options = Options {
        replicas: Some(1),
        timeout: Some(super::requests::LONG),
        ..Options::default()
    };

    let config = Config::new(1, None).expect("valid").compression(Compression::None);
    let cache = Cache::connect(&urls, options.clone(), &config).expect("connected");
    for number in 0..300 {
        cache
            .put(&format!("page:{number}"), &vec![7; 100_000], 1)
            .expect("written");
    }

    let operator = Servers::connect(&urls, options).expect("connected");
    let refused = operator.change_placement(&Zones::Unchanged, Some(3), false);
    assert!(refused.is_err_and(|error| error.to_string().contains("would refuse writes")));
    assert_eq!(operator.next_replicas(), 1);

    assert_eq!(operator.change_placement(&Zones::Unchanged, Some(3), true), Ok(()));
    assert_eq!(operator.next_replicas(), 3);
}
