//! Assigns a key to the group that the report counts it under: a memoized function, a namespace or a key prefix.
//!
//! ```text
//!   shop.price(7)                 the function shop.price
//!   users:<generation>:ada        the namespace users
//!   user:7:cart:3                 the prefix user:*:cart:
//! ```

use std::collections::HashSet;

use smallvec::SmallVec;

use dcc_model::generation_key::Dependency;
use dcc_model::hash::{digest, point};
use dcc_model::internal_key::is_internal;
use dcc_model::tokens;

/// How the keys of frameworks start, where no colon follows. The first match counts.
const FRAMEWORK_STEMS: [&[u8]; 9] = [
    b"django.contrib.sessions.cached_db",
    b"django.contrib.sessions.cache",
    b"views.decorators.cache.cache_page.",
    b"views.decorators.cache.cache_header.",
    b"template.cache.",
    b"celery-task-meta-",
    b"celery-taskset-meta-",
    b"chord-unlock-",
    b"view/",
];

/// The most names of functions and namespaces that are remembered. Keys of further ones are grouped by their prefix.
const NAMES_MAX: usize = 4096;

/// Only this many bytes of a key decide its group.
const PARSED_BYTES_MAX: usize = 256;

/// The length of a namespace's generation, without the colons around it.
const GENERATION_BYTES: usize = 16;

/// A word of this length is taken for an id, such as a hash.
const ID_BYTES_MIN: usize = 16;

type Text = SmallVec<u8, 64>;

/// The kind and the name of a dependency.
pub(super) type Label = (&'static str, Vec<u8>);

/// The group of one key.
#[derive(Default)]
pub(super) struct Group<'k> {
    /// The names of its namespaces, joined by slashes.
    pub(super) namespace: Text,
    pub(super) function: &'k [u8],
    /// Only for a key outside any namespace and function.
    pub(super) prefix: Text,
    /// The same for a key in every generation of its namespaces.
    pub(super) key_id: u64,
    pub(super) generation: u16,
}

impl Group<'_> {
    pub(super) fn id(&self) -> u64 {
        let hash = |text: &[u8]| if text.is_empty() { 0 } else { digest(text) };
        hash(&self.namespace) ^ hash(self.function).rotate_left(1) ^ hash(&self.prefix).rotate_left(2)
    }
}

/// The functions and namespaces that the program has declared. Without them, any key could look like one of theirs.
#[derive(Default)]
pub(super) struct Names {
    functions: HashSet<u64>,
    namespaces: HashSet<u64>,
}

impl Names {
    /// `prefix`: how the function's keys start.
    pub(super) fn add_function(&mut self, prefix: &[u8]) {
        if let Some(name) = function_name(prefix).filter(|_| self.functions.len() < NAMES_MAX) {
            self.functions.insert(digest(name));
        }
    }

    pub(super) fn add_namespace(&mut self, name: &[u8]) {
        if self.namespaces.len() < NAMES_MAX {
            self.namespaces.insert(digest(&without_ids(name)));
        }
    }

    /// `None` for the cache's own keys, such as the generation keys of tags and namespaces.
    pub(super) fn group_of<'k>(&self, key: &'k [u8], key_hash: u64) -> Option<Group<'k>> {
        let mut group = Group {
            key_id: key_hash,
            ..Group::default()
        };

        let mut rest = key;
        let mut path_hash = 0;
        while let Some((name, generation, inner)) = self.split_namespace(rest) {
            if !group.namespace.is_empty() {
                group.namespace.push(b'/');
            }
            group.namespace.extend_from_slice_copy(&without_ids(name));
            path_hash = point(&[path_hash, digest(name)]);
            group.generation ^= digest(generation) as u16;
            rest = inner;
        }

        if is_internal(rest) {
            return None;
        }

        group.function = function_name(rest)
            .filter(|name| self.functions.contains(&digest(name)))
            .unwrap_or_default();
        if rest.len() < key.len() {
            group.key_id = point(&[path_hash, digest(rest)]);
        } else if group.function.is_empty() {
            group.prefix = prefix_of(key);
        }
        Some(group)
    }

    /// The kind of a dependency, and its name without ids. `None` for the function of the value itself.
    pub(super) fn label_of(&self, dependency: Dependency<'_>) -> Option<Label> {
        let (kind, name) = match dependency {
            Dependency::Tag(tag) => ("tag", without_ids(tag)),
            Dependency::Namespace(name) => ("namespace", without_ids(name)),
            Dependency::Function(None) | Dependency::Code(_) => return None,
            Dependency::Key(key) | Dependency::Function(Some(key)) => match self.group_of(key, 0)? {
                group if !group.function.is_empty() => ("function", group.function.into()),
                group if !group.namespace.is_empty() => ("namespace", group.namespace),
                _ => ("key", without_ids(parsed_part(key))),
            },
        };
        Some((kind, name.to_vec()))
    }

    /// Splits `name:generation:rest`.
    fn split_namespace<'k>(&self, key: &'k [u8]) -> Option<(&'k [u8], &'k [u8], &'k [u8])> {
        if self.namespaces.is_empty() {
            return None;
        }

        let mut colons = parsed_part(key).iter().enumerate().filter(|(_, byte)| **byte == b':');
        colons.find_map(|(index, _)| {
            let name = &key[..index];
            let (generation, rest) = key[index + 1..].split_at_checked(GENERATION_BYTES)?;
            let rest = rest.strip_prefix(b":")?;

            let is_generation = generation[1..].iter().all(u8::is_ascii_hexdigit);
            let is_namespace = is_generation && self.namespaces.contains(&digest(&without_ids(name)));
            is_namespace.then_some((name, generation, rest))
        })
    }
}

