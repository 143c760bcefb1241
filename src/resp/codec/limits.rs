//! Size limits for replies, and the errors for oversized or malformed ones.

use std::fmt;

/// The limit on a line: an error, a status or a number. Script errors are the longest, at a few hundred bytes.
pub const LINE_BYTES_MAX: usize = 64 * 1024;

/// The limit on nesting. A server's introspection replies are 6 levels deep.
pub const DEPTH_MAX: usize = 16;

/// The default limit on one reply: the longest string that a server stores (512 MiB), plus framing.
pub const REPLY_BYTES_MAX: usize = 512 * 1024 * 1024 + LINE_BYTES_MAX;

/// Why bytes are not a valid reply. The rest of the stream cannot be parsed either.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Malformed {
    /// No reply begins with this byte.
    Type(u8),
    /// A line that is invalid for its type byte.
    Line,
    /// A line of more than [`LINE_BYTES_MAX`] bytes.
    LineTooLong,
    /// A reply that exceeds the limit, or announces a length that does.
    ReplyTooLong {
        /// The limit, in bytes.
        bytes_max: usize,
    },
    /// Aggregates nested more than [`DEPTH_MAX`] levels deep.
    TooDeep,
}

impl fmt::Display for Malformed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Type(byte) => write!(f, "no reply begins with the byte {byte:#04x}"),
            Self::Line => write!(f, "a reply has a malformed line"),
            Self::LineTooLong => write!(f, "a reply has a line of more than {LINE_BYTES_MAX} bytes"),
            Self::ReplyTooLong { bytes_max } => {
                write!(f, "a reply has more than {bytes_max} bytes, which is the limit")
            }
            Self::TooDeep => write!(f, "a reply is nested more than {DEPTH_MAX} levels deep"),
        }
    }
}

impl std::error::Error for Malformed {}
