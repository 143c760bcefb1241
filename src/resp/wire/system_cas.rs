//! The system's CA certificates. Parsing them takes longer than a TLS handshake, so a process does it once.
//!
//! They are loaded again if `SSL_CERT_FILE` or `SSL_CERT_DIR` changes, and when a server's issuer is not among them, because it
//! may have been installed since.

use std::ffi::OsString;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;

use dcc_core::system::fork::generation;
use dcc_core::system::lock::Mutex;

/// Certificates that are trusted, as issuers or as a server's own.
#[derive(Debug)]
pub(super) struct TrustStore {
    pub(super) roots: RootCertStore,
    pub(super) certificates: Vec<CertificateDer<'static>>,
}

impl TrustStore {
    pub(super) fn new(certificates: Vec<CertificateDer<'static>>) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        Self { roots, certificates }
    }
}

/// One loading of the certificates. Connections that open in parallel wait for the same one.
struct CaLoad {
    environment: [Option<OsString>; 2],
    began: Instant,
    generation: u32,
    /// Threads wait here, because on macOS a `OnceLock` would park them.
    loading: Mutex<()>,
    trusted: OnceLock<Arc<TrustStore>>,
}

/// The system's certificates, loaded at most `age_max` ago.
pub(super) fn system_cas(age_max: Duration) -> Arc<TrustStore> {
    static LATEST: ArcSwapOption<CaLoad> = ArcSwapOption::const_empty();
    let environment = ["SSL_CERT_FILE", "SSL_CERT_DIR"].map(std::env::var_os);
    let is_usable = |ca_load: &CaLoad| {
        // A forked child must not wait for a thread of its parent.
        let will_finish = ca_load.generation == generation() || ca_load.trusted.get().is_some();
        will_finish && ca_load.environment == environment && ca_load.began.elapsed() <= age_max
    };

    let cached = LATEST.load_full();
    let ca_load = cached.clone().filter(|cached| is_usable(cached)).unwrap_or_else(|| {
        let environment = environment.clone();
        let trusted = OnceLock::new();
        let new = Arc::new(CaLoad {
            environment,
            began: Instant::now(),
            generation: generation(),
            loading: Mutex::new(()),
            trusted,
        });
        // Another thread may have been quicker.
        let previous = LATEST.compare_and_swap(&cached, Some(Arc::clone(&new)));
        Option::clone(&previous)
            .filter(|previous| is_usable(previous))
            .unwrap_or(new)
    });

    let _loading = ca_load.trusted.get().is_none().then(|| ca_load.loading.lock());
    let load = || Arc::new(TrustStore::new(rustls_native_certs::load_native_certs().certs));
    Arc::clone(ca_load.trusted.get_or_init(load))
}
