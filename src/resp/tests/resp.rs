//! The RESP codec: replies parse the same however their bytes are split, and no input causes a panic.

use dcc_resp::codec::{Malformed, Reply, Scanner};
use proptest::collection::vec;
use proptest::prelude::*;

/// Parses the nested elements of a reply, which are otherwise parsed on demand.
fn parse_all(reply: Reply<'_>) {
    match reply {
        Reply::List(elements) | Reply::Push(elements) => elements.for_each(parse_all),
        Reply::Map(elements) => elements
            .pairs()
            .flat_map(|(key, value)| [key, value])
            .for_each(parse_all),
        _ => {}
    }
}

/// Encoded replies of every type.
pub(crate) fn reply() -> impl Strategy<Value = Vec<u8>> {
    let line = |kind: char, text: String| format!("{kind}{text}\r\n").into_bytes();
    let blob = |kind: char, bytes: &[u8]| [format!("{kind}{}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat();
    let leaf = prop_oneof![
        "[ -~]{0,12}".prop_map(move |text| line('+', text)),
        any::<i64>().prop_map(move |number| line(':', number.to_string())),
        any::<f64>()
            .prop_filter("it equals itself", |number| !number.is_nan())
            .prop_map(move |number| line(',', number.to_string())),
        "-?[1-9][0-9]{18,40}".prop_map(move |digits| line('(', digits)),
        vec(any::<u8>(), 0..40).prop_map(move |bytes| blob('$', &bytes)),
        "[ -~]{0,12}".prop_map(move |text| blob('=', format!("txt:{text}").as_bytes())),
        prop::sample::select(vec!["_\r\n", "$-1\r\n", "*-1\r\n", "#t\r\n", "#f\r\n"])
            .prop_map(|text| text.as_bytes().to_vec()),
    ];

    leaf.prop_recursive(5, 40, 6, |inner| {
        let aggregate = |kind: char, parts_per_item: usize, parts: &[Vec<u8>]| {
            [
                format!("{kind}{}\r\n", parts.len() / parts_per_item).as_bytes(),
                &parts.concat(),
            ]
            .concat()
        };
        prop_oneof![
            vec(inner.clone(), 0..6).prop_map(move |parts| aggregate('*', 1, &parts)),
            vec(inner.clone(), 0..6).prop_map(move |parts| aggregate('~', 1, &parts)),
            vec((inner.clone(), inner.clone()), 0..4).prop_map(move |pairs| aggregate(
                '%',
                2,
                &pairs.into_iter().flat_map(|(a, b)| [a, b]).collect::<Vec<_>>()
            )),
            (inner.clone(), inner.clone(), inner).prop_map(move |(key, value, data)| [
                aggregate('|', 2, &[key, value]),
                data
            ]
            .concat()),
        ]
    })
}

/// The end offsets of the replies in `bytes`, when they arrive in pieces of these lengths.
fn reply_ends(bytes: &[u8], pieces: &[usize]) -> Result<Vec<usize>, Malformed> {
    let mut scanner = Scanner::default();
    let mut from = 0;
    let mut arrived = 0;
    let mut found = Vec::new();
    let mut pieces = pieces.iter().cycle();

    while arrived < bytes.len() {
        arrived = (arrived + pieces.next().copied().unwrap_or(1)).min(bytes.len());
        while let Some(len) = scanner.scan(&bytes[from..arrived])? {
            from += len;
            found.push(from);
        }
    }
    Ok(found)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn replies_end_at_the_same_bytes_when_split(
        replies in vec(reply(), 1..4),
        pieces in vec(1_usize..30, 1..8),
    ) {
        let expected: Vec<usize> = replies.iter().scan(0, |end, reply| { *end += reply.len(); Some(*end) }).collect();
        prop_assert_eq!(reply_ends(&replies.concat(), &pieces), Ok(expected));
    }

    #[test]
    fn corrupt_reply_is_rejected_or_parses_without_a_panic(reply in reply(), at in any::<prop::sample::Index>(), byte: u8) {
        let mut corrupted = reply;
        let at = at.index(corrupted.len());
        corrupted[at] = byte;
        let whole = reply_ends(&corrupted, &[corrupted.len()]);
        prop_assert_eq!(&whole, &reply_ends(&corrupted, &[1]), "the result depends on the split");
        if let Ok(&[first, ..]) = whole.as_deref() {
            // Parsing terminates, whatever the reply has become.
            parse_all(Reply::of(&corrupted[..first]));
        }
    }

    #[test]
    fn any_bytes_scan_the_same_when_split(bytes in vec(prop_oneof![proptest::sample::select(&b"+-:$*%|_\r\n0123"[..]), any::<u8>()], 0..40)) {
        prop_assert_eq!(reply_ends(&bytes, &[bytes.len().max(1)]), reply_ends(&bytes, &[1]));
    }
}

#[test]
fn errors_pushes_and_attributes_are_distinguished() {
    let read = |bytes: &'static [u8]| {
        assert_eq!(reply_ends(bytes, &[1]), Ok(vec![bytes.len()]));
        Reply::of(bytes)
    };

    assert_eq!(read(b"-ERR no\r\n"), Reply::Error(b"ERR no"));
    assert_eq!(read(b"!6\r\nERR no\r\n"), Reply::Error(b"ERR no"));
    let Reply::Push(message) = read(b">2\r\n+invalidate\r\n*1\r\n$1\r\nk\r\n") else {
        panic!("it is a push")
    };
    assert_eq!(message.len(), 2);
    let Reply::List(mut keys) = read(b"|1\r\n+ttl\r\n:3\r\n*1\r\n|0\r\n$1\r\nk\r\n") else {
        panic!("it is a list")
    };
    assert_eq!((keys.next(), keys.next()), (Some(Reply::Bytes(b"k")), None));
}

#[test]
fn long_chain_of_attributes_does_not_overflow_the_stack() {
    let bytes = [&b"|0\r\n".repeat(1 << 20)[..], b":7\r\n"].concat();
    assert_eq!(Scanner::default().scan(&bytes), Ok(Some(bytes.len())));
    assert_eq!(Reply::of(&bytes), Reply::Number(7));
}
