//! The deployment backend in its simulator: seeds, and the rules that seeds have shown to be necessary.

use std::cell::{Cell, RefCell};
use std::future::{poll_fn, ready};
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use dcc_core::model::ids::NodeId;
use dcc_core::model::key::Key;
use dcc_core::system::block_on::block_on;
use dcc_core::telemetry::counters::Miss;
use dcc_remote::backend::{Backend, Lookup, Settings, Shared};
use dcc_remote::client::Client;
use dcc_remote::deployment::{Config, Deployment, Seeds};
use dcc_remote::protocol::keyspace::Keyspace;
use dcc_remote::protocol::member::Member;
use dcc_remote::protocol::request::{ClusterNode, Hello, Request, Response, SlotReport};
use dcc_remote::protocol::slot::SLOTS;
use dcc_remote::protocol::transport::{BatchReply, ServerBatch, Transport};
use dcc_resp::wire::ServerError;
use dcc_simulation::servers::Workload::{Basic, Full};
use dcc_simulation::servers::deployment;

#[test]
fn seeds_violate_no_invariant_and_exercise_hits_and_failures() {
    let mut hits = 0;
    let mut refused = 0;
    let mut at_risk = 0;
    let mut excused = 0;
    for seed in 0..500 {
        let replay = format!("dccache simulate --deployment --seeds 1 --first-seed {seed}");
        let counts = deployment::run(seed, Full).unwrap_or_else(|violation| panic!("{violation}\nreplay: {replay}"));
        hits += counts.hits;
        refused += counts.refused;
        at_risk += counts.reads_at_risk;
        excused += counts.reads_excused;
        assert!(counts.calm_seeds == 0 || counts.reads_excused == 0, "{replay}");
    }
    assert!(10 * excused < at_risk, "{excused} of {at_risk} reads were not judged");
    assert!(hits > 5_000 && refused > 500, "{hits} hits and {refused} failed calls");
}

/// Runs seeds that once failed, with the workload that they had then.
fn assert_basic_seeds_pass(seeds: &[u64]) {
    for &seed in seeds {
        assert_eq!(deployment::run(seed, Basic).err(), None, "seed {seed}");
    }
}

#[test]
fn invalidation_right_after_a_failover_is_dated_by_server_time() {
    assert_basic_seeds_pass(&[6_003_406, 6_037_025]);
}

#[test]
fn first_read_after_a_long_clusterdown_starts_the_quarantine() {
    assert_basic_seeds_pass(&[6_006_827]);
}

#[test]
fn slow_first_heartbeat_dates_no_record_ahead_of_a_later_invalidation() {
    assert_basic_seeds_pass(&[6_013_163, 6_023_870]);
}

#[test]
fn write_before_the_first_heartbeat_dates_no_later_record_ahead() {
    assert_basic_seeds_pass(&[12_062_664]);
}

#[test]
fn new_primary_does_not_inherit_the_quarantine_of_its_server_number() {
    assert_basic_seeds_pass(&[6_045_083]);
}

#[test]
fn put_after_a_repeated_remove_does_not_survive_the_next_clear() {
    assert_basic_seeds_pass(&[6_013_257]);
}

#[test]
fn retry_that_found_nothing_on_a_replaced_primary_is_replayed() {
    assert_basic_seeds_pass(&[6_072_886]);
}

#[test]
fn client_learns_of_a_clear_while_the_clear_record_of_its_primary_migrates() {
    assert_basic_seeds_pass(&[7_031_910]);
}

#[test]
fn half_migrated_slot_does_not_mark_its_primary_as_down() {
    assert_basic_seeds_pass(&[7_076_253]);
}

#[test]
fn retry_cancels_a_fill_that_is_guarded_by_a_tombstone_from_a_faster_clock() {
    assert_basic_seeds_pass(&[8_018_411]);
}

#[test]
fn put_that_fails_during_the_first_heartbeat_of_a_slow_clock_invalidates() {
    assert_basic_seeds_pass(&[9_021_230, 9_039_414]);
}

#[test]
fn writes_and_clears_with_equal_timestamps_after_a_clock_went_back_are_not_lost() {
    assert_basic_seeds_pass(&[11_064_510, 11_084_915]);
}

#[test]
fn retry_allows_for_the_error_of_its_own_clock_estimate() {
    assert_basic_seeds_pass(&[11_097_061]);
}

