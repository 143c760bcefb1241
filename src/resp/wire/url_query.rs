//! The options in a URL's query: our own, and those that redis-py and Celery accept.
//!
//! Invariant: an error names only options from the lists in this file, because an unknown name may be part of a password.

use std::path::PathBuf;
use std::time::Duration;

use percent_encoding::percent_decode_str;

use super::endpoint::{Address, FleetOptions, TlsOptions, Verification};
use dcc_model::config::{NO_ENTRY_LIMIT_ON_SERVERS, Quorum};
use dcc_model::ids::NODES_MAX;
use dcc_model::text::{ZONE_NAME_RULE, is_zone_name, parse_bool, trim};

/// Options that have an effect.
const SUPPORTED: [&str; 22] = [
    "db",
    "virtual_host",
    "username",
    "password",
    "sentinel_username",
    "sentinel_password",
    "timeout",
    "socket_timeout",
    "socket_connect_timeout",
    "ssl",
    "ssl_cert_reqs",
    "ssl_check_hostname",
    "ssl_ca_certs",
    "ssl_ca_path",
    "ssl_certfile",
    "ssl_keyfile",
    "cacert",
    "cert",
    "key",
    "zone",
    "replicas",
    "write_quorum",
];

/// Options of redis-py's connection pool, retries and decoding. A URL that is shared with redis-py may have them.
const IGNORED: [&str; 18] = [
    "auto_close_connection_pool",
    "charset",
    "client_name",
    "decode_responses",
    "encoding",
    "encoding_errors",
    "errors",
    "health_check_interval",
    "lib_name",
    "lib_version",
    "max_connections",
    "protocol",
    "retry_on_error",
    "retry_on_timeout",
    "single_connection_client",
    "socket_keepalive",
    "socket_keepalive_options",
    "socket_read_size",
];

/// TLS options of redis-py that are refused: ignoring them would be less secure than the URL asks for, or fail later.
const UNSUPPORTED: [&str; 11] = [
    "ssl_ca_data",
    "ssl_ciphers",
    "ssl_context",
    "ssl_exclude_verify_flags",
    "ssl_include_verify_flags",
    "ssl_min_version",
    "ssl_ocsp_context",
    "ssl_ocsp_expected_cert",
    "ssl_password",
    "ssl_validate_ocsp",
    "ssl_validate_ocsp_stapled",
];

#[derive(Default)]
pub(super) struct Query {
    pub(super) database: Option<u32>,
    pub(super) username: Option<String>,
    pub(super) password: Option<String>,
    pub(super) sentinel_username: Option<String>,
    pub(super) sentinel_password: Option<String>,
    timeout: Option<Duration>,
    socket_timeout: Option<Duration>,
    pub(super) connect_timeout: Option<Duration>,
    pub(super) fleet: FleetOptions,
    ssl: Option<bool>,
    verifies: Option<bool>,
    checks_hostname: Option<bool>,
    ca_file: Option<PathBuf>,
    ca_folder: Option<PathBuf>,
    replaces_system_cas: bool,
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
    /// The `sentinel_ssl*` options. Without any, Sentinels have the TLS options of the data nodes.
    sentinel_options: Option<Box<Self>>,
}

impl Query {
    pub(super) fn parse(text: &str, is_sentinel: bool) -> Result<Self, String> {
        let mut query = Self::default();
        for option in text.split('&').filter(|option| !option.is_empty()) {
            let (name, value) = option.split_once('=').unwrap_or((option, ""));
            let name = &*name.to_ascii_lowercase();
            if name == "node_entries" {
                return Err(NO_ENTRY_LIMIT_ON_SERVERS.to_owned());
            }
            if !is_known(name) {
                return Err(format!(
                    "it has an unknown query option; supported are {}",
                    SUPPORTED.join(", ")
                ));
            }

            // redis-py reads + as a space. Our own file options never did.
            let is_ours = matches!(name, "cacert" | "cert" | "key");
            let value = if is_ours {
                decode(value)?
            } else {
                decode(&value.replace('+', " "))?
            };

            let is_login = name.ends_with("username") || name.ends_with("password");
            let value = if is_login { value.as_str() } else { trim(&value) };
            if !value.is_empty() {
                query.set(name, value.to_owned(), is_sentinel)?;
            }
        }
        Ok(query)
    }

