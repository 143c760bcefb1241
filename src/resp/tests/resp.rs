//! The RESP codec, compared with the `redis` crate: replies parse the same however their bytes are split, and commands
//! are encoded the same.

use dcc_resp::codec::{Commands, Malformed, Reply, Scanner};
use proptest::collection::vec;
use proptest::prelude::*;
use redis::Value;

/// Normalizes a reply parsed by the `redis` crate: drops attributes, and merges the types that our codec merges.
fn normalize(value: Value) -> Value {
    match value {
        Value::Okay => Value::SimpleString("OK".to_owned()),
        Value::BigNumber(digits) => Value::SimpleString(String::from_utf8_lossy(&digits).into_owned()),
        Value::VerbatimString { text, .. } => Value::BulkString(text.into_bytes()),
        Value::Attribute { data, .. } => normalize(*data),
        Value::Array(elements) | Value::Set(elements) => Value::Array(elements.into_iter().map(normalize).collect()),
        Value::Map(pairs) => Value::Map(
            pairs
                .into_iter()
                .map(|(key, value)| (normalize(key), normalize(value)))
                .collect(),
        ),
        // The first element of a push says its kind.
        Value::Push { kind, data } => {
            let kind = Value::BulkString(kind.to_string().into_bytes());
            Value::Array(std::iter::once(kind).chain(data.into_iter().map(normalize)).collect())
        }
        other => other,
    }
}

/// Converts a reply parsed by our codec to the same form.
fn to_redis_value(reply: Reply<'_>) -> Value {
    match reply {
        Reply::Text(text) => Value::SimpleString(String::from_utf8_lossy(text).into_owned()),
        Reply::Error(text) => Value::SimpleString(format!("error {}", String::from_utf8_lossy(text))),
        Reply::Number(number) => Value::Int(number),
        Reply::Bytes(bytes) => Value::BulkString(bytes.to_vec()),
        Reply::Null => Value::Nil,
        Reply::Bool(is_true) => Value::Boolean(is_true),
        Reply::Double(number) => Value::Double(number),
        Reply::List(elements) | Reply::Push(elements) => Value::Array(elements.map(to_redis_value).collect()),
        Reply::Map(elements) => Value::Map(
            elements
                .pairs()
                .map(|(key, value)| (to_redis_value(key), to_redis_value(value)))
                .collect(),
        ),
    }
}

/// Encoded replies of every type.
fn reply() -> impl Strategy<Value = Vec<u8>> {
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
    fn replies_parse_as_in_the_redis_crate(
        replies in vec(reply(), 1..4),
        pieces in vec(1_usize..30, 1..8),
    ) {
        let expected: Vec<usize> = replies.iter().scan(0, |end, reply| { *end += reply.len(); Some(*end) }).collect();
        prop_assert_eq!(reply_ends(&replies.concat(), &pieces), Ok(expected));
        for reply in &replies {
            let theirs = redis::parse_redis_value(reply).expect("a reply");
            prop_assert_eq!(to_redis_value(Reply::of(reply)), normalize(theirs));
        }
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
            let _ = to_redis_value(Reply::of(&corrupted[..first]));
        }
    }

    #[test]
    fn any_bytes_scan_the_same_when_split(bytes in vec(prop_oneof![proptest::sample::select(&b"+-:$*%|_\r\n0123"[..]), any::<u8>()], 0..40)) {
        prop_assert_eq!(reply_ends(&bytes, &[bytes.len().max(1)]), reply_ends(&bytes, &[1]));
    }

    #[test]
    fn commands_encode_as_in_the_redis_crate(arguments in vec(vec(any::<u8>(), 0..300), 0..5), number: i64) {
        let mut ours = Commands::default();
        let mut theirs = redis::cmd("SET");

        ours.command(b"SET", arguments.len() + 1);
        for argument in &arguments {
            let (head, tail) = argument.split_at(argument.len() / 2);
            ours.argument_of(&[head, tail]);
            theirs.arg(argument.as_slice());
        }
        ours.number(number);

        prop_assert_eq!(ours.bytes(), theirs.arg(number).get_packed_command());
        prop_assert_eq!(ours.len(), 1);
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