#[test]
fn overtaken_heartbeat_still_shows_the_servers_clock() {
    assert_basic_seeds_pass(&[15_069_827]);
}

#[test]
fn clear_tag_changes_the_generation_after_a_clock_went_back() {
    assert_full_seeds_pass(&[8_294]);
}

/// Runs seeds that once failed with the full workload.
fn assert_full_seeds_pass(seeds: &[u64]) {
    for &seed in seeds {
        assert_eq!(deployment::run(seed, Full).err(), None, "seed {seed}");
    }
}

#[test]
fn add_does_not_fail_on_an_unvalidated_value() {
    assert_full_seeds_pass(&[6_492, 13_708, 10_783, 15_593]);
}

#[test]
fn undecided_epoch_is_no_failure_of_a_healthy_shard() {
    assert_full_seeds_pass(&[5_810, 19_995]);
}

#[test]
fn call_decides_no_epoch_for_another_shard() {
    assert_full_seeds_pass(&[1_090_251]);
}

#[test]
fn generation_key_gets_a_new_timestamp_from_clients_that_follow_the_same_clock() {
    assert_full_seeds_pass(&[1_090_804]);
}

#[test]
fn failed_put_that_is_dated_before_a_clear_still_cancels_a_fill() {
    assert_full_seeds_pass(&[2_032_564]);
}

#[test]
fn client_leaves_a_replaced_primary_although_its_successor_is_down() {
    assert_full_seeds_pass(&[2_005_006]);
}

#[test]
fn retried_remove_also_removes_a_refresh_that_lands_after_its_inspection() {
    assert_full_seeds_pass(&[3_002_189]);
}

#[test]
fn put_before_the_first_heartbeat_is_dated_by_the_servers() {
    assert_full_seeds_pass(&[3_065_890]);
}

#[test]
fn read_that_overlaps_the_retry_of_a_clear_returns_no_cleared_value() {
    assert_full_seeds_pass(&[3_081_501]);
}

#[test]
fn failed_put_removes_no_stored_value() {
    assert_full_seeds_pass(&[178, 343, 440, 529, 981, 1_275, 2_323]);
}

#[test]
fn result_is_read_again_if_its_batch_has_waited_for_a_quarantine() {
    assert_full_seeds_pass(&[7_804]);
}

#[test]
fn failed_write_of_an_inner_key_invalidates_the_outer_results() {
    assert_full_seeds_pass(&[13_244, 14_561, 14_662, 18_077, 18_744]);
}

#[test]
fn migrating_metadata_key_starts_no_quarantine() {
    assert_full_seeds_pass(&[6_752, 14_205]);
}

#[test]
fn new_client_begins_an_epoch_for_a_restarted_node_of_its_url() {
    assert_full_seeds_pass(&[1_067_928]);
}

#[test]
fn first_client_of_a_restarted_server_waits_for_the_replays_of_others() {
    assert_full_seeds_pass(&[1_021_063]);
}

#[test]
fn new_client_learns_of_a_clear_while_all_clear_records_migrate() {
    assert_full_seeds_pass(&[1_008_792, 1_077_920]);
}

#[test]
fn epoch_is_not_written_to_an_address_before_its_first_heartbeat() {
    assert_full_seeds_pass(&[1_083_784]);
}

#[test]
fn retried_put_deletes_no_value_that_is_stored_meanwhile() {
    assert_full_seeds_pass(&[1_068_811]);
}

#[test]
fn retried_put_removes_a_result_that_is_stored_meanwhile() {
    assert_full_seeds_pass(&[1_006_162]);
}

#[test]
fn late_touch_does_not_expire_a_newer_value() {
    assert_full_seeds_pass(&[1_074_282]);
}

#[test]
fn add_fails_only_where_a_read_is_hidden_too() {
    assert_full_seeds_pass(&[
        1_001_066, 1_006_695, 1_043_873, 1_047_898, 1_076_224, 1_078_530, 70_053_248,
    ]);
}

#[test]
fn oracle_knows_when_a_client_has_not_reached_the_primary() {
    assert_full_seeds_pass(&[1_042_180, 1_049_757, 1_079_381, 1_086_902]);
}

#[test]
fn put_is_dated_again_if_its_own_heartbeat_has_corrected_the_clock() {
    assert_full_seeds_pass(&[18_227]);
}

