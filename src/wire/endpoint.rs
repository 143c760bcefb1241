//! ```text
//!   valkeys://app:p%40ss@cache-3.example:6380?cacert=/etc/ca.pem
//!   tls       user  password  where          whose word is taken
//! ```
//! Where a server is, and how one is let in.
//!
//! Promise: neither `Display` nor `Debug` nor an error of this file shows a password, or what might be a part of one.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use percent_encoding::percent_decode_str;

/// What servers listen at, if nobody says otherwise.
const PORT: u16 = 6379;

/// Where a server is, and how one is let in: read from a URL that begins with `valkey://`, `valkeys://`, `redis://`,
/// `rediss://` or `unix://`.
///
/// ```
/// # use distributed_consistent_cache::wire::Endpoint;
/// let endpoint: Endpoint = "rediss://app:secret@[::1]:6380/0?cacert=/etc/ca.pem".parse()?;
/// assert_eq!(endpoint.to_string(), "valkeys://[::1]:6380");
/// # Ok::<(), distributed_consistent_cache::wire::WrongUrl>(())
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Endpoint {
    pub(super) place: Place,
    pub(super) login: Option<Login>,
    /// With it, all is said over TLS.
    pub(super) tls: Option<TlsFiles>,
}

/// Where it listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Place {
    Tcp { host: String, port: u16 },
    Unix(PathBuf),
}

/// Who we are.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Login {
    pub(super) user: String,
    pub(super) password: String,
}

/// Files in PEM format. Without authorities of its own, those of the system are believed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct TlsFiles {
    pub(super) authorities: Option<PathBuf>,
    /// Our certificate and its key, for servers that ask for one.
    pub(super) own: Option<(PathBuf, PathBuf)>,
}

/// A URL that names no server. Nothing was connected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WrongUrl {
    /// As much of it as is certainly no password.
    begins: String,
    why: String,
}

impl fmt::Display for WrongUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.begins {
            "" => write!(f, "the URL names no server: {}", self.why),
            begins => write!(f, "the URL {begins}.. names no server: {}", self.why),
        }
    }
}

impl std::error::Error for WrongUrl {}

impl Endpoint {
    /// Whether only this machine can reach it.
    pub const fn is_local(&self) -> bool {
        matches!(self.place, Place::Unix(_))
    }

    /// The same server with the user, the password and the TLS files of another: for one that was heard of, and not named by
    /// whoever knows the password.
    #[must_use]
    pub fn let_in_as(&self, other: &Self) -> Self {
        let tls = self.tls.as_ref().map(|own| other.tls.as_ref().unwrap_or(own).clone());
        Self { place: self.place.clone(), login: other.login.clone(), tls }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.tls.is_some() { "valkeys" } else { "valkey" };
        match &self.place {
            Place::Tcp { host, port } if host.contains(':') => write!(f, "{scheme}://[{host}]:{port}"),
            Place::Tcp { host, port } => write!(f, "{scheme}://{host}:{port}"),
            Place::Unix(path) => write!(f, "unix://{}", path.display()),
        }
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Endpoint({self})")
    }
}

impl FromStr for Endpoint {
    type Err = WrongUrl;

    fn from_str(url: &str) -> Result<Self, WrongUrl> {
        let Some((scheme, rest)) = url.split_once("://") else {
            // All of it may be a password.
            return Err(WrongUrl { begins: String::new(), why: format!("{SCHEMES}, such as valkey://localhost:6379") });
        };
        let wrong = |why: String| WrongUrl { begins: format!("{}://", known(scheme)), why };
        let (is_unix, has_tls) = match known(scheme) {
            "unix" => (true, false),
            "valkey" | "redis" => (false, false),
            "valkeys" | "rediss" => (false, true),
            _ => return Err(WrongUrl { begins: String::new(), why: SCHEMES.to_owned() }),
        };
        let (rest, options) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, path) = rest.find('/').map_or((rest, ""), |at| rest.split_at(at));
        if path.contains('@') || options.contains('@') || rest.contains('#') {
            return Err(wrong(ENCODE.to_owned()));
        }
        let (login, place) =
            authority.rsplit_once('@').map_or((None, authority), |(login, place)| (Some(login), place));
        let login = login.map(read_login).transpose().map_err(wrong)?;
        let mut options = Options::read(options).map_err(wrong)?;
        let place = if is_unix {
            read_path(place, path).map_err(wrong)?
        } else {
            options.database = options.database.or_else(|| path.strip_prefix('/').map(str::to_owned));
            read_place(place).map_err(wrong)?
        };
        if options.database.as_deref().is_some_and(|database| !matches!(database, "" | "0")) {
            return Err(wrong(DATABASE.to_owned()));
        }
        let tls = options.tls(has_tls).map_err(wrong)?;
        Ok(Self { place, login, tls })
    }
}

