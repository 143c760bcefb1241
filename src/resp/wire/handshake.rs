//! The first round trip of a connection. It authenticates, selects the database, loads the scripts and learns what the server
//! is. A server that cannot hold a cache is refused here, with advice.
//!
//! `CLIENT`, `INFO` and `CONFIG GET` may fail: managed services and ACL rules often forbid them. So a user who logs in first
//! checks the permission for `CONFIG GET`. If it is granted, the first connection takes a second round trip, unless
//! it leaves that command to `size_limit.rs`.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Instant;

use super::certificates::explain_tls_error;
use super::connect_deadline::ConnectDeadline;
use super::connection_error::{ConnectionError, NO_REPLY};
use super::credentials::Credentials;
use super::inbox::Inbox;
use super::permissions::{CONFIG_CHECK, ConfigAccess, Permissions};
use super::server_error::{ErrorEffect, ServerError, ServerErrorKind};
use super::settings::{Accepts, HandshakeTime, Mode, ServerInfo, Settings};
use super::stream::Stream;
use crate::codec::{Commands, Reply};
use dcc_model::hybrid_clock::steady_now_us;
use dcc_model::text::{file_artifact, trim};

/// A fleet's hinted handoff uses `HRANDFIELD`. Everything else needs only RESP3, which came with Redis 6.0.
const FLEET_VERSION_MIN: (u32, u32) = (6, 2);

/// The settings that limit the size of a value. Redis 6 takes one name per `CONFIG GET`.
pub(super) const SIZE_LIMITS: [&[u8]; 2] = [b"proto-max-bulk-len", b"client-query-buffer-limit"];

/// A proxy also does this while its server is away.
const CLOSED: &str = "it accepted the connection and closed it: it is restarting, or speaks TLS (rediss://), or is a proxy \
                      without RESP3, or is another service";

/// How much of another service's reply an error shows.
const EXCERPT_CHARS_MAX: usize = 60;

/// What a command of the handshake is for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Hello,
    Name,
    Select,
    Info,
    ConfigCheck,
    SizeLimit,
    IoThreads,
    Cpu,
    NoTouch,
    Persistence,
    Script,
    Ping,
}

/// Commands, and what each is for.
#[derive(Default)]
struct Pipeline {
    commands: Commands,
    steps: Vec<Step>,
}

impl Pipeline {
    fn add(&mut self, step: Step, name: &[u8], arguments: &[&[u8]]) {
        self.steps.push(step);
        self.commands.command(name, arguments.len());
        for argument in arguments {
            self.commands.argument(argument);
        }
    }

    fn add_config(&mut self, settings: &Settings) {
        for name in SIZE_LIMITS {
            self.add(Step::SizeLimit, b"CONFIG", &[b"GET", name]);
        }
        if settings.on_push.is_some() {
            self.add(Step::IoThreads, b"CONFIG", &[b"GET", b"io-threads"]);
        }
    }
}

/// The handshake of one connection.
pub(super) struct Handshake<'a> {
    pub(super) login: Option<&'a Credentials>,
    pub(super) database: u32,
    pub(super) settings: &'a Settings,
    pub(super) permissions: &'a Permissions,
}

