//! ```text
//!   -LOADING Valkey is loading the dataset in memory    ->  Loading, passes by itself
//!   -OOM command not allowed when used memory > ..      ->  OutOfMemory, writes only: raise maxmemory, or ..
//!   HTTP/1.1 400 Bad Request                            ->  Foreign, somebody must change something
//! ```
//! Why a server that answers is of no use, and what to do about it.

use std::fmt;

use crate::model::shown::Shown;

/// What a server refuses, or why we refuse it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ServerErrorKind {
    /// It reads its data from disk.
    Loading,
    /// A script runs, and nothing else can.
    Busy,
    /// It is a replica without its primary.
    MasterDown,
    /// It has as many connections as it may have.
    TooManyClients,
    /// It is full, and evicts nothing.
    OutOfMemory,
    /// It cannot save to disk, and takes no writes until it can.
    CannotSave,
    /// The script is not known there: to be loaded again.
    NoScript,
    /// It wants a password, and the URL has none.
    NoPassword,
    /// The user or the password is wrong.
    WrongPassword,
    /// The user may not do that.
    NoPermission,
    /// It is a node of a cluster.
    Cluster,
    /// It is a replica, or became one.
    Replica,
    /// It is a Sentinel.
    Sentinel,
    /// It lets in nobody from outside without a password.
    Protected,
    /// It is too old.
    TooOld,
    /// It does not know the command: switched off there, or another kind of server.
    UnknownCommand,
    /// It is no Valkey and no Redis.
    Foreign,
    /// The connection is not trusted, by it or by us.
    Certificate,
    /// An error of another kind.
    Other,
}

/// What follows from a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// It passes by itself: the server is down until then.
    Passing,
    /// Writes are refused and reads are not.
    Writes,
    /// Somebody must change something.
    Setup,
    /// It is about this one command.
    Command,
}

impl ServerErrorKind {
    /// What follows from it.
    pub const fn trouble(self) -> Trouble {
        match self {
            // Also a replica: another server may be about to take its primary's place, and this may be the one.
            Self::Loading | Self::Busy | Self::MasterDown | Self::TooManyClients | Self::Replica => Trouble::Passing,
            Self::OutOfMemory | Self::CannotSave => Trouble::Writes,
            Self::NoScript | Self::Other => Trouble::Command,
            _ => Trouble::Setup,
        }
    }

    const fn advice(self) -> &'static str {
        match self {
            Self::Loading => "it reads its data from disk and will be there soon",
            Self::Busy => "it is busy with a script: SCRIPT KILL ends one that writes nothing",
            Self::MasterDown => "it is a replica that has lost its primary: name the primary",
            Self::TooManyClients => {
                "it has as many connections as it may have: raise maxclients, or find who keeps them open"
            }
            Self::OutOfMemory => {
                "it is full and evicts nothing: set maxmemory-policy to allkeys-lru, or raise maxmemory"
            }
            Self::CannotSave => {
                "it cannot save to disk and takes no writes: see its log, or set stop-writes-on-bgsave-error to no"
            }
            Self::NoScript => "it has forgotten a script",
            Self::NoPassword => "it wants a password: write it into the URL, valkey://user:password@host",
            Self::WrongPassword => "the user or the password is wrong, or the user is switched off",
            Self::NoPermission => "the user may not do all that a cache does: give it the rule",
            Self::Cluster => "it is a node of a cluster: name servers that stand by themselves (cluster-enabled no)",
            Self::Replica => "it is a replica and takes no writes: name the primary",
            Self::Sentinel => "it is a Sentinel, which keeps no data: name the server itself",
            Self::Protected => "it lets in nobody from other machines: set a password there, and write it into the URL",
            Self::TooOld => "it is too old: Valkey 7.2 or Redis 7.0 is needed, or newer",
            Self::UnknownCommand => "it lacks a command: an old or another server, or one that was switched off there",
            Self::Foreign => {
                "what answers there is no Valkey and no Redis: look at host and port, and whether it speaks TLS"
            }
            Self::Certificate => {
                "no trusted connection could be made: look at cacert=, cert= and key=, the host's name, and whether it speaks TLS"
            }
            Self::Other => "it answers with an error",
        }
    }

    /// The kind of an error, by its first word; what has none of its own, by how it goes on.
    fn of(error: &str) -> Self {
        let (word, rest) = error.split_once(' ').unwrap_or((error, ""));
        match word {
            "LOADING" => Self::Loading,
            "BUSY" => Self::Busy,
            "MASTERDOWN" => Self::MasterDown,
            "OOM" => Self::OutOfMemory,
            "MISCONF" => Self::CannotSave,
            "NOSCRIPT" => Self::NoScript,
            "NOAUTH" => Self::NoPassword,
            "WRONGPASS" => Self::WrongPassword,
            "NOPERM" => Self::NoPermission,
            "MOVED" | "ASK" | "CLUSTERDOWN" | "CROSSSLOT" | "TRYAGAIN" => Self::Cluster,
            "READONLY" => Self::Replica,
            "DENIED" => Self::Protected,
            "NOPROTO" => Self::TooOld,
            _ if rest.starts_with("max number of clients") => Self::TooManyClients,
            _ if rest.starts_with("unknown command") || rest.starts_with("unknown subcommand") => Self::UnknownCommand,
            // A script tells errors of its commands with a sentence of its own around them.
            _ if rest.starts_with("ACL failure in script") || rest.starts_with("The user executing the script") => {
                Self::NoPermission
            }
            _ if rest.contains("Unknown Redis command") || rest.contains("Unknown command") => Self::UnknownCommand,
            _ => Self::Other,
        }
    }
}