#[test]
fn clock_is_set_by_a_replica_while_no_primary_answers() {
    assert_full_seeds_pass(&[1_015_499]);
}

#[test]
fn fill_is_dated_by_the_clock_that_its_own_heartbeat_has_corrected() {
    assert_full_seeds_pass(&[1_034_207]);
}

#[test]
fn oracle_follows_a_clock_that_steps_twice_during_a_read() {
    assert_full_seeds_pass(&[1_093]);
}

#[test]
fn silent_shard_does_not_put_the_clock_of_a_new_client_behind() {
    assert_full_seeds_pass(&[5_034_085, 5_081_469]);
}

#[test]
fn retried_put_invalidates_outer_results_although_another_key_of_its_server_is_unreachable() {
    assert_full_seeds_pass(&[70_007_138, 70_025_154]);
}

#[test]
fn fresh_requests_keep_to_their_limits_around_a_migration() {
    assert_full_seeds_pass(&[70_014_897, 70_017_815, 70_025_879]);
}

#[test]
fn fresh_request_may_miss_a_clear_whose_record_was_evicted() {
    assert_full_seeds_pass(&[70_074_188, 80_055_062]);
}

#[test]
fn delete_that_discovers_a_clear_by_a_faster_clock_removes_the_later_value() {
    assert_full_seeds_pass(&[600_000_464]);
}

#[test]
fn clear_spares_a_later_put_on_a_shard_with_few_slots() {
    assert_full_seeds_pass(&[80_043_593]);
}

#[test]
fn overwrite_just_after_a_clear_does_not_miss_on_a_shard_with_a_slow_clock() {
    assert_full_seeds_pass(&[90_097_533]);
}

#[test]
fn demoted_target_of_a_redirect_does_not_delay_an_epoch() {
    assert_full_seeds_pass(&[449, 3_083]);
}

#[test]
fn same_seed_gives_the_same_run() {
    for seed in 0..20 {
        let (result, log) = deployment::run_with_log(seed, Full);
        assert_eq!(deployment::run_with_log(seed, Full), (result.clone(), log));
        assert_eq!(deployment::run(seed, Full), result);
        assert_ne!(deployment::run(seed + 1, Full), result);
    }
}

#[test]
fn seeds_reach_every_redirect_and_error() {
    let mut missing = vec![
        "Moved(",
        "Ask(",
        "TRYAGAIN",
        "CLUSTERDOWN",
        "READONLY",
        "NOREPLICAS",
        "Purge(",
        "near: true",
        "Quarantined",
        "Claim(",
        "ConditionFailed(",
        "Lag(",
        "Save(",
        "Evict",
        "ReuseAddress(",
        "ResetSentinels",
        "OutdateSentinel",
        "is_only_for_miss: true",
        "has_tags: true",
        "IfAbsent",
        "change: Touch {",
        "change: Increment {",
        "Renew {",
        "beyond the budget",
        "only_replaces: true",
        "read report 5: Hit",
        "listens to no key",
        "listens to some keys",
        "listens to all keys again",
    ];

    for seed in 0..500 {
        let (_, log) = deployment::run_with_log(seed, Full);
        missing.retain(|text| !log.iter().any(|line| line.contains(text)));
        if missing.is_empty() {
            return;
        }
    }
    panic!("no seed reached {missing:?}");
}

