//! ```text
//!   ->  HELLO 3 AUTH app .. SETNAME dccache | INFO server | SCRIPT LOAD .. | PING        all at once
//!   <-  valkey 9.1.2, standalone, master    | run_id      | what it is called | PONG
//! ```
//! How a connection begins. What is no Valkey or Redis server that can hold a cache is refused here, with advice.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Instant;

use super::connection_error::ConnectionError;
use super::endpoint::Login;
use super::inbox::Inbox;
use super::server_error::{ServerError, ServerErrorKind, Trouble};
use super::settings::{ServerInfo, Settings};
use super::stream::Stream;
use crate::resp::{Commands, Reply};

/// The oldest that will do: they have all that scripts of ours use.
const OLDEST: [(&str, (u32, u32)); 2] = [("valkey", (7, 2)), ("redis", (7, 0))];

/// What is said of one that is not heard.
const SILENT: &str = "it took the connection and says nothing: it hangs, or is another service";

/// And of one that does not want to hear. Also what stands before a server does that, while the server is away.
const HUNG_UP: &str =
    "it took the connection and hung up: it starts or ends, or speaks TLS (valkeys://), or is another service";

/// So much of what something else says is told.
const SHOWN_CHARS_MAX: usize = 60;

pub(super) fn greet(
    stream: &Stream,
    inbox: &mut Inbox,
    login: Option<&Login>,
    settings: &Settings,
    deadline: Instant,
) -> Result<ServerInfo, ConnectionError> {
    let commands = greeting(login, settings);
    stream.write(commands.bytes(), deadline).map_err(|cut| ConnectionError::of(&cut.error).before_sending())?;
    let mut facts = ServerInfo::default();
    for number in 0..commands.len() {
        let reply = next(stream, inbox, login, deadline)?;
        let understood = match number {
            0 => hello(reply, &mut facts),
            1 => {
                facts.run_id = reply.bytes().and_then(run_id);
                Ok(())
            }
            _ if number + 1 == commands.len() => pong(reply),
            _ => script(reply).map(|name| facts.scripts.push(name)),
        };
        understood.map_err(|refusal| refused(without_password(refusal, login)))?;
    }
    Ok(facts)
}

fn greeting(login: Option<&Login>, settings: &Settings) -> Commands {
    let mut commands = Commands::default();
    commands.command(b"HELLO", if login.is_some() { 6 } else { 3 }).argument(b"3");
    if let Some(Login { user, password }) = login {
        commands.argument(b"AUTH").argument(user.as_bytes()).argument(password.as_bytes());
    }
    commands.argument(b"SETNAME").argument(settings.name.as_bytes());
    commands.command(b"INFO", 1).argument(b"server");
    for script in &settings.scripts {
        commands.command(b"SCRIPT", 2).argument(b"LOAD").argument(script.as_bytes());
    }
    // A server that loads its data answers all of the above.
    commands.command(b"PING", 0);
    commands
}

fn refused(refusal: ServerError) -> ConnectionError {
    ConnectionError::Refused(Arc::new(refusal))
}

/// Waits for the next reply. What comes first may be something else than a server of ours.
fn next<'a>(
    stream: &Stream,
    inbox: &'a mut Inbox,
    login: Option<&Login>,
    deadline: Instant,
) -> Result<Reply<'a>, ConnectionError> {
    let foreign = |said: String| refused(ServerError::found(ServerErrorKind::Foreign, said));
    let place = loop {
        match inbox.next() {
            Ok(Some(place)) => break place,
            Ok(None) => {}
            Err(_) => {
                return Err(foreign(format!("it says {:?}", shown(inbox.rest(), login))));
            }
        }
        match inbox.fill(stream, deadline) {
            Ok(0) => return Err(ConnectionError::Down(HUNG_UP.into())),
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::TimedOut => return Err(ConnectionError::Down(SILENT.into())),
            Err(error) if error.kind() == ErrorKind::ConnectionReset => {
                return Err(ConnectionError::Down(HUNG_UP.into()));
            }
            // Over TLS, it says only now that it wants a certificate.
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                return Err(refused(ServerError::found(ServerErrorKind::Certificate, error.to_string())));
            }
            Err(error) => return Err(ConnectionError::of(&error).before_sending()),
        }
    };
    Ok(Reply::of(inbox.bytes(place)))
}