    fn set(&mut self, name: &str, value: String, is_sentinel: bool) -> Result<(), String> {
        match name {
            "db" | "virtual_host" => self.database = database(value.trim_start_matches('/'))?,
            "username" => self.username = Some(value),
            "password" => self.password = Some(value),
            _ if name.starts_with("sentinel_") && !is_sentinel => {
                return Err(format!(
                    "{name} needs a Sentinel URL, as in redis+sentinel://host/mymaster"
                ));
            }
            "sentinel_username" => self.sentinel_username = Some(value),
            "sentinel_password" => self.sentinel_password = Some(value),
            "zone" if is_sentinel => {
                return Err("zones are for a fleet, and Sentinel has its own replicas: remove zone=".to_owned());
            }
            "zone" if !is_zone_name(&value) => return Err(format!("zone must be {ZONE_NAME_RULE}")),
            "zone" => self.fleet.zone = Some(value),
            "replicas" => {
                let replicas = parse_count(&value).ok_or("replicas must be a number from 1 to 100")?;
                set_once(name, &mut self.fleet.replicas, replicas)?;
            }
            "write_quorum" => set_once(name, &mut self.fleet.write_quorum, parse_quorum(&value)?)?,
            // A URL may be shared with a client that writes `5s` or `-1`.
            "timeout" => match parse_seconds(name, &value) {
                Ok(timeout) => self.timeout = timeout,
                Err(_) => self.fleet.ignores_timeout = true,
            },
            "socket_timeout" => self.socket_timeout = parse_seconds(name, &value)?,
            "socket_connect_timeout" => self.connect_timeout = parse_seconds(name, &value)?,
            "ssl" if self.ssl == Some(true) && !parse_boolean(name, &value)? => {
                return Err("ssl=false contradicts another setting that asks for TLS: remove one".to_owned());
            }
            "ssl" => self.ssl = Some(parse_boolean(name, &value)?),
            "ssl_cert_reqs" => self.verifies = Some(requires_certificate(&value)?),
            "ssl_check_hostname" => self.checks_hostname = Some(parse_boolean(name, &value)?),
            // Errors show paths, and this one may be a private key.
            "cacert" | "cert" | "key" | "ssl_ca_certs" | "ssl_certfile" | "ssl_keyfile"
                if value.contains("-----BEGIN") =>
            {
                return Err(format!("{name} must be the path of a PEM file, not its content"));
            }
            "cacert" | "ssl_ca_certs" => {
                self.ca_file = Some(value.into());
                self.replaces_system_cas = name == "cacert";
            }
            "ssl_ca_path" => self.ca_folder = Some(value.into()),
            "cert" | "ssl_certfile" => self.certificate = Some(value.into()),
            "key" | "ssl_keyfile" => self.key = Some(value.into()),
            _ if UNSUPPORTED.contains(&name) => return Err(format!("the option {name} is not supported: remove it")),
            _ => {
                if let Some(name) = sentinel_tls_option(name) {
                    let options = self.sentinel_options.get_or_insert_default();
                    options.set(name, value, false).map_err(for_sentinels)?;
                }
            }
        }
        Ok(())
    }

    /// `socket_timeout` wins, because for redis-py `timeout` is only the wait for a connection of its pool.
    pub(super) fn timeout(&self) -> Option<Duration> {
        self.socket_timeout.or(self.timeout)
    }

    /// The TLS options for the Sentinel at `address`, or `None` if it is reached without TLS.
    pub(super) fn sentinel_tls(&self, scheme_has_tls: bool, address: &Address) -> Result<Option<TlsOptions>, String> {
        let data_node_tls = self.tls(scheme_has_tls, address)?;
        let Some(options) = &self.sentinel_options else {
            return Ok(data_node_tls);
        };
        options
            .tls(options.ssl.unwrap_or(data_node_tls.is_some()), address)
            .map_err(for_sentinels)
    }

    /// The TLS options for `address`, or `None` if it is reached without TLS.
    pub(super) fn tls(&self, scheme_has_tls: bool, address: &Address) -> Result<Option<TlsOptions>, String> {
        let identity = match (&self.certificate, &self.key) {
            // One PEM file may hold both.
            (Some(certificate), key) => Some((certificate.clone(), key.as_ref().unwrap_or(certificate).clone())),
            (None, Some(_)) => return Err("a client key needs its certificate: add ssl_certfile= or cert=".to_owned()),
            (None, None) => None,
        };
        let verification = match (self.verifies, self.checks_hostname) {
            (Some(false), _) => Verification::Off,
            (_, Some(false)) => Verification::ChainOnly,
            _ => Verification::Full,
        };

        let has_files = identity.is_some() || self.ca_file.is_some() || self.ca_folder.is_some();
        match address {
            _ if scheme_has_tls && self.ssl == Some(false) => Err("ssl=false contradicts the scheme".to_owned()),
            Address::Tcp { host, port } if scheme_has_tls || self.ssl == Some(true) => Ok(Some(TlsOptions {
                ca_file: self.ca_file.clone(),
                ca_folder: self.ca_folder.clone(),
                replaces_system_cas: self.replaces_system_cas,
                identity,
                verification,
                origin: Some((host.clone(), *port)),
                listed_hosts: Vec::new(),
            })),
            _ if has_files || [self.ssl, self.verifies, self.checks_hostname].contains(&Some(true)) => {
                Err("it has TLS options but does not use TLS: write valkeys:// or rediss://".to_owned())
            }
            _ => Ok(None),
        }
    }
}