/// Empty servers that all claim to be primaries, and name the same owner of all slots or of the service. The server "stale"
/// always names "old".
#[derive(Default)]
struct ScriptedServers {
    is_cluster: bool,
    /// The epoch and the address that they name.
    primary: Cell<(u64, &'static str)>,
    /// Addresses, separated by spaces.
    unreachable: Cell<&'static str>,
    /// They say that they are replicas instead.
    is_demoted: Cell<bool>,
    /// Reads are redirected for 200 ms, and then get `TRYAGAIN`.
    is_migrating: Cell<bool>,
    /// The responses to the next reads, last first.
    responses: RefCell<Vec<Response>>,
    /// For each read so far, whether it came with `ASKING`.
    reads: RefCell<Vec<bool>>,
    elapsed_us: Cell<u64>,
    members: RefCell<Vec<Member>>,
}

impl ScriptedServers {
    fn answer(&self, server: NodeId, request: &Request<'_>) -> Response {
        let is_stale = self
            .members
            .borrow()
            .iter()
            .any(|member| member.member_id.id == server && member.address == "stale");
        let (epoch, address) = if is_stale { (0, "old") } else { self.primary.get() };

        match request {
            Request::Hello => Response::Hello(Hello {
                is_cluster: self.is_cluster,
                is_primary: !self.is_demoted.get(),
                run: 1,
            }),
            Request::Slots => {
                let name = ClusterNode::from(address).name;
                let replicas = ["old", "new"]
                    .into_iter()
                    .filter(|&replica| replica != address)
                    .map(|replica| (name, replica.into()));
                let ranges = vec![(0, SLOTS - 1, address.into())];
                Response::Slots(Box::new(SlotReport {
                    ranges,
                    replicas: replicas.collect(),
                }))
            }
            Request::ConfigEpoch(_) => Response::ConfigEpoch {
                config_epoch: epoch,
                is_down: false,
            },
            Request::PrimaryAddress(_) => Response::PrimaryAddress(Some(address.into())),
            Request::Read(_) if !self.is_migrating.get() => {
                self.responses.borrow_mut().pop().unwrap_or(Response::Record(None))
            }
            Request::Read(_) if self.elapsed_us.get() < 200_000 => Response::Ask(address.into()),
            Request::Read(_) => Response::Retry(ServerError::of(b"TRYAGAIN").into()),
            _ => Response::Done,
        }
    }

    fn is_reachable(&self, server: NodeId) -> bool {
        let is_partitioned = |address: &str| {
            self.unreachable
                .get()
                .split(' ')
                .any(|unreachable| unreachable == address)
        };
        self.members
            .borrow()
            .iter()
            .any(|member| member.member_id.id == server && !is_partitioned(&member.address))
    }
}

impl Transport for ScriptedServers {
    fn execute<'a>(&'a self, mut batches: Vec<ServerBatch<'a>>) -> impl Future<Output = Vec<ServerBatch<'a>>> {
        for batch in batches.iter_mut().filter(|batch| self.is_reachable(batch.server)) {
            if matches!(batch.requests[0], Request::Read(_)) {
                self.reads.borrow_mut().push(batch.is_asking);
            }

            let responses = batch
                .requests
                .iter()
                .map(|request| self.answer(batch.server, request))
                .collect();
            batch.reply = Ok(BatchReply {
                link: 1,
                took_us: 0,
                responses,
            });
        }

        // Pending once, so that a test can run something else during a round trip.
        let mut polls = [Poll::Pending, Poll::Ready(batches)].into_iter();
        poll_fn(move |_| polls.next().expect("not polled after it is ready"))
    }

