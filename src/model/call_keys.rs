//! Masks the arguments in the key of a memoized call. Every message, summary, event and trace that shows a key uses this.
//!
//! ```text
//!   shop.log_in('ada', 'hunter2')         shop.log_in(<args#1a2b3c>)
//!   shop.make.<locals>.f[pin=1234](7)     shop.make.<locals>.f(<args#4d5e6f>)     captured values, too
//!   shop:log_in|ada hunter2               shop:log_in(<args#7a8b9c>)              the form of dogpile.cache
//!   page2:('http', 'shop', '/a', 'pin=1   page2:('http', 'shop', '/a'(<args#..>)  a page's query string
//! ```
//!
//! Only the form of a key decides, because the process that shows it may not know the function. In doubt it is masked.
//!
//! Invariant: a masked key stays the same when it is masked again.

use std::borrow::Cow;

use crate::hash::digest;
use crate::tokens;

const MASK_START: &str = "(<args#";

/// How `contrib/starlette/_http.py` starts the key of a page. The scheme, host, path and query string follow.
const PAGE_START: &str = "page2:(";

/// Replaces the arguments with 24 bits of their hash, which tell calls apart, and masks the random tokens of the rest.
pub fn mask(key: &str) -> Cow<'_, str> {
    mask_with_note(key, |_| "")
}

/// [`mask`], with a note on the arguments after their hash.
pub fn mask_with_note(key: &str, note: impl FnOnce(&str) -> &'static str) -> Cow<'_, str> {
    let Some((name, arguments)) = split(key) else {
        return tokens::mask(key);
    };

    let hash = digest(arguments.as_bytes()) & 0xff_ffff;
    format!("{}{MASK_START}{hash:06x}{}>)", tokens::mask(name), note(arguments)).into()
}

/// Splits a key after the name of its function, which includes that of a module.
fn split(key: &str) -> Option<(&str, &str)> {
    let has_content = |&index: &usize| !key[index..].starts_with("()") && !key[index..].starts_with(MASK_START);
    let first_after = |separator: char, openers: &[char]| {
        let start = key.find(separator)?;
        let mut indexes = key[start..].match_indices(openers).map(|(index, _)| start + index);
        indexes.find(has_content)
    };

    let ends = [first_after('.', &['(', '[']), first_after(':', &['|']), path_end(key)];
    Some(key.split_at(ends.into_iter().flatten().min()?))
}

/// Where the path ends in the key of a page, unless the rest is masked already.
fn path_end(key: &str) -> Option<usize> {
    let page = key.find(PAGE_START)?;
    let path = page + key[page..].find('/')?;
    let end = path + key[path..].find(", ")?;
    (!key[path..end].contains(MASK_START)).then_some(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn everything_after_the_name_of_a_function_is_masked() {
        for (name, arguments) in [
            ("shop.log_in", "('ada', 'hunter2')"),
            ("shop.log_in@2", "('a) b(', 'cut off"),
            ("shop.make.<locals>.f", "[pin=1234](7)"),
            ("shop (eu):x:caf\u{e9}.f", "(1234)"),
            ("a.b():x:shop.f", "('a:b|c')"),
            ("shop.users:log_in", "|ada (hunter2)"),
            ("page2:('http', 'shop.example', '/login'", ", 'pin=1234', (), 3)"),
            ("page2:('http', ('::1', 80), '/'", ", 'pin=12"),
        ] {
            let key = [name, arguments].concat();
            let masked = mask(&key);
            assert_eq!(masked.len(), name.len() + "(<args#1a2b3c>)".len(), "{masked}");
            assert!(masked.starts_with(&[name, MASK_START].concat()), "{masked}");
            assert_eq!(mask(&masked), masked);
        }

        for key in ["", "user:7", "shop.prices()", "pair(1.5)", "a|b"] {
            assert_eq!(mask(key), key);
        }
    }
}
