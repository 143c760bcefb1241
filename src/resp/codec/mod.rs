//! A codec for RESP3, the protocol of Valkey and Redis, without I/O, clocks or locks. It also parses RESP2 replies.
//! ```text
//!   Commands   GET user:1      ->  *2\r\n$3\r\nGET\r\n$6\r\nuser:1\r\n     one reusable buffer
//!   Scanner    $3\r\nAd | a\r\n  ->  incomplete | a reply of 9 bytes
//!   Reply      those 9 bytes   ->  Bytes(b"Ada")                          parsed in place
//! ```
//! Invariants: the scanner skips the contents of strings, and reads no other byte twice while a reply arrives in
//! pieces. Parsing neither copies nor allocates. An announced length is checked against the limits at once.
//!
//! Streamed strings and aggregates (`$?`, `*?`) are rejected: the specification has them, but no server sends them.

mod commands;
mod header;
mod limits;
mod reply;
mod scanner;

pub use commands::Commands;
pub use limits::{DEPTH_MAX, LINE_BYTES_MAX, Malformed, REPLY_BYTES_MAX};
pub use reply::{List, Reply};
pub use scanner::Scanner;