impl Handshake<'_> {
    /// Fails with [`ConnectionError::Lost`] if the connection was closed, so that a new one may work.
    pub(super) fn run(
        &self,
        stream: &Stream,
        inbox: &mut Inbox,
        deadline: ConnectDeadline,
    ) -> Result<ServerInfo, ConnectionError> {
        let began_us = steady_now_us();
        let mut info = ServerInfo::default();
        let mut exchange = |Pipeline { commands, steps }, deadline: ConnectDeadline| {
            let reply_deadline = send(&commands, stream, deadline)?;
            for step in steps {
                let reply = next_reply(stream, inbox, self.login, reply_deadline)?;
                self.record_permission(step, reply);
                if step == Step::Info {
                    self.record_time(reply, began_us);
                }
                apply_reply(step, reply, self.settings.accepts, began_us, &mut info)
                    .map_err(|error| self.explain_for_login(error))?;
            }
            Ok::<(), ConnectionError>(())
        };

        let first = self.first_pipeline();
        let checks_config = first.steps.contains(&Step::ConfigCheck);
        exchange(first, deadline)?;

        if checks_config && self.permissions.config() == ConfigAccess::Allowed && !self.permissions.defers_size_limit()
        {
            let mut second = Pipeline::default();
            second.add_config(self.settings);
            // A distant server may have needed nearly all the time for the first round trip.
            exchange(second, deadline.at_least(self.settings.connect_timeout / 2))?;
        }

        if self.settings.run != 0 && info.run() != 0 && info.run() != self.settings.run {
            return Err(ServerError::other_process().into());
        }
        if let Some(admit) = &self.permissions.admit {
            let deadline = deadline.at_least(self.settings.connect_timeout / 2);
            admit(&info, &mut |commands| self.ask(commands, stream, inbox, deadline))?;
        }
        info.denies_cluster_info = self.permissions.denies_cluster_info();
        Ok(info)
    }

    fn ask(
        &self,
        commands: &Commands,
        stream: &Stream,
        inbox: &mut Inbox,
        deadline: ConnectDeadline,
    ) -> Result<Vec<String>, ConnectionError> {
        let reply_deadline = send(commands, stream, deadline)?;
        let read = |_| match next_reply(stream, inbox, self.login, reply_deadline)? {
            Reply::Error(error) if is_blocked(ServerError::of(error).kind) => Err(ServerError::of(error).into()),
            reply => Ok(text(reply)),
        };
        (0..commands.len()).map(read).collect()
    }

    fn first_pipeline(&self) -> Pipeline {
        let mut pipeline = Pipeline::default();
        let name = self.settings.name.as_bytes();
        let mut hello: Vec<&[u8]> = vec![b"3"];
        if let Some(login) = self.login {
            hello.extend([b"AUTH", login.username().as_bytes(), login.password.as_bytes()]);
        }

        if self.settings.accepts == Accepts::Sentinel {
            // The advised rule for a Sentinel's user has neither CLIENT nor INFO.
            hello.extend([b"SETNAME", name]);
            pipeline.add(Step::Hello, b"HELLO", &hello);
            if !self.is_named_user() {
                pipeline.add(Step::Info, b"INFO", &[b"server"]);
            }
        } else {
            pipeline.add(Step::Hello, b"HELLO", &hello);
            pipeline.add(Step::Name, b"CLIENT", &[b"SETNAME", name]);
            self.add_for_data_node(&mut pipeline);
        }

        // A server that is loading its dataset answers all of the above.
        pipeline.add(Step::Ping, b"PING", &[]);
        pipeline
    }

    fn add_for_data_node(&self, pipeline: &mut Pipeline) {
        // The connection that loads the scripts always asks, because a fleet needs its `run_id` once INFO is allowed.
        let asks_info = !self.settings.scripts.is_empty() || !self.permissions.was_info_denied();
        if asks_info {
            pipeline.add(Step::Info, b"INFO", &[b"server"]);
        }
        if self.database != 0 {
            pipeline.add(Step::Select, b"SELECT", &[self.database.to_string().as_bytes()]);
        }

        match self.permissions.config() {
            ConfigAccess::Denied => {}
            ConfigAccess::Unknown if self.login.is_some() => {
                pipeline.add(Step::ConfigCheck, b"EVAL", &[CONFIG_CHECK, b"0"])
            }
            ConfigAccess::Unknown | ConfigAccess::Allowed => pipeline.add_config(self.settings),
        }

        pipeline.add(Step::NoTouch, b"CLIENT", &[b"NO-TOUCH", b"OFF"]);
        if asks_info {
            pipeline.add(Step::Persistence, b"INFO", &[b"persistence"]);
        }
        if asks_info && self.settings.on_push.is_some() {
            pipeline.add(Step::Cpu, b"INFO", &[b"cpu"]);
        }

        for script in &self.settings.scripts {
            pipeline.add(Step::Script, b"SCRIPT", &[b"LOAD", script.as_bytes()]);
        }
    }

    fn is_named_user(&self) -> bool {
        self.login.is_some_and(|login| login.username() != "default")
    }

    /// Keeps the server's time from `INFO server`, for the connection that loads the scripts.
    fn record_time(&self, reply: Reply<'_>, sent_us: u64) {
        if self.settings.scripts.is_empty() {
            return;
        }

        let received_us = steady_now_us();
        let time_us = info_field(&text(reply), "server_time_usec:").and_then(|time| time.parse().ok());
        let time = time_us.map(|time_us| HandshakeTime {
            time_us,
            sent_us,
            received_us,
        });
        self.permissions.handshake_time.store(time.map(Arc::new));
    }

    fn record_permission(&self, step: Step, reply: Reply<'_>) {
        let error = if let Reply::Error(error) = reply {
            Some(ServerError::of(error).kind)
        } else {
            None
        };

        let is_allowed = match (step, error) {
            (Step::Info, Some(ServerErrorKind::NoPermission)) => return self.permissions.deny_info(),
            (Step::SizeLimit, Some(ServerErrorKind::NoPermission)) => false,
            (Step::ConfigCheck, None) => {
                self.permissions
                    .set_denies_cluster_info(matches!(reply, Reply::Number(2 | 3)));
                matches!(reply, Reply::Number(1 | 3))
            }
            // The server cannot check. The default user is rarely restricted.
            (Step::ConfigCheck, Some(kind)) if kind.effect() != ErrorEffect::Transient => !self.is_named_user(),
            _ => return,
        };

        self.permissions.set_config(if is_allowed {
            ConfigAccess::Allowed
        } else {
            ConfigAccess::Denied
        });
    }

    /// The error as it is explained to a user who gave this login.
    fn explain_for_login(&self, error: ServerError) -> ServerError {
        let kind = match self.login.map(|login| login.password.is_empty()) {
            Some(true) if error.kind.is_authentication() => ServerErrorKind::NoPassword,
            // HELLO carried the password. A proxy that asks for it all the same does not know HELLO.
            Some(false) if error.kind == ServerErrorKind::NoPassword => ServerErrorKind::TooOld,
            _ => error.kind,
        };

        let mut message = without_password(&error.said, self.login);
        if matches!(kind, ServerErrorKind::WrongPassword | ServerErrorKind::SentinelLogin)
            && let Some(login) = self.login
            && let Some(artifact) = file_artifact(trim(&login.password).as_bytes())
        {
            message = format!("{message} The password {artifact}: save it as UTF-8");
        }
        ServerError { kind, said: message }
    }
}