    fn send_no_reply(&self, _: Vec<ServerBatch<'_>>) {}

    fn set_members(&self, members: &[Member]) {
        self.members.replace(members.to_vec());
    }

    fn sleep(&self, ms: u64) -> impl Future<Output = ()> {
        self.elapsed_us.set(self.elapsed_us.get() + ms * 1000);
        ready(())
    }

    fn now_us(&self) -> u64 {
        1_800_000_000_000_000 + self.elapsed_us.get()
    }

    fn ticket(&self) -> u64 {
        1
    }
}

fn connect(seeds: Seeds, primary: (u64, &'static str)) -> Client<Deployment<ScriptedServers>> {
    let is_cluster = matches!(seeds, Seeds::Cluster(_));
    let transport = ScriptedServers {
        is_cluster,
        primary: primary.into(),
        ..ScriptedServers::default()
    };
    let config = Config {
        seeds,
        keyspace: Keyspace::new("shop:"),
        tombstone_ms: 1_000,
        timeout_ms: 250,
    };

    let backend = Deployment::new(transport, Shared::new(Settings::default()), config);
    block_on(backend.heartbeat());
    Client::new(backend)
}

#[test]
fn call_reaches_a_new_owner_that_its_own_heartbeat_discovers() {
    let client = connect(Seeds::Cluster(vec!["old".into()]), (0, "old"));
    client.backend.transport().primary.set((0, "new"));
    block_on(client.backend.transport().sleep(5_000));
    assert_eq!(
        block_on(client.read(Key::new(b"key").expect("valid"))),
        Ok(Lookup::Miss(Miss::NeverSeen))
    );
}

/// A cluster's client that has read a key and got these responses first, and the result of that read.
fn after_read(responses: Vec<Response>) -> (Client<Deployment<ScriptedServers>>, Lookup) {
    let client = connect(Seeds::Cluster(vec!["node".into()]), (0, "node"));
    client.backend.transport().responses.replace(responses);
    let found = read(&client);
    (client, found)
}

fn read(client: &Client<Deployment<ScriptedServers>>) -> Lookup {
    block_on(client.read(Key::new(b"key").expect("valid"))).expect("open")
}

#[test]
fn ask_redirect_is_followed_with_asking_for_one_request() {
    let (client, found) = after_read(vec![Response::Ask("importer".into())]);
    assert_eq!([found, read(&client)], [Miss::NeverSeen; 2].map(Lookup::Miss));
    assert_eq!(client.backend.transport().reads.take(), [false, true, false]);
}

#[test]
fn tryagain_is_retried_after_a_pause() {
    let (client, found) = after_read(vec![Response::Retry(ServerError::of(b"TRYAGAIN").into())]);
    assert_eq!(found, Lookup::Miss(Miss::NeverSeen));
    assert!(client.backend.transport().elapsed_us.get() > 0);
}

#[test]
fn primary_that_stays_busy_is_not_asked_by_the_next_call() {
    let (client, found) = after_read(vec![Response::Retry(ServerError::of(b"CLUSTERDOWN").into()); 100]);
    client.backend.transport().reads.take();
    assert_eq!([found, read(&client)], [Miss::ServerDown; 2].map(Lookup::Miss));
    assert_eq!(client.backend.transport().reads.take(), [false; 0]);
}

#[test]
fn one_temporary_error_at_the_deadline_does_not_mark_a_primary_down() {
    let client = connect(Seeds::Cluster(vec!["node".into()]), (0, "node"));
    client.backend.transport().is_migrating.set(true);
    assert_eq!(read(&client), Lookup::Miss(Miss::ServerDown));
    client.backend.transport().is_migrating.set(false);
    assert_eq!(read(&client), Lookup::Miss(Miss::NeverSeen));
}

#[test]
fn primary_that_has_become_a_replica_is_not_read() {
    let (client, _) = after_read(Vec::new());
    let servers = client.backend.transport();
    servers.reads.take();

    servers.is_demoted.set(true);
    block_on(servers.sleep(1_000));
    block_on(client.backend.heartbeat());
    assert_eq!(read(&client), Lookup::Miss(Miss::ServerDown));
    assert_eq!(servers.reads.take(), [false; 0]);
}

#[test]
fn stale_contact_does_not_undo_a_failover_that_another_heartbeat_found() {
    for round_trips_before in [1, 2] {
        let seeds = Seeds::Cluster(vec!["old".into(), "new".into(), "stale".into()]);
        let backend = connect(seeds, (0, "old")).backend;
        backend.transport().primary.set((0, "new"));
        backend.transport().unreachable.set("old");

        let mut slow = pin!(backend.heartbeat());
        let mut step = || slow.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending();
        for _ in 0..round_trips_before {
            assert!(step());
        }
        block_on(backend.heartbeat());

        let mut is_pending = true;
        while is_pending {
            is_pending = step();
            let primaries: Vec<_> = backend
                .roster()
                .servers
                .into_iter()
                .map(|server| server.member.address)
                .collect();
            assert_eq!(primaries, ["new"]);
        }
    }
}

#[test]
fn replaced_primary_counts_without_a_majority_only_after_its_successor_is_gone_for_long() {
    let seeds = Seeds::Sentinel {
        service: "cache".into(),
        sentinels: ["sentinel", "stale"].map(Into::into).to_vec(),
    };
    let backend = connect(seeds, (0, "old")).backend;
    let primary_after = |ms| {
        block_on(backend.transport().sleep(ms));
        block_on(backend.heartbeat());
        backend.roster().servers[0].member.address.clone()
    };

    backend.transport().primary.set((1, "new"));
    backend.transport().unreachable.set("stale");
    assert_eq!(primary_after(1_000), "new");

    backend.transport().unreachable.set("sentinel new");
    assert_eq!(
        [primary_after(1_000), primary_after(1_000), primary_after(9_000)],
        ["new", "new", "old"]
    );
}

#[test]
fn clear_during_cluster_faults_hides_older_values() {
    assert_basic_seeds_pass(&[1_006_111]);
}
