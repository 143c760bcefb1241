//! The TLS configuration of a connection: which certificates are trusted, and the client's own.
//!
//! Verification is rustls's, with two additions that OpenSSL, and so redis-py, also has: a trusted certificate may itself be
//! the server's, and a private certificate without subject alternative names is matched by its common name.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, ring, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme};

use super::common_name::common_name;
use super::endpoint::{TlsOptions, Verification};
use super::server_error::{ServerError, ServerErrorKind};
use super::system_cas::{TrustStore, system_cas};

const LOG_TARGET: &str = "distributed_consistent_cache::wire::certificates";

/// How old the system's certificates may be in the first check of a server, and in the second if that fails. A CA that was
/// removed is trusted for a day at most, and one that was added is found at once.
const SYSTEM_CA_AGES: [Duration; 2] = [Duration::from_secs(86_400), Duration::from_secs(1)];

/// Builds the configuration for a server whose certificate must match one of `names`, and returns the name to send as SNI.
/// The files that the URL names are read each time, because certificates are renewed while a process runs.
pub(super) fn configure(
    options: &TlsOptions,
    names: &[&str],
) -> Result<(Arc<ClientConfig>, ServerName<'static>), ServerError> {
    #[expect(
        deprecated,
        reason = "the provider with post-quantum algorithms needs minutes and a C++ toolchain to build"
    )]
    let provider = Arc::new(ring::default_provider());

    let names = names.iter().map(|&name| ServerName::try_from(name.to_owned()));
    let names = names.collect::<Result<Vec<_>, _>>().map_err(tls_error)?;
    let sni = names
        .first()
        .cloned()
        .ok_or_else(|| tls_error("TLS needs a host name"))?;

    if options.verification == Verification::Off {
        warn_unverified_once(options);
    }
    let verifier = Verifier {
        verification: options.verification,
        names,
        private_cas: read_private_cas(options)?,
        trusts_system: !options.replaces_system_cas,
        algorithms: provider.signature_verification_algorithms,
    };

    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(tls_error)?;
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    let config = match &options.identity {
        Some((certificate, key)) => {
            let key = PrivateKeyDer::from_pem_slice(&read_pem(key)?)
                .map_err(|reason| pem_error(key, "unencrypted private key", &reason))?;
            builder
                .with_client_auth_cert(read_certificates(certificate)?, key)
                .map_err(tls_error)?
        }
        None => builder.with_no_client_auth(),
    };
    Ok((Arc::new(config), sni))
}

fn tls_error(reason: impl std::fmt::Display) -> ServerError {
    ServerError::new(ServerErrorKind::Certificate, reason.to_string())
}

fn pem_error(path: &Path, expected: &str, reason: &pem::Error) -> ServerError {
    match reason {
        pem::Error::NoItemsFound => tls_error(format!("{} contains no {expected} in PEM format", path.display())),
        // The parser's error may quote a private key.
        _ => tls_error(format!(
            "cannot read {}: invalid PEM; check its line breaks and its END line",
            path.display()
        )),
    }
}