/// Returns the deadline for the replies.
fn send(commands: &Commands, stream: &Stream, deadline: ConnectDeadline) -> Result<Instant, ConnectionError> {
    stream
        .write(commands.bytes(), deadline.step_timeout())
        .map_err(|partial| ConnectionError::from_io(&partial.error))?;
    Ok(deadline.for_reply())
}

/// Whether a server has left a command out that it will soon run again. The connection would lack the answer for good.
const fn is_blocked(kind: ServerErrorKind) -> bool {
    matches!(kind, ServerErrorKind::Busy | ServerErrorKind::Loading)
}

/// The `AUTH` command for an open connection. If it fails, the connection stays authenticated as before, so credentials
/// with two forms are sent in both.
pub(super) fn auth_commands(login: &Credentials) -> Commands {
    let mut commands = Commands::default();
    for form in login.trimmed().iter().chain([login]) {
        commands
            .command(b"AUTH", 2)
            .argument(form.username().as_bytes())
            .argument(form.password.as_bytes());
    }
    commands
}

/// Whether an unclassified reply to `HELLO` rejects the command itself. Each proxy has its own words for that.
fn rejects_hello(error: &ServerError) -> bool {
    const WORDS: [&str; 8] = [
        "hello",
        "proto",
        "resp3",
        "resp2",
        "command",
        "support",
        "syntax",
        "invalid request",
    ];

    let message = error.said.to_ascii_lowercase();
    WORDS.iter().any(|word| message.contains(word))
}

