//! Dependencies between results: the check of a value's stamps, and the markers of the keys that a computation has used.
//!
//! ```text
//!   a computation   creates the key's marker  ->  confirms on the server that it has used the key's current value
//!   a writer        puts or removes the key   ->  deletes the key's marker
//! ```
//!
//! Invariant: in these orders, either the computation sees the write, or the write deletes the marker that the result depends on.
//! A deployment deletes the marker in the write's script or pipeline. A fleet looks for it in the write's round trip, and then removes it.

use std::collections::BTreeMap;

use super::Client;
use super::edits::Verb;
use crate::backend::{Backend, Lookup, Replica, WriteOptions};
use crate::protocol::transport::Transport;
use dcc_core::model::error::Error;
use dcc_core::model::hybrid_clock::is_of_clock;
use dcc_core::model::key::Key;
use dcc_core::model::lifetime::Ttl;
use dcc_core::model::generation_key::{self, Dependency};
use dcc_core::model::value::{Form, Value};
use dcc_core::model::version::{Timestamp, Version};
use dcc_core::model::write::{Condition, Write};
use dcc_core::store::tags::stale_value_removal;
use dcc_core::values::layout::tags_of;
use dcc_core::values::{Packed, ValueCodec, tags};

/// The range of the random part of a key marker's timestamp. A prime, so that all bits of a ticket count.
const MARKER_JITTER_US: u64 = 65_521;

/// A value that was read: its key, its timestamp, and its stored bytes.
pub(crate) type Tagged<'a> = (Key<'a>, Timestamp, Value<'a>);

/// What a new key marker holds. Only its timestamp is ever read.
pub struct NewMarker {
    /// A value that any reader can decode.
    pub value: (Vec<u8>, Form),
    /// Its TTL. Each result that depends on it extends that.
    pub ttl: Ttl,
}

fn keys_of<'a>(names: impl IntoIterator<Item = &'a Vec<u8>>) -> Vec<Key<'a>> {
    names.into_iter().map(|name| Key::stored(name)).collect()
}

