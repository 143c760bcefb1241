//! ```text
//!   a method of `Cache`  ->  arguments (convert)  ->  one entry: calls    many: get_many ..    all keys: keys
//! ```
//! What Python calls on a `Cache`, method by method. What a cache is made of, is in `handle`.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList, PyString, PyTuple, PyType};
use pyo3::{PyTraverseError, PyVisit};

use super::calls::{By, put, put_tagged, remove};
use super::compared;
use super::connect::{Arguments, connect, connect_locally};
use super::convert::{self, Given};
use super::engine::Engine;
use super::errors::{noted, raise};
use super::get_many::{OnError, get_many};
use super::handle::{Cache, miss};
use super::interrupts::{heard, interruptible};
use super::keys::KeyIterator;
use super::monitor::{self, ServerHandle};
use super::node::NodeHandle;
use super::pickle::decode::{Taken, Unpacker, hit};
use super::pickle::format::Format;
use super::process;
use super::put_many::put_many;
use super::remove_many::remove_many;
use super::snapshot::{RestoreReport, SaveReport};
use super::timestamps::{self, seconds_left};
use super::unwinding::Run;
use super::views::advice::Advice;
use super::views::explanation::Explanation;
use super::views::reports::{Gauges, NodeStatus, ServerStatus, SyncReport, ValueStats};
use super::views::statistics::Stats;
use crate::embedded::cluster::Cluster;
use crate::embedded::cluster::get::Answer;
use crate::embedded::runtime::Wait;
use crate::embedded::runtime::embedded::Embedded;
use crate::fleet::finish;
use crate::model::config::{Config, Quorum};
use crate::model::error::{Error, Need};
use crate::model::ids::NodeId;
use crate::model::key::Key;
use crate::model::known::Read;
use crate::model::lifetime::Ttl;
use crate::observe::Observe;
use crate::store::GoOn;
use crate::store::Store;
use crate::system::shortage;
use crate::telemetry::counters::Call;
use crate::telemetry::stats::Gauges as Counted;
use crate::values::ValueCodec;
use crate::values::lent::BorrowedValue;

impl Cache {
    /// Runs what takes long with the GIL released.
    fn detached<T: Send>(&self, py: Python<'_>, run: impl FnOnce(&Cluster<Embedded>) -> T + Send) -> PyResult<T> {
        let cluster = self.cluster()?;
        Ok(py.detach(|| run(cluster)))
    }

    /// Runs what takes long with the GIL released, in steps: Ctrl-C is heard in between. It gives nothing when it did not go
    /// on.
    fn interruptible<T: Send>(
        &self,
        py: Python<'_>,
        run: impl FnOnce(&Cluster<Embedded>, GoOn<'_>) -> Result<Option<T>, Error> + Send,
    ) -> PyResult<T> {
        let cluster = self.cluster()?;
        interruptible(py, |go_on| run(cluster, go_on))?.map_err(raise)?.ok_or_else(|| raise(Error::Closed))
    }

    /// Reads a key of nodes in this process, as `get` does: with the GIL held, unless one is busy.
    #[inline(always)]
    fn read<'py>(
        &self,
        py: Python<'py>,
        cluster: &Cluster<Embedded>,
        key: Key<'_>,
        default: Option<&Bound<'py, PyAny>>,
        quorum: Option<Quorum>,
    ) -> PyResult<Bound<'py, PyTuple>> {
        let mut taken = Taken::Nothing;
        let take = &mut |read, lent: BorrowedValue<'_>| taken = self.format.take(py, &self.codec, read, lent);
        match cluster.read(key, true, quorum, Wait::Never, take) {
            Answer::Hit(timestamp) if taken.tagged().is_some() => {
                self.answer(py, cluster, key, (Some(timestamp), taken), default)
            }
            Answer::Hit(timestamp) => {
                let unpacker = Unpacker { codec: &self.codec, library: cluster };
                hit(py, self.format.decode(py, unpacker, taken, key)?, timestamp)
            }
            Answer::Miss if default.is_none() => Ok(self.miss.bind(py).clone()),
            Answer::Busy => self.read_waiting(py, cluster, key, default, quorum),
            answer => answer.found().map_err(raise).and_then(|_| miss(py, default.unwrap_or(py.None().bind(py)))),
        }
    }

    /// What is known in this process, with the GIL held: all of nodes, and what is near of servers. Nothing if these are to be
    /// asked.
    #[inline(always)]
    pub(super) fn read_here<'py>(
        &self,
        py: Python<'py>,
        engine: &Engine,
        key: Key<'_>,
        default: Option<&Bound<'py, PyAny>>,
        quorum: Option<Quorum>,
    ) -> PyResult<Option<Bound<'py, PyTuple>>> {
        match engine {
            Engine::Nodes(cluster) => self.read(py, cluster, key, default, quorum).map(Some),
            Engine::Servers(_) if quorum.is_some() => Ok(None),
            Engine::Servers(servers) => {
                let mut taken = Taken::Nothing;
                let take = &mut |read, lent: BorrowedValue<'_>| taken = self.format.take(py, &self.codec, read, lent);
                let Some(Ok(found)) = servers.read_near(key, true, false, take) else { return Ok(None) };
                if taken.tagged().is_some() {
                    // Servers may have to say whether its tags were cleared.
                    return Ok(None);
                }
                self.answer(py, &**servers, key, (found, taken), default).map(Some)
            }
        }
    }

    /// The same of any engine, without the GIL.
    #[inline(never)]
    fn read_waiting<'py>(
        &self,
        py: Python<'py>,
        store: &dyn Store,
        key: Key<'_>,
        default: Option<&Bound<'py, PyAny>>,
        quorum: Option<Quorum>,
    ) -> PyResult<Bound<'py, PyTuple>> {
        let mut taken = Taken::Nothing;
        let read = || store.read(key, true, quorum, &mut |read, lent| taken = Taken::keep(read, lent));
        let found = py.detach(read).map_err(raise)?;
        self.answer(py, store, key, (found, taken), default)
    }
}

/// The gauges as they are now. Ctrl-C is heard.
fn counted(py: Python<'_>, engine: &dyn Observe) -> PyResult<Counted> {
    interruptible(py, |go_on| engine.gauges(go_on))?.map_err(raise)?.ok_or_else(|| raise(Error::Closed))
}

