//! The methods of `Cache` that show or change its nodes and servers, and that inject faults.

use pyo3::prelude::*;
use pyo3::types::{PyList, PyString};

use crate::embedded::cluster::Cluster;
use crate::embedded::runtime::embedded::Embedded;
use crate::model::ids::NodeId;
use crate::py::convert::{self, Given};
use crate::py::engine::Engine;
use crate::py::errors::{noted, raise};
use crate::py::handle::Cache;
use crate::py::node::NodeHandle;
use crate::py::runtime::interrupts::{heard, interruptible};
use crate::py::runtime::unwinding::Run;
use crate::py::views::reports::{NodeStatus, ServerStatus, SyncReport};

impl Cache {
    /// Runs what takes long with the GIL released.
    fn detached<T: Send>(&self, py: Python<'_>, run: impl FnOnce(&Cluster<Embedded>) -> T + Send) -> PyResult<T> {
        let cluster = self.cluster()?;
        Ok(py.detach(|| run(cluster)))
    }
}

#[pymethods]
impl Cache {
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

    /// Has this cache reach none of its servers, or all again. Whether it
    /// was cut off before; None if it has no servers.
    fn _cut_off(&self, py: Python<'_>, is_cut_off: bool) -> PyResult<Option<bool>> {
        let Engine::Servers(servers) = self.engine()? else { return Ok(None) };
        Ok(Some(py.detach(|| servers.cut_off(is_cut_off))))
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
}
