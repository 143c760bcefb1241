//! Opens a connection: socket, TLS handshake, protocol handshake. Retries what a second attempt can fix.

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use super::certificates::{configure, explain};
use super::connection_error::ConnectionError;
use super::endpoint::Endpoint;
use super::handshake::handshake;
use super::inbox::Inbox;
use super::settings::{ServerInfo, Settings};
use super::socket::Socket;
use super::stream::Stream;
use super::suspension;
use super::tls::Session;

/// Load balancers close connections during the TLS handshake while they switch backends. The pauses before the retries.
const TLS_RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(25)];

/// A connection that is ready for commands.
pub(super) struct Opened {
    pub(super) stream: Stream,
    pub(super) inbox: Inbox,
    pub(super) info: ServerInfo,
    /// The version of the credentials that it authenticated with.
    pub(super) credentials_version: u64,
}

/// Connects within `timeout`.
pub(super) fn open(endpoint: &Endpoint, settings: &Settings, timeout: Duration) -> Result<Opened, ConnectionError> {
    let (deadline, version) = (Instant::now() + timeout, endpoint.credentials_version());
    match (attempt(endpoint, settings, deadline), &endpoint.provider) {
        (Err(ConnectionError::Refused(why)), Some(provider)) if why.kind.is_authentication() => {
            if provider.0.version() == version {
                provider.0.refresh(deadline);
            }
            if provider.0.version() == version {
                return Err(ConnectionError::Refused(why));
            }
            attempt(endpoint, settings, Instant::now() + timeout)
        }
        (Err(ConnectionError::Down(_)), _) if suspension::overslept(deadline) => {
            attempt(endpoint, settings, Instant::now() + timeout)
        }
        (result, _) => result,
    }
}

fn attempt(endpoint: &Endpoint, settings: &Settings, deadline: Instant) -> Result<Opened, ConnectionError> {
    let stream = open_stream(endpoint, deadline)?;
    let mut inbox = Inbox::new(settings.reply_bytes_max);
    let (credentials_version, login) = (endpoint.credentials_version(), endpoint.credentials());
    let info = handshake(&stream, &mut inbox, login.as_ref(), endpoint.database, settings, deadline)?;
    Ok(Opened { stream, inbox, info, credentials_version })
}

fn open_stream(endpoint: &Endpoint, deadline: Instant) -> Result<Stream, ConnectionError> {
    let connect = || Socket::open(&endpoint.address, deadline).map_err(|error| unreachable(&error));
    let Some(options) = &endpoint.tls else { return Ok(Stream { socket: connect()?, session: None }) };
    let (config, name) = configure(options, &endpoint.certificate_names())?;
    let mut pauses = TLS_RETRY_PAUSES.into_iter();
    loop {
        let socket = connect()?;
        let why = match Session::open(config.clone(), name.clone(), &socket, deadline) {
            Ok(session) => return Ok(Stream { socket, session: Some(session) }),
            Err(error) if error.kind() == ErrorKind::InvalidData => return Err(explain(&error).into()),
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                "the TLS handshake timed out: the server hangs, or this port does not use TLS"
            }
            Err(_) => match pauses.next().filter(|&pause| Instant::now() + pause < deadline) {
                Some(pause) => {
                    std::thread::sleep(pause);
                    continue;
                }
                None => {
                    "it closed the connection during the TLS handshake: it is restarting, or this port does not use TLS"
                }
            },
        };
        return Err(ConnectionError::Down(why.into()));
    }
}

fn unreachable(error: &io::Error) -> ConnectionError {
    ConnectionError::Down(match error.kind() {
        ErrorKind::TimedOut => "connecting timed out".into(),
        ErrorKind::ConnectionRefused => "connection refused, nothing listens there".into(),
        _ => error.to_string().into(),
    })
}