impl<B: Backend> Client<B> {
    /// Checks the stamps of values, and removes those that are invalid. Returns whether each is valid. The markers that the near
    /// cache lacks are read with one message per server.
    pub(crate) async fn keep_if_current(&self, values: &[Tagged<'_>]) -> Vec<bool> {
        let all: Vec<_> = values.iter().map(|&(.., stored)| tags::read(tags_of(stored))).collect();
        let mut changed = vec![None; values.len()];
        let mut unknown = Vec::new();
        for (index, stamps) in all.iter().enumerate() {
            let before = unknown.len();
            for (at, (marker, expected)) in stamps.iter().flatten().enumerate() {
                match self.get_near(Key::stored(marker), true, true, &mut |_, _| {}) {
                    Some(Ok(Some(timestamp))) if timestamp == *expected => {}
                    Some(Ok(Some(timestamp))) if timestamp > *expected => {
                        changed[index] = Some(at);
                        unknown.truncate(before);
                        break;
                    }
                    // The near cache may be older than the value.
                    _ => unknown.push((index, at, marker, *expected)),
                }
            }
        }
        let mut read: BTreeMap<_, _> = unknown.iter().map(|&(_, _, marker, _)| (marker, None)).collect();
        if !read.is_empty() {
            let keys = keys_of(read.keys().copied());
            let lookups = self.read_many(&keys, None).await.unwrap_or_default();
            for ((timestamp, key), lookup) in read.values_mut().zip(keys).zip(lookups) {
                *timestamp = self.count_read(key, true, lookup, &mut |_, _| {}).ok().flatten();
            }
        }
        for (index, at, ..) in unknown
            .into_iter()
            .filter(|(_, _, marker, expected)| read[marker] != Some(*expected))
        {
            changed[index].get_or_insert(at);
        }
        let mut removes = Vec::new();
        let mut are_current = Vec::with_capacity(values.len());
        for ((&(key, seen, _), stamps), changed) in values.iter().zip(&all).zip(changed) {
            let is_current = stamps.is_some() && changed.is_none();
            if !is_current {
                let markers = stamps.iter().flatten().take(changed.map_or(0, |at| at + 1));
                let markers: Vec<_> = markers.map(|(marker, _)| &marker[..]).collect();
                self.profile.invalidated(key, Dependency::of_last(markers.into_iter()));
                removes.push(stale_value_removal(key, seen));
            }
            are_current.push(is_current);
        }
        if !removes.is_empty() {
            self.write_all(&removes, None).await;
        }
        are_current
    }

    /// The version and the encoded stamps of each key's value, which the caller has just read. This counts as no read.
    pub async fn stamps_of(&self, keys: &[Key<'_>]) -> Vec<Option<(Version, Vec<u8>)>> {
        let mut all = vec![None; keys.len()];
        for (&key, found) in keys.iter().zip(&mut all) {
            let mut kept = None;
            let here = self.get_near(key, false, true, &mut |read, lent| {
                kept = read
                    .known
                    .version()
                    .map(|version| (version, tags_of(lent.value()).to_vec()));
            });
            *found = kept.filter(|_| matches!(here, Some(Ok(Some(_)))));
        }
        let (places, unknown): (Vec<_>, Vec<_>) = keys
            .iter()
            .copied()
            .enumerate()
            .filter(|&(at, _)| all[at].is_none())
            .unzip();
        if !unknown.is_empty() {
            for (at, lookup) in places
                .into_iter()
                .zip(self.read_many(&unknown, None).await.unwrap_or_default())
            {
                if let Ok(Lookup::Hit(record)) = lookup {
                    let stamps = tags_of(Value::stored(&record.value, record.header.form));
                    all[at] = Some((record.header.version, stamps.to_vec()));
                }
            }
        }
        all
    }

    /// The marker of each key and its timestamp. Missing markers are created. A key comes with the timestamp of the value that
    /// was used, or with `None` if it is about to be computed. The result is `None` if that value may have been invalidated, or if
    /// the marker cannot be stored.
    ///
    /// # Errors
    /// Those of a write.
    pub async fn mark_keys(
        &self,
        codec: &ValueCodec,
        used: &[(Key<'_>, Option<Timestamp>)],
        new: &NewMarker,
    ) -> Result<Vec<Option<(Vec<u8>, Timestamp)>>, Error> {
        self.backend.ready().await?;
        let names: Vec<_> = used.iter().map(|&(key, _)| self.backend.key_marker(key)).collect();
        let mut marked = self.read_or_create(codec, &keys_of(&names), new).await?;
        // A marker from before the value's computation has seen every invalidation of that value. This spares a round trip, and
        // accepts a value that has expired or was refreshed since it was used.
        let spread_us = self.backend.shared().clock.uncertainty_us();
        let now_us = self.backend.time_us();
        let is_covered = |seen: Timestamp, marker: Timestamp| {
            is_of_clock(seen) && marker.get().saturating_add(spread_us) < seen.get() && seen.get() <= now_us
        };
        let is_doubtful = |at: &usize| {
            used[*at]
                .1
                .zip(marked[*at])
                .is_some_and(|(seen, of)| !is_covered(seen, of))
        };
        let doubtful: Vec<_> = (0..used.len()).filter(is_doubtful).collect();
        if !doubtful.is_empty() {
            let keys: Vec<_> = doubtful.iter().map(|&at| used[at].0).collect();
            let read_us = self.backend.now_us();
            for (at, replicas) in doubtful.into_iter().zip(self.backend.inspect(&keys).await) {
                marked[at] = marked[at].filter(|_| self.holds(used[at], &replicas, read_us));
            }
        }
        Ok(names
            .into_iter()
            .zip(marked)
            .map(|(name, timestamp)| Some((name, timestamp?)))
            .collect())
    }

    /// Whether a key's newest record is the value with this timestamp. It may have expired.
    fn holds(&self, (key, seen): (Key<'_>, Option<Timestamp>), replicas: &[Replica], read_us: u64) -> bool {
        Replica::newest(replicas).is_some_and(|held| {
            Some(held.version.timestamp) == seen
                && !held.is_remove()
                && !(self.has_doubts_since(read_us) && self.is_hidden(key, held, read_us))
        })
    }

    /// The timestamps of markers, after creating those that are missing.
    async fn read_or_create(
        &self,
        codec: &ValueCodec,
        markers: &[Key<'_>],
        NewMarker {
            value: (bytes, form),
            ttl,
        }: &NewMarker,
    ) -> Result<Vec<Option<Timestamp>>, Error> {
        let near = |&marker: &Key<'_>| self.get_near(marker, true, true, &mut |_, _| {})?.ok()?;
        let mut all: Vec<_> = markers.iter().map(near).collect();
        let missing = |all: &[Option<Timestamp>]| -> (Vec<usize>, Vec<Key<'_>>) {
            markers
                .iter()
                .copied()
                .enumerate()
                .filter(|&(at, _)| all[at].is_none())
                .unzip()
        };
        let (places, keys) = missing(&all);
        if keys.is_empty() {
            return Ok(all);
        }
        if let Some(met) = self
            .read_and_apply(codec, &keys, &Verb::Add(bytes.clone(), *form, *ttl))
            .await?
        {
            for (at, met) in places.into_iter().zip(met) {
                all[at] = met.added.or(met.before.map(|record| record.header.version.timestamp));
            }
        }
        for is_last in [false, true] {
            let (places, keys) = missing(&all);
            for (at, found) in places
                .into_iter()
                .zip(self.get_many_stored(&keys, None, |_, _, _| {}, |_, _| {}).await)
            {
                all[at] = found.ok().flatten();
            }
            let (_, keys) = missing(&all);
            if is_last || keys.is_empty() {
                break;
            }
            let stamp = self.stamp_for_add(&keys);
            let lifetime = self.lifetime_from_now(*ttl);
            let add = |key| Write::put_expiring(key, stamp, Value::stored(bytes, *form), lifetime);
            let pack = |&key| codec.pack(add(key).only(Condition::IfAbsent).by_clock(true));
            let packed = keys.iter().map(pack).collect::<Result<Vec<_>, Error>>()?;
            self.write_many(
                &Vec::from_iter(packed.iter().map(Packed::write)),
                &WriteOptions::default(),
            )
            .await?;
        }
        Ok(all)
    }

    /// The timestamp for adding these keys. A key marker's must differ from the one before, which a deployment deletes without a
    /// tombstone. Clients that have followed the same faster clock count up from the same timestamp, so they add a random number.
    pub(super) fn stamp_for_add(&self, keys: &[Key<'_>]) -> Timestamp {
        let backend = &self.backend;
        let stamp = self.backend.stamp();
        let are_markers = keys.first().is_some_and(|key| marker::key_of(key.bytes()).is_some());
        if are_markers && backend.decides_on_server() && stamp.get() > backend.time_us() {
            return Timestamp::new(stamp.get() + backend.transport().ticket() % MARKER_JITTER_US).unwrap_or(stamp);
        }
        stamp
    }

    /// Invalidates the results that have used these keys: removes the markers that exist, or may exist on a silent server.
    pub async fn invalidate_dependents(&self, keys: &[Key<'_>]) {
        let names: Vec<_> = keys.iter().map(|&key| self.backend.key_marker(key)).collect();
        let markers = keys_of(&names);
        let may_exist = |replicas: &[Replica]| {
            replicas.iter().all(|of| of.held.is_none())
                || replicas
                    .iter()
                    .any(|of| of.held.flatten().is_some_and(|held| !held.is_remove()))
        };
        let found = names
            .iter()
            .zip(self.backend.inspect(&markers).await)
            .filter(|(_, replicas)| may_exist(replicas));
        self.remove_markers(found.map(|(name, _)| name)).await;
        markers.iter().for_each(|&marker| self.invalidate(marker));
    }

    /// Removes markers. The journal repeats a remove that fails.
    pub(super) async fn remove_markers(&self, names: impl IntoIterator<Item = &Vec<u8>>) {
        let markers = keys_of(names);
        if !markers.is_empty() {
            let _ = Box::pin(self.remove_many_by_clock(&markers, None)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::protocol::slot::{SLOTS, slot_of};
    use dcc_core::model::key::Key;
    use dcc_core::model::generation_key;

    #[test]
    fn key_marker_is_in_the_given_slot() {
        let key = Key::new(b"{other}key").expect("short");
        assert!((0..SLOTS).all(|slot| slot_of(&[b"dcc:", &marker::of_key(key, slot)]) == slot));
    }
}