/// `began_us` is a time before the command was sent.
fn apply_reply(
    step: Step,
    reply: Reply<'_>,
    accepts: Accepts,
    began_us: u64,
    info: &mut ServerInfo,
) -> Result<(), ServerError> {
    if let Reply::Error(error) = reply {
        let error = ServerError::of(error);
        let kind = match (step, error.kind) {
            (Step::Hello, ServerErrorKind::UnknownCommand) => ServerErrorKind::TooOld,
            (Step::Hello, ServerErrorKind::Other) if rejects_hello(&error) => ServerErrorKind::TooOld,
            (Step::Hello, kind) if kind.is_authentication() && accepts == Accepts::Sentinel => {
                ServerErrorKind::SentinelLogin
            }
            (Step::Select, ServerErrorKind::Other | ServerErrorKind::UnknownCommand) => ServerErrorKind::Database,
            (Step::Script, ServerErrorKind::Other | ServerErrorKind::UnknownCommand) => ServerErrorKind::NoScripting,
            (Step::Hello | Step::Select | Step::Script, kind) => kind,
            // A server that refuses only writes, or only PING, can still be read.
            (Step::Ping, kind) if kind.effect() == ErrorEffect::Transient => kind,
            (_, kind) if is_blocked(kind) => kind,
            _ => return Ok(()),
        };
        return Err(ServerError { kind, ..error });
    }

    match step {
        Step::Hello => apply_hello(reply, accepts, info)?,
        Step::Info => {
            let text = text(reply);
            if let Some(version) = info_field(&text, "kvrocks_version:") {
                let detail = format!("Kvrocks {version} loads them, but gives them other replies than Redis does");
                return Err(ServerError::new(ServerErrorKind::NoScripting, detail));
            }

            info.run_id = info_field(&text, "run_id:").map(str::to_owned);
            info.started_us = longest_uptime_us(&text).map_or(0, |uptime_us| began_us.saturating_sub(uptime_us));
            info.has_io_threads = io_threads_in_server_section(&text, info.release());
        }
        Step::IoThreads => {
            if parse_setting(reply) == Some(1) {
                info.has_io_threads = Some(false);
            }
        }
        Step::Cpu => {
            // Valkey lists each of its threads here since 9.1, also where `CONFIG` is hidden.
            let text = text(reply);
            if info_field(&text, "used_active_time_main_thread:").is_some() {
                info.has_io_threads = Some(info_field(&text, "used_active_time_io_thread_1:").is_some());
            }
        }
        Step::SizeLimit => info.value_bytes_max = info.value_bytes_max.into_iter().chain(parse_setting(reply)).min(),
        Step::NoTouch => info.has_no_touch = true,
        Step::Persistence => {
            let text = text(reply);
            let empty = ["loading:0", "aof_enabled:0", "rdb_last_load_keys_loaded:0"];
            info.started_empty = empty.iter().all(|field| text.lines().any(|line| line == *field));
        }
        Step::Script => info.scripts.push(text(reply)),
        Step::Name | Step::ConfigCheck | Step::Select | Step::Ping => {}
    }
    Ok(())
}

