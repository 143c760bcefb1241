//! The URL parser of the Rust API, the Python API, the command line and the framework backends. It also masks passwords.
//!
//! ```text
//!   rediss://app:p%40ss@cache.example:6380/2?ssl_ca_certs=/etc/ca.pem
//!   unix://:secret@/run/valkey.sock?db=2
//!   redis+sentinel://:secret@one,two:26380/service/2?sentinel_password=other
//! ```
//!
//! Invariant: an error never contains text from the URL, because any part of a malformed URL may be a password.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::path::PathBuf;
use std::str::FromStr;

use super::credentials::Credentials;
use super::endpoint::{Address, Endpoint, FleetOptions, Spelling, Target};
use super::url_query::{Query, database, decode, has_option, is_secret};
use dcc_model::text::BYTE_ORDER_MARK;

const DEFAULT_PORT: u16 = 6379;
const SENTINEL_PORT: u16 = 26379;
const MASK: &str = "**";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Tcp,
    Unix,
    Sentinel,
}

#[derive(Clone, Copy)]
struct Scheme {
    name: &'static str,
    kind: Kind,
    has_tls: bool,
}

impl Scheme {
    const fn plain(name: &'static str, kind: Kind) -> Self {
        Self {
            name,
            kind,
            has_tls: false,
        }
    }

    const fn tls(name: &'static str, kind: Kind) -> Self {
        Self {
            name,
            kind,
            has_tls: true,
        }
    }
}

const SCHEMES: [Scheme; 13] = [
    Scheme::plain("valkey", Kind::Tcp),
    Scheme::plain("redis", Kind::Tcp),
    Scheme::tls("valkeys", Kind::Tcp),
    Scheme::tls("rediss", Kind::Tcp),
    Scheme::plain("unix", Kind::Unix),
    Scheme::plain("valkey+socket", Kind::Unix),
    Scheme::plain("redis+socket", Kind::Unix),
    Scheme::plain("valkey+unix", Kind::Unix),
    Scheme::plain("redis+unix", Kind::Unix),
    Scheme::plain("valkey+sentinel", Kind::Sentinel),
    Scheme::plain("redis+sentinel", Kind::Sentinel),
    Scheme::tls("valkeys+sentinel", Kind::Sentinel),
    Scheme::tls("rediss+sentinel", Kind::Sentinel),
];

const UNKNOWN_SCHEME: &str = "it must start with valkey://, redis://, valkeys:// or rediss:// (TLS), unix:// or \
                              redis+sentinel://, as in valkey://localhost";
const PERCENT_ENCODING_HINT: &str =
    "in a username or password, write / as %2F, ? as %3F, # as %23, @ as %40 and % as %25";

/// An invalid URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WrongUrl {
    scheme: Option<&'static str>,
    reason: String,
}

impl fmt::Display for WrongUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.scheme {
            None => write!(f, "invalid URL: {}", self.reason),
            Some(scheme) => write!(f, "invalid URL ({scheme}://...): {}", self.reason),
        }
    }
}

impl std::error::Error for WrongUrl {}

/// Parses one URL, or a list as [`split_urls`] splits it. The result is never empty.
///
/// # Errors
/// If there is no URL, or one is invalid.
pub fn parse_urls(text: &str) -> Result<Vec<Target>, WrongUrl> {
    let urls = split_urls(text);
    if urls.is_empty() {
        return Err(WrongUrl {
            scheme: None,
            reason: UNKNOWN_SCHEME.to_owned(),
        });
    }

    urls.into_iter()
        .map(|url| parse(url).map(|(target, _)| target))
        .collect()
}

/// Gives all servers the database that only the last URL names, because an application has appended it to the whole list.
/// Databases of one server stay apart.
pub fn share_database(targets: &mut [Target]) {
    let [others @ .., Target::Server(last)] = targets else {
        return;
    };

    let follows = |target: &Target| matches!(target, Target::Server(other) if !other.fleet.has_database && other.address != last.address);
    if others.iter().all(follows) {
        for target in others {
            if let Target::Server(other) = target {
                other.database = last.database;
            }
        }
    }
}

