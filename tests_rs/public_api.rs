//! The released Rust API: every item that the docs use, under its released path and with its released signature.
//!
//! Each `const _` is checked by the compiler and never runs. If one stops compiling, programs written against a release stop
//! compiling too: restore the item (a re-export or an alias is enough) instead of editing this file. Add to it freely.

use std::path::{Path, PathBuf};
use std::time::Duration;

use distributed_consistent_cache::model::key::Key;
use distributed_consistent_cache::model::node_set::NodeSet;
use distributed_consistent_cache::ring::Ring;
use distributed_consistent_cache::store::Store;
use distributed_consistent_cache::system::workers;
use distributed_consistent_cache::telemetry::stats::{RestoreReport, SaveReport, SyncReport, ValueStats};
use distributed_consistent_cache::values::ValueCodec;
use distributed_consistent_cache::{Cache, Compression, Config, Error, NodeId, Quorum, SigningKey, simulation};

type Fallible<T> = Result<T, Error>;
type Entry<T> = Fallible<Option<(T, u64)>>;

/// Compiles only if `$value` has each of these fields, with this type. Further fields are allowed.
macro_rules! fields {
    ($value:expr => $($field:ident: $type:ty),+ $(,)?) => {
        $(let _: &$type = &$value.$field;)+
    };
}

const fn is_shareable<T: Send + Sync + 'static>() {}
const fn is_plain_data<T: Clone + std::fmt::Debug + Eq>() {}
const fn is_error<T: std::error::Error + Send + Sync + 'static>() {}

const _: () = {
    is_shareable::<Cache>();
    is_plain_data::<(Config, Quorum, Compression, SigningKey)>();
    is_error::<Error>();
    let _: NodeId = 0_u8;
    let _ = [Quorum::One, Quorum::Majority, Quorum::All, Quorum::Count(2_u8)];
    let _ = [Compression::None, Compression::Lz4, Compression::Zstd, Compression::ZstdDict];
};

