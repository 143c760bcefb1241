//! Runs a simulated client's calls, and reports their results to the oracle.
//! ```text
//!   a read: the near cache, then the servers  ->  the oracle checks that the result is allowed
//!   a write                                   ->  the oracle records that reads must now find it
//! ```

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use super::network::{Client, Network, members};
use super::oracle::Oracle;
use crate::model::hash::KeyHash;
use crate::model::ids::NodeId;
use crate::model::key::Key;
use crate::model::write::Write;
use crate::remote::backend::{Backend, Lookup};
use crate::remote::protocol::transport::Transport;
use crate::simulation::client::{fill, read_near, write_as_users_do};
use crate::simulation::world::Counts;

pub(super) async fn run_read(
    fleet: &Client,
    client: usize,
    names: &[Vec<u8>],
    network: &Rc<RefCell<Network>>,
    oracle: &Rc<RefCell<Oracle>>,
    counts: &Rc<RefCell<Counts>>,
) {
    let began_us = network.borrow().events.now_us();
    let keys: Vec<_> = names.iter().filter_map(|name| Key::new(name).ok()).collect();
    counts.borrow_mut().reads += keys.len() as u64;
    let (near, far): (Vec<_>, Vec<_>) = keys.iter().partition(|key| read_near(fleet, **key).is_some());
    let Ok(found) = fleet.read_many(&far, None).await else { return };
    let near = near.into_iter().filter_map(|key| Some((key, read_near(fleet, key)?)));
    let found = far.into_iter().zip(found).filter_map(|(key, found)| Some((key, found.ok()?)));
    for (name, found) in near.chain(found).map(|(key, found)| (key.bytes(), found)) {
        if let Lookup::Hit(record) = found {
            counts.borrow_mut().hits += 1;
            let (view, now_us) = (fleet.backend.view(), network.borrow().events.now_us());
            let owners: Vec<_> = view.owners(KeyHash::of(name)).collect();
            oracle.borrow_mut().tell(now_us, || {
                let owners: Vec<_> = owners.iter().map(|&id| (id, view.state(id))).collect();
                format!(
                    "client {client} read {}: {:?} of {owners:?}",
                    String::from_utf8_lossy(name),
                    record.header.version
                )
            });
            let places: BTreeMap<NodeId, usize> = members(&view.topology).into_iter().collect();
            let owners: Vec<usize> = owners.iter().filter_map(|id| places.get(id).copied()).collect();
            oracle.borrow_mut().read(&network.borrow(), client, name, &owners, began_us, &record);
        }
    }
}

pub(super) async fn run_fill(
    fleet: &Client,
    client: usize,
    (name, value): (&[u8], Vec<u8>),
    compute_ms: u64,
    network: &Rc<RefCell<Network>>,
    oracle: &Rc<RefCell<Oracle>>,
) {
    let (Ok(key), now_us) = (Key::new(name), || network.borrow().events.now_us()) else { return };
    let compute = async || {
        let (began_us, before) = (now_us(), Oracle::newest_of(&network.borrow(), name));
        oracle.borrow_mut().begin_fill(name, &value, began_us);
        fleet.backend.transport().sleep(compute_ms).await;
        let view = fleet.backend.view();
        let is_owner = |(id, _): &(NodeId, usize)| view.owners(key.hash()).any(|owner| owner == *id);
        let owners: Vec<_> = members(&view.topology).into_iter().filter(is_owner).map(|(_, place)| place).collect();
        oracle.borrow_mut().end_computation((name, &value), &owners, (began_us, before));
        value.clone()
    };
    let ended = fill(fleet, key, compute).await;
    let mut oracle = oracle.borrow_mut();
    oracle.tell(now_us(), || format!("client {client} filled {} in {compute_ms} ms: {ended:?}", name.escape_ascii()));
    if let Some(outcome) = ended.ok().filter(|outcome| outcome.newest) {
        oracle.acknowledge(&network.borrow(), (name, None), outcome.version, None);
    }
}

pub(super) async fn run_clear(
    fleet: &Client,
    client: usize,
    network: &Rc<RefCell<Network>>,
    oracle: &Rc<RefCell<Oracle>>,
) {
    let began_us = network.borrow().events.now_us();
    let ended = fleet.clear().await;
    let now_us = network.borrow().events.now_us();
    oracle.borrow_mut().tell(now_us, || format!("client {client} cleared everything: {ended:?}"));
    if ended.is_ok() {
        oracle.borrow_mut().acknowledge_clear(&network.borrow(), began_us);
    }
}

pub(super) async fn run_write(
    fleet: &Client,
    client: usize,
    write: Write<'_>,
    network: &Rc<RefCell<Network>>,
    oracle: &Rc<RefCell<Oracle>>,
    counts: &Rc<RefCell<Counts>>,
) {
    let (key, name) = (write.key, write.key.bytes());
    let began_us = network.borrow().events.now_us();
    let ended = write_as_users_do(fleet, write).await;
    let now_us = network.borrow().events.now_us();
    oracle.borrow_mut().tell(now_us, || {
        let owners: Vec<_> =
            fleet.backend.view().owners(key.hash()).map(|id| (id, fleet.backend.view().state(id))).collect();
        format!("client {client} wrote {}: {:?} of {owners:?}: {ended:?}", String::from_utf8_lossy(name), write.version)
    });
    counts.borrow_mut().writes += 1;
    match ended {
        Ok(outcome) if outcome.newest => {
            let value = write.value.map(|value| value.whole().into_owned());
            let has_reached_all = usize::from(outcome.reached) >= fleet.backend.view().owners(key.hash()).count();
            let began_us = has_reached_all.then_some(began_us);
            oracle.borrow_mut().acknowledge(&network.borrow(), (name, value.as_deref()), outcome.version, began_us);
        }
        Ok(_) => {}
        Err(_) => {
            oracle.borrow_mut().note_failure(name, write.version);
            counts.borrow_mut().refused += 1;
        }
    }
}
