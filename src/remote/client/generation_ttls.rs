//! The TTLs of generation keys, which live little longer than what they protect.
//!
//! ```text
//!   a running computation    holds its generation keys, and the background tick extends them
//!   a value with a TTL       extends them beyond that TTL when it is stored or touched
//!   a result without a TTL   removes their TTLs, so that they stay until they are evicted
//! ```
//!
//! Invariant: an extension never shortens a TTL, and never restores a generation key that was invalidated.

use std::sync::Arc;
use std::time::Duration;

use super::Client;
use crate::backend::leases::{Renewal, TtlExtension};
use crate::backend::{Backend, Lookup, Shared, WriteKind, WriteOptions};
use crate::protocol::record::{Header, Record};
use crate::protocol::transport::Transport;
use dcc_core::values::ValueCodec;
use dcc_model::generation_key::CODE;
use dcc_model::key::Key;
use dcc_model::known::Known;
use dcc_model::lifetime::{Lifetime, Ttl};
use dcc_model::value::Value;
use dcc_model::write::{Condition, Write};

/// A held key is extended when it has less than this, so that one renewal may fail.
const HELD_TTL_MIN: Ttl = Ttl::For(Duration::from_secs(40));
const HELD_TTL: Ttl = Ttl::For(Duration::from_secs(60));

/// Each renewal is a script call, and a round trip must end well within the timeout.
const KEYS_PER_TRIP: usize = 500;

/// A renewal is repeated if another process has changed the TTL since it was read.
const TRIES_MAX: usize = 4;

/// Keeps generation keys from expiring until it is dropped.
pub struct Hold {
    shared: Arc<Shared>,
    holder: u64,
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.shared.holds.remove(self.holder);
    }
}

/// A generation key that expires too soon.
struct Expiring<'a> {
    extension: &'a TtlExtension,
    record: Record<'static>,
    renewal: Renewal<'a>,
}

impl<'a> Expiring<'a> {
    /// `None` if the key is missing, or lives long enough.
    fn of(extension: &'a TtlExtension, lookup: Lookup) -> Option<Self> {
        let Lookup::Hit(record) = lookup else { return None };
        let held = record.header;
        if held.version.lifetime.expires_at_ms() >= extension.before_ms {
            return None;
        }

        let version = held
            .version
            .with_expiry(extension.lifetime.after(held.version.lifetime)?);
        let renewal = Renewal {
            key: Key::stored(&extension.key),
            held,
            renewed: Header { version, ..held },
        };
        Some(Self {
            extension,
            record,
            renewal,
        })
    }

    fn write(&self) -> Write<'_> {
        let value = Value::stored(&self.record.value, self.record.header.form);
        Write::new(self.renewal.key, self.renewal.renewed.version, Some(value)).only(Condition::Copy)
    }
}

impl<B: Backend> Client<B> {
    /// Holds the generation keys that a running computation has read.
    pub fn hold_generation_keys(&self, names: Vec<Vec<u8>>) -> Hold {
        let shared = Arc::clone(self.backend.shared());
        let holder = self.backend.transport().ticket();
        shared.holds.insert(holder, names, self.backend.now_us());
        Hold { shared, holder }
    }

    /// Extends the generation keys of long computations.
    pub(super) async fn renew_holds(&self) {
        let due = self.backend.shared().holds.take_due(self.backend.now_us());
        let extend = |name: &Vec<u8>| self.extension(Key::stored(name), HELD_TTL_MIN, HELD_TTL);
        self.extend_ttls(due.iter().filter_map(extend).collect()).await;
    }

    /// Gives a generation key the TTL `ttl` if it has less than `min_ttl`. `None` if the near cache shows that it has
    /// enough.
    pub fn extension(&self, key: Key<'_>, min_ttl: Ttl, ttl: Ttl) -> Option<TtlExtension> {
        let before_ms = self.lifetime_from_now(min_ttl).expires_at_ms();
        let mut known = Known::Nothing;
        self.get_near(key, false, false, &mut |read, _| known = read.known);

        let expires_at_ms = known.version().map(|version| version.lifetime.expires_at_ms());
        (expires_at_ms < Some(before_ms)).then(|| TtlExtension {
            key: key.bytes().to_vec(),
            before_ms,
            lifetime: self.lifetime_from_now(ttl),
            is_due: expires_at_ms.is_some() && self.near_has_true_ttls(),
        })
    }

