//! Why a server gave no answer, and what became of the commands: the caller decides by that whether they may be sent again.

use std::fmt;
use std::io;
use std::sync::Arc;

use super::server_error::ServerError;

/// Why there is no answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConnectionError {
    /// It cannot be reached, or could not a moment ago. Nothing was done.
    Down(Arc<str>),
    /// It answers, and is of no use. Nothing was done.
    Refused(Arc<ServerError>),
    /// It did not answer in time. Each command may have been done or not.
    Timeout,
    /// The connection ended before the answer came. Each command may have been done or not.
    Lost(Arc<str>),
}

impl ConnectionError {
    /// Whether it is certain that nothing was done.
    pub const fn nothing_was_done(&self) -> bool {
        matches!(self, Self::Down(_) | Self::Refused(_))
    }

    /// What happened, for those who do not ask what became of a call.
    pub(super) fn event(&self) -> String {
        match self {
            Self::Down(why) => format!("the server is down: {why}"),
            Self::Refused(why) => format!("the server is of no use: {why}"),
            Self::Timeout => "the server did not answer in time, and counts as down".to_owned(),
            Self::Lost(why) => format!("the connection was lost, and is made again: {why}"),
        }
    }

    /// Why a connection ended.
    pub(super) fn of(error: &io::Error) -> Self {
        if error.kind() == io::ErrorKind::TimedOut { Self::Timeout } else { Self::Lost(error.to_string().into()) }
    }

    /// The same for one whose commands had not left when the connection ended.
    pub fn before_sending(&self) -> Self {
        match self {
            Self::Timeout => Self::Down("it did not answer in time".into()),
            Self::Lost(why) => Self::Down(Arc::clone(why)),
            other => other.clone(),
        }
    }

    /// The same for one whose commands had left.
    pub(super) fn after_sending(&self) -> Self {
        match self {
            Self::Timeout => Self::Lost("it did not answer another call in time".into()),
            Self::Refused(why) => Self::Lost(why.to_string().into()),
            Self::Down(why) | Self::Lost(why) => Self::Lost(Arc::clone(why)),
        }
    }
}

impl fmt::Display for ConnectionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Down(_) | Self::Refused(_) => write!(f, "{}; nothing was done", self.event()),
            Self::Timeout => write!(f, "the server did not answer in time; it is unknown what was done"),
            Self::Lost(why) => write!(f, "the connection was lost: {why}; it is unknown what was done"),
        }
    }
}

impl std::error::Error for ConnectionError {}