const SCHEMES: &str = "it begins with valkey://, valkeys:// (with TLS), redis://, rediss:// (with TLS) or unix://";
const ENCODE: &str = "in a user or password, write / as %2F, ? as %3F, # as %23, @ as %40 and % as %25";
const DATABASE: &str =
    "only database 0 is used: leave the number out, and give each cache a prefix or a server of its own";

/// The scheme as we write it, if there is such a scheme. What somebody wrote there instead may be anything.
fn known(scheme: &str) -> &'static str {
    let all = ["valkey", "valkeys", "redis", "rediss", "unix"];
    all.into_iter().find(|known| scheme.eq_ignore_ascii_case(known)).unwrap_or("")
}

fn decoded(text: &str) -> Result<String, String> {
    let text =
        percent_decode_str(text).decode_utf8().map_err(|_| "it is no UTF-8 after its % signs are read".to_owned())?;
    Ok(text.into_owned())
}

fn read_login(login: &str) -> Result<Login, String> {
    let Some((user, password)) = login.split_once(':') else {
        return Err("before the @ is a user and no password: write user:password@, or :password@ for the default user"
            .to_owned());
    };
    let user = if user.is_empty() { "default" } else { user };
    Ok(Login { user: decoded(user)?, password: decoded(password)? })
}

fn read_place(place: &str) -> Result<Place, String> {
    let (host, port) = match place.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, port)) => {
            host.parse::<Ipv6Addr>().map_err(|_| "between [ and ] is an IPv6 address, and this is none".to_owned())?;
            (host, port.strip_prefix(':').or_else(|| port.is_empty().then_some("")))
        }
        None if place.contains(',') => return Err("a URL names one server: give a list of them".to_owned()),
        None if place.matches(':').count() > 1 => {
            return Err("an IPv6 address is written in brackets: [::1]:6379".to_owned());
        }
        None => place.split_once(':').map_or((place, Some("")), |(host, port)| (host, Some(port))),
    };
    let port = match port {
        Some("") => PORT,
        Some(port) => match port.parse() {
            Ok(port) if port > 0 => port,
            _ => return Err("after the host and a colon is a port, 1 to 65535".to_owned()),
        },
        None => return Err("after the ] is a colon and a port, or nothing".to_owned()),
    };
    let is_name = |host: &str| host.chars().all(|c| c.is_alphanumeric() || matches!(c, '-' | '.' | '_'));
    if host.is_empty() || !(host.parse::<IpAddr>().is_ok() || is_name(host)) {
        return Err("it has no host, or one that is no name and no address".to_owned());
    }
    Ok(Place::Tcp { host: host.to_owned(), port })
}

fn read_path(host: &str, path: &str) -> Result<Place, String> {
    if !host.is_empty() {
        return Err("a socket's path begins with a third slash: unix:///run/valkey.sock".to_owned());
    }
    let path = decoded(path)?;
    if path.len() < 2 || path.contains('\0') {
        return Err("it has no path: unix:///run/valkey.sock".to_owned());
    }
    Ok(Place::Unix(PathBuf::from(path)))
}

/// What follows the question mark.
#[derive(Default)]
struct Options {
    database: Option<String>,
    authorities: Option<PathBuf>,
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
}

impl Options {
    fn read(text: &str) -> Result<Self, String> {
        let mut options = Self::default();
        for option in text.split('&').filter(|option| !option.is_empty()) {
            let (name, value) = option.split_once('=').unwrap_or((option, ""));
            let value = decoded(value)?;
            let is_file = || if Path::new(&value).as_os_str().is_empty() { None } else { Some(PathBuf::from(&value)) };
            match name {
                "db" => options.database = Some(value),
                "cacert" => options.authorities = is_file(),
                "cert" => options.certificate = is_file(),
                "key" => options.key = is_file(),
                // Its name may be a password that was not encoded.
                _ => return Err("after the ? are cacert=, cert= and key=, which name files, and db=0".to_owned()),
            }
        }
        Ok(options)
    }

