//! The scope of a near cache: the key prefixes that it holds and listens to. Also chooses the prefixes that pay.
//!
//! ```text
//!   :1:product:7                          hits        ->  keeps  :1:product:
//!   shop.price(7)                         hits        ->  keeps  shop.
//!   :1:django.contrib.sessions.cache5f0c  pushes      ->  dropped
//! ```
//!
//! Keys form a tree, whose edges are their segments: a word and the separator after it. A family is a node of that
//! tree. A server compares each written key with every prefix of every client, so families are few and short. A family
//! may contain an id, as `tenant12:product:` does, but does not end with one. Many families beside a costly one are kept
//! by their *stems*, the bytes up to the first difference: beside `session:`, every `tenant12:` has the stem `t`.
//!
//! Invariant: no prefix of a scope starts with another one. `CLIENT TRACKING` would refuse that.

use std::collections::BTreeMap;

use dcc_model::generation_key;

/// The generation keys that values of any family may depend on. Without them, a near hit would still need a round trip.
const GENERATION_KEY_PREFIXES: [&[u8]; 2] = [generation_key::TAG, generation_key::NAMESPACE.as_bytes()];

const FAMILIES_MAX: usize = 64;

/// With more different segments after one prefix, only the costly ones are searched for families.
const BRANCHES_MAX: usize = 128;

/// A segment is costly if it loses this share of the pushes under its prefix.
const COSTLY_SHARE: f64 = 0.1;

/// More different segments than this after one prefix are ids, such as user names. With digits, fewer are.
const WORDS_MAX: usize = 32;
const NUMBERS_MAX: usize = 4;

/// A segment with a digit is an id from this length on. `1:` and `page2:` are not.
const ID_BYTES_MIN: usize = 8;

/// A set of key prefixes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scope(Vec<Box<[u8]>>);

/// A sampled key, and what its events are worth in pushes: positive for hits, negative for pushes.
pub(super) type Sample<'k> = (&'k [u8], f64);

/// A prefix, and the worth of its keys.
type Family<'k> = (&'k [u8], f64);

/// The keys that continue a prefix with one segment.
struct Branch<'k> {
    prefix: &'k [u8],
    members: Vec<Sample<'k>>,
    is_id: bool,
}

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
        // The prefixes are sorted and none starts with another, so only the last one up to the key can match.
        let end = self.0.partition_point(|prefix| **prefix <= *key);
        self.0[..end].last().is_some_and(|prefix| key.starts_with(prefix))
    }

    /// Its prefixes, in order.
    #[inline]
    pub fn prefixes(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(|prefix| &prefix[..])
    }

    /// The part of this scope that is worth most. A further prefix must gain more than `gain_min`.
    ///
    /// The families of `earlier`, a part of this scope, stay while they cost nothing, even if the samples lack them.
    pub(super) fn best_part(&self, samples: &[Sample<'_>], gain_min: f64, earlier: &Self) -> Self {
        let is_generation_key = |key: &[u8]| GENERATION_KEY_PREFIXES.iter().any(|prefix| key.starts_with(prefix));
        let mut families = Vec::new();
        for prefix in self.prefixes() {
            let members = samples
                .iter()
                .copied()
                .filter(|(key, _)| key.starts_with(prefix) && !is_generation_key(key));
            families.extend(best_families(
                &members.collect::<Vec<_>>(),
                prefix.len(),
                false,
                gain_min,
            ));
        }

        families.sort_by(|(_, worth), (_, other_worth)| other_worth.total_cmp(worth));

        let is_free = |prefix: &&[u8]| {
            let pushes = samples
                .iter()
                .filter(|(key, worth)| *worth < 0.0 && key.starts_with(prefix));
            let is_found = families.iter().any(|(family, _)| prefix.starts_with(family));
            !is_found && !is_generation_key(prefix) && pushes.map(|(_, worth)| -worth).sum::<f64>() <= gain_min
        };
        let free: Vec<_> = earlier.prefixes().filter(is_free).collect();
        let worth_min = if free.is_empty() { gain_min } else { -gain_min };

        let mut prefixes: Vec<_> = families
            .iter()
            .map(|&(prefix, _)| prefix)
            .chain(free)
            .take(FAMILIES_MAX)
            .chain(GENERATION_KEY_PREFIXES)
            .collect();
        prefixes.sort_unstable();
        prefixes.dedup_by(|later, earlier| later.starts_with(earlier));

        let best = Self(prefixes.into_iter().map(Box::from).collect());
        if best.worth(samples) > worth_min {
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
        .find(|child| !child.is_id && sum(&child.members) < half)
    {
        family = child.prefix;
        pushes = child.members;
    }
    family
}

fn sum(parts: &[(&[u8], f64)]) -> f64 {
    parts.iter().map(|(_, worth)| worth).sum()
}

/// The families that pay, among keys that share their first `depth` bytes.
fn best_families<'k>(samples: &[Sample<'k>], depth: usize, ends_with_id: bool, gain_min: f64) -> Vec<Family<'k>> {
    let Some((key, _)) = samples.iter().find(|(_, worth)| *worth > 0.0) else {
        return Vec::new();
    };

    let has_pushes = samples.iter().any(|(_, worth)| *worth < 0.0);
    let parts = if has_pushes || ends_with_id {
        best_split(samples, depth, gain_min)
    } else {
        Vec::new()
    };

    // The whole also has the keys that the sample lacks, so its parts must be clearly better.
    let whole = sum(samples);
    if !ends_with_id && whole > gain_min && net_worth(&parts, gain_min) <= whole {
        vec![(&key[..depth], whole)]
    } else {
        parts
    }
}

