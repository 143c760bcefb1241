//! ```text
//!   threads  A  B  C ..        send: written at once        receive: whoever waits reads for everyone
//!             \ | /                    (connection.rs, reading.rs, pending.rs)
//!            Server            one connection a process, a breaker, a thread that knocks while it is down
//!               |                      (link.rs, probe.rs)
//!        TLS or not, TCP or a Unix socket, hands shaken         (opening.rs, handshake.rs, tls.rs, socket.rs)
//!               |
//!        EventLoop         a connection of its own, which never waits    (event_loop.rs, loop_connection.rs)
//!             / | \
//!   tasks    A  B  C ..        what they ask leaves together with the loop's next turn
//! ```
//! Sockets to Valkey and Redis servers. What the commands mean is not known here.
//!
//! Promise: every wait ends by its deadline, or soon after a long answer has ceased to arrive. A call does its own work with the socket: alone it costs a write and a read, and
//! no hop to another thread. An answer reaches who asked for it and nobody else, also after a time-out and in a forked child.
//!
//! One connection for all threads, and one for all tasks of an event loop: a server answers in order, so a second one would bring nothing but for values of many
//! megabytes. No cluster mode, no Sentinel, no other database than 0.

mod connection;
mod connection_error;
mod endpoint;
mod event_loop;
mod handshake;
mod inbox;
mod inherited;
mod link;
mod loop_connection;
mod opening;
mod pending;
mod probe;
mod reading;
mod server;
mod server_error;
mod settings;
mod socket;
mod stream;
mod tls;

pub use connection_error::ConnectionError;
pub use endpoint::{Endpoint, WrongUrl};
pub use event_loop::{EventLoop, SentByLoop};
pub use server::{Sent, Server};
pub use server_error::{ServerError, ServerErrorKind, Trouble};
pub use settings::{Health, OnPush, STEP_BYTES, ServerInfo, Settings};

// Released names.
#[doc(hidden)]
pub use {ConnectionError as Unreached, ServerError as Refusal, ServerErrorKind as RefusalKind, ServerInfo as Facts};
