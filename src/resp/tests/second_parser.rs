//! The RESP codec parses replies and encodes commands as the `redis` crate does.

use crate::resp::reply;
use dcc_resp::codec::{Commands, Reply};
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

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    #[test]
    fn replies_parse_as_in_the_redis_crate(reply in reply()) {
        let theirs = redis::parse_redis_value(&reply).expect("a reply");
        prop_assert_eq!(to_redis_value(Reply::of(&reply)), normalize(theirs));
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