// Configuration.
const _: () = {
    let _: fn(usize, Option<usize>) -> Fallible<Config> = Config::new;
    let _: fn(Config, u64) -> Fallible<Config> = Config::node_bytes;
    let _: fn(Config, Quorum) -> Fallible<Config> = Config::write_quorum;
    let _: fn(Config, Quorum) -> Fallible<Config> = Config::read_quorum;
    let _: fn(Config, Option<Duration>) -> Fallible<Config> = Config::gossip_interval;
    let _: fn(Config, Option<Duration>) -> Fallible<Config> = Config::default_ttl;
    let _: fn(Config, Compression) -> Config = Config::compression;
    let _: fn(Config, Vec<SigningKey>) -> Fallible<Config> = Config::signing_keys;
    let _: fn(&Config, &'static str, Quorum) -> Fallible<Quorum> = Config::check_quorum;
    let _: fn(&Config) -> Compression = Config::compression_wanted;
    let _: fn(&Config) -> &[SigningKey] = Config::keys;
    let _: [fn(&Config) -> u8; 2] = [Config::nodes, Config::replicas];
    let _: fn(&Config) -> u64 = Config::bytes_of_a_node;
    let _: [fn(&Config) -> Quorum; 2] = [Config::writes, Config::reads];
    let _: [fn(&Config) -> Option<Duration>; 2] = [Config::ttl, Config::interval];
    let _: fn(&[u8]) -> Fallible<SigningKey> = SigningKey::new;
    let _: std::ops::RangeInclusive<usize> = SigningKey::BYTES;
    let _: fn(Quorum, u8) -> Option<u8> = Quorum::required;
    let _: fn(Compression) -> Option<&'static str> = Compression::name;
};

// Errors: each variant with its fields.
const _: fn(Error) = |error| match error {
    Error::Invalid { argument, value, expected } => drop::<(&str, String, String)>((argument, value, expected)),
    Error::KeyTooLarge { bytes, bytes_max } => _ = [bytes, bytes_max, 0_usize],
    Error::ValueTooLarge { key, bytes, bytes_max } => drop::<(Option<String>, u64, u64)>((key, bytes, bytes_max)),
    Error::UnpacksTooLarge { key, bytes, bytes_max } => drop::<(String, u64, u64)>((key, bytes, bytes_max)),
    Error::OutOfMemory { what, bytes } => drop::<(String, u64)>((what.to_string(), bytes)),
    Error::NodeDown { node } => _ = [node, NodeId::MAX],
    Error::NoSuchNode { node, nodes } => drop::<(String, Vec<NodeId>)>((node, nodes)),
    Error::Quorum { required, reached } => _ = [required, reached, 0_usize],
    Error::Snapshot { path, at, why } => drop::<(PathBuf, u64, String)>((path, at, why)),
    Error::File { path, os_error, why } | Error::FileReplaced { path, os_error, why } => {
        drop::<(PathBuf, Option<i32>, String)>((path, os_error, why));
    }
    Error::BrokenOff { done, of, cause } => drop::<(u64, u64, Box<Error>)>((done, of, cause)),
    Error::Serialization(why) | Error::Url { why } | Error::Unreachable { why } => drop::<String>(why),
    Error::Server { server, why } => drop::<(NodeId, String)>((server, why)),
    Error::NoLiveNode | Error::Closed => {}
    #[allow(unreachable_patterns, reason = "new variants are allowed")]
    _ => {}
};

/// The methods of a cache on any store.
fn cache_methods<S: Store>(cache: &Cache<S>) {
    let _: Fallible<bool> = cache.put("key", b"value".as_slice(), 1_u64);
    let _: Fallible<bool> = cache.put_with_ttl("key", b"value".as_slice(), 1_u64, Some(Duration::MAX));
    let _: Fallible<bool> = cache.put_value::<Vec<&str>>("key", &vec!["value"], 1_u64);
    let _: Vec<Fallible<bool>> = cache.put_many(&[("key", b"value".as_slice(), 1_u64)]);
    let _: Entry<Vec<u8>> = cache.get("key");
    let _: distributed_consistent_cache::api::Found = cache.get("key");
    let _: Entry<Vec<String>> = cache.get_value::<Vec<String>>("key");
    let _: Vec<Entry<Vec<u8>>> = cache.get_many(&["key"]);
    let _: Fallible<bool> = cache.touch("key", Some(Duration::MAX));
    let _: Fallible<Option<Option<Duration>>> = cache.ttl("key");
    let _: Fallible<bool> = cache.remove("key", 1_u64);
    let _: &S = cache;
}

// A cache in this process.
const _: fn(Config, &Path, Key<'_>) = |config, path, key| {
    let cache: Cache = Cache::new(config.clone());
    cache_methods(&cache);
    let _: Cache = cache.with_codec(&config);
    let _: &ValueCodec = cache.codec();
    let _: ValueStats = cache.value_stats();
    let _: u64 = Cache::now();
    let _: Fallible<Vec<NodeId>> = cache.owners_of("key");
    let _: Fallible<()> = cache.fail_node(0_usize, true);
    let _: Fallible<SyncReport> = cache.recover_node(0_usize);
    let _: [SyncReport; 2] = [cache.sync(), cache.gossip()];
    let _: usize = cache.nodes().len();
    let _: Fallible<SaveReport> = cache.save(path);
    let _: Fallible<RestoreReport> = cache.restore(path);
    let _: Fallible<(Cache, RestoreReport)> = Cache::load(path);
    let _: Fallible<Key<'_>> = Key::new(key.bytes());
};

// Reports.
const _: fn(SyncReport, SaveReport, RestoreReport) = |sync, save, restore| {
    fields!(sync => rounds: u64, items: u64, bytes: u64, converged: bool, seconds: f64);
    fields!(save => entries: u64, removes: u64, bytes: u64, seconds: f64);
    fields!(restore => entries: u64, removes: u64, applied: u64, expired: u64, superseded: u64, too_large: u64);
    fields!(restore => bytes: u64, seconds: f64);
};

// The ring, as in its doc example.
const _: fn() = || {
    let ring = Ring::new(80_u16, 3_u8, &[(0, 1_u64)]);
    let mut live: NodeSet = (0..5).collect();
    live.remove(0);
    let _: Vec<NodeId> = ring.owners(17_u16, live).collect();
    let _: &[NodeId] = ring.preference_list(17_u16);
};

// The simulator, as in examples/simulate.rs.
const _: fn() = || {
    let run = |seed: u64, _: &_| simulation::run(seed, simulation::Options::default());
    workers::each_alone(0..1, run, |result: Option<Result<simulation::Counts, simulation::Violation>>| {
        match result {
            Some(Ok(counts)) => _ = (counts.events, counts.outgrown, counts.rounds),
            Some(Err(violation)) => drop(violation.to_string()),
            None => {}
        }
        true
    });
};

#[cfg(feature = "fleet")]
mod on_servers {
    use std::sync::Arc;
    use std::time::Instant;

    use distributed_consistent_cache::fleet::ask::Memory;
    use distributed_consistent_cache::fleet::check::{Checked, Copies};
    use distributed_consistent_cache::fleet::servers::{Options, ServerStatus, Servers};
    use distributed_consistent_cache::fleet::view::State;
    use distributed_consistent_cache::model::hybrid_clock::ManualClock;
    use distributed_consistent_cache::near;
    use distributed_consistent_cache::observe::explained::Explanation;
    use distributed_consistent_cache::resp::{Commands, Malformed, Reply, Scanner};
    use distributed_consistent_cache::wire::{
        Endpoint, Facts, Health, Refusal, Sent, Server, Settings, Unreached, WrongUrl,
    };

    use super::*;

    const _: () = {
        is_shareable::<Cache<Servers>>();
        is_error::<WrongUrl>();
        is_error::<Unreached>();
        let _ = [State::Down, State::Unheard, State::Cold, State::Behind, State::Live];
        let _ = [Copies::Agree, Copies::Unknown, Copies::Missing, Copies::Older];
    };

    const _: fn(&[String], Options, &Config) -> Fallible<()> = |urls, options, config| {
        let _: Arc<Servers> = Servers::connect(urls, options.clone())?;
        let _: Arc<Servers> = Servers::connect_while(urls, options.clone(), &mut || true)?;
        let cache: Cache<Servers> = Cache::connect(urls, options, config)?;
        cache_methods(&cache);
        Ok(())
    };

    const _: fn(&Arc<Servers>, &Path, &ValueCodec, Key<'_>) = |servers, path, codec, key| {
        servers.start();
        let _: Vec<ServerStatus> = servers.status();
        let _: Fallible<NodeId> = servers.add("url");
        let _: Fallible<()> = servers.remove(NodeId::MAX);
        let _: Fallible<Checked> = servers.check(&mut || true);
        let _: Fallible<Explanation> = servers.explain(key);
        let _: Fallible<SaveReport> = servers.save(path);
        let _: Fallible<RestoreReport> = servers.restore(path, codec);
    };

    const _: fn(Options, near::Settings, ManualClock) = |options, near, clock| {
        fields!(options => replicas: Option<u8>, prefix: String, timeout: Duration, connect_timeout: Option<Duration>);
        fields!(options => write_quorum: Quorum, read_quorum: Quorum, only_looks: bool, only_local: bool);
        fields!(options => remember_removes: Duration, default_ttl: Option<Duration>);
        fields!(options => clock: Option<ManualClock>, near: Option<near::Settings>);
        fields!(near => bytes: u64, ttl: Option<Duration>, staleness: Duration);
        clock.advance(Duration::MAX);
        let _: u64 = ManualClock::default().now_ms();
    };

    // A literal that names every field.
    const _: fn(Options) -> Options = |of| Options {
        replicas: of.replicas,
        prefix: String::new(),
        timeout: of.timeout,
        connect_timeout: of.connect_timeout,
        write_quorum: of.write_quorum,
        read_quorum: of.read_quorum,
        remember_removes: of.remember_removes,
        default_ttl: of.default_ttl,
        only_looks: of.only_looks,
        only_local: of.only_local,
        clock: None,
        near: of.near,
        on_data_loss: of.on_data_loss,
        reporting: of.reporting,
    };

    const _: fn(ServerStatus, Memory, Health, Checked) = |status, memory, health, checked| {
        fields!(status => id: NodeId, address: String, same_as: Option<String>, state: State);
        fields!(status => health: Option<Health>, memory: Option<Memory>, missed: Option<u64>, ahead_us: i64);
        let _: (Vec<String>, bool, String) = (status.advice(), status.is_up(), status.trouble());
        let _: &'static str = status.state.name();
        fields!(memory => bytes_used: u64, bytes_max: u64, policy: String);
        fields!(health => down: Option<(Instant, Unreached)>, refused: Option<Arc<Refusal>>, facts: Option<Arc<Facts>>);
        fields!(health => round_trip: Option<Duration>, connections: u64);
        fields!(checked => named: Vec<(Vec<u8>, Copies, Vec<NodeId>)>);
        let _: u64 = checked.count(Copies::Agree);
    };

    // A program may list every field, so a new one would break it.
    const _: fn(Settings) -> Settings = |settings| {
        let Settings { name, connect_timeout, scripts, reply_bytes_max, on_push, is_quiet, accepts, run } = settings;
        Settings { name, connect_timeout, scripts, reply_bytes_max, on_push, is_quiet, accepts, run }
    };

    // One connection and its protocol, as in their doc examples.
    const _: fn(Endpoint, Sent, Instant) = |endpoint, sent, deadline| {
        let _: Result<Endpoint, WrongUrl> = endpoint.to_string().parse();
        let mut commands = Commands::default();
        commands.command(b"SET", 2_usize).argument(b"key").argument_of(&[b"val", b"ue"]);
        let server = Server::new(endpoint, Settings::default());
        let _: Result<Sent, Unreached> = server.send(&commands, deadline);
        let _: Result<(), Unreached> = server.receive(sent, deadline, &mut |_, _: Reply<'_>| {});
        let _: Health = server.health();
        let _: Result<Option<usize>, Malformed> = Scanner::default().scan(commands.bytes());
        let _: bool = Reply::of(commands.bytes()) == Reply::Bytes(b"value");
        let _: Option<&[u8]> = Reply::of(commands.bytes()).bytes();
    };

    /// A program that connects with `Options::default()` must find the same keys and keep the same guarantees.
    #[test]
    fn default_options_are_the_released_ones() {
        let options = Options::default();
        assert_eq!((options.prefix.as_str(), options.replicas), ("dcc:", None));
        assert_eq!((options.write_quorum, options.read_quorum), (Quorum::One, Quorum::One));
        assert_eq!((options.remember_removes, options.default_ttl), (Duration::from_secs(3600), None));
        assert_eq!(options.near.map(|near| near.staleness), Some(Duration::from_secs(2)));
    }
}
