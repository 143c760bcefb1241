//! Opens a connection: socket, TLS handshake, protocol handshake. Retries what a second attempt can fix.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, Instant};

use socket2::SockAddr;

use super::addresses::{connect_error, first_usable};
use super::certificates::{configure, explain_tls_error};
use super::connect_deadline::ConnectDeadline;
use super::connection_error::{ConnectionError, TLS_SILENT};
use super::endpoint::Endpoint;
use super::handshake::Handshake;
use super::inbox::Inbox;
use super::lookup::resolve;
use super::permissions::Permissions;
use super::server_error::ServerErrorKind;
use super::settings::{ServerInfo, Settings};
use super::socket::Socket;
use super::stream::Stream;
use super::suspension;
use super::tls::Session;

/// Load balancers close connections during a handshake while they switch backends. The pauses before the retries.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(25)];

const TLS_CLOSED: &str =
    "it closed the connection during the TLS handshake: it is restarting, or this port does not use TLS";

/// A connection that is ready for commands.
pub(super) struct NewConnection {
    pub(super) stream: Stream,
    pub(super) inbox: Inbox,
    pub(super) info: ServerInfo,
    /// The version of the credentials that it authenticated with.
    pub(super) credentials_version: u64,
}

/// Connects within `timeout`.
pub(super) fn open(
    endpoint: &Endpoint,
    settings: &Settings,
    permissions: &Arc<Permissions>,
    timeout: Duration,
) -> Result<NewConnection, ConnectionError> {
    let deadline = ConnectDeadline::after(timeout);
    let version = endpoint.credentials_version();
    let attempt = |deadline| open_any_address(endpoint, settings, permissions, deadline);

    let opened = match (attempt(deadline), &endpoint.provider) {
        (Err(ConnectionError::Refused(error)), Some(provider)) if error.kind.is_authentication() => {
            if provider.0.version() == version {
                provider.0.refresh(deadline.at);
            }
            if provider.0.version() == version {
                return Err(ConnectionError::Refused(error));
            }
            attempt(ConnectDeadline::after(timeout))
        }
        (Err(ConnectionError::Down(_)), _) if suspension::overslept(deadline.at) => {
            attempt(ConnectDeadline::after(timeout))
        }
        (result, _) => result,
    }?;

    if let Some(provider) = &endpoint.provider {
        provider.0.accepted();
    }
    Ok(opened)
}

/// Whether a server has rejected credentials that have two forms: as given, and trimmed.
fn may_accept_other_form(endpoint: &Endpoint, error: &ConnectionError) -> bool {
    let ConnectionError::Refused(refusal) = error else {
        return false;
    };
    let is_rejected = refusal.kind.is_authentication() || refusal.kind == ServerErrorKind::SentinelLogin;
    is_rejected && endpoint.credentials().is_some_and(|login| login.trimmed().is_some())
}

fn open_any_address(
    endpoint: &Endpoint,
    settings: &Settings,
    permissions: &Arc<Permissions>,
    deadline: ConnectDeadline,
) -> Result<NewConnection, ConnectionError> {
    let resolved = resolve(&endpoint.address, deadline).map_err(|error| connect_error(&error))?;
    let mut opened = if let [only] = &resolved.addresses[..] {
        open_at(only, endpoint, settings, permissions, deadline)?
    } else {
        let endpoint = endpoint.clone();
        let settings = settings.clone();
        let permissions = Arc::clone(permissions);
        first_usable(resolved.addresses.to_vec(), deadline.at, move |address| {
            open_at(address, &endpoint, &settings, &permissions, deadline)
        })?
    };

    opened.stream.resolved = Some(resolved);
    Ok(opened)
}

fn open_at(
    address: &SockAddr,
    endpoint: &Endpoint,
    settings: &Settings,
    permissions: &Permissions,
    deadline: ConnectDeadline,
) -> Result<NewConnection, ConnectionError> {
    let log_in = |trims: bool, deadline| {
        let stream = open_stream(address, endpoint, deadline)?;
        let mut inbox = Inbox::new(settings.reply_bytes_max);

        let credentials_version = endpoint.credentials_version();
        let login = endpoint
            .credentials()
            .map(|login| login.trimmed().filter(|_| trims).unwrap_or(login));
        let handshake = Handshake {
            login: login.as_ref(),
            database: endpoint.database,
            settings,
            permissions,
        };
        let info = handshake.run(&stream, &mut inbox, deadline)?;

        permissions.note_login(trims);
        Ok(NewConnection {
            stream,
            inbox,
            info,
            credentials_version,
        })
    };

    let attempt = || {
        let trims = permissions.wants_trimmed_login();
        let timeout = deadline.step_timeout();
        match log_in(trims, deadline) {
            Err(error) if may_accept_other_form(endpoint, &error) => log_in(!trims, deadline.at_least(timeout)),
            result => result,
        }
    };

    let mut pauses = RETRY_PAUSES.into_iter();
    loop {
        match (attempt(), pauses.next()) {
            (Err(ConnectionError::Lost(_)), Some(pause)) if Instant::now() + pause < deadline.at => {
                std::thread::sleep(pause)
            }
            (result, _) => return result.map_err(|error| error.before_sending()),
        }
    }
}

fn open_stream(address: &SockAddr, endpoint: &Endpoint, deadline: ConnectDeadline) -> Result<Stream, ConnectionError> {
    let connect = || Socket::open(address, deadline.step_timeout()).map_err(|error| connect_error(&error));
    let Some(options) = &endpoint.tls else {
        return Ok(Stream {
            socket: connect()?,
            session: None,
            resolved: None,
        });
    };

    let (config, name) = configure(options, &endpoint.certificate_names())?;
    let socket = connect()?;
    let session = Session::open(config, name, &socket, deadline).map_err(|error| match error.kind() {
        ErrorKind::InvalidData => explain_tls_error(&error).into(),
        ErrorKind::TimedOut => ConnectionError::Down(TLS_SILENT.into()),
        _ => ConnectionError::Lost(TLS_CLOSED.into()),
    })?;
    Ok(Stream {
        socket,
        session: Some(session),
        resolved: None,
    })
}