/// Waits for the next reply, which may come from another kind of service.
fn next_reply<'a>(
    stream: &Stream,
    inbox: &'a mut Inbox,
    login: Option<&Credentials>,
    deadline: Instant,
) -> Result<Reply<'a>, ConnectionError> {
    let range = loop {
        match inbox.next_reply() {
            Ok(Some(range)) => break range,
            Ok(None) => {}
            Err(_) => {
                let detail = format!("it replied {:?}", redacted_excerpt(inbox.unparsed(), login));
                return Err(ServerError::new(ServerErrorKind::Foreign, detail).into());
            }
        }

        match inbox.fill(stream, deadline) {
            Ok(0) => return Err(ConnectionError::Lost(CLOSED.into())),
            Ok(_) => {}
            Err(error) => {
                return Err(match error.kind() {
                    ErrorKind::TimedOut => ConnectionError::Down(NO_REPLY.into()),
                    ErrorKind::ConnectionReset => ConnectionError::Lost(CLOSED.into()),
                    // With TLS 1.3, a server rejects the client's certificate only after the TLS handshake.
                    ErrorKind::InvalidData => explain_tls_error(&error).into(),
                    _ => ConnectionError::from_io(&error),
                });
            }
        }
    };
    Ok(Reply::of(inbox.bytes(range)))
}

fn apply_hello(reply: Reply<'_>, accepts: Accepts, info: &mut ServerInfo) -> Result<(), ServerError> {
    let fields = match reply {
        Reply::Map(fields) => fields,
        Reply::List(_) => {
            return Err(ServerError::new(
                ServerErrorKind::TooOld,
                "it answered HELLO 3 in RESP2",
            ));
        }
        _ => {
            return Err(ServerError::new(
                ServerErrorKind::Foreign,
                "its reply to HELLO is not a RESP3 map",
            ));
        }
    };

    let mut mode = String::new();
    let mut role = String::new();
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
    let detail = format!("{} {}, {mode}, {role}", info.software, info.version);
    Err(ServerError::new(kind, detail))
}

/// Other software has version numbers of its own, so only Redis is checked.
fn is_too_old_for_fleet(info: &ServerInfo) -> bool {
    info.software == "redis" && info.release() < FLEET_VERSION_MIN
}

fn text(reply: Reply<'_>) -> String {
    String::from_utf8_lossy(reply.bytes().unwrap_or_default()).into_owned()
}

fn info_field<'a>(info: &'a str, prefix: &str) -> Option<&'a str> {
    info.lines().find_map(|line| line.strip_prefix(prefix))
}

/// What `INFO server` says about I/O threads that run beside the main thread.
fn io_threads_in_server_section(info: &str, release: (u32, u32)) -> Option<bool> {
    if let Some(version) = info_field(info, "valkey_version:") {
        // Valkey starts its threads under load, so they count until its settings rule them out.
        return Some(!version.starts_with("7."));
    }
    info_field(info, "io_threads_active:").map(|active| active != "0" && release.0 >= 8)
}

/// The server reports the difference of two times in whole seconds.
fn longest_uptime_us(info: &str) -> Option<u64> {
    let uptime_s: u32 = info_field(info, "uptime_in_seconds:")?.parse().ok()?;
    Some((u64::from(uptime_s) + 1) * 1_000_000)
}

pub(super) fn parse_setting(reply: Reply<'_>) -> Option<u64> {
    let (Reply::Map(setting) | Reply::List(setting)) = reply else {
        return None;
    };
    let (_, value) = setting.pairs().next()?;
    text(value).parse().ok().filter(|&number| number > 0)
}

/// The start of another service's reply. It may echo the request, so it is cut before `AUTH`.
fn redacted_excerpt(reply: &[u8], login: Option<&Credentials>) -> String {
    let auth_offset = reply
        .windows(4)
        .position(|word| word.eq_ignore_ascii_case(b"AUTH"))
        .filter(|_| login.is_some());
    let reply = String::from_utf8_lossy(&reply[..auth_offset.unwrap_or(reply.len())]);
    without_password(&reply, login)
        .chars()
        .take(EXCERPT_CHARS_MAX)
        .collect()
}

/// Some servers echo the arguments of a command that they reject, with spaces in place of line ends.
fn without_password(text: &str, login: Option<&Credentials>) -> String {
    match login.map(|login| trim(&login.password)) {
        Some(password) if !password.is_empty() => text.replace(password, "***"),
        _ => text.to_owned(),
    }
}
