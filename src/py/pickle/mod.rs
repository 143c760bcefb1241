//! Serialization: Python values to bytes, and back.
//!
//! * `format` chooses between pickle, plain data only, and the user's serializer.
//! * `encode` writes atoms itself, plain containers with `records`, and the rest with C pickle (`buffers`).
//! * `decode` reads atoms itself, other ordinary pickles with `plain`, and the rest with C pickle (`loads`).
//! * `buffers` writes large arrays out of band, and `out_of_band` reads them.
//! * `opcodes` and `objects` have what they all share.

pub(crate) mod buffers;
mod byte_arrays;
pub(crate) mod children;
pub(crate) mod decode;
pub(crate) mod encode;
pub(crate) mod format;
pub(crate) mod key_strings;
mod loads;
pub(crate) mod objects;
pub(crate) mod opcodes;
pub(crate) mod out_of_band;
pub(crate) mod plain;
pub(crate) mod records;
pub(crate) mod serialized_once;
