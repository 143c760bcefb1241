//! Sends commands to a server in tests. `tests_rs/` uses this file too.

use std::time::{Duration, Instant};

use dcc_resp::codec::{Commands, Reply};
use dcc_resp::wire::{ConnectionError, Server, Settings};

/// Long enough for a busy machine.
pub(crate) const LONG: Duration = Duration::from_secs(20);
pub(crate) const SHORT: Duration = Duration::from_millis(200);

/// Settings with a connect timeout that a busy machine does not reach.
pub(crate) fn settings() -> Settings {
    Settings {
        connect_timeout: LONG,
        ..Settings::default()
    }
}

pub(crate) fn server(url: &str) -> Server {
    Server::new(url.parse().expect("a URL"), settings())
}

pub(crate) fn commands(all: &[&[&[u8]]]) -> Commands {
    let mut commands = Commands::default();
    for words in all {
        commands.command(words[0], words.len() - 1);
        for word in &words[1..] {
            commands.argument(word);
        }
    }
    commands
}

/// The server's reply to one command, as text.
pub(crate) fn ask(server: &Server, words: &[&[u8]], time: Duration) -> Result<Vec<u8>, ConnectionError> {
    let deadline = Instant::now() + time;
    let sent = server.send(&commands(&[words]), deadline)?;
    let mut answer = Vec::new();
    server.receive(sent, deadline, &mut |_, reply| match reply {
        Reply::Bytes(bytes) | Reply::Text(bytes) => answer.extend_from_slice(bytes),
        other => answer.extend_from_slice(format!("{other:?}").as_bytes()),
    })?;
    Ok(answer)
}

/// Pings until the server replies again.
pub(crate) fn ask_until_there(server: &Server) {
    let began = Instant::now();
    while let Err(why) = ask(server, &[b"PING"], LONG) {
        assert!(began.elapsed() < LONG, "{why}");
        std::thread::sleep(Duration::from_millis(5));
    }
}