/// What families are worth after the cost of their prefixes.
fn net_worth(families: &[Family<'_>], gain_min: f64) -> f64 {
    sum(families) - gain_min * families.len() as f64
}

/// The families that pay and are longer than `depth` bytes.
fn best_split<'k>(samples: &[Sample<'k>], depth: usize, gain_min: f64) -> Vec<Family<'k>> {
    let pushes: f64 = samples.iter().map(|(_, worth)| worth.min(0.0)).sum();
    let (costly, others): (Vec<_>, Vec<_>) = children(samples, depth)
        .into_iter()
        .partition(|branch| sum(&branch.members) < pushes * COSTLY_SHARE);
    let families_in = |branches: &[Branch<'k>]| -> Vec<_> {
        let search = |branch: &Branch<'k>| best_families(&branch.members, branch.prefix.len(), branch.is_id, gain_min);
        branches.iter().flat_map(search).collect()
    };

    let by_segment = if others.len() <= BRANCHES_MAX {
        families_in(&others)
    } else {
        Vec::new()
    };
    let by_stem = stems(samples, &costly, gain_min);

    // Whole words are easier to read in a report, so a few of them are not shortened.
    let has_ids = others.iter().any(|branch| branch.is_id);
    let stem_bonus = if has_ids {
        gain_min
    } else {
        -gain_min * by_segment.len() as f64
    };
    let are_stems_best =
        !by_stem.is_empty() && net_worth(&by_stem, gain_min) + stem_bonus > net_worth(&by_segment, gain_min);

    [families_in(&costly), if are_stems_best { by_stem } else { by_segment }].concat()
}

/// The shortest prefixes that pay and exclude the costly branches.
fn stems<'k>(samples: &[Sample<'k>], costly: &[Branch<'_>], gain_min: f64) -> Vec<Family<'k>> {
    let mut stems = BTreeMap::<_, f64>::new();
    for &(key, worth) in samples {
        if costly.iter().any(|branch| key.starts_with(branch.prefix)) {
            continue;
        }

        let shared_bytes = |branch: &Branch<'_>| {
            key.iter()
                .zip(branch.prefix)
                .take_while(|(own, other)| own == other)
                .count()
        };
        if let Some(stem) = costly
            .iter()
            .map(shared_bytes)
            .max()
            .and_then(|shared| key.get(..=shared))
        {
            *stems.entry(stem).or_default() += worth;
        }
    }
    stems.into_iter().filter(|(_, worth)| *worth > gain_min).collect()
}

/// Groups keys by the segment after their first `depth` bytes.
fn children<'k>(samples: &[Sample<'k>], depth: usize) -> Vec<Branch<'k>> {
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
    let is_id = |prefix: &[u8]| match has_digit(prefix) {
        true => numbers > NUMBERS_MAX || prefix.len() - depth >= ID_BYTES_MIN,
        false => words > WORDS_MAX,
    };

    let branch = |(prefix, members)| Branch {
        prefix,
        members,
        is_id: is_id(prefix),
    };
    groups.into_iter().map(branch).collect()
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
                "dcc:namespace: dcc:tag: user:x0123456789abcde:a:",
            ),
            (
                &[("tenant#:page:1", 1.0), ("session:#", -9.0)],
                "dcc:namespace: dcc:tag: t",
            ),
            (&[("shop@:1", 1.0), ("session:#", -9.0)], "dcc:namespace: dcc:tag: sh"),
        ] {
            assert_eq!(
                text(&Scope::all().best_part(&samples(&keys(patterns)), 10.0, &Scope::default())),
                expected,
                "{patterns:?}"
            );
        }
    }

    #[test]
    fn keys_without_separators_are_kept_or_dropped_together() {
        let best =
            |worth| Scope::all().best_part(&samples(&keys(&[("a#", worth), ("b#", -1.0)])), 10.0, &Scope::default());
        assert!(best(2.0).is_all() && best(0.5).is_empty());
    }

    #[test]
    fn no_id_becomes_a_family() {
        for pattern in ["user:#:name", "user:@:name", "name('@')"] {
            let mut keys = keys(&[(pattern, -9.0)]);
            keys[7].1 = 100.0;
            assert!(
                Scope::all()
                    .best_part(&samples(&keys), 10.0, &Scope::default())
                    .is_empty(),
                "{pattern}"
            );
        }
    }

    #[test]
    fn part_is_never_wider_than_its_scope_and_has_few_prefixes() {
        let narrow = Scope::all().best_part(
            &samples(&keys(&[("a:b:#", 1.0), ("a:c:#", -2.0)])),
            10.0,
            &Scope::default(),
        );
        assert_eq!(
            narrow.best_part(&samples(&keys(&[("a:b:#", 1.0)])), 10.0, &Scope::default()),
            narrow
        );
        let many = keys(&[("t#:session:1", -99.0), ("t#:page:1", 20.0)]);
        assert_eq!(
            Scope::all()
                .best_part(&samples(&many), 10.0, &Scope::default())
                .prefixes()
                .count(),
            FAMILIES_MAX + GENERATION_KEY_PREFIXES.len()
        );
    }

    #[test]
    fn family_with_most_pushes_is_named_without_its_ids() {
        let keys = keys(&[(":1:session:#:data", -3.0), (":1:cart:#", -2.0), ("page:#", 50.0)]);
        assert_eq!(most_pushed(&samples(&keys)), b":1:session:");
    }
}
