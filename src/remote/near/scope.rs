//! The scope of a near cache: the key prefixes that it holds and listens to. Also chooses the prefixes that pay.
//!
//! ```text
//!   :1:product:7                          hits        ->  keeps  :1:product:
//!   shop.price(7)                         hits        ->  keeps  shop.
//!   :1:django.contrib.sessions.cache5f0c  pushes      ->  dropped
//! ```
//!
//! Keys form a tree, whose edges are their segments: a word and the separator after it. A family is a node of that
//! tree. A server compares each written key with every prefix of every client, so families are few, short and free of
//! ids.
//!
//! Invariant: no prefix of a scope starts with another one. `CLIENT TRACKING` would refuse that.

use std::collections::BTreeMap;

use dcc_core::model::generation_key;

/// The generation keys that values of any family may depend on. Without them, a near hit would still need a round trip.
const GENERATION_KEY_PREFIXES: [&[u8]; 2] = [generation_key::TAG, generation_key::NAMESPACE.as_bytes()];

const FAMILIES_MAX: usize = 16;

/// More different segments than this after one prefix are ids, such as user names. With digits, fewer are.
const WORDS_MAX: usize = 32;
const NUMBERS_MAX: usize = 4;

/// A segment with a digit is an id from this length on. `1:` and `page2:` are not.
const ID_BYTES_MIN: usize = 8;

/// A set of key prefixes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scope(Vec<Box<[u8]>>);

/// A sampled key, and what its events are worth in pushes: positive for hits, negative for pushes.
pub(super) type Sample<'k> = (&'k [u8], f64);

/// A prefix, and the worth of its keys.
type Family<'k> = (&'k [u8], f64);

impl Scope {
    /// Every key.
    pub fn all() -> Self {
        Self(vec![Box::default()])
    }

    /// Whether it has every key.
    pub fn is_all(&self) -> bool {
        self.contains(b"")
    }

    /// Whether it has no key.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether it has this key.
    #[inline]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.prefixes().any(|prefix| key.starts_with(prefix))
    }

    /// Its prefixes, in order.
    #[inline]
    pub fn prefixes(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(|prefix| &prefix[..])
    }

    /// The part of this scope that is worth most. A further prefix must gain more than `gain_min`.
    pub(super) fn best_part(&self, samples: &[Sample<'_>], gain_min: f64) -> Self {
        let is_generation_key = |key: &[u8]| GENERATION_KEY_PREFIXES.iter().any(|prefix| key.starts_with(prefix));
        let mut families = Vec::new();
        for prefix in self.prefixes() {
            let members = samples
                .iter()
                .copied()
                .filter(|(key, _)| key.starts_with(prefix) && !is_generation_key(key));
            families.extend(best_families(&members.collect::<Vec<_>>(), prefix.len(), gain_min));
        }

        families.sort_by(|(_, worth), (_, other_worth)| other_worth.total_cmp(worth));
        let mut prefixes: Vec<_> = families
            .iter()
            .take(FAMILIES_MAX)
            .map(|&(prefix, _)| prefix)
            .chain(GENERATION_KEY_PREFIXES)
            .collect();
        prefixes.sort_unstable();
        prefixes.dedup_by(|later, earlier| later.starts_with(earlier));

        let best = Self(prefixes.into_iter().map(Box::from).collect());
        if best.worth(samples) > gain_min {
            best
        } else {
            Self(Vec::new())
        }
    }

    /// What listening to it is worth.
    pub(super) fn worth(&self, samples: &[Sample<'_>]) -> f64 {
        samples
            .iter()
            .filter(|(key, _)| self.contains(key))
            .map(|(_, worth)| worth)
            .sum()
    }
}

/// The longest family that has more than half of the pushes. It is empty if there is none.
pub(super) fn most_pushed<'k>(samples: &[Sample<'k>]) -> &'k [u8] {
    let mut pushes: Vec<_> = samples.iter().copied().filter(|(_, worth)| *worth < 0.0).collect();
    let half = sum(&pushes) / 2.0;
    let mut family = &[][..];
    while let Some(child) = children(&pushes, family.len())
        .into_iter()
        .find(|(_, members)| sum(members) < half)
    {
        (family, pushes) = child;
    }
    family
}

fn sum(parts: &[(&[u8], f64)]) -> f64 {
    parts.iter().map(|(_, worth)| worth).sum()
}

/// The families that pay, among keys that share their first `depth` bytes.
fn best_families<'k>(samples: &[Sample<'k>], depth: usize, gain_min: f64) -> Vec<Family<'k>> {
    let Some((key, _)) = samples.iter().find(|(_, worth)| *worth > 0.0) else {
        return Vec::new();
    };

    let whole = sum(samples);
    let mut parts = Vec::new();
    if samples.iter().any(|(_, worth)| *worth < 0.0) {
        for (prefix, members) in children(samples, depth) {
            parts.extend(best_families(&members, prefix.len(), gain_min));
        }
    }

    // The whole also has the keys that the sample lacks, so its parts must be clearly better.
    let is_whole_best = whole > gain_min && sum(&parts) <= whole + gain_min * parts.len() as f64;
    if is_whole_best {
        vec![(&key[..depth], whole)]
    } else {
        parts
    }
}

