//! ```text
//!   a client reads: what is near, and the servers for the rest  ->  the oracle: may that be the answer?
//!   a client writes                                             ->  the oracle: from now on it is to be found
//! ```
//! What the clients' calls come to.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use super::network::{Client, Network, members};
use super::oracle::Oracle;
use crate::fleet::read::Found;
use crate::fleet::record::{Header, Record};
use crate::fleet::write::{How, Outcome};
use crate::model::error::Error;
use crate::model::hash::KeyHash;
use crate::model::ids::NodeId;
use crate::model::key::Key;
use crate::model::known::Read;
use crate::model::version::{Timestamp, Version};
use crate::model::write::Write;
use crate::near::Here;
use crate::simulation::world::Counts;
use crate::store::{Refused, TRIES_MAX};
use crate::values::lent::BorrowedValue;

/// What the near cache of a client answers.
fn read_near(fleet: &Client, key: Key<'_>) -> Option<Found> {
    let (near, mut found) = (fleet.near()?, None);
    let take = &mut |read: Read, lent: BorrowedValue<'_>| {
        let (value, version) = (lent.keep(), read.known.version().unwrap_or(Version::remove(Timestamp::default())));
        let header = Header::new(version, 0, value.value().form());
        found = Some(Record { header, value: value.value().bytes().to_vec().into() });
    };
    match near.read(key, (true, true), fleet.now_us(), || fleet.now_ms(), take) {
        Here::Value(_) => found.map(Found::Value),
        Here::Nothing(why) => Some(Found::Nothing(why)),
        Here::Unknown | Here::Busy => None,
    }
}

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
    let Ok(found) = fleet.read_many(&far).await else { return };
    let near = near.into_iter().filter_map(|key| Some((key, read_near(fleet, key)?)));
    let found = far.into_iter().zip(found).filter_map(|(key, found)| Some((key, found.ok()?)));
    for (name, found) in near.chain(found).map(|(key, found)| (key.bytes(), found)) {
        if let Found::Value(record) = found {
            counts.borrow_mut().hits += 1;
            let (view, now_us) = (fleet.view(), network.borrow().events.now_us());
            let owners: Vec<_> = view.owners(KeyHash::of(name)).collect();
            oracle.borrow_mut().tell(now_us, || {
                let owners: Vec<_> = owners.iter().map(|&id| (id, view.state(id))).collect();
                format!(
                    "client {client} read {}: {:?} of {owners:?}",
                    String::from_utf8_lossy(name),
                    record.header.version
                )
            });
            let places: BTreeMap<NodeId, usize> = members(&view.document).into_iter().collect();
            let owners: Vec<usize> = owners.iter().filter_map(|id| places.get(id).copied()).collect();
            oracle.borrow_mut().read(&network.borrow(), client, name, &owners, began_us, &record);
        }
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

/// The steps of a `Cache`: a remove by the clock looks first, and a put by it is made again above a clock that is ahead.
async fn write_as_users_do(fleet: &Client, mut write: Write<'_>) -> Result<Outcome, Error> {
    if write.by_clock && write.value.is_none() {
        return fleet.remove_by_clock(write.key, None).await;
    }
    for _ in 0..TRIES_MAX {
        let outcome = fleet.write(write, &How::default()).await?;
        let is_over = outcome.newest || !write.by_clock || write.only.is_condition() && outcome.was_live;
        if is_over
            || !matches!(fleet.why_refused(write.key, write.version.timestamp, true).await, Refused::ByClockAhead(_))
        {
            return Ok(outcome);
        }
        write.version.timestamp = fleet.stamp();
    }
    fleet.write(write, &How::default()).await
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
    let ended = write_as_users_do(fleet, write).await;
    let now_us = network.borrow().events.now_us();
    oracle.borrow_mut().tell(now_us, || {
        let owners: Vec<_> = fleet.view().owners(key.hash()).map(|id| (id, fleet.view().state(id))).collect();
        format!("client {client} wrote {}: {:?} of {owners:?}: {ended:?}", String::from_utf8_lossy(name), write.version)
    });
    counts.borrow_mut().writes += 1;
    match ended {
        Ok(outcome) if outcome.newest => {
            let value = write.value.map(|value| value.whole().into_owned());
            oracle.borrow_mut().acknowledge(&network.borrow(), (name, value.as_deref()), outcome.version);
        }
        Ok(_) => {}
        Err(_) => counts.borrow_mut().refused += 1,
    }
}