fn hello(reply: Reply<'_>, facts: &mut ServerInfo) -> Result<(), ServerError> {
    let about = match reply {
        Reply::Map(about) => about,
        Reply::Error(error) => return Err(ServerError::of(error)),
        _ => return Err(ServerError::found(ServerErrorKind::Foreign, "it does not say who it is")),
    };
    let (mut mode, mut role) = (String::new(), String::new());
    for (key, value) in about.pairs() {
        let text = || value.bytes().map(|text| String::from_utf8_lossy(text).into_owned()).unwrap_or_default();
        match (key.bytes().unwrap_or_default(), value) {
            (b"server", _) => facts.software = text(),
            (b"version", _) => facts.version = text(),
            (b"id", Reply::Number(id)) => facts.connection_id = id,
            (b"mode", _) => mode = text(),
            (b"role", _) => role = text(),
            _ => {}
        }
    }
    let refused = |kind| Err(ServerError::found(kind, format!("{} {}, {mode}, {role}", facts.software, facts.version)));
    match (mode.as_str(), role.as_str()) {
        ("cluster", _) => refused(ServerErrorKind::Cluster),
        ("sentinel", _) => refused(ServerErrorKind::Sentinel),
        (_, "replica" | "slave") => refused(ServerErrorKind::Replica),
        _ if is_too_old(facts) => refused(ServerErrorKind::TooOld),
        _ => Ok(()),
    }
}

/// One that we do not know by name is taken at its word.
fn is_too_old(facts: &ServerInfo) -> bool {
    let mut numbers = facts.version.split('.').map(|number| number.parse().unwrap_or(0));
    let version: (u32, u32) = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    OLDEST.iter().any(|(software, oldest)| *software == facts.software && version < *oldest)
}

fn run_id(info: &[u8]) -> Option<String> {
    let info = std::str::from_utf8(info).ok()?;
    info.lines().find_map(|line| line.strip_prefix("run_id:")).map(str::to_owned)
}

fn script(reply: Reply<'_>) -> Result<String, ServerError> {
    match reply {
        Reply::Error(error) => Err(ServerError::of(error)),
        name => Ok(String::from_utf8_lossy(name.bytes().unwrap_or_default()).into_owned()),
    }
}

/// Whether it can be used now. That writes are refused, or this very command, is for whoever writes to find.
fn pong(reply: Reply<'_>) -> Result<(), ServerError> {
    match reply {
        Reply::Error(error) => Some(ServerError::of(error))
            .filter(|refusal| refusal.kind.trouble() == Trouble::Passing)
            .map_or(Ok(()), Err),
        _ => Ok(()),
    }
}

/// The beginning of what something else says. It may repeat what it was given, of which nothing from our AUTH on is told.
fn shown(said: &[u8], login: Option<&Login>) -> String {
    let ours = said.windows(4).position(|word| word.eq_ignore_ascii_case(b"AUTH")).filter(|_| login.is_some());
    let said = String::from_utf8_lossy(&said[..ours.unwrap_or(said.len())]);
    let said = login
        .filter(|login| !login.password.is_empty())
        .map_or_else(|| said.to_string(), |login| said.replace(&login.password, "***"));
    said.chars().take(SHOWN_CHARS_MAX).collect()
}

/// Some servers repeat what they were given.
fn without_password(mut refusal: ServerError, login: Option<&Login>) -> ServerError {
    if let Some(login) = login.filter(|login| !login.password.is_empty()) {
        refusal.said = refusal.said.replace(&login.password, "***");
    }
    refusal
}