/// Splits a list of URLs at commas, semicolons and whitespace, but only where a known scheme follows. So punctuation in a
/// password and spaces in a socket path stay. Separators at either end are dropped.
pub fn split_urls(text: &str) -> Vec<&str> {
    let mut urls: Vec<_> = segments(text)
        .into_iter()
        .map(|url| url.trim_matches(is_separator))
        .collect();
    urls.retain(|url| !url.is_empty());

    // A single URL that ends with `password=` keeps the punctuation at the end of that password.
    if let [url] = &mut urls[..]
        && let Some((_, query)) = url.split_once('?')
        && query.rsplit('&').next().is_some_and(is_secret)
    {
        *url = text.trim_start_matches(is_separator).trim_end();
    }
    urls
}

/// Replaces the passwords of all URLs in `text` with `**`. The text may contain other words and invalid URLs; then more than
/// the password may be masked.
pub fn mask_urls(text: &str) -> String {
    segments(text).into_iter().map(mask).collect()
}

impl FromStr for Endpoint {
    type Err = WrongUrl;

    fn from_str(url: &str) -> Result<Self, WrongUrl> {
        let reason = match <[Target; 1]>::try_from(parse_urls(url)?) {
            Ok([Target::Server(endpoint)]) => return Ok(endpoint),
            Ok(_) => "the URL of one server is needed here, not of Sentinels",
            Err(_) => "the URL of one server is needed here, not a list",
        };
        Err(WrongUrl {
            scheme: None,
            reason: reason.to_owned(),
        })
    }
}

fn is_separator(c: char) -> bool {
    c.is_whitespace() || matches!(c, ',' | ';' | BYTE_ORDER_MARK)
}

/// The scheme that `text` starts with, and what follows its `://`.
fn split_scheme(text: &str) -> Option<(Scheme, &str)> {
    SCHEMES.into_iter().find_map(|scheme| {
        let (name, rest) = text.split_at_checked(scheme.name.len())?;
        let rest = rest.strip_prefix("://")?;
        name.eq_ignore_ascii_case(scheme.name).then_some((scheme, rest))
    })
}

/// Cuts `text` before each known scheme that follows a separator. No character is dropped.
fn segments(text: &str) -> Vec<&str> {
    let mut segments = Vec::new();
    let mut start = 0;
    for (at, separator) in text.match_indices(is_separator) {
        let next = at + separator.len();
        if split_scheme(&text[next..]).is_some() {
            segments.push(&text[start..next]);
            start = next;
        }
    }
    segments.push(&text[start..]);
    segments
}

/// The error for text that starts with no known scheme. It names the usual mistakes in an environment file.
fn unknown_scheme(url: &str) -> WrongUrl {
    let url = url.to_ascii_lowercase();
    let hint = if url.contains('\0') {
        ". This one looks like UTF-16: save it as UTF-8"
    } else if url.starts_with(['"', '\'']) {
        ". This one starts with a quotation mark: remove the quotes where it is set"
    } else if url.starts_with('$') {
        ". This one is an unexpanded $VARIABLE"
    } else if url.starts_with("local:") || url.starts_with("memory:") {
        ". For local:// and memory://, use Cache.from_url"
    } else {
        ""
    };

    WrongUrl {
        scheme: None,
        reason: format!("{UNKNOWN_SCHEME}{hint}"),
    }
}