fn parsed_part(key: &[u8]) -> &[u8] {
    &key[..key.len().min(PARSED_BYTES_MAX)]
}

/// The text before the arguments, or before the object that a method is bound to.
fn function_name(key: &[u8]) -> Option<&[u8]> {
    parsed_part(key)
        .iter()
        .position(|byte| matches!(byte, b'(' | b'['))
        .map(|end| &key[..end])
}

fn is_id(word: &[u8]) -> bool {
    word.first().is_some_and(u8::is_ascii_digit) || word.len() >= ID_BYTES_MIN && word.iter().any(u8::is_ascii_digit)
}

/// Replaces each id and each random token with a star, so that `user:7` and `user:8` are one group.
fn without_ids(name: &[u8]) -> Text {
    let mut name = Text::from(parsed_part(name));
    if name.len() < tokens::TOKEN_BYTES_MIN && !name.iter().any(u8::is_ascii_digit) {
        return name;
    }

    for token in tokens::find(&name).into_iter().rev() {
        name[token.start] = b'*';
        name.drain(token.start + 1..token.end);
    }

    let runs = name.chunk_by(|one, other| one.is_ascii_alphanumeric() == other.is_ascii_alphanumeric());
    runs.flat_map(|run| if is_id(run) { b"*" } else { run })
        .copied()
        .collect()
}

/// The first segment of a key, and each later one that follows an id. Segments end with a colon, or with one of
/// [`FRAMEWORK_STEMS`].
fn prefix_of(key: &[u8]) -> Text {
    let mut prefix = Text::new();
    let mut end = 0;
    let mut follows_id = true;

    let segments = parsed_part(key).split_inclusive(|&byte| byte == b':');
    for segment in segments {
        if follows_id && let Some(stem) = FRAMEWORK_STEMS.iter().find(|stem| segment.starts_with(stem)) {
            prefix.extend_from_slice_copy(stem);
            return prefix;
        }
        if !segment.ends_with(b":") {
            break;
        }

        if is_id(segment) && !segment.contains(&b'.') || segment[0].is_ascii_digit() {
            prefix.extend(*b"*:");
            follows_id = true;
        } else if follows_id {
            follows_id = false;
            prefix.extend_from_slice_copy(&without_ids(segment));
            end = prefix.len();
        } else {
            break;
        }
    }

    prefix.truncate(end);
    prefix
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_grouped_by_function_namespace_or_prefix() {
        let mut names = Names::default();
        names.add_function(b"shop.price(");
        names.add_namespace(b"user:7");
        let generation = "x123456789abcdef";
        let group = |key: &str| {
            let group = names.group_of(key.as_bytes(), 0)?;
            Some(
                [&group.namespace[..], group.function, &group.prefix]
                    .map(String::from_utf8_lossy)
                    .join("|"),
            )
        };

        for (key, expected) in [
            ("shop.price(7)", Some("|shop.price|")),
            ("mail:ada.example(7)", Some("||mail:")),
            (
                &format!("user:8:{generation}:shop.price(7)"),
                Some("user:*|shop.price|"),
            ),
            (&format!("session:{generation}:data"), Some("||session:")),
            (&format!("user:8:{generation}:dcc:namespace:inner"), None),
            (":1:product:12", Some("||:*:product:")),
            ("price:2026-01-02T03:04:05", Some("||price:")),
            ("word", Some("||")),
            ("dcc:tag:products", None),
            ("dcc:deleted:5f0c", None),
        ] {
            assert_eq!(group(key).as_deref(), expected, "{key}");
        }
    }
}