    fn tls(self, has_tls: bool) -> Result<Option<TlsFiles>, String> {
        let own = match (self.certificate, self.key) {
            (Some(certificate), Some(key)) => Some((certificate, key)),
            (None, None) => None,
            _ => return Err("cert= and key= belong together".to_owned()),
        };
        if !has_tls && (own.is_some() || self.authorities.is_some()) {
            return Err("cacert=, cert= and key= are for TLS: write valkeys:// or rediss://".to_owned());
        }
        Ok(has_tls.then_some(TlsFiles { authorities: self.authorities, own }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_say_where_and_who() {
        for (url, shown, login) in [
            ("valkey://cache", "valkey://cache:6379", None),
            ("redis://10.0.0.1:7000/", "valkey://10.0.0.1:7000", None),
            ("REDIS://:s%40c%2Fret@cache/0", "valkey://cache:6379", Some(("default", "s@c/ret"))),
            ("valkeys://app:a:b@[fe80::1]", "valkeys://[fe80::1]:6379", Some(("app", "a:b"))),
            (
                "rediss://app:@cache-3.example:6380?cacert=%2Fca.pem",
                "valkeys://cache-3.example:6380",
                Some(("app", "")),
            ),
            ("unix:///run/valkey.sock?db=0", "unix:///run/valkey.sock", None),
            ("unix://:secret@/run/a%20b", "unix:///run/a b", Some(("default", "secret"))),
        ] {
            let endpoint: Endpoint = url.parse().expect(url);
            assert_eq!(
                (endpoint.to_string(), format!("{endpoint:?}")),
                (shown.to_owned(), format!("Endpoint({shown})"))
            );
            let found = endpoint.login.as_ref().map(|login| (login.user.as_str(), login.password.as_str()));
            assert_eq!(found, login, "{url}");
        }
    }

    #[test]
    fn a_url_that_makes_no_sense_is_refused_and_never_shown() {
        for (url, why) in [
            ("sesame", "begins with valkey://"),
            ("http://sesame", "begins with valkey://"),
            ("sesame://cache", "begins with valkey://"),
            ("valkey://", "no host"),
            ("valkey://:sesame", "a port"),
            ("valkey://:se/same@cache", "write / as %2F"),
            ("valkey://:se?same@cache", "write / as %2F"),
            ("valkey://:se#same@cache", "write / as %2F"),
            ("valkey://sesame@cache", "no password"),
            ("valkey://cache:70000", "1 to 65535"),
            ("valkey://cache:0", "1 to 65535"),
            ("valkey://::1:6379", "in brackets"),
            ("valkey://[sesame]", "IPv6"),
            ("valkey://[::1]sesame", "after the ]"),
            ("valkey://ca che", "no name"),
            ("valkey://cache/1", "only database 0"),
            ("valkey://cache/sesame", "only database 0"),
            ("unix:///run/a.sock?db=3", "only database 0"),
            ("unix://run/valkey.sock", "third slash"),
            ("unix://", "no path"),
            ("valkey://cache?sesame=1", "after the ?"),
            ("valkey://cache?cacert=/ca.pem", "write valkeys://"),
            ("valkeys://cache?cert=/sesame.pem", "belong together"),
            ("valkey://:%ff@cache", "UTF-8"),
        ] {
            let error = url.parse::<Endpoint>().expect_err(url);
            assert!(error.to_string().contains(why), "{url}: {error}");
            assert!(!format!("{error} {error:?}").contains("same"), "{url}: {error}");
        }
    }

    #[test]
    fn a_server_that_was_heard_of_lets_in_who_is_known() {
        let known: Endpoint = "valkeys://app:secret@a?cacert=/ca.pem".parse().expect("a URL");
        let heard_of: Endpoint = "valkeys://b:7000".parse().expect("a URL");
        let both = heard_of.let_in_as(&known);
        assert_eq!(both.to_string(), "valkeys://b:7000");
        assert!(both.login.is_some() && both.login == known.login && both.tls == known.tls);
    }
}