/// Parses one URL. Also returns the offset, after `://`, of the `@` that ends its credentials.
fn parse(url: &str) -> Result<(Target, Option<usize>), WrongUrl> {
    let (scheme, rest) = split_scheme(url).ok_or_else(|| unknown_scheme(url))?;
    let parse_with_login_end = |at: Option<usize>| {
        let (login, location) = at.map_or(("", rest), |at| (&rest[..at], &rest[at + 1..]));
        parse_target(scheme, login, location).map(|target| (target, at))
    };

    // RFC 3986 comes first: the credentials end at the last @ before any / or ?.
    let authority_end = rest.find(['/', '?']).unwrap_or(rest.len());
    let reason = match parse_with_login_end(rest[..authority_end].rfind('@')) {
        Ok(parsed) => return Ok(parsed),
        Err(reason) => reason,
    };

    // Otherwise the password may contain / or ?. An @ inside a query option is not taken for its end: a mistyped URL would
    // then send one part of the password to a host named by the other.
    let is_login = |login: &str| {
        login
            .split_once(':')
            .is_some_and(|(user, password)| !user.contains(['/', '?']) && !has_option(password))
    };
    let later_login_ends = rest
        .match_indices('@')
        .map(|(at, _)| at)
        .filter(|&at| at > authority_end && is_login(&rest[..at]));

    let mut parsed = Vec::new();
    let mut errors = Vec::new();
    for at in later_login_ends {
        match parse_with_login_end(Some(at)) {
            Ok(candidate) => parsed.push(candidate),
            Err(reason) => errors.push(reason),
        }
    }

    let reason = match (parsed.pop(), errors.pop()) {
        (Some(only), _) if parsed.is_empty() => return Ok(only),
        (Some(_), _) => format!("it is ambiguous where the password ends: {PERCENT_ENCODING_HINT}"),
        (None, Some(reason)) => format!("{reason}; {PERCENT_ENCODING_HINT}"),
        (None, None) => reason,
    };
    Err(WrongUrl {
        scheme: Some(scheme.name),
        reason,
    })
}

fn parse_target(scheme: Scheme, login: &str, location: &str) -> Result<Target, String> {
    let Scheme { kind, has_tls, .. } = scheme;
    let (location, query) = location.split_once('?').unwrap_or((location, ""));
    let (hosts, path) = location.find('/').map_or((location, ""), |at| location.split_at(at));
    let query = Query::parse(query, kind == Kind::Sentinel)?;

    let (user, password) = login
        .split_once(':')
        .map_or((login, None), |(user, password)| (user, Some(password)));
    // As in redis-py, the credentials before the @ win over the query's, and the query's database over the path's.
    let username = Some(decode(user)?)
        .filter(|user| !user.is_empty())
        .or_else(|| query.username.clone());
    let password = match password.map(decode).transpose()? {
        Some(password) if !password.is_empty() => Some(password),
        empty => query.password.clone().or(empty),
    };

    let endpoint = |address: Address, path_database: &str| -> Result<Endpoint, String> {
        let path_database = database(path_database.trim_end_matches('/'))?;
        Ok(Endpoint {
            tls: query.tls(has_tls, &address)?,
            address,
            login: credentials(username.clone(), password.clone()),
            provider: None,
            database: query.database.or(path_database).unwrap_or(0),
            timeout: query.timeout(),
            connect_timeout: query.connect_timeout,
            spelling: Spelling {
                is_redis: scheme.name.starts_with("redis"),
            },
            fleet: FleetOptions {
                has_database: query.database.or(path_database).is_some(),
                ..query.fleet.clone()
            },
        })
    };

    let after_slash = path.strip_prefix('/').unwrap_or(path);
    match kind {
        Kind::Tcp if hosts.contains([',', ';']) => {
            Err("each server needs a whole URL, as in redis://one:6379,redis://two:6379".to_owned())
        }
        Kind::Tcp => endpoint(tcp_address(hosts, DEFAULT_PORT)?, after_slash).map(Target::Server),
        Kind::Unix if !login.is_empty() && path.contains("@/") => Err(PERCENT_ENCODING_HINT.to_owned()),
        Kind::Unix => endpoint(unix_address(hosts, path)?, "").map(Target::Server),
        Kind::Sentinel => {
            let (service, path_database) = after_slash.split_once('/').unwrap_or((after_slash, ""));
            if service.is_empty() || service.contains(['@', '#']) {
                return Err("the service name must follow the Sentinels, as in redis+sentinel://host/mymaster".into());
            }

            let nodes = hosts
                .split(',')
                .map(|host| endpoint(tcp_address(host.trim(), SENTINEL_PORT)?, path_database));
            let nodes = nodes.collect::<Result<Vec<_>, _>>()?;

            let login = credentials(query.sentinel_username.clone(), query.sentinel_password.clone());
            let sentinel = |node: &Endpoint| {
                let tls = query.sentinel_tls(has_tls, &node.address)?;
                Ok(Endpoint {
                    login: login.clone(),
                    tls,
                    database: 0,
                    ..node.clone()
                })
            };
            let sentinels = nodes.iter().map(sentinel).collect::<Result<_, String>>()?;

            Ok(Target::Sentinel {
                sentinels,
                service: decode(service)?,
                primary: nodes[0].clone(),
            })
        }
    }
}

