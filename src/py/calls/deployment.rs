//! The classes `_Deployment` and `_Endpoint`: what URLs say, for the commands and the framework backends.

use std::ffi::OsString;

use pyo3::prelude::*;
use pyo3::types::PyString;

use crate::cache::Cache;
use dcc_model::config::Quorum;
use dcc_remote::targets::{self, Target, Verification};

/// The servers that URLs name.
#[pyclass(frozen, name = "_Deployment", module = "distributed_consistent_cache")]
pub(crate) struct Deployment {
    targets: Vec<Target>,
    /// Whether it is a Cluster. Several URLs count as one until a server answers.
    #[pyo3(get)]
    is_cluster: bool,
}

#[pymethods]
impl Deployment {
    /// The deployment of a cache on servers, or None for a fleet.
    #[staticmethod]
    fn of(cache: &Cache) -> PyResult<Option<Self>> {
        let servers = cache.on_servers()?;
        let is_cluster = servers.may_be_cluster();

        Ok((is_cluster || !servers.is_fleet()).then(|| Self {
            targets: servers.targets().to_vec(),
            is_cluster,
        }))
    }

    /// Reads a list of URLs. If that is invalid, the result has no servers.
    #[staticmethod]
    fn parse(urls: &Bound<'_, PyString>) -> Self {
        let mut targets = targets::parse_urls(&urls.to_string_lossy()).unwrap_or_default();
        targets::share_database(&mut targets);
        Self {
            targets,
            is_cluster: false,
        }
    }

    /// The first `replicas` in the URLs.
    #[getter]
    fn replicas(&self) -> Option<u8> {
        self.targets.iter().find_map(|target| target.data_node().replicas())
    }

    /// The first `write_quorum` in the URLs, as a word or as digits.
    #[getter]
    fn write_quorum(&self) -> Option<String> {
        let quorum = self.targets.iter().find_map(|target| target.data_node().write_quorum());
        quorum.map(|quorum| match quorum {
            Quorum::One => "one".to_owned(),
            Quorum::Majority => "majority".to_owned(),
            Quorum::All => "all".to_owned(),
            Quorum::Count(count) => count.to_string(),
        })
    }

    /// Whether a URL has a `zone`.
    #[getter]
    fn has_zones(&self) -> bool {
        self.targets.iter().any(|target| target.data_node().zone().is_some())
    }

    /// One for each URL. Under Sentinel, its address is not the primary's.
    #[getter]
    fn data_nodes(&self) -> Vec<Endpoint> {
        self.targets.iter().map(Target::data_node).map(Endpoint::new).collect()
    }

    /// The Sentinels, if there are any.
    #[getter]
    fn sentinels(&self) -> Vec<Endpoint> {
        match self.targets.first() {
            Some(Target::Sentinel { sentinels, .. }) => sentinels.iter().map(Endpoint::new).collect(),
            _ => Vec::new(),
        }
    }

    /// The name under which the Sentinels monitor the primary.
    #[getter]
    fn service(&self) -> Option<&str> {
        match self.targets.first()? {
            Target::Sentinel { service, .. } => Some(service),
            Target::Server(_) => None,
        }
    }
}

/// One server and how to connect to it. Timeouts are in seconds.
#[pyclass(frozen, name = "_Endpoint", module = "distributed_consistent_cache")]
pub(crate) struct Endpoint {
    endpoint: targets::Endpoint,
    #[pyo3(get)]
    host: Option<String>,
    #[pyo3(get)]
    port: Option<u16>,
    #[pyo3(get)]
    path: Option<OsString>,
    #[pyo3(get)]
    database: u32,
    #[pyo3(get)]
    timeout: Option<f64>,
    #[pyo3(get)]
    connect_timeout: Option<f64>,
    #[pyo3(get)]
    has_rotating_login: bool,
    #[pyo3(get)]
    has_tls: bool,
    #[pyo3(get)]
    ca_file: Option<OsString>,
    #[pyo3(get)]
    ca_folder: Option<OsString>,
    #[pyo3(get)]
    certificate_file: Option<OsString>,
    #[pyo3(get)]
    key_file: Option<OsString>,
    #[pyo3(get)]
    trusts_system_cas: bool,
    #[pyo3(get)]
    checks_chain: bool,
    #[pyo3(get)]
    checks_hostname: bool,
}

impl Endpoint {
    fn new(endpoint: &targets::Endpoint) -> Self {
        let tls = endpoint.tls().cloned().unwrap_or_default();
        let (certificate_file, key_file) = tls.identity.unzip();

        Self {
            endpoint: endpoint.clone(),
            host: endpoint.host().map(str::to_owned),
            port: endpoint.port(),
            path: endpoint.path().map(OsString::from),
            database: endpoint.database(),
            timeout: endpoint.timeout().map(|timeout| timeout.as_secs_f64()),
            connect_timeout: endpoint.connect_timeout().map(|timeout| timeout.as_secs_f64()),
            has_rotating_login: endpoint.has_provider(),
            has_tls: endpoint.has_tls(),
            ca_file: tls.ca_file.map(OsString::from),
            ca_folder: tls.ca_folder.map(OsString::from),
            certificate_file: certificate_file.map(OsString::from),
            key_file: key_file.map(OsString::from),
            trusts_system_cas: !tls.replaces_system_cas,
            checks_chain: tls.verification != Verification::Off,
            checks_hostname: tls.verification == Verification::Full,
        }
    }
}

#[pymethods]
impl Endpoint {
    /// The current username and password. trimmed: without the line end of a secret file.
    #[pyo3(signature = (*, trimmed))]
    fn login(&self, trimmed: bool) -> Option<(Option<String>, String)> {
        let given = self.endpoint.credentials()?;
        let login = given.trimmed().filter(|_| trimmed).unwrap_or(given);
        Some((login.username, login.password))
    }

    /// The names that the certificate of the deployment's node at this host may have.
    fn certificate_names(&self, host: &str) -> Vec<String> {
        let node = self.endpoint.at(host, 0);
        node.certificate_names().into_iter().map(str::to_owned).collect()
    }
}
