//! The TLS configuration for a registry, from its directory in Docker's `certs.d` layout.
//!
//! `*.crt` files are trusted, as authorities or as the server's own certificate. `<name>.cert` with
//! `<name>.key` is a client certificate.

use super::RegistryError;
use berth_wire::tls::{AnyCertificate, CertificatePolicy, ServerVerifier};
use rustls::client::{
    ResolvesClientCert, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, ClientConfig, InconsistentKeys, RootCertStore, SignatureScheme};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use x509_parser::parse_x509_certificate;

pub enum Trust {
    /// Trust the host's CAs and the certificates in the registry's directory.
    Authorities,
    /// Accept any certificate, because the registry is configured as insecure.
    Insecure,
}

impl Trust {
    /// Builds the TLS configuration. `directory` need not exist.
    pub fn config(&self, directory: &Path) -> Result<ClientConfig, RegistryError> {
        let provider = Arc::new(ring::default_provider());
        let verifier = match self {
            Trust::Authorities => ServerVerifier::new(&provider, Trusted::load(directory)?),
            Trust::Insecure => ServerVerifier::new(&provider, AnyCertificate),
        };
        let clients = files(directory, "cert").into_iter();
        let clients = clients.map(|path| client_certificate(&path, &provider));
        let clients = ClientCertificates(clients.collect::<Result<_, _>>()?);
        Ok(ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(RegistryError::Tls)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(Arc::new(clients)))
    }
}

#[derive(Debug)]
struct Trusted {
    roots: RootCertStore,
    certificates: Vec<CertificateDer<'static>>,
}

impl Trusted {
    fn load(directory: &Path) -> Result<Trusted, RegistryError> {
        let mut certificates = rustls_native_certs::load_native_certs().certs;
        let mut roots = RootCertStore::empty();
        // Skip certificates in the host's store that cannot be parsed.
        roots.add_parsable_certificates(certificates.iter().cloned());
        for path in files(directory, "crt") {
            for certificate in read_certificates(&path)? {
                roots.add(certificate.clone()).map_err(|error| unusable(&path, error))?;
                certificates.push(certificate);
            }
        }
        Ok(Trusted { roots, certificates })
    }
}

impl CertificatePolicy for Trusted {
    fn check(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,

        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let parsed = ParsedCertificate::try_from(end_entity)?;
        // As in Go's TLS, a server certificate that is itself in the trust store needs no chain
        // verification. That verification (webpki) would reject the `CA:TRUE` that `openssl req
        // -x509` sets on a self-signed certificate.
        if self.certificates.iter().any(|one| one[..] == end_entity[..]) {
            check_validity_and_purpose(end_entity, now)?;
        } else {
            let algorithms = ring::default_provider().signature_verification_algorithms.all;
            let roots = &self.roots;
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                roots,
                intermediates,
                now,
                algorithms,
            )?;
        }
        verify_server_name(&parsed, server_name)
    }
}

fn check_validity_and_purpose(der: &[u8], now: UnixTime) -> Result<(), CertificateError> {
    let (_, certificate) =
        parse_x509_certificate(der).map_err(|_| CertificateError::BadEncoding)?;
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < certificate.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > certificate.validity().not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    let usage = certificate.extended_key_usage().map_err(|_| CertificateError::BadEncoding)?;
    if usage.is_some_and(|usage| !usage.value.any && !usage.value.server_auth) {
        return Err(CertificateError::InvalidPurpose);
    }
    Ok(())
}

/// Client certificates, sorted by file name.
#[derive(Debug)]
struct ClientCertificates(Vec<Arc<CertifiedKey>>);

impl ResolvesClientCert for ClientCertificates {
    /// Picks the first certificate from an issuer that the server names, or else the first usable
    /// certificate.
    fn resolve(&self, issuers: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let is_named = |der: &CertificateDer<'_>| {
            parse_x509_certificate(der)
                .is_ok_and(|(_, one)| issuers.contains(&one.issuer().as_raw()))
        };
        let usable = self.0.iter().filter(|client| client.key.choose_scheme(schemes).is_some());
        usable.min_by_key(|client| !client.cert.iter().any(is_named)).cloned()
    }

    fn has_certs(&self) -> bool {
        !self.0.is_empty()
    }
}

fn client_certificate(
    path: &Path,
    provider: &CryptoProvider,
) -> Result<Arc<CertifiedKey>, RegistryError> {
    let chain = read_certificates(path)?;
    if chain.is_empty() {
        return Err(unusable(path, "the file contains no PEM certificate"));
    }
    let key_path = path.with_extension("key");
    let key = PrivateKeyDer::from_pem_file(&key_path).map_err(|error| {
        let key = key_path.display();
        let advice = "a `.cert` file is a client certificate, and a CA file must end in `.crt`";
        unusable(path, format!("cannot read its key {key}: {error}; {advice}"))
    })?;
    let key = provider.key_provider.load_private_key(key).map_err(|error| unusable(path, error))?;
    let client = CertifiedKey::new(chain, key);
    // Fail only on `KeyMismatch`. Any other error means that rustls cannot compare the private key
    // with the certificate, as for an X.509 version 1 certificate.
    if client.keys_match() == Err(InconsistentKeys::KeyMismatch.into()) {
        return Err(unusable(path, format!("{} is not its key", key_path.display())));
    }
    Ok(Arc::new(client))
}

/// Returns the sorted paths with this extension, or none if the directory does not exist.
fn files(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.retain(|path| path.extension().is_some_and(|found| found == extension));
    paths.sort_unstable();
    paths
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, RegistryError> {
    CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect)
        .map_err(|error| unusable(path, error))
}

fn unusable(path: &Path, reason: impl ToString) -> RegistryError {
    RegistryError::Certificate { path: path.to_owned(), reason: reason.to_string() }
}
