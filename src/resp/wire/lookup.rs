//! Name lookups. Every new connection resolves its name again, on a thread, because the system's resolver has no timeout.
//!
//! A lookup can take longer than an attempt to connect. So the process keeps each name's last answer, and an attempt uses
//! that if its own lookup is slow.
//!
//! Invariant: an earlier answer is used only while it is recent, or a connection that was opened with it is still there.
//! A connection ends if its own lookup then names only other addresses.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use socket2::SockAddr;

use super::connect_deadline::ConnectDeadline;
use super::endpoint::Address;
use super::progress::OVERTIME_MAX;
use dcc_core::system::channel::channel;
use dcc_core::system::signals::spawn;

/// An answer is recent for this long, which covers the pause before the next attempt.
const RECENT: Duration = Duration::from_secs(5);

/// The socket addresses of a server, in the resolver's order.
pub(super) type Addresses = Arc<[SockAddr]>;

/// The addresses that one attempt uses. Its connection keeps them usable for other attempts.
pub(super) struct Resolved {
    pub(super) addresses: Addresses,
    /// If they are from an earlier answer: that of its own lookup, once it has come.
    late_answer: Option<Arc<ArcSwapOption<Addresses>>>,
}

impl Resolved {
    const fn current(addresses: Addresses) -> Self {
        Self {
            addresses,
            late_answer: None,
        }
    }

    /// Whether the name has turned out to lead elsewhere.
    #[inline]
    pub(super) fn is_refuted(&self) -> bool {
        let late = self.late_answer.as_ref().and_then(|late| late.load_full());
        late.is_some_and(|late| !late.iter().any(|address| self.addresses.contains(address)))
    }
}

/// A host and a port.
type Name = (String, u16);

#[derive(Clone)]
struct Answer {
    addresses: Addresses,
    at: Instant,
}

/// It has no lock, so a forked child can use it.
static ANSWERS: ArcSwapOption<BTreeMap<Name, Answer>> = ArcSwapOption::const_empty();

impl Answer {
    fn is_usable(&self) -> bool {
        self.at.elapsed() < RECENT || Arc::strong_count(&self.addresses) > 1
    }
}

fn last_answer(name: &Name) -> Option<Addresses> {
    let answers = ANSWERS.load_full()?;
    let answer = answers.get(name).filter(|answer| answer.is_usable())?;
    Some(Arc::clone(&answer.addresses))
}

fn remember(name: &Name, found: Addresses) -> Addresses {
    // The connections that hold an equal answer count for this one too.
    let addresses = last_answer(name).filter(|last| *last == found).unwrap_or(found);
    let answer = Answer {
        addresses: Arc::clone(&addresses),
        at: Instant::now(),
    };

    ANSWERS.rcu(|answers| {
        let earlier = answers.as_deref().into_iter().flatten();
        let kept = earlier
            .filter(|(_, answer)| answer.is_usable())
            .chain([(name, &answer)]);
        let kept: BTreeMap<_, _> = kept.map(|(name, answer)| (name.clone(), answer.clone())).collect();
        Some(Arc::new(kept))
    });
    addresses
}

pub(super) fn resolve(address: &Address, deadline: ConnectDeadline) -> io::Result<Resolved> {
    let (host, port) = match address {
        Address::Unix(path) => return Ok(Resolved::current(Arc::new([SockAddr::unix(path)?]))),
        Address::Tcp { host, port } => (host, *port),
    };
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(Resolved::current(Arc::new([SockAddr::from(SocketAddr::new(
            address, port,
        ))])));
    }

    resolve_with(&(host.clone(), port), deadline, |name| {
        Ok(name.to_socket_addrs()?.map(SockAddr::from).collect())
    })
}

fn resolve_with(
    name: &Name,
    deadline: ConnectDeadline,
    look_up: impl FnOnce(&Name) -> io::Result<Addresses> + Send + 'static,
) -> io::Result<Resolved> {
    let (sender, resolved) = channel();
    let (starting, started) = channel::<()>();
    let asked = name.clone();
    let late_answer = Arc::new(ArcSwapOption::<Addresses>::empty());
    let answered = Arc::clone(&late_answer);
    spawn("cache-resolve", move || {
        drop(starting);
        let found = look_up(&asked);
        answered.store(found.as_ref().ok().cloned().map(Arc::new));
        sender.send(found.map(|found| remember(&asked, found)));
    })?;

    // The time until the thread runs is not the resolver's.
    let _ = started.recv_timeout(OVERTIME_MAX);
    let timeout = last_answer(name).map_or_else(|| deadline.step_timeout(), |_| deadline.step_min);
    if let Ok(found) = resolved.recv_timeout(timeout) {
        return found.map(Resolved::current);
    }

    Ok(Resolved {
        addresses: last_answer(name).ok_or_else(|| io::Error::other("its name was not resolved in time"))?,
        late_answer: Some(late_answer),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loopback(last: u8) -> Addresses {
        Arc::new([SockAddr::from(SocketAddr::from(([127, 0, 0, last], 1)))])
    }

    /// One attempt, whose lookup answers only after it has ended.
    fn attempt_with_late_answer(name: &Name, answer: Addresses) -> Option<Resolved> {
        let (release, released) = channel();
        let deadline = ConnectDeadline::after(Duration::from_millis(4));
        let result = resolve_with(name, deadline, move |_| Ok(released.recv().expect("sent")));

        release.send(Arc::clone(&answer));
        let began = Instant::now();
        while last_answer(name).as_ref() != Some(&answer) {
            assert!(began.elapsed() < Duration::from_secs(60), "the late answer is kept");
            std::thread::yield_now();
        }
        result.ok()
    }

    #[test]
    fn late_answer_serves_the_next_attempt_and_a_timely_one_wins() {
        let name = ("slow.test".to_owned(), 1);
        let held = [loopback(1), loopback(2)];
        assert!(attempt_with_late_answer(&name, Arc::clone(&held[0])).is_none());
        let second = attempt_with_late_answer(&name, Arc::clone(&held[1])).expect("the first answer");
        assert_eq!((&second.addresses, second.is_refuted()), (&loopback(1), true));

        let deadline = ConnectDeadline::after(Duration::from_secs(240));
        let timely = resolve_with(&name, deadline, |_| Ok(loopback(3))).expect("answered");
        assert_eq!((&timely.addresses, timely.is_refuted()), (&loopback(3), false));
    }

    #[test]
    fn old_answer_is_usable_only_while_a_connection_holds_it() {
        let connection = loopback(1);
        let answer = Answer {
            addresses: Arc::clone(&connection),
            at: Instant::now().checked_sub(RECENT).expect("booted earlier"),
        };
        assert!(answer.is_usable());

        drop(connection);
        assert!(!answer.is_usable());
    }
}