/// What a server refuses, or why we refuse it, with advice in words.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerError {
    /// To decide by.
    pub kind: ServerErrorKind,
    /// What was said or found there.
    pub said: String,
}

/// The rights of a user for all commands of a cache.
const RIGHTS: &str = "+@read +@write +@scripting +@connection +time +info";

/// A server that does not know a command repeats what it was given, also a password.
const REPEATS: &str = ", with args beginning with";

impl ServerError {
    /// What an error says that came as a reply.
    pub fn of(error: &[u8]) -> Self {
        let text = String::from_utf8_lossy(error);
        let said = text.split(REPEATS).next().unwrap_or_default();
        Self { kind: ServerErrorKind::of(said), said: said.to_owned() }
    }

    pub(super) fn found(kind: ServerErrorKind, said: impl Into<String>) -> Self {
        Self { kind, said: said.into() }
    }

    /// What is wrong and what to do about it, without what the server said.
    pub fn advice(&self) -> String {
        let advice = self.kind.advice();
        if self.kind == ServerErrorKind::NoPermission { format!("{advice} {}", self.rule()) } else { advice.to_owned() }
    }

    /// What gives a user the right that it lacks, as `ACL SETUSER` takes it.
    fn rule(&self) -> String {
        let command = self.said.split_once("run the '").and_then(|(_, rest)| rest.split_once('\''));
        match command {
            Some((command, _)) => format!("+{} (ACL SETUSER)", Shown(command)),
            None if self.said.contains("key") => "~PREFIX*, with the prefix of the cache (ACL SETUSER)".to_owned(),
            None => format!("{RIGHTS} (ACL SETUSER)"),
        }
    }
}

impl fmt::Display for ServerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.advice(), Shown(&self.said))
    }
}

impl std::error::Error for ServerError {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_known_by_what_they_say() {
        for (error, kind, trouble) in [
            ("LOADING Valkey is loading the dataset in memory", ServerErrorKind::Loading, Trouble::Passing),
            ("OOM command not allowed when used memory > 'maxmemory'.", ServerErrorKind::OutOfMemory, Trouble::Writes),
            ("MOVED 866 127.0.0.1:7000", ServerErrorKind::Cluster, Trouble::Setup),
            ("ERR max number of clients reached", ServerErrorKind::TooManyClients, Trouble::Passing),
            (
                "ERR unknown command 'HELLO', with args beginning with: '3' ",
                ServerErrorKind::UnknownCommand,
                Trouble::Setup,
            ),
            ("ERR wrong number of arguments", ServerErrorKind::Other, Trouble::Command),
            ("", ServerErrorKind::Other, Trouble::Command),
        ] {
            let refusal = ServerError::of(error.as_bytes());
            assert_eq!((refusal.kind, refusal.kind.trouble()), (kind, trouble), "{error}");
        }
    }

    #[test]
    fn a_right_that_is_missing_is_named_as_a_rule() {
        for (error, rule) in [
            ("NOPERM User app has no permissions to run the 'script|load' command", "rule +script|load ("),
            (
                "ERR ACL failure in script: User app has no permissions to run the 'set' command script: on @user_script:1.",
                "rule +set (",
            ),
            ("NOPERM this user has no permissions to access one of the keys used as arguments", "rule ~PREFIX*"),
            ("ERR The user executing the script can't run this command or subcommand", "rule +@read +@write"),
        ] {
            let refusal = ServerError::of(error.as_bytes());
            assert_eq!(refusal.kind, ServerErrorKind::NoPermission);
            assert!(refusal.advice().contains(rule), "{refusal}");
        }
    }

    #[test]
    fn what_a_server_repeats_is_not_told() {
        let refusal =
            ServerError::of(b"ERR unknown command 'HELLO', with args beginning with: '3' 'AUTH' 'app' 'sesame'");
        assert!(!format!("{refusal} {refusal:?}").contains("sesame"));
    }
}