/// Reads a PEM file in UTF-8 or UTF-16, with or without byte order marks.
fn read_pem(path: &Path) -> Result<Vec<u8>, ServerError> {
    let mut bytes =
        std::fs::read(path).map_err(|reason| tls_error(format!("cannot read {}: {reason}", path.display())))?;

    // PEM is ASCII. A byte order mark has no ASCII byte, and UTF-16 adds only zeros.
    bytes.retain(|&byte| byte.is_ascii() && byte != 0);
    Ok(bytes)
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, ServerError> {
    let parsed = CertificateDer::pem_slice_iter(&read_pem(path)?).collect::<Result<Vec<_>, _>>();
    let error = match parsed {
        Ok(certificates) if !certificates.is_empty() => return Ok(certificates),
        Ok(_) => pem::Error::NoItemsFound,
        Err(error) => error,
    };
    Err(pem_error(path, "certificate", &error))
}

/// Warns once per process and URL that verification is off.
fn warn_unverified_once(options: &TlsOptions) {
    static WARNED: ArcSwapOption<BTreeSet<(String, u16)>> = ArcSwapOption::const_empty();
    let Some(origin) = &options.origin else { return };
    let before = WARNED.rcu(|warned| {
        let mut warned = warned.as_deref().cloned().unwrap_or_default();
        warned.insert(origin.clone());
        Some(Arc::new(warned))
    });

    if before.is_none_or(|before| !before.contains(origin)) {
        let (host, port) = origin;
        log::warn!(target: LOG_TARGET,
            "{host}:{port}: ssl_cert_reqs=none turns off certificate verification, so an attacker on the network can pose \
             as the server; to verify it, name its certificate with ssl_ca_certs= instead"
        );
    }
}

#[derive(Debug)]
struct Verifier {
    verification: Verification,
    names: Vec<ServerName<'static>>,
    /// The certificates that the URL names.
    private_cas: TrustStore,
    trusts_system: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

/// Reads the certificates that the URL names. Fails if the connection would trust none at all.
fn read_private_cas(options: &TlsOptions) -> Result<TrustStore, ServerError> {
    if options.verification == Verification::Off {
        return Ok(TrustStore::new(Vec::new()));
    }

    let mut certificates = match &options.ca_file {
        Some(file) => read_certificates(file)?,
        None => Vec::new(),
    };
    if let Some(folder) = &options.ca_folder {
        // The folder may hold other files, and a file may hold invalid sections.
        let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
        let files = entries.map(|entry| entry.path()).filter(|path| path.is_file());
        for pem in files.filter_map(|path| read_pem(&path).ok()) {
            certificates.extend(CertificateDer::pem_slice_iter(&pem).flatten());
        }
    }

    let trusted = TrustStore::new(certificates);
    let system_has_none = || {
        SYSTEM_CA_AGES
            .iter()
            .all(|&age_max| system_cas(age_max).roots.is_empty())
    };
    if trusted.roots.is_empty() && (options.replaces_system_cas || system_has_none()) {
        return Err(tls_error(
            "no usable CA certificates were found: name a file with ssl_ca_certs= or cacert=",
        ));
    }
    Ok(trusted)
}

impl Verifier {
    fn verify_name(&self, parsed: &ParsedCertificate<'_>, common_name: Option<&[u8]>) -> Result<(), Error> {
        let verify = |name: &ServerName<'_>| match (verify_server_name(parsed, name), name) {
            (
                Err(Error::InvalidCertificate(CertificateError::NotValidForNameContext { presented, .. })),
                ServerName::DnsName(host),
            ) if !presented.iter().any(|name| name.starts_with("DnsName"))
                && common_name.is_some_and(|name| name.eq_ignore_ascii_case(host.as_ref().as_bytes())) =>
            {
                Ok(())
            }
            (result, _) => result,
        };

        let results = self.names.iter().map(verify);
        results
            .reduce(Result::or)
            .unwrap_or_else(|| Err(CertificateError::NotValidForName.into()))
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.verification == Verification::Off {
            return Ok(ServerCertVerified::assertion());
        }

        let parsed = ParsedCertificate::try_from(certificate)?;
        // Returns whether the certificate itself is trusted.
        let verify = |trusted: &TrustStore| {
            let is_pinned = trusted
                .certificates
                .iter()
                .any(|trusted| trusted.as_ref() == certificate.as_ref());
            let algorithms = self.algorithms.all;
            // The validity period is checked before either of the two errors that a pinned certificate may have.
            match verify_server_cert_signed_by_trust_anchor(&parsed, &trusted.roots, intermediates, now, algorithms) {
                Err(Error::InvalidCertificate(reason))
                    if reason == CertificateError::UnknownIssuer || is_ca_used_as_end_entity(&reason) =>
                {
                    if is_pinned {
                        Ok(true)
                    } else {
                        Err(Error::from(CertificateError::UnknownIssuer))
                    }
                }
                result => result.map(|()| is_pinned),
            }
        };

        let mut result = verify(&self.private_cas);
        for &age_max in SYSTEM_CA_AGES.iter().filter(|_| self.trusts_system) {
            result = result.or_else(|reason| match (reason, verify(&system_cas(age_max))) {
                // Any other error says more.
                (reason, Err(Error::InvalidCertificate(CertificateError::UnknownIssuer))) => Err(reason),
                (_, result) => result,
            });
        }

        let is_private = result? || !self.private_cas.certificates.is_empty();
        if self.verification == Verification::Full {
            let common_name = if is_private { common_name(certificate) } else { None };
            self.verify_name(&parsed, common_name.as_deref())?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.verification {
            // The signature of an unverified certificate proves nothing, and rustls cannot parse X.509 version 1.
            Verification::Off => Ok(HandshakeSignatureValid::assertion()),
            _ => verify_tls12_signature(message, certificate, signature, &self.algorithms),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.verification {
            Verification::Off => Ok(HandshakeSignatureValid::assertion()),
            _ => verify_tls13_signature(message, certificate, signature, &self.algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Whether the certificate was rejected for having `CA:TRUE`, which `openssl req -x509` sets. rustls has no variant for it.
fn is_ca_used_as_end_entity(reason: &CertificateError) -> bool {
    matches!(reason, CertificateError::Other(other) if format!("{other:?}").contains("CaUsedAsEndEntity"))
}

/// Explains a failed TLS handshake by its cause.
pub(super) fn explain_tls_error(error: &std::io::Error) -> ServerError {
    use rustls::AlertDescription::{BadCertificate, CertificateRequired, UnknownCA};
    let cause = match error.get_ref().and_then(|error| error.downcast_ref::<Error>()) {
        Some(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            "the server's certificate is not signed by a trusted CA: name the CA, or the self-signed certificate itself, \
             with ssl_ca_certs="
        }
        Some(Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
        )) => "the server's certificate is for another host: connect by a name in it, or add ssl_check_hostname=false",
        Some(Error::InvalidCertificate(reason)) if format!("{reason:?}").contains("UnsupportedCertVersion") => {
            "the server's certificate is X.509 version 1: issue it again with a subjectAltName"
        }
        Some(Error::AlertReceived(BadCertificate | CertificateRequired | UnknownCA)) => {
            "the server requires a client certificate that it trusts: name one with ssl_certfile= and ssl_keyfile="
        }
        Some(Error::InvalidMessage(_)) => "the reply is not TLS: check the port, and whether it speaks TLS",
        _ => return tls_error(error),
    };
    tls_error(format!("{cause}; {error}"))
}