    /// [`Client::extension`] for a generation key of a result that is about to be stored. A code stamp has none.
    pub fn extension_for_result(&self, key: Key<'_>, min_ttl: Ttl, ttl: Ttl) -> Option<TtlExtension> {
        if key.bytes().starts_with(CODE) {
            return None;
        }
        self.backend.shared().recency.second_touches.note_use(key.bytes());
        self.extension(key, min_ttl, ttl)
    }

    /// The extension for a generation key that was read with the lifetime `held`, for a value with the lifetime `needed`.
    pub(super) fn extension_after_read(&self, key: Key<'_>, held: Lifetime, needed: Lifetime) -> Option<TtlExtension> {
        if held.expires_at_ms() >= needed.expires_at_ms() || self.backend.shared().settings.read_only {
            return None;
        }

        let ttl = needed.remaining(self.backend.now_ms()).map_or(Ttl::Forever, Ttl::For);
        self.extension(key, ttl, ttl)
    }

    /// Applies extensions. If one fails, its generation key expires early, which costs misses.
    pub async fn extend_ttls(&self, mut extensions: Vec<TtlExtension>) {
        // Of several for one key, the longest stays.
        extensions.sort_by(|one, other| one.key.cmp(&other.key).then(other.before_ms.cmp(&one.before_ms)));
        extensions.dedup_by(|later, earlier| later.key == earlier.key);

        for part in extensions.chunks(KEYS_PER_TRIP) {
            let mut pending: Vec<_> = part.iter().collect();
            for _ in 0..TRIES_MAX {
                pending = Box::pin(self.try_extensions(pending)).await;
                if pending.is_empty() {
                    break;
                }
            }
        }
    }

    /// Gives generation keys the first key's signature, if only the second one verifies them. They keep their timestamps.
    /// After a failure, the next write of a value tries again.
    pub async fn sign_again(&self, codec: &ValueCodec, keys: &[Key<'_>]) {
        let mut due = keys.to_vec();
        due.retain(|&key| {
            let mut is_signed = false;
            self.get_near(key, false, false, &mut |read, borrowed| {
                let held = read.known.version();
                is_signed = held.is_some_and(|held| codec.signed_again(key, held, borrowed.value()).is_none());
            });
            !is_signed
        });
        if due.is_empty() {
            return;
        }

        let lookups = self.read_many(&due, None).await.unwrap_or_default();
        for (key, lookup) in due.into_iter().zip(lookups) {
            if let Ok(Lookup::Hit(Record { header, value })) = lookup
                && let Some(signed) = codec.signed_again(key, header.version, Value::stored(&value, header.form))
                && let Some(lifetime) = header.version.lifetime.successor()
            {
                let version = header.version.with_expiry(lifetime);
                let write = Write::new(key, version, Some(Value::stored(&signed, header.form)));
                // The original write time lets a clear since the read win.
                let options = WriteOptions {
                    since_ms: vec![header.written_ms],
                    ..WriteOptions::of(WriteKind::Rewrite)
                };
                let _ = self.write(write.only(Condition::Copy), &options).await;
            }
        }
    }

    /// Returns the extensions to try again.
    async fn try_extensions<'a>(&self, extensions: Vec<&'a TtlExtension>) -> Vec<&'a TtlExtension> {
        let keys: Vec<_> = extensions.iter().map(|extension| Key::stored(&extension.key)).collect();
        let lookups = self.read_many(&keys, None).await.unwrap_or_default();
        let found = extensions.into_iter().zip(lookups);
        let mut expiring: Vec<_> = found
            .filter_map(|(extension, lookup)| Expiring::of(extension, lookup.ok()?))
            .collect();
        if expiring.is_empty() {
            return Vec::new();
        }

        let renewals: Vec<_> = expiring.iter().map(|key| key.renewal).collect();
        let mut are_renewed = self.backend.renew(&renewals).await.into_iter();
        expiring.retain(|_| are_renewed.next() == Some(false));

        if !self.backend.decides_on_server() && !expiring.is_empty() {
            // A replica is down or differs, so it needs the whole record. A fleet's invalidations leave tombstones,
            // which win over that. The original write time lets a clear win too.
            let options = WriteOptions {
                since_ms: expiring.iter().map(|key| key.record.header.written_ms).collect(),
                ..WriteOptions::of(WriteKind::Rewrite)
            };
            let writes: Vec<_> = expiring.iter().map(Expiring::write).collect();
            self.backend.write_many(&writes, &options).await;
            expiring.clear();
        }

        for renewal in renewals {
            self.invalidate(renewal.key);
        }
        expiring.into_iter().map(|key| key.extension).collect()
    }
}
