//! From where a server is to a connection that can be used.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Instant;

use super::connection_error::ConnectionError;
use super::endpoint::{Endpoint, Place};
use super::handshake::greet;
use super::inbox::Inbox;
use super::server_error::{ServerError, ServerErrorKind};
use super::settings::{ServerInfo, Settings};
use super::socket::Socket;
use super::stream::Stream;
use super::tls::{Session, configure};

/// What a connection begins with.
pub(super) struct Opened {
    pub(super) stream: Stream,
    pub(super) inbox: Inbox,
    pub(super) facts: ServerInfo,
}

pub(super) fn open(endpoint: &Endpoint, settings: &Settings, deadline: Instant) -> Result<Opened, ConnectionError> {
    let refused = |refusal| ConnectionError::Refused(Arc::new(refusal));
    // The files are read each time: certificates are renewed while processes live on.
    let tls = endpoint.tls.as_ref().map(configure).transpose().map_err(refused)?;
    let socket =
        Socket::open(&endpoint.place, deadline).map_err(|error| ConnectionError::Down(no_way(&error).into()))?;
    let session = match (tls, &endpoint.place) {
        (Some(config), Place::Tcp { host, .. }) => {
            Some(Session::open(config, host, &socket, deadline).map_err(|error| match error.kind() {
                ErrorKind::TimedOut => {
                    ConnectionError::Down("it says nothing over TLS: it hangs, or does not speak it".into())
                }
                _ => refused(ServerError::found(ServerErrorKind::Certificate, error.to_string())),
            })?)
        }
        _ => None,
    };
    let stream = Stream { socket, session };
    let mut inbox = Inbox::new(settings.reply_bytes_max);
    let facts = greet(&stream, &mut inbox, endpoint.login.as_ref(), settings, deadline)?;
    Ok(Opened { stream, inbox, facts })
}

fn no_way(error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::TimedOut => "no connection was made in time".to_owned(),
        ErrorKind::ConnectionRefused => "nothing listens there".to_owned(),
        _ => error.to_string(),
    }
}