/// `ssl_certfile` for `sentinel_ssl_certfile`, and likewise for the other TLS options.
fn sentinel_tls_option(name: &str) -> Option<&str> {
    name.strip_prefix("sentinel_").filter(|name| name.starts_with("ssl"))
}

fn for_sentinels(reason: String) -> String {
    format!("for the Sentinels, {reason}")
}

fn is_known(name: &str) -> bool {
    let name = sentinel_tls_option(name).unwrap_or(name);
    SUPPORTED
        .iter()
        .chain(&IGNORED)
        .chain(&UNSUPPORTED)
        .any(|known| *known == name)
}

/// Whether `text` contains a known option, such as `?db=` or `&password=`.
pub(super) fn has_option(text: &str) -> bool {
    text.split(['?', '&'])
        .skip(1)
        .any(|option| option.split_once('=').is_some_and(|(name, _)| is_known(name)) || is_secret(option))
}

/// Whether `option`, written as `name=value`, holds a password.
pub(super) fn is_secret(option: &str) -> bool {
    option
        .split_once('=')
        .is_some_and(|(name, _)| name.to_ascii_lowercase().contains("pass"))
}

pub(super) fn decode(text: &str) -> Result<String, String> {
    let text = percent_decode_str(text).decode_utf8();
    let text = text.map_err(|_| "its percent-encoded bytes are not UTF-8 (write % as %25)")?;
    Ok(text.into_owned())
}

/// A database number; `None` if `text` is empty.
pub(super) fn database(text: &str) -> Result<Option<u32>, String> {
    if text.is_empty() {
        return Ok(None);
    }
    let number = text
        .parse()
        .map_err(|_| "the database must be a number, as in redis://host/1")?;
    Ok(Some(number))
}

fn set_once<T: Copy + PartialEq>(name: &str, option: &mut Option<T>, value: T) -> Result<(), String> {
    if *option.get_or_insert(value) != value {
        return Err(format!("it has two values for {name}: remove one"));
    }
    Ok(())
}

fn parse_count(value: &str) -> Option<u8> {
    value.parse().ok().filter(|count| (1..=NODES_MAX).contains(count))
}

fn parse_quorum(value: &str) -> Result<Quorum, &'static str> {
    match &*value.to_ascii_lowercase() {
        "one" => Ok(Quorum::One),
        "majority" => Ok(Quorum::Majority),
        "all" => Ok(Quorum::All),
        count => parse_count(count)
            .map(Quorum::Count)
            .ok_or("write_quorum must be one, majority, all or a number of replicas"),
    }
}

fn parse_seconds(name: &str, value: &str) -> Result<Option<Duration>, String> {
    if value.eq_ignore_ascii_case("none") {
        return Ok(None);
    }

    let time = value
        .parse()
        .ok()
        .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    // The range of the `timeout` argument. Other clients read 0 as "no timeout", which leaves the default.
    match time.filter(|time| time.as_secs() <= 10 * 365 * 86_400) {
        Some(time) => Ok((!time.is_zero()).then(|| time.max(Duration::from_millis(1)))),
        None => Err(format!("{name} must be a number of seconds, from 0 to 10 years")),
    }
}

fn parse_boolean(name: &str, value: &str) -> Result<bool, String> {
    parse_bool(value).ok_or_else(|| format!("{name} must be true or false"))
}

/// Reads `ssl_cert_reqs` as redis-py and Celery write it. For a client, `optional` means the same as `required`.
fn requires_certificate(value: &str) -> Result<bool, String> {
    let value = value.to_ascii_lowercase();
    match value.trim_start_matches("ssl.").trim_start_matches("cert_") {
        "none" | "0" => Ok(false),
        "optional" | "required" | "1" | "2" => Ok(true),
        _ => Err("ssl_cert_reqs must be required, optional or none".to_owned()),
    }
}
