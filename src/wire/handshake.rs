//! The first round trip of a connection. It authenticates, selects the database, loads the scripts and learns what the server
//! is. A server that cannot hold a cache is refused here, with advice.
//!
//! `CLIENT`, `INFO` and `CONFIG GET` may fail: managed services and ACL rules often forbid them.

use std::io::ErrorKind;
use std::time::Instant;

use super::certificates::explain;
use super::connection_error::ConnectionError;
use super::credentials::Credentials;
use super::inbox::Inbox;
use super::server_error::{ServerError, ServerErrorKind, Trouble};
use super::settings::{Accepts, Mode, ServerInfo, Settings};
use super::stream::Stream;
use crate::resp::{Commands, Reply};

/// A fleet's hinted handoff uses `HRANDFIELD`. Everything else needs only RESP3, which came with Redis 6.0.
const FLEET_VERSION_MIN: (u32, u32) = (6, 2);

/// The settings that limit the size of a value. Redis 6 takes one name per `CONFIG GET`.
const SIZE_LIMITS: [&[u8]; 2] = [b"proto-max-bulk-len", b"client-query-buffer-limit"];

const SILENT: &str = "it accepted the connection but does not reply: it hangs, or is another service";

/// A proxy also does this while its server is away.
const CLOSED: &str =
    "it accepted the connection and closed it: it is restarting, or speaks TLS (valkeys://), or is another service";

/// How much of another service's reply an error shows.
const SHOWN_CHARS_MAX: usize = 60;

/// What a command of the handshake is for.
#[derive(Clone, Copy)]
enum Step {
    Hello,
    Name,
    Select,
    Info,
    SizeLimit,
    NoTouch,
    Persistence,
    Script,
    Ping,
}

pub(super) fn handshake(
    stream: &Stream,
    inbox: &mut Inbox,
    login: Option<&Credentials>,
    database: u32,
    settings: &Settings,
    deadline: Instant,
) -> Result<ServerInfo, ConnectionError> {
    let (commands, steps) = pipeline(login, database, settings);
    stream.write(commands.bytes(), deadline).map_err(|cut| ConnectionError::of(&cut.error).before_sending())?;
    let mut info = ServerInfo::default();
    for step in steps {
        let reply = next(stream, inbox, login, deadline)?;
        read(step, reply, settings.accepts, &mut info).map_err(|error| for_login(error, login))?;
    }
    Ok(info)
}

/// The `AUTH` command for an open connection. If it fails, the connection stays authenticated as before.
pub(super) fn auth(login: &Credentials) -> Commands {
    let mut commands = Commands::default();
    commands.command(b"AUTH", 2).argument(login.username().as_bytes()).argument(login.password.as_bytes());
    commands
}

fn pipeline(login: Option<&Credentials>, database: u32, settings: &Settings) -> (Commands, Vec<Step>) {
    let (mut commands, mut steps) = (Commands::default(), Vec::new());
    let mut add = |step, name: &[u8], arguments: &[&[u8]]| {
        steps.push(step);
        commands.command(name, arguments.len());
        for argument in arguments {
            commands.argument(argument);
        }
    };
    match login {
        Some(login) => {
            add(Step::Hello, b"HELLO", &[b"3", b"AUTH", login.username().as_bytes(), login.password.as_bytes()])
        }
        None => add(Step::Hello, b"HELLO", &[b"3"]),
    }
    add(Step::Name, b"CLIENT", &[b"SETNAME", settings.name.as_bytes()]);
    add(Step::Info, b"INFO", &[b"server"]);
    if settings.accepts != Accepts::Sentinel {
        if database != 0 {
            add(Step::Select, b"SELECT", &[database.to_string().as_bytes()]);
        }
        for name in SIZE_LIMITS {
            add(Step::SizeLimit, b"CONFIG", &[b"GET", name]);
        }
        add(Step::NoTouch, b"CLIENT", &[b"NO-TOUCH", b"OFF"]);
        add(Step::Persistence, b"INFO", &[b"persistence"]);
        for script in &settings.scripts {
            add(Step::Script, b"SCRIPT", &[b"LOAD", script.as_bytes()]);
        }
    }
    // A server that is loading its dataset answers all of the above.
    add(Step::Ping, b"PING", &[]);
    (commands, steps)
}

fn read(step: Step, reply: Reply<'_>, accepts: Accepts, info: &mut ServerInfo) -> Result<(), ServerError> {
    if let Reply::Error(error) = reply {
        let error = ServerError::of(error);
        let kind = match (step, error.kind) {
            (Step::Hello, ServerErrorKind::UnknownCommand) => ServerErrorKind::TooOld,
            (Step::Hello, kind) if kind.is_authentication() && accepts == Accepts::Sentinel => {
                ServerErrorKind::SentinelLogin
            }
            (Step::Select, ServerErrorKind::Other | ServerErrorKind::UnknownCommand) => ServerErrorKind::Database,
            (Step::Script, ServerErrorKind::Other | ServerErrorKind::UnknownCommand) => ServerErrorKind::NoScripting,
            (Step::Hello | Step::Select | Step::Script, kind) => kind,
            // A server that refuses only writes, or only PING, can still be read.
            (Step::Ping, kind) if kind.trouble() == Trouble::Passing => kind,
            _ => return Ok(()),
        };
        return Err(ServerError { kind, ..error });
    }
    match step {
        Step::Hello => hello(reply, accepts, info)?,
        Step::Info => info.run_id = reply.bytes().and_then(run_id),
        Step::SizeLimit => info.value_bytes_max = info.value_bytes_max.into_iter().chain(size_limit(reply)).min(),
        Step::NoTouch => info.has_no_touch = true,
        Step::Persistence => {
            let (text, empty) = (text(reply), ["loading:0", "aof_enabled:0", "rdb_last_load_keys_loaded:0"]);
            info.started_empty = empty.iter().all(|field| text.lines().any(|line| line == *field));
        }
        Step::Script => info.scripts.push(text(reply)),
        Step::Name | Step::Select | Step::Ping => {}
    }
    Ok(())
}

