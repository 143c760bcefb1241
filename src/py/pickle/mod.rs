//! ```text
//!   put   value  ->  format: pickle, plain data, a serializer of the user's  ->  encode (records: dicts of one kind)  ->  bytes
//!   get   bytes  ->  decode: small objects here  |  plain: data that runs no code  |  C pickle  ->  value
//!
//!   opcodes, objects: what they all know of pickle and of Python     buffers: large arrays beside a pickle
//! ```
//! Python values as bytes, and back.

pub(crate) mod buffers;
mod byte_arrays;
pub(crate) mod decode;
pub(crate) mod encode;
pub(crate) mod format;
pub(crate) mod key_strings;
pub(crate) mod lending;
pub(crate) mod objects;
pub(crate) mod opcodes;
pub(crate) mod plain;
pub(crate) mod plain_atoms;
mod plain_containers;
mod plain_slots;
pub(crate) mod plain_types;
pub(crate) mod plain_work;
pub(crate) mod records;
pub(crate) mod serialized_once;
