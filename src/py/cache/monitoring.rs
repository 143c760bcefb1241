//! The methods of `Cache` for statistics, metrics, explanations and events.

use pyo3::prelude::*;
use pyo3::types::PyString;

use crate::embedded::cluster::Cluster;
use crate::embedded::runtime::embedded::Embedded;
use crate::model::error::Error;
use crate::observe::Observe;
use crate::py::convert::{self, Given};
use crate::py::errors::raise;
use crate::py::handle::Cache;
use crate::py::monitor::{self, ServerHandle};
use crate::py::runtime::interrupts::interruptible;
use crate::py::views::advice::Advice;
use crate::py::views::explanation::Explanation;
use crate::py::views::reports::{Gauges, ValueStats};
use crate::py::views::statistics::Stats;
use crate::store::ShouldContinue;
use crate::telemetry::stats::Gauges as Counted;

impl Cache {
    /// Runs what takes long with the GIL released, in steps: Ctrl-C is heard in between. It gives nothing when it did not go
    /// on.
    fn interruptible<T: Send>(
        &self,
        py: Python<'_>,
        run: impl FnOnce(&Cluster<Embedded>, ShouldContinue<'_>) -> Result<Option<T>, Error> + Send,
    ) -> PyResult<T> {
        let cluster = self.cluster()?;
        interruptible(py, |go_on| run(cluster, go_on))?.map_err(raise)?.ok_or_else(|| raise(Error::Closed))
    }
}

/// The gauges as they are now. Ctrl-C is heard.
fn counted(py: Python<'_>, engine: &dyn Observe) -> PyResult<Counted> {
    interruptible(py, |go_on| engine.gauges(go_on))?.map_err(raise)?.ok_or_else(|| raise(Error::Closed))
}

#[pymethods]
impl Cache {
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
        self.background()?.listeners.add(callback.py(), engine, callback.clone().unbind())?;
        Ok(callback.unbind())
    }

    /// Has a callback of `on_event` not called any more. Returns False if
    /// it was none.
    fn off_event(&self, callback: &Bound<'_, PyAny>) -> PyResult<bool> {
        self.background()?.listeners.remove(callback)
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
}