#[pymethods]
impl Cache {
    #[new]
    #[pyo3(signature = (nodes=None, replicas=None, node_capacity=None, *, write_quorum=None, read_quorum=None, gossip_interval=Given(None), serializer=None, decode=None, compression=Given(None), signing_key=Given(None), default_ttl=None, clock=None))]
    #[pyo3(
        text_signature = "(nodes=3, replicas=None, node_capacity=\"1MiB\", *, write_quorum=\"all\", read_quorum=\"one\", gossip_interval=0.1, serializer=\"pickle\", decode=\"pickle\", compression=\"lz4\", signing_key=None, default_ttl=None, clock=None)"
    )]
    #[expect(clippy::too_many_arguments, reason = "each is an argument of Python, given by its name")]
    fn new(
        py: Python<'_>,
        nodes: Option<&Bound<'_, PyAny>>,
        replicas: Option<&Bound<'_, PyAny>>,
        node_capacity: Option<&Bound<'_, PyAny>>,
        write_quorum: Option<&Bound<'_, PyAny>>,
        read_quorum: Option<&Bound<'_, PyAny>>,
        gossip_interval: Given<'_>,
        serializer: Option<&Bound<'_, PyAny>>,
        decode: Option<&Bound<'_, PyAny>>,
        compression: Given<'_>,
        signing_key: Given<'_>,
        default_ttl: Option<&Bound<'_, PyAny>>,
        clock: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<Self> {
        let nodes = nodes.map_or(Ok(3), |nodes| convert::count("nodes", nodes, "from 1 to 100"))?;
        let replicas =
            replicas.map(|replicas| convert::count("replicas", replicas, &format!("from 1 to {nodes}"))).transpose()?;
        let mut config = Config::new(nodes, replicas).map_err(raise)?;
        let replicas = config.replicas();
        if let Some(capacity) = node_capacity {
            config = config.node_bytes(convert::size("node_capacity", capacity)?).map_err(raise)?;
        }
        if let Some(quorum) = write_quorum {
            config = config.write_quorum(convert::quorum("write_quorum", quorum, replicas)?).map_err(raise)?;
        }
        if let Some(quorum) = read_quorum {
            config = config.read_quorum(convert::quorum("read_quorum", quorum, replicas)?).map_err(raise)?;
        }
        if let Given(Some(interval)) = gossip_interval {
            config = config.gossip_interval(convert::interval(&interval)?).map_err(raise)?;
        }
        let format = Format::new(serializer, decode)?;
        if let Given(Some(compression)) = compression {
            config = config.compression(convert::compression(&compression)?);
        }
        if let Given(Some(key)) = signing_key {
            config = config.signing_keys(convert::signing_keys(&key)?).map_err(raise)?;
        }
        if let Some(ttl) = default_ttl
            && let Ttl::For(ttl) = convert::given_ttl("default_ttl", ttl)?
        {
            config = config.default_ttl(Some(ttl)).map_err(raise)?;
        }
        shortage::check(Need::Node).map_err(raise)?;
        let codec = Arc::new(ValueCodec::new(&config));
        let clock = timestamps::given_clock(clock)?;
        let nodes = clock.as_ref().map_or_else(Embedded::default, Embedded::in_time_of);
        let cluster = Arc::new(Cluster::new(config, nodes));
        Self::of(py, Engine::Nodes(cluster), format, codec)
    }

    /// A cache over Valkey or Redis servers that run already: independent
    /// ones, each with a part of the entries and `replicas` copies of each.
    /// All processes that connect with the same prefix share it.
    ///
    /// urls: one, or an iterable of valkey:// valkeys:// (TLS) redis://
    /// rediss:// unix://, with user, password and port; cacert=, cert= and
    /// key= name PEM files. They are where the fleet is looked for: who
    /// belongs to it, is known to the servers, and changes with `add_server`
    /// and `remove_server`.
    ///
    /// replicas: copies of each entry, 1 to as many as there are servers;
    /// None for 2, or 1 if there is one server. remember_removes: seconds
    /// that a remove refuses older puts. A fleet that is there has its own.
    ///
    /// prefix: all keys on the servers begin with it. It must not begin
    /// with that of another cache there, whose `clear` would take them.
    ///
    /// timeout: seconds that a call waits for a server, once: then it counts
    /// as down, and is tried again beside the calls. connect_timeout:
    /// seconds that it is tried to reach one at all; None begins without:
    /// gets miss and puts raise NoLiveNodeError until one is there.
    ///
    /// near: bytes of a cache in this process in front of the servers, such
    /// as "64MiB"; None for none. What was read is kept in it, and forgotten
    /// when any process changes it. staleness: no answer is more than so
    /// many seconds behind the servers that can be reached; from 0.1 on.
    /// near_ttl: seconds that an entry stays in it at most; None for no such
    /// bound. A read with a read_quorum asks the servers.
    ///
    /// write_quorum, read_quorum, default_ttl, serializer, decode,
    /// compression, signing_key, clock: see the class; "zstd-dict" is "zstd"
    /// here.
    ///
    /// Values from a network are pickles, and reading one runs what it says:
    /// give a signing_key, decode="plain" or a serializer, or say
    /// unsigned=True. Over unix:// only, none of that is asked for.
    ///
    /// Returns a Cache. Raises ValueError or TypeError for a bad argument,
    /// NoLiveNodeError when no server can be reached or is of use, with what
    /// to do; nothing was written.
    #[staticmethod]
    #[pyo3(signature = (urls, *, replicas=None, prefix=None, near=Given(None), staleness=None, near_ttl=None, timeout=None, connect_timeout=Given(None), write_quorum=None, read_quorum=None, remember_removes=None, default_ttl=None, serializer=None, decode=None, compression=Given(None), signing_key=Given(None), unsigned=None, clock=None))]
    #[pyo3(
        text_signature = "(urls, *, replicas=None, prefix=\"dcc:\", near=\"64MiB\", staleness=2.0, near_ttl=None, timeout=0.25, connect_timeout=5.0, write_quorum=\"one\", read_quorum=\"one\", remember_removes=3600.0, default_ttl=None, serializer=\"pickle\", decode=\"pickle\", compression=\"lz4\", signing_key=None, unsigned=False, clock=None)"
    )]
    #[expect(clippy::too_many_arguments, reason = "each is an argument of Python, given by its name")]
    fn connect(
        py: Python<'_>,
        urls: &Bound<'_, PyAny>,
        replicas: Option<&Bound<'_, PyAny>>,
        prefix: Option<&Bound<'_, PyAny>>,
        near: Given<'_>,
        staleness: Option<&Bound<'_, PyAny>>,
        near_ttl: Option<&Bound<'_, PyAny>>,
        timeout: Option<&Bound<'_, PyAny>>,
        connect_timeout: Given<'_>,
        write_quorum: Option<&Bound<'_, PyAny>>,
        read_quorum: Option<&Bound<'_, PyAny>>,
        remember_removes: Option<&Bound<'_, PyAny>>,
        default_ttl: Option<&Bound<'_, PyAny>>,
        serializer: Option<&Bound<'_, PyAny>>,
        decode: Option<&Bound<'_, PyAny>>,
        compression: Given<'_>,
        signing_key: Given<'_>,
        unsigned: Option<&Bound<'_, PyAny>>,
        clock: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<Self> {
        let arguments = Arguments {
            replicas,
            prefix,
            near,
            staleness,
            near_ttl,
            timeout,
            connect_timeout,
            write_quorum,
            read_quorum,
            remember_removes,
            default_ttl,
            serializer,
            decode,
            compression,
            signing_key,
            unsigned,
            clock,
            only_looks: false,
        };
        connect(py, urls, arguments)
    }

    /// A cache that all processes of this user on this host share, with
    /// nothing to set up: the first starts a Valkey or Redis server, which
    /// listens on a Unix socket that nobody else can reach.
    ///
    /// The server outlives who started it, is started again, empty, when it
    /// dies, and ends 10 seconds after its last user, however that ended. A
    /// forked child is a user, too.
    ///
    /// name: any str; the same name is the same cache.
    ///
    /// memory: bytes that the server may use, or text such as "1GiB", from
    /// 8 MiB. A server that runs has this from now on. None for 256 MiB, or
    /// for what a server that runs has.
    ///
    /// options: arguments of `connect`, by keyword.
    ///
    /// Returns a Cache. Raises CacheError when no server can be started, with
    /// what to do; else as `connect`.
    #[staticmethod]
    #[pyo3(signature = (name, memory=None, **options))]
    fn local<'py>(
        name: &Bound<'py, PyAny>,
        memory: Option<&Bound<'py, PyAny>>,
        options: Option<&Bound<'py, PyDict>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        connect_locally(name, memory, options)
    }

    /// Writes a value under a key, unless something newer is known.
    ///
    /// key: a str, at most 64 KiB in UTF-8. value: any picklable object.
    /// timestamp: 0 to 2**63-1, higher is newer, in any unit; None takes
    /// the cache's own clock, microseconds since 1970. ttl: seconds that
    /// the value lives, above 0 and at most 3153600000 (100 years), rounded
    /// up to milliseconds, or a timedelta, or math.inf for ever; None for
    /// the cache's default_ttl. From its end on it is a miss on every node.
    /// write_quorum: see the class; None for its own.
    ///
    /// Returns True if this is now the newest write known (also if the very
    /// same was in place), False if a newer one is known, and then nothing
    /// changed. At equal timestamps a remove wins, then the put that ends
    /// later, so that what has expired refuses none; between two that end
    /// together the same one wins everywhere. The very same value put again
    /// has its new ttl, or none.
    ///
    /// Raises SerializationError, ValueTooLargeError, KeyTooLargeError,
    /// NoLiveNodeError, MemoryError, ValueError, TypeError or
    /// OverflowError, and nothing was written; QuorumError when fewer
    /// owners have the write than asked for.
    ///
    /// >>> cache.put("user:1", {"name": "Ada"}, timestamp=1)
    /// True
    #[pyo3(signature = (key, value, timestamp=None, *, ttl=None, write_quorum=None))]
    fn put(
        &self,
        py: Python<'_>,
        key: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
        timestamp: Option<&Bound<'_, PyAny>>,
        ttl: Option<&Bound<'_, PyAny>>,
        write_quorum: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<bool> {
        let quorum = self.quorum("write_quorum", write_quorum)?;
        let (cache, by) = (self.handle()?, By { quorum, via: None });
        if cache.engine.counters().is_timed(Call::Put) {
            let run = || put(py, cache, by, (key, value), timestamp, ttl);
            return cache.engine.counters().timed(Call::Put, run);
        }
        put(py, cache, by, (key, value), timestamp, ttl)
    }

    /// Has the value of a key live for another time, from now on; its value
    /// and its timestamp stay as they are.
    ///
    /// ttl: seconds, as in `put`; math.inf for ever; None for the cache's
    /// default_ttl, or for ever if it has none.
    ///
    /// Returns True if the key was found and has this ttl now, shorter or
    /// longer than before, and False for a miss: what has expired does not
    /// come back. It counts as a use.
    ///
    /// Raises as `get` and `put` do, ValueError or TypeError for a bad ttl,
    /// and then nothing changed.
    ///
    /// >>> cache.put("session:1", "Ada", timestamp=1, ttl=60)
    /// True
    /// >>> cache.touch("session:1", 3600)
    /// True
    /// >>> cache.touch("nobody", 3600)
    /// False
    #[pyo3(signature = (key, ttl))]
    fn touch(&self, py: Python<'_>, key: &Bound<'_, PyAny>, ttl: Option<&Bound<'_, PyAny>>) -> PyResult<bool> {
        let (key, ttl) = (convert::key(key)?, convert::ttl(ttl)?);
        let store = self.engine()?.store();
        py.detach(|| store.touch(key, ttl)).map_err(raise)
    }

    /// How many seconds the value of a key goes on living: a float, None if
    /// it does for ever, or -1.0 for a miss, which what has expired is. It
    /// does not count as a use.
    ///
    /// Raises as `get` does. The cache stays as it was.
    ///
    /// >>> cache.put("session:2", "Ada", timestamp=1, ttl=60)
    /// True
    /// >>> 0 < cache.ttl("session:2") <= 60
    /// True
    /// >>> cache.ttl("nobody")
    /// -1.0
    fn ttl(&self, py: Python<'_>, key: &Bound<'_, PyAny>) -> PyResult<Option<f64>> {
        let key = convert::key(key)?;
        let store = self.engine()?.store();
        let left = py.detach(|| store.time_left(key)).map_err(raise)?;
        Ok(seconds_left(left))
    }

    /// Returns `(value, timestamp)` of the newest write known of a key, or
    /// `(default, -1)` for a miss. A use: the entry becomes its node's most
    /// recently used.
    ///
    /// read_quorum: so many owners are asked, and the newest answer counts;
    /// None for the cache's own.
    ///
    /// Raises SerializationError when the value cannot be unpickled,
    /// QuorumError when fewer owners answered than asked for, TypeError,
    /// ValueError or KeyTooLargeError for a bad key. The cache stays as it
    /// was.
    ///
    /// >>> cache.get("user:1")
    /// ({'name': 'Ada'}, 1)
    /// >>> cache.get("nobody")
    /// (None, -1)
    #[pyo3(signature = (key, default=None, *, read_quorum=None))]
    fn get<'py>(
        &self,
        py: Python<'py>,
        key: &Bound<'py, PyAny>,
        default: Option<&Bound<'py, PyAny>>,
        read_quorum: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyTuple>> {
        let quorum = self.quorum("read_quorum", read_quorum)?;
        let (engine, key) = (self.engine()?, convert::key(key)?);
        let read = || match self.read_here(py, engine, key, default, quorum)? {
            Some(found) => Ok(found),
            None => self.read_waiting(py, engine.store(), key, default, quorum),
        };
        if engine.counters().is_timed(Call::Get) { engine.counters().timed(Call::Get, read) } else { read() }
    }

    /// What `get` returns if it is known in this process, and None if
    /// servers are to be asked.
    fn _get_here<'py>(
        &self,
        py: Python<'py>,
        key: &Bound<'py, PyAny>,
        default: Option<&Bound<'py, PyAny>>,
        read_quorum: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Option<Bound<'py, PyTuple>>> {
        let quorum = self.quorum("read_quorum", read_quorum)?;
        let (engine, key) = (self.engine()?, convert::key(key)?);
        let read = || self.read_here(py, engine, key, default, quorum);
        match engine {
            Engine::Nodes(cluster) if cluster.counters().is_timed(Call::Get) => {
                cluster.counters().timed(Call::Get, read)
            }
            _ => read(),
        }
    }

    /// Removes a key if its timestamp is not newer than this one, and
    /// remembers it: an older put that arrives late stays refused for as
    /// long as memory allows.
    ///
    /// timestamp: as in `put`. None removes what is there, whatever its
    /// timestamp is: the remove has the clock's, or that of the entry if it
    /// is of another unit (a version number, say), so that the next version
    /// is not shut out.
    ///
    /// Returns True if it removed a value, False if there was none or a
    /// newer write is known.
    ///
    /// Raises as `put` does.
    ///
    /// >>> cache.remove("user:1", timestamp=2)
    /// True
    #[pyo3(signature = (key, timestamp=None, *, write_quorum=None))]
    fn remove(
        &self,
        py: Python<'_>,
        key: &Bound<'_, PyAny>,
        timestamp: Option<&Bound<'_, PyAny>>,
        write_quorum: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<bool> {
        let quorum = self.quorum("write_quorum", write_quorum)?;
        let (cache, by) = (self.handle()?, By { quorum, via: None });
        if cache.engine.counters().is_timed(Call::Remove) {
            return cache.engine.counters().timed(Call::Remove, || remove(py, cache, by, key, timestamp));
        }
        remove(py, cache, by, key, timestamp)
    }

    /// Writes a value if the key is still as it was read: compare-and-swap.
    ///
    /// expected: the timestamp that `get` returned with the value, or -1 for
    /// a miss: then it writes where there is none. value, ttl, write_quorum:
    /// as in `put`. The write has the clock's timestamp, or expected + 1 if
    /// that is a number of the user's own.
    ///
    /// Returns True if it wrote, False if something newer is there, and
    /// nothing changed. The first owner of the key decides, in one step:
    /// of many who expect the same one is told True, unless owners are cut
    /// off from each other. Two puts that were given one timestamp are not
    /// told apart. It is False, too, if a `clear()` took what was read.
    ///
    /// Raises as `put` does.
    ///
    /// >>> value, timestamp = cache.get("visits", 0)
    /// >>> cache.compare_and_put("visits", value + 1, timestamp)
    /// True
    /// >>> cache.compare_and_put("visits", value + 1, timestamp)
    /// False
    #[pyo3(signature = (key, value, expected, *, ttl=None, write_quorum=None))]
    fn compare_and_put(
        &self,
        py: Python<'_>,
        key: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
        expected: &Bound<'_, PyAny>,
        ttl: Option<&Bound<'_, PyAny>>,
        write_quorum: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<bool> {
        let quorum = self.quorum("write_quorum", write_quorum)?;
        compared::compare_and_put(py, self.handle()?, quorum, (key, value), expected, ttl)
    }

    /// Removes a key if it is still as it was read.
    ///
    /// expected: the timestamp that `get` returned with the value. After a
    /// miss, -1: if there is still no value, the remove is remembered.
    ///
    /// Returns True if it removed the value: of many who expect the same one
    /// is told so, as by `compare_and_put`. Raises as `put` does.
    #[pyo3(signature = (key, expected, *, write_quorum=None))]
    fn compare_and_remove(
        &self,
        py: Python<'_>,
        key: &Bound<'_, PyAny>,
        expected: &Bound<'_, PyAny>,
        write_quorum: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<bool> {
        let quorum = self.quorum("write_quorum", write_quorum)?;
        compared::compare_and_remove(py, self.handle()?, quorum, key, expected)
    }

    /// Whether this holder may compute the value of a key that other
    /// processes miss too, for so many milliseconds; 0 gives it back. And
    /// what `ttl` says of the key.
    fn _lease_fill(
        &self,
        py: Python<'_>,
        key: &Bound<'_, PyAny>,
        holder: u64,
        ms: u64,
    ) -> PyResult<(bool, Option<f64>)> {
        let (engine, key) = (self.engine()?, convert::key(key)?);
        let lease = || match engine {
            Engine::Nodes(cluster) => cluster.time_left(key).map(|left| (true, left)),
            Engine::Servers(servers) => finish(servers.fleet().lease_fill(key, holder, ms)),
        };
        py.detach(lease).map(|(may, left)| (may, seconds_left(left))).map_err(raise)
    }

    /// Has this cache reach none of its servers, or all again. Whether it
    /// was cut off before; None if it has no servers.
    fn _cut_off(&self, py: Python<'_>, is_cut_off: bool) -> PyResult<Option<bool>> {
        let Engine::Servers(servers) = self.engine()? else { return Ok(None) };
        Ok(Some(py.detach(|| finish(servers.fleet().cut_off(is_cut_off)))))
    }

    /// Writes a value with tags: their names, and the timestamps of their
    /// entries, which a clear of them replaces.
    fn _put_tagged(
        &self,
        py: Python<'_>,
        key: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
        timestamp: &Bound<'_, PyAny>,
        ttl: Option<&Bound<'_, PyAny>>,
        tags: Vec<(String, u64)>,
    ) -> PyResult<bool> {
        put_tagged(py, self.handle()?, (key, value), timestamp, ttl, &tags)
    }

    /// Counts what became of a value that was missed: the name of a counter.
    fn _count(&self, key: &Bound<'_, PyAny>, name: &str) -> PyResult<()> {
        let (store, key) = (self.engine()?.store(), convert::key(key)?);
        store.counters().count(store.first_owner(key), |of| match name {
            "computed" => &of.computed,
            "compute_waits" => &of.compute_waits,
            "stale_answers" => &of.stale_answers,
            "refreshes" => &of.refreshes,
            _ => &of.fills_lost,
        });
        Ok(())
    }

    /// True if `get` would find the key. It does not count as a use.
    fn __contains__(&self, py: Python<'_>, key: &Bound<'_, PyAny>) -> PyResult<bool> {
        let (engine, key) = (self.engine()?, convert::key(key)?);
        let mut tagged = None;
        let look = &mut |_: Read, lent: BorrowedValue<'_>| tagged = lent.tagged();
        let known = match engine {
            Engine::Nodes(cluster) => match cluster.read(key, false, None, Wait::Never, look) {
                Answer::Busy => None,
                answer => Some(answer.found()),
            },
            Engine::Servers(servers) => servers.read_near(key, false, false, look),
        };
        let store = engine.store();
        let found = match known {
            Some(found) => found,
            None => py.detach(|| store.read(key, false, None, look)),
        };
        Ok(match (found.map_err(raise)?, tagged) {
            (Some(seen), Some(value)) => py.detach(|| store.keep_current(key, seen, value.value())),
            (found, _) => found.is_some(),
        })
    }

    /// True, also when it is empty or closed: a cache is a service, and not what it holds. See `len` and `closed`.
    const fn __bool__(&self) -> bool {
        true
    }

    /// How many distinct live keys there are: those that `get` would find.
    ///
    /// It takes about a microsecond for each partition (see `partitions`) while the owners of a partition have the same entries,
    /// however many these are. Of a partition whose owners differ, as those of a full cache do because each evicts by itself,
    /// every key is looked at: tens of milliseconds for 100,000 keys, with the GIL released.
    ///
    /// Raises ClosedError.
    fn __len__(&self, py: Python<'_>) -> PyResult<usize> {
        super::keys::len(py, self.engine()?.store())
    }

    /// Iterates over the live keys, in no order, some partitions at a time. A key that is live from the beginning to the end is
    /// there once, also while nodes come and go; one that is written, removed, evicted or ends meanwhile may be there or not.
    /// When the cache is closed meanwhile, the iteration raises ClosedError.
    fn __iter__(slf: Bound<'_, Self>) -> PyResult<KeyIterator> {
        KeyIterator::of(slf)
    }

    /// Takes a node down: it crashes and its memory is lost or, with
    /// lose_memory=False, is cut off and keeps it. The next live nodes on
    /// the ring stand in. Raises ValueError if there is no such node.
    #[pyo3(signature = (node, lose_memory=Given(None)))]
    #[pyo3(text_signature = "($self, node, lose_memory=True)")]
    fn fail_node(&self, py: Python<'_>, node: &Bound<'_, PyAny>, lose_memory: Given<'_>) -> PyResult<()> {
        let node = convert::node(self.cluster()?, node)?;
        let lose_memory = lose_memory.0.map_or(Ok(true), |given| convert::truth("lose_memory", &given))?;
        self.detached(py, |cluster| cluster.fail_node(node, lose_memory))?.map_err(raise)
    }

    /// Brings a node back. When it returns, the node has pulled what it
    /// missed from every node it can reach. Raises ValueError if there is
    /// no such node.
    fn recover_node(&self, py: Python<'_>, node: &Bound<'_, PyAny>) -> PyResult<()> {
        let cluster = self.cluster()?;
        let node = convert::node(cluster, node)?;
        let (done, raised) = heard(py, |go_on| cluster.recover_node_while(node, go_on));
        done.map_err(raise)?;
        let note = || format!("node {node} is back, and pulls the rest with the next rounds of gossip");
        raised.map_or(Ok(()), |raised| Err(noted(py, raised, note())))
    }

    /// Adds a node and returns its number, the lowest that is free.
    /// capacity: its bytes, as node_capacity; None for the cache's own.
    /// When it returns, the node has pulled its share. Raises ValueError
    /// above 100 nodes. Ctrl-C ends the wait: the node is there, and gossip
    /// has it pull the rest; a note says so.
    ///
    /// On servers it takes a URL, and is `add_server`.
    #[pyo3(signature = (capacity=None))]
    fn add_node(&self, py: Python<'_>, capacity: Option<&Bound<'_, PyAny>>) -> PyResult<NodeId> {
        if let (Engine::Servers(_), Some(url)) = (self.engine()?, capacity) {
            let url = url.cast::<PyString>().map_err(|_| convert::wrong_type("url", "str", url))?;
            return self.add_server(py, url.to_str()?);
        }
        let capacity = capacity.map(|capacity| convert::size("capacity", capacity)).transpose()?;
        let cluster = self.cluster()?;
        let (done, raised) = heard(py, |go_on| cluster.add_node_while(capacity, go_on));
        let node = done.map_err(raise)?;
        let note = || format!("node {node} was added, and pulls the rest with the next rounds of gossip");
        raised.map_or(Ok(node), |raised| Err(noted(py, raised, note())))
    }

    /// Takes a node out for good. A live one hands over first what the
    /// others lack. Raises ValueError if there is no such node or it is the
    /// last. On servers it is `remove_server`.
    fn remove_node(&self, py: Python<'_>, node: &Bound<'_, PyAny>) -> PyResult<()> {
        if let Engine::Servers(_) = self.engine()? {
            return self.remove_server(py, node);
        }
        let cluster = self.cluster()?;
        let node = convert::node(cluster, node)?;
        let (done, raised) = heard(py, |go_on| cluster.remove_node_while(node, go_on));
        let note = match done.map_err(raise)? {
            true => format!("node {node} was removed"),
            false => {
                format!("node {node} owns nothing any more and still has to hand over; remove_node({node}) goes on")
            }
        };
        raised.map_or(Ok(()), |raised| Err(noted(py, raised, note)))
    }

    /// Cuts the nodes of one side from those of the other, as a broken
    /// network would; callers reach both. Raises ValueError for a node that
    /// is not there or on both sides.
    fn cut(&self, py: Python<'_>, side_a: &Bound<'_, PyAny>, side_b: &Bound<'_, PyAny>) -> PyResult<()> {
        let side = |argument, nodes: &Bound<'_, PyAny>| {
            convert::check_iterable(argument, "an iterable of int", nodes)?;
            nodes.iterate()?.map(|node| convert::node(self.cluster()?, &node?)).collect::<PyResult<Vec<_>>>()
        };
        let (a, b) = (side("side_a", side_a)?, side("side_b", side_b)?);
        self.detached(py, |cluster| cluster.cut(&a, &b))?.map_err(raise)
    }

    /// Undoes every cut. What the sides missed of each other travels with
    /// the next rounds of gossip.
    fn heal(&self, py: Python<'_>) -> PyResult<()> {
        self.detached(py, Cluster::heal)?.map_err(raise)
    }

    /// The live nodes that own a key, in the order in which they are asked.
    fn owners(&self, key: &Bound<'_, PyAny>) -> PyResult<Vec<usize>> {
        let owners = self.cluster()?.owners(convert::key(key)?).map_err(raise)?;
        Ok(owners.into_iter().map(usize::from).collect())
    }

    /// Each node as it is now. On servers it is `servers`.
    fn nodes<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyList>> {
        if let Engine::Servers(_) = self.engine()? {
            return PyList::new(py, self.servers()?);
        }
        let nodes = self.detached(py, |cluster| cluster.check_open().map(|()| cluster.nodes()))?.map_err(raise)?;
        PyList::new(py, nodes.into_iter().map(|(member, stats)| NodeStatus::new(member, stats)))
    }

    /// Each server of a cache on servers, as this process knows it.
    ///
    /// Raises CacheError for a cache of nodes in this process, ClosedError.
    fn servers(&self) -> PyResult<Vec<ServerStatus>> {
        Ok(self.on_servers()?.status().into_iter().map(ServerStatus::from).collect())
    }

    /// Has a server join. Its share of the keys is handed to it in the
    /// background, or by `sync`; until then reads ask those who have them.
    /// Returns its number.
    ///
    /// url: as for `connect`. All processes hear of it within two seconds;
    /// they log in there as at the first server that they were given.
    ///
    /// Raises ValueError for a bad URL or above 100 servers, NoLiveNodeError
    /// when it cannot be reached or is of no use, QuorumError when too few
    /// servers could be told (it may happen yet), CacheError for a cache of
    /// nodes in this process, ClosedError.
    fn add_server(&self, py: Python<'_>, url: &str) -> PyResult<NodeId> {
        let servers = self.on_servers()?;
        py.detach(|| servers.add(url)).map_err(raise)
    }

    /// Has a server leave, also one that is gone. What it has is handed over
    /// in the background, or by `sync`.
    ///
    /// server: its number in `servers()`.
    ///
    /// Raises ValueError if there is no such server or it is the last, else
    /// as `add_server`.
    fn remove_server(&self, py: Python<'_>, server: &Bound<'_, PyAny>) -> PyResult<()> {
        let server = convert::whole("server", server, 0..=255, "the number of a server")? as NodeId;
        let servers = self.on_servers()?;
        py.detach(|| servers.remove(server)).map_err(raise)
    }

    /// One node, to talk to as if connected to it. Raises ValueError if
    /// there is no such node.
    fn node(slf: Bound<'_, Self>, node: &Bound<'_, PyAny>) -> PyResult<NodeHandle> {
        let cluster = slf.get().cluster()?;
        cluster.check_open().map_err(raise)?;
        let id = cluster.view().find(convert::node(cluster, node)?).map_err(raise)?.peer.node;
        Ok(NodeHandle { cache: slf.unbind(), id })
    }

    /// One round of gossip now: every live node compares notes with one
    /// other.
    fn gossip(&self, py: Python<'_>) -> PyResult<SyncReport> {
        self.detached(py, |cluster| cluster.check_open().map(|()| cluster.gossip()))?
            .map(SyncReport::from)
            .map_err(raise)
    }

    /// Rounds of gossip until all live owners have seen the same. Returns
    /// what it took. Ctrl-C ends it between two messages; what was pulled
    /// until then stays.
    fn sync(&self, py: Python<'_>) -> PyResult<SyncReport> {
        let store = self.engine()?.store();
        interruptible(py, |go_on| store.sync(go_on))?.map(SyncReport::from).map_err(raise)
    }

    /// How well the cache keeps its promises now: copies that are really
    /// there, markers that must be kept, writes that not every owner has
    /// seen; on servers, writes that one missed. It costs what `len` does.
    /// The GIL is released.
    fn gauges(&self, py: Python<'_>) -> PyResult<Gauges> {
        let engine = self.engine()?.observed();
        counted(py, &*engine).map(Gauges::from)
    }

    /// What the cache has done since it was made, and what it holds now:
    /// hits, misses by reason, writes, evictions, bytes by kind, gossip,
    /// latencies; in all and for each node. Print it to see tables. To
    /// count copies costs what `len` does. The GIL is released.
    ///
    /// >>> cache.get("nobody")
    /// (None, -1)
    /// >>> cache.stats().misses_by_reason["never_seen"] > 0
    /// True
    fn stats(&self, py: Python<'_>) -> PyResult<Stats> {
        let engine = self.engine()?.observed();
        let gauges = counted(py, &*engine)?;
        Stats::new(py, &py.detach(|| engine.statistics()), &gauges, self.codec.stats())
    }

    /// Why a key is found or not: what each of its owners knows of it, what
    /// a `get` would answer now, and for which reason. Nothing changes, and
    /// it does not count as a use. Print it to see a table.
    ///
    /// Raises TypeError, ValueError or KeyTooLargeError for a bad key.
    ///
    /// >>> cache.explain("nobody").reason
    /// 'never_seen'
    fn explain(&self, py: Python<'_>, key: &Bound<'_, PyAny>) -> PyResult<Explanation> {
        let bytes = convert::key(key)?;
        let key = String::from_utf8_lossy(bytes.bytes());
        let engine = self.engine()?.observed();
        Explanation::new(py, &key, py.detach(|| engine.explain(bytes)).map_err(raise)?)
    }

    /// Everything that is counted, as OpenMetrics text for Prometheus:
    /// names begin with `dcc_`, units are seconds and bytes. Keys, copies
    /// and unseen writes, which can take a look at every key (see `len`),
    /// are counted at most once a second and at most 5 % of the time; in
    /// between they are those of before, and dcc_counted_ago_seconds says
    /// how old they are. On servers some thousand keys are looked at, and
    /// the rest is guessed within a few percent. The GIL is released.
    ///
    /// Raises ClosedError.
    ///
    /// >>> "dcc_hits_total" in cache.metrics()
    /// True
    fn metrics<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyString>> {
        monitor::text(py, &*self.engine()?.observed(), &self.codec)
    }

    /// Serves the dashboard at `/`, `/metrics` for Prometheus, `/healthz`,
    /// `/api/stats.json`, `/api/ring.json` and `/api/explain.json?key=..`,
    /// from a thread of its own that never needs the GIL. Nothing can be
    /// changed there. It ends with `Server.close`, and with the cache, also
    /// when the cache is dropped.
    ///
    /// host: a name or an address of this machine; anything but a loopback
    /// address is refused without allow_remote. port: 0 to 65535; 0 takes
    /// one that is free, see `Server.port`; a range takes its first that is
    /// free, so that each of several processes has one:
    /// `serve(port=range(9100, 9120))`. A forked child may serve its own.
    /// allow_remote: other machines may read everything, keys included, and
    /// any Host header is answered to; False answers only to the machine's
    /// own names.
    ///
    /// Returns the server. Raises ValueError for a host that other machines
    /// can reach, OSError when the port is taken or the host is none,
    /// ClosedError, TypeError: nothing was started.
    ///
    /// >>> with cache.serve() as server:
    /// ...     server.url
    /// 'http://127.0.0.1:...'
    #[pyo3(signature = (host=None, port=None, *, allow_remote=Given(None)))]
    #[pyo3(text_signature = "($self, host=\"127.0.0.1\", port=0, *, allow_remote=False)")]
    fn serve(
        &self,
        py: Python<'_>,
        host: Option<&Bound<'_, PyAny>>,
        port: Option<&Bound<'_, PyAny>>,
        allow_remote: Given<'_>,
    ) -> PyResult<ServerHandle> {
        let allow_remote = allow_remote.0.map_or(Ok(false), |given| convert::truth("allow_remote", &given))?;
        ServerHandle::start(py, (&self.engine()?.observed(), &self.codec), host, port, allow_remote)
    }

    /// Predicts the hit rate at 0.25, 0.5, 1, 2 and 4 times the present
    /// capacity, from a bounded sample of the reads and writes since the
    /// cache was made. Print it to see a table. To count keys costs what
    /// `len` does. The GIL is released.
    ///
    /// >>> [size.times for size in cache.advise().sizes]
    /// [0.25, 0.5, 1.0, 2.0, 4.0]
    fn advise(&self, py: Python<'_>) -> PyResult<Advice> {
        Advice::new(py, self.interruptible(py, |cluster, go_on| cluster.advise_while(go_on))?)
    }

    /// Has `callback(event)` called when something happens: a node failed,
    /// recovered, joined or left, a sync finished, entries were evicted
    /// (told in batches, four times a second at most), a value was too
    /// large; on servers, within about a second: one is down or up, cold
    /// (it lost its memory) or filled, behind (it missed writes) or caught
    /// up, the ring changed. See `Event`.
    ///
    /// It is called from a thread of its own, one event after the other,
    /// without any lock: it may call the cache. Events that wait for slow
    /// callbacks are kept up to 1,024 in number; later ones are dropped,
    /// and the next that is kept says how many. What a callback raises is
    /// logged with its traceback, and changes nothing.
    ///
    /// details by kind: node_failed `memory_lost`; node_recovered and
    /// node_joined `items` (pulled); sync_finished `items`, `converged`;
    /// evicted `entries`, `bytes`; value_too_large `key`, `bytes`,
    /// `bytes_max`; all of servers `address`, and server_down `trouble`:
    /// why, and what to do; ring_changed `servers`, `moving`: whether keys
    /// are still being handed over.
    ///
    /// Returns the callback, so that it can be used as a decorator. Raises
    /// TypeError for what cannot be called, ClosedError, or OSError when
    /// there can be no more threads; then nothing is called.
    ///
    /// >>> heard = []
    /// >>> cache.on_event(heard.append) is not None
    /// True
    fn on_event(&self, callback: Bound<'_, PyAny>) -> PyResult<Py<PyAny>> {
        if !callback.is_callable() {
            return Err(convert::wrong_type("callback", "something that can be called", &callback));
        }
        let engine = self.engine()?;
        engine.store().check_open().map_err(raise)?;
        self.living()?.listeners.add(callback.py(), engine, callback.clone().unbind())?;
        Ok(callback.unbind())
    }

    /// Has a callback of `on_event` not called any more. Returns False if
    /// it was none.
    fn off_event(&self, callback: &Bound<'_, PyAny>) -> PyResult<bool> {
        self.living()?.listeners.remove(callback)
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        self.format.traverse(&visit)?;
        visit.call(&self.miss)?;
        self.living.as_ref().map_or(Ok(()), |living| living.listeners.traverse(&visit))
    }

    fn __clear__(&self) {
        if let Some(living) = &self.living {
            living.listeners.clear();
        }
    }

    /// What became of values on their way to the nodes and back, since the
    /// cache was made: how many became smaller, how far it is with a
    /// dictionary, how many could not be unpacked or were not signed as
    /// they should be. It may be asked at any time, also once the cache is
    /// closed.
    ///
    /// >>> cache.value_stats().corrupt
    /// 0
    fn value_stats(&self) -> PyResult<ValueStats> {
        self.engine()?;
        Ok(self.codec.stats().into())
    }

    /// Writes what the live nodes know to a file, from which `restore` or
    /// `Cache.load` make a warm cache: every key at its newest version,
    /// removed keys too, in the order of their use. The file is there as a
    /// whole or not at all, also when the process is killed; other threads
    /// go on.
    ///
    /// On servers it is what all that answer know, in no order.
    ///
    /// path: a str, bytes or os.PathLike; a file there is replaced, and
    /// keeps its permissions and, where the system allows it, its owner and
    /// group. Only its owner may read a new one. It holds pickles: load
    /// only files that you trust.
    ///
    /// Returns a SaveReport. Raises OSError (FileNotFoundError,
    /// PermissionError, ..), ClosedError, TypeError or ValueError for a bad
    /// path, CacheError when servers that do not answer may have what no
    /// other has: no file was written, and one that was there is as it was.
    /// If the disk fails after the file was put in its place, the OSError
    /// says so in a note. A folder that cannot be synced at all is no error;
    /// a warning is logged.
    ///
    /// >>> import os, tempfile
    /// >>> path = os.path.join(tempfile.mkdtemp(), "cache.snapshot")
    /// >>> cache.save(path).entries
    /// 1
    /// >>> with Cache.load(path, nodes=7) as another:
    /// ...     another.get("user:1")
    /// ({'name': 'Ada'}, 1)
    fn save(&self, py: Python<'_>, path: &Bound<'_, PyAny>) -> PyResult<SaveReport> {
        super::snapshot::save(py, self.engine()?, path)
    }

    /// Writes everything in a snapshot into this cache, each entry and
    /// remove with the timestamp it had: what is newer here stays. Like any
    /// other write it evicts what was used least recently when a node is
    /// full; what is restored counts as used more recently than what was
    /// here.
    ///
    /// path: a str, bytes or os.PathLike, of a file that `save` wrote and
    /// that you trust: it holds pickles.
    ///
    /// Returns a RestoreReport. A TimestampWarning tells of what is ahead
    /// of this machine's clock; if it is an error, all is restored. Raises
    /// SnapshotError for a file that is none, is damaged, cut short or of
    /// another format, OSError, ClosedError, TypeError or ValueError:
    /// nothing was written. The whole file is verified before the first
    /// entry is written; what ends it after that (Ctrl-C, close) says in
    /// its message or in a note how much was.
    fn restore(&self, py: Python<'_>, path: &Bound<'_, PyAny>) -> PyResult<RestoreReport> {
        let (report, told) = super::snapshot::restore(py, self.engine()?, &self.codec, path)?;
        if let Some(living) = &self.living {
            *living.restored.lock() = Some(report.clone());
        }
        told.map(|()| report)
    }

    /// What the last restore into this cache did, or None: also that of
    /// `Cache.load`.
    #[getter]
    fn restored(&self) -> Option<RestoreReport> {
        self.engine().ok()?;
        self.living.as_ref().and_then(|living| living.restored.lock().clone())
    }

    /// A cache as it was saved: made with the arguments of the saved one,
    /// and restored.
    ///
    /// path: as for `restore`. overrides: arguments of Cache, by keyword,
    /// that take the place of the saved ones. With fewer nodes than the
    /// saved replicas, or fewer replicas than a saved quorum, these become
    /// as many as there are.
    ///
    /// Returns the cache; its `restored` says what was applied. Raises as
    /// Cache and `restore` do.
    #[classmethod]
    #[pyo3(signature = (path, **overrides))]
    fn load<'py>(
        class: &Bound<'py, PyType>,
        path: &Bound<'py, PyAny>,
        overrides: Option<&Bound<'py, PyDict>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        super::snapshot::load(class, path, overrides)
    }

    /// Ends it: gossip stops, the memory of the nodes is given back, and
    /// later calls raise ClosedError. A second time does nothing.
    fn close(&self, py: Python<'_>) {
        // In a forked child nothing is begun for it, and where a fork could not bring it there is nothing to end.
        if let (Some(engine), Some(living)) = (&self.engine, &self.living)
            && !living.is_lost()
        {
            py.detach(|| engine.store().close());
            living.listeners.end();
        }
    }

    /// True once it is closed. In a forked child also until it is used for
    /// the first time: any call opens the child's own copy of what was
    /// there. It never raises.
    #[getter]
    fn closed(&self) -> bool {
        let is_here = self.generation.load(Ordering::Relaxed) == process::generation();
        self.engine.as_ref().is_none_or(|engine| !is_here || engine.store().is_closed())
    }

    /// Copies of each entry.
    #[getter]
    fn replicas(&self) -> PyResult<u8> {
        Ok(self.engine()?.store().replicas())
    }

    /// Slices of the hash space: the unit of placement.
    #[getter]
    fn partitions(&self) -> PyResult<u16> {
        Ok(self.cluster()?.view().partitions())
    }

    fn __enter__(slf: Bound<'_, Self>) -> PyResult<Bound<'_, Self>> {
        slf.get().engine()?.store().check_open().map_err(raise)?;
        Ok(slf)
    }

    #[pyo3(signature = (kind, error, traceback, /))]
    fn __exit__(
        &self,
        py: Python<'_>,
        kind: &Bound<'_, PyAny>,
        error: &Bound<'_, PyAny>,
        traceback: &Bound<'_, PyAny>,
    ) {
        let _ = (kind, error, traceback);
        self.close(py);
    }

    fn __repr__(&self) -> String {
        let (Some(engine), Some(living)) = (&self.engine, &self.living) else { return "<Cache>".to_owned() };
        if living.is_lost() {
            return "<Cache of another process>".to_owned();
        }
        let (members, live, what) = match engine {
            Engine::Nodes(cluster) => {
                let view = cluster.view();
                (view.members().count(), view.live().len(), "node")
            }
            Engine::Servers(servers) => {
                let all = servers.status();
                (all.len(), all.iter().filter(|server| server.is_up()).count(), "server")
            }
        };
        let down = if live < members { format!(", {} down", members - live) } else { String::new() };
        let is_here = self.generation.load(Ordering::Relaxed) == process::generation();
        let closed = match (engine.store().is_closed(), is_here) {
            (true, _) => ", closed",
            (false, true) => "",
            (false, false) => ", not used since the fork",
        };
        let counted = |count: usize, what: &str| format!("{count} {what}{}", if count == 1 { "" } else { "s" });
        let (nodes, replicas) = (counted(members, what), counted(usize::from(engine.store().replicas()), "replica"));
        format!("<Cache: {nodes}, {replicas}{down}{closed}>")
    }

    fn __reduce__(&self) -> PyResult<()> {
        let why = "a Cache cannot be pickled: it lives in this process; pickle its contents, or make a new one there";
        Err(PyTypeError::new_err(why))
    }

    /// Writes many: see `put`. items: a mapping of keys to values, or pairs
    /// (key, value), or triples (key, value, timestamp). A mapping of more
    /// than 20,000 keys is read while it is written, and is not to change
    /// its keys meanwhile. timestamp: for every item without its own; None
    /// takes the cache's clock for each. ttl: for every item.
    ///
    /// Returns the keys that were refused because something newer is known:
    /// an empty list when all are the newest.
    ///
    /// Raises as `put`, or what the iterable raises; Ctrl-C is heard. Those
    /// before the item that it stopped at are written: the error says how
    /// many, which item that was, and what became of the rest, in its text
    /// and in a note. A TimestampWarning that is an error ends the call
    /// once all that was taken is written.
    ///
    /// What the iterable or a value raises, and KeyboardInterrupt, stay the
    /// objects that they are, with their `errno`, `filename`, `name` or
    /// key. Their text goes on if it is their only argument, a str, or if
    /// they have none; an OSError with an errno has it in `strerror`, an
    /// ImportError and a SyntaxError in `msg`, a UnicodeError in `reason`.
    /// Only the note says it for other arguments, as those of
    /// `ValueError("a", 2)`, for SystemExit, ExceptionGroup and
    /// `KeyError()`, and for a class with a `__str__` of its own, or with
    /// an `__init__` or `__new__` and no `__reduce__`. An error that is
    /// raised again tells of the later call alone.
    #[pyo3(signature = (items, timestamp=None, *, ttl=None, write_quorum=None))]
    fn put_many<'py>(
        &self,
        py: Python<'py>,
        items: &Bound<'py, PyAny>,
        timestamp: Option<&Bound<'py, PyAny>>,
        ttl: Option<&Bound<'py, PyAny>>,
        write_quorum: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyList>> {
        let (quorum, ttl) = (self.quorum("write_quorum", write_quorum)?, convert::ttl(ttl)?);
        convert::check_iterable("items", "a mapping or an iterable of (key, value)", items)?;
        put_many(py, self.handle()?, items, timestamp, ttl, quorum)
    }

    /// Reads many: a dict of those found, key to `(value, timestamp)`. See
    /// `get`.
    ///
    /// on_error: what becomes of a value that cannot be read, for which
    /// `get` raises SerializationError. "raise" ends the call with that
    /// error; "skip" leaves the key out, as one that is not found; "return"
    /// has the error in the place of the value, `(error, timestamp)`.
    ///
    /// Raises as `get`, ValueError or TypeError for a bad on_error; the
    /// error says which key it stopped at, as in `put_many`, and those
    /// before it were read and used.
    #[pyo3(signature = (keys, *, on_error=None, read_quorum=None))]
    #[pyo3(text_signature = "($self, keys, *, on_error=\"raise\", read_quorum=None)")]
    fn get_many<'py>(
        &self,
        py: Python<'py>,
        keys: &Bound<'py, PyAny>,
        on_error: Option<&Bound<'py, PyAny>>,
        read_quorum: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyDict>> {
        let (quorum, on_error) = (self.quorum("read_quorum", read_quorum)?, OnError::new(on_error)?);
        get_many(py, self.handle()?, keys, on_error, quorum)
    }

    /// Removes many: see `remove`. Returns how many values were removed.
    /// Raises as `remove`; the error says which key it stopped at, as in
    /// `put_many`, and those before it are removed.
    #[pyo3(signature = (keys, timestamp=None, *, write_quorum=None))]
    fn remove_many(
        &self,
        py: Python<'_>,
        keys: &Bound<'_, PyAny>,
        timestamp: Option<&Bound<'_, PyAny>>,
        write_quorum: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<usize> {
        let quorum = self.quorum("write_quorum", write_quorum)?;
        remove_many(py, self.engine()?, keys, timestamp, quorum)
    }

    /// Forgets everything that was written until now, at once, however much
    /// it is. From then on the cache is as if it were new: a `put` counts,
    /// whatever its timestamp. Only one by the clock that was decided
    /// before (`now`) is late, and loses.
    ///
    /// With a timestamp it removes every key that is not newer, one by one,
    /// and remembers it, as `remove` does. Then it returns how many values
    /// were removed; what ends it early (Ctrl-C, close, too few owners)
    /// says so, as in `put_many`.
    ///
    /// Raises as `remove` does.
    #[pyo3(signature = (timestamp=None))]
    fn clear(&self, py: Python<'_>, timestamp: Option<&Bound<'_, PyAny>>) -> PyResult<Option<usize>> {
        let (timestamp, store) = (timestamp.map(convert::timestamp).transpose()?, self.engine()?.store());
        match timestamp {
            Some(timestamp) => super::keys::clear_older(py, store, timestamp).map(Some),
            None => py.detach(|| store.clear()).map(|()| None).map_err(raise),
        }
    }

    /// The timestamp that a write without one would get now: microseconds
    /// since 1970 by a clock that never goes back in this process, never
    /// twice the same. Taken before a value is computed, and given to
    /// `put`, it has whatever was written or removed meanwhile win.
    ///
    /// >>> as_of = cache.now()
    /// >>> cache.remove("report")
    /// False
    /// >>> cache.put("report", "made of what was there before", as_of)
    /// False
    fn now(&self) -> PyResult<u64> {
        Ok(self.engine()?.store().now().get())
    }
}
