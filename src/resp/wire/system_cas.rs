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

/// Certificates that are trusted, as issuers or as a server's own.
#[derive(Debug)]
pub(super) struct Trusted {
    pub(super) roots: RootCertStore,
    pub(super) certificates: Vec<CertificateDer<'static>>,
}

impl Trusted {
    pub(super) fn new(certificates: Vec<CertificateDer<'static>>) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        Self { roots, certificates }
    }
}

/// One loading of the certificates. Connections that open in parallel wait for the same one.
struct Loading {
    environment: [Option<OsString>; 2],
    began: Instant,
    generation: u32,
    trusted: OnceLock<Arc<Trusted>>,
}

/// The system's certificates, loaded at most `age_max` ago.
pub(super) fn system_cas(age_max: Duration) -> Arc<Trusted> {
    static LATEST: ArcSwapOption<Loading> = ArcSwapOption::const_empty();
    let environment = ["SSL_CERT_FILE", "SSL_CERT_DIR"].map(std::env::var_os);
    let is_usable = |loading: &Loading| {
        // A forked child must not wait for a thread of its parent.
        let will_finish = loading.generation == generation() || loading.trusted.get().is_some();
        will_finish && loading.environment == environment && loading.began.elapsed() <= age_max
    };
    let known = LATEST.load_full();
    let loading = known.clone().filter(|known| is_usable(known)).unwrap_or_else(|| {
        let environment = environment.clone();
        let trusted = OnceLock::new();
        let new = Arc::new(Loading {
            environment,
            began: Instant::now(),
            generation: generation(),
            trusted,
        });
        // Another thread may have been quicker.
        let before = LATEST.compare_and_swap(&known, Some(Arc::clone(&new)));
        Option::clone(&before).filter(|before| is_usable(before)).unwrap_or(new)
    });
    Arc::clone(
        loading
            .trusted
            .get_or_init(|| Arc::new(Trusted::new(rustls_native_certs::load_native_certs().certs))),
    )
}
