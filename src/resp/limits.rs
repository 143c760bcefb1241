//! What a reply may be at most, and what is said of one that is more, or is none.

use std::fmt;

/// The longest line: an error, a status, a number. Errors of scripts are the longest, and have some hundred bytes.
pub const LINE_BYTES_MAX: usize = 64 * 1024;

/// Lists in lists. What servers say of themselves is 6 deep.
pub const DEPTH_MAX: usize = 16;

/// The most bytes of one reply, if nobody says less: the longest string that a server holds (512 MiB), and what is around it.
pub const REPLY_BYTES_MAX: usize = 512 * 1024 * 1024 + LINE_BYTES_MAX;

/// Why bytes are no reply. What follows them cannot be understood either.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Malformed {
    /// No reply begins with this byte.
    Type(u8),
    /// A line that does not say what its first byte announces.
    Line,
    /// A line of more than [`LINE_BYTES_MAX`] bytes.
    LineTooLong,
    /// A reply of more bytes than it may have, or one that announces them.
    ReplyTooLong {
        /// The most that it may have.
        bytes_max: usize,
    },
    /// Lists in lists, more than [`DEPTH_MAX`] deep.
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