/// A username alone is valid: the user may be `nopass`, or a provider may supply the password.
fn credentials(username: Option<String>, password: Option<String>) -> Option<Credentials> {
    (username.is_some() || password.is_some()).then(|| Credentials {
        username,
        password: password.unwrap_or_default(),
    })
}

fn tcp_address(text: &str, default_port: u16) -> Result<Address, String> {
    let (host, port) = match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, port)) => {
            host.parse::<Ipv6Addr>()
                .map_err(|_| "the text between [ and ] is not an IPv6 address")?;
            let port = port.strip_prefix(':').or_else(|| port.is_empty().then_some(""));
            (host, port.ok_or("only a colon and a port may follow the ]")?)
        }
        None if text.matches(':').count() > 1 => {
            return Err("an IPv6 address must be in brackets, as in [::1]:6379".to_owned());
        }
        None => text.split_once(':').unwrap_or((text, "")),
    };

    let port = match port {
        "" => default_port,
        port => port
            .parse()
            .ok()
            .filter(|&port| port > 0)
            .ok_or("the port must be a number from 1 to 65535")?,
    };

    if host.is_empty() || !(host.parse::<IpAddr>().is_ok() || is_name(host)) {
        return Err("the host is missing, or is neither a host name nor an IP address".to_owned());
    }
    Ok(Address::Tcp {
        host: host.to_owned(),
        port,
    })
}

fn is_name(text: &str) -> bool {
    text.chars()
        .all(|c| c.is_alphanumeric() || matches!(c, '-' | '.' | '_'))
}

fn unix_address(host: &str, path: &str) -> Result<Address, String> {
    if !host.is_empty() {
        return Err("a socket path starts with a third slash, as in unix:///run/valkey.sock".to_owned());
    }

    let path = decode(path)?;
    if path.len() < 2 || path.contains('\0') {
        return Err("the socket path is missing, as in unix:///run/valkey.sock".to_owned());
    }
    Ok(Address::Unix(PathBuf::from(path)))
}

/// Masks one of the [`segments`] of a text.
fn mask(segment: &str) -> String {
    let url = segment.trim_end_matches(is_separator);
    let Some((scheme, rest)) = url.split_once("://") else {
        return segment.to_owned();
    };

    let (is_valid, login_end) = match parse(url) {
        Ok((_, login_end)) => (true, login_end),
        Err(_) => (false, rest.rfind('@')),
    };
    let (login, location) = match login_end {
        Some(at) if !is_valid && has_option(&rest[..at]) => return format!("{scheme}://{MASK}"),
        Some(at) => match rest[..at].split_once(':') {
            Some((user, _)) if is_name(user) => (format!("{user}:{MASK}@"), &rest[at + 1..]),
            // Some clients read a lone word before the @ as the password.
            _ => (format!("{MASK}@"), &rest[at + 1..]),
        },
        None => (String::new(), rest),
    };

    let (address, query) = location
        .split_once('?')
        .map_or((location, None), |(address, query)| (address, Some(query)));
    let mut masked = format!("{scheme}://{login}");
    match address.split_once(':') {
        // The host may be missing, so that what looks like a port is the password.
        Some((user, _)) if !is_valid && login.is_empty() && split_scheme(url).is_some() => {
            return format!("{masked}{user}:{MASK}");
        }
        _ => masked.push_str(address),
    }

    for (index, option) in query.into_iter().flat_map(|query| query.split('&')).enumerate() {
        masked.push(if index == 0 { '?' } else { '&' });
        match option.split_once('=').filter(|_| is_secret(option)) {
            // In an invalid URL, the password may go on after an &.
            Some((name, _)) if !is_valid => return format!("{masked}{name}={MASK}"),
            Some((name, _)) => masked.extend([name, "=", MASK]),
            None => masked.push_str(option),
        }
    }
    masked + &segment[url.len()..]
}

#[cfg(test)]
mod tests;