/// Groups keys by the segment after their first `depth` bytes. Keys that continue with an id are left out.
fn children<'k>(samples: &[Sample<'k>], depth: usize) -> BTreeMap<&'k [u8], Vec<Sample<'k>>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for &(key, worth) in samples {
        // The arguments of a memoized call are ids.
        let has_arguments = key[..depth].last().is_some_and(|byte| b"([".contains(byte));
        let separator = key[depth..].iter().position(u8::is_ascii_punctuation);
        if !has_arguments && let Some(offset) = separator {
            groups.entry(&key[..=depth + offset]).or_default().push((key, worth));
        }
    }

    let has_digit = |prefix: &[u8]| prefix[depth..].iter().any(u8::is_ascii_digit);
    let numbers = groups.keys().filter(|prefix| has_digit(prefix)).count();
    let words = groups.len() - numbers;
    groups.retain(|prefix, _| match has_digit(prefix) {
        true => numbers <= NUMBERS_MAX && prefix.len() - depth < ID_BYTES_MIN,
        false => words <= WORDS_MAX,
    });
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 100 keys of each pattern, in which `#` is a number and `@` a word.
    fn keys(patterns: &[(&str, f64)]) -> Vec<(String, f64)> {
        let key = |pattern: &str, number: u8| {
            let word = [b'a' + number / 10, b'a' + number % 10].map(char::from);
            pattern
                .replace('#', &number.to_string())
                .replace('@', &String::from_iter(word))
        };
        patterns
            .iter()
            .flat_map(|&(pattern, worth)| (0..100).map(move |number| (key(pattern, number), worth)))
            .collect()
    }

    fn samples(keys: &[(String, f64)]) -> Vec<Sample<'_>> {
        keys.iter().map(|(key, worth)| (key.as_bytes(), *worth)).collect()
    }

    fn text(scope: &Scope) -> String {
        scope
            .prefixes()
            .map(String::from_utf8_lossy)
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn shortest_prefixes_that_pay_are_kept_with_the_generation_keys() {
        let sessions = (":1:django.contrib.sessions.cache#", -9.0);
        for (patterns, expected) in [
            (&[("shop.price(#)", 1.0), sessions][..], "dcc:namespace: dcc:tag: shop."),
            (
                &[(":1:product:#", 1.0), sessions],
                ":1:product: dcc:namespace: dcc:tag:",
            ),
            (
                &[("app_page_#", 1.0), ("app_rate_#", -1.0)],
                "app_page_ dcc:namespace: dcc:tag:",
            ),
            (&[("a.f('@')", 1.0), ("a.g('@')", -2.0)], "a.f( dcc:namespace: dcc:tag:"),
            (&[("dcc:own:#", 1.0), sessions], "dcc:"),
            (&[("dcc:tag:#", 1.0), sessions], "dcc:namespace: dcc:tag:"),
            (&[("page:#", 1.0), ("dcc:tag:#", -2.0)], ""),
            (&[("user:#", 1.0), ("user:#", -2.0)], ""),
            (
                &[("user:x0123456789abcde:a:#", 1.0), ("user:x0123456789abcde:b:#", -2.0)],
                "",
            ),
        ] {
            assert_eq!(
                text(&Scope::all().best_part(&samples(&keys(patterns)), 10.0)),
                expected,
                "{patterns:?}"
            );
        }
    }

    #[test]
    fn keys_without_separators_are_kept_or_dropped_together() {
        let best = |worth| Scope::all().best_part(&samples(&keys(&[("a#", worth), ("b#", -1.0)])), 10.0);
        assert!(best(2.0).is_all() && best(0.5).is_empty());
    }

    #[test]
    fn no_id_becomes_a_family() {
        for pattern in ["user:#:name", "user:@:name", "name('@')"] {
            let mut keys = keys(&[(pattern, -9.0)]);
            keys[7].1 = 100.0;
            assert!(Scope::all().best_part(&samples(&keys), 10.0).is_empty(), "{pattern}");
        }
    }

    #[test]
    fn part_is_never_wider_than_its_scope_and_has_few_prefixes() {
        let narrow = Scope::all().best_part(&samples(&keys(&[("a:b:#", 1.0), ("a:c:#", -2.0)])), 10.0);
        assert_eq!(narrow.best_part(&samples(&keys(&[("a:b:#", 1.0)])), 10.0), narrow);
        let mut many = keys(&[("#", -99.0), ("@:", 20.0)]);
        many.truncate(130);
        assert_eq!(
            Scope::all().best_part(&samples(&many), 10.0).prefixes().count(),
            FAMILIES_MAX + GENERATION_KEY_PREFIXES.len()
        );
    }

    #[test]
    fn family_with_most_pushes_is_named_without_its_ids() {
        let keys = keys(&[(":1:session:#:data", -3.0), (":1:cart:#", -2.0), ("page:#", 50.0)]);
        assert_eq!(most_pushed(&samples(&keys)), b":1:session:");
    }
}
