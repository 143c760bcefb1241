//! The example of a missed key in a summary. Its arguments are masked, so a note says why it may never be used again.
//! `_report/findings.py` reads the notes.

use std::ops::Range;

use dcc_model::call_keys;

const DAY_SECONDS: u64 = 86_400;
const YEAR_SECONDS: u64 = 31_556_952;

/// The length of the random name of an object without `__cache_key__`.
const INSTANCE_ID_BYTES: usize = 32;

pub(super) fn example(key: &[u8], now_ms: u64) -> String {
    let note = |arguments: &str| match arguments {
        _ if has_time(arguments, now_ms / 1000) => ", with a time",
        _ if has_instance(arguments) => ", with an instance",
        _ => "",
    };
    call_keys::mask_with_note(&String::from_utf8_lossy(key), note).into_owned()
}

/// Whether it has a Unix time near now, a date of this year with a time, or a time with seconds.
fn has_time(text: &str, now_seconds: u64) -> bool {
    let mut numbers: Vec<Range<usize>> = Vec::new();
    for (index, _) in text.match_indices(|c: char| c.is_ascii_digit()) {
        match numbers.last_mut() {
            Some(last) if last.end == index => last.end += 1,
            _ => numbers.push(index..index + 1),
        }
    }
    let year = (1970 + now_seconds / YEAR_SECONDS).to_string();

    (0..numbers.len()).any(|index| {
        let digits = &text[numbers[index].clone()];
        let is_followed_by = |count: usize, fits: fn(&str, usize) -> bool| {
            let fits = |pair: &[Range<usize>]| fits(&text[pair[0].end..pair[1].start], pair[1].len());
            let pairs = numbers[index..].windows(2).take(count);
            pairs.take_while(|pair| fits(pair)).count() == count
        };
        let is_now = |seconds: u64| seconds.abs_diff(now_seconds) < DAY_SECONDS;

        match digits.len() {
            2 => is_followed_by(2, |gap, len| gap == ":" && len == 2),
            4 => digits == year && is_followed_by(4, |gap, len| gap.len() <= 2 && len <= 2),
            8 => digits.starts_with(&year) && is_followed_by(1, |gap, len| gap.len() == 1 && len >= 4),
            12 | 14 => digits.starts_with(&year),
            10 | 13 | 16 | 19 => digits[..10].parse().is_ok_and(is_now),
            _ => false,
        }
    })
}

fn has_instance(text: &str) -> bool {
    text.match_indices('#').any(|(index, _)| {
        let id = text.as_bytes()[index + 1..].get(..INSTANCE_ID_BYTES);
        text[..index].ends_with(char::is_alphanumeric) && id.is_some_and(|id| id.iter().all(u8::is_ascii_hexdigit))
    })
}