/// Waits for the next reply, which may come from another kind of service.
fn next<'a>(
    stream: &Stream,
    inbox: &'a mut Inbox,
    login: Option<&Credentials>,
    deadline: Instant,
) -> Result<Reply<'a>, ConnectionError> {
    let range = loop {
        match inbox.next() {
            Ok(Some(range)) => break range,
            Ok(None) => {}
            Err(_) => {
                let detail = format!("it replied {:?}", shown(inbox.rest(), login));
                return Err(ServerError::found(ServerErrorKind::Foreign, detail).into());
            }
        }
        match inbox.fill(stream, deadline) {
            Ok(0) => return Err(ConnectionError::Down(CLOSED.into())),
            Ok(_) => {}
            Err(error) => {
                return Err(match error.kind() {
                    ErrorKind::TimedOut => ConnectionError::Down(SILENT.into()),
                    ErrorKind::ConnectionReset => ConnectionError::Down(CLOSED.into()),
                    // With TLS 1.3, a server rejects the client's certificate only after the TLS handshake.
                    ErrorKind::InvalidData => explain(&error).into(),
                    _ => ConnectionError::of(&error).before_sending(),
                });
            }
        }
    };
    Ok(Reply::of(inbox.bytes(range)))
}

fn hello(reply: Reply<'_>, accepts: Accepts, info: &mut ServerInfo) -> Result<(), ServerError> {
    let Reply::Map(fields) = reply else {
        return Err(ServerError::found(ServerErrorKind::Foreign, "its reply to HELLO is not a map"));
    };
    let (mut mode, mut role) = (String::new(), String::new());
    for (key, value) in fields.pairs() {
        match (key.bytes().unwrap_or_default(), value) {
            (b"server", _) => info.software = text(value),
            (b"version", _) => info.version = text(value),
            (b"id", Reply::Number(id)) => info.connection_id = id,
            (b"mode", _) => mode = text(value),
            (b"role", _) => role = text(value),
            _ => {}
        }
    }
    info.mode = match mode.as_str() {
        "cluster" => Mode::Cluster,
        "sentinel" => Mode::Sentinel,
        _ => Mode::Standalone,
    };
    let kind = match (accepts, info.mode) {
        (Accepts::Sentinel, Mode::Sentinel) | (Accepts::Deployment, Mode::Cluster) => return Ok(()),
        (Accepts::Sentinel, _) => ServerErrorKind::NotSentinel,
        (_, Mode::Sentinel) => ServerErrorKind::Sentinel,
        (_, Mode::Cluster) => ServerErrorKind::Cluster,
        _ if matches!(role.as_str(), "replica" | "slave") => ServerErrorKind::Replica,
        (Accepts::Standalone, _) if is_too_old_for_fleet(info) => ServerErrorKind::TooOld,
        _ => return Ok(()),
    };
    Err(ServerError::found(kind, format!("{} {}, {mode}, {role}", info.software, info.version)))
}

/// Other software has version numbers of its own, so only Redis is checked.
fn is_too_old_for_fleet(info: &ServerInfo) -> bool {
    let mut numbers = info.version.split('.').map(|number| number.parse().unwrap_or(0));
    info.software == "redis" && (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) < FLEET_VERSION_MIN
}

fn text(reply: Reply<'_>) -> String {
    String::from_utf8_lossy(reply.bytes().unwrap_or_default()).into_owned()
}

fn run_id(info: &[u8]) -> Option<String> {
    let info = std::str::from_utf8(info).ok()?;
    info.lines().find_map(|line| line.strip_prefix("run_id:")).map(str::to_owned)
}

fn size_limit(reply: Reply<'_>) -> Option<u64> {
    let (Reply::Map(setting) | Reply::List(setting)) = reply else { return None };
    text(setting.pairs().next()?.1).parse().ok().filter(|&bytes| bytes > 0)
}

/// The start of another service's reply. It may echo the request, so it is cut before `AUTH`.
fn shown(reply: &[u8], login: Option<&Credentials>) -> String {
    let auth = reply.windows(4).position(|word| word.eq_ignore_ascii_case(b"AUTH")).filter(|_| login.is_some());
    let reply = String::from_utf8_lossy(&reply[..auth.unwrap_or(reply.len())]);
    without_password(&reply, login).chars().take(SHOWN_CHARS_MAX).collect()
}

fn for_login(error: ServerError, login: Option<&Credentials>) -> ServerError {
    let has_no_password = login.is_some_and(|login| login.password.is_empty());
    let kind = if has_no_password && error.kind.is_authentication() { ServerErrorKind::NoPassword } else { error.kind };
    ServerError { kind, said: without_password(&error.said, login) }
}

/// Some servers echo the arguments of a command that they reject.
fn without_password(text: &str, login: Option<&Credentials>) -> String {
    match login {
        Some(login) if !login.password.is_empty() => text.replace(&login.password, "***"),
        _ => text.to_owned(),
    }
}
