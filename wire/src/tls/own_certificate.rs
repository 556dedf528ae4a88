//! The certificate that a process presents. A renewed certificate replaces it at run time: open
//! connections continue, and new handshakes use the new certificate.

use super::{Tls, TlsError, TlsFiles};
use crate::pki::files;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::CertificateDer;
use std::sync::{Arc, PoisonError, RwLock};

/// The current certificate and key, with the expiry time in Unix milliseconds.
#[derive(Debug)]
pub(super) struct OwnCertificate(RwLock<(Arc<CertifiedKey>, u64)>);

impl OwnCertificate {
    pub fn new(key: CertifiedKey, expires_at_ms: u64) -> Self {
        Self(RwLock::new((Arc::new(key), expires_at_ms)))
    }

    pub fn expires_at_ms(&self) -> u64 {
        self.get().1
    }

    pub fn get(&self) -> (Arc<CertifiedKey>, u64) {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Tls {
    /// Returns the certificate that this process currently presents.
    pub fn certificate(&self) -> CertificateDer<'static> {
        self.inner.material.own_certificate.get().0.cert[0].clone()
    }

    pub(crate) fn try_certificate(own: &TlsFiles, pem: &str) -> Result<Tls, TlsError> {
        let mut trial = own.clone();
        trial.certificate.as_mut_os_string().push(".trial");
        files::replace(&trial.certificate, pem.as_bytes(), files::PUBLIC)?;
        let loaded = Tls::load(&trial);
        files::remove(&trial.certificate)?;
        loaded
    }

    /// Stores and starts using a new certificate for the same key. If the certificate is invalid,
    /// nothing changes.
    pub fn replace_certificate(&self, own: &TlsFiles, pem: &str) -> Result<(), TlsError> {
        let trial = Self::try_certificate(own, pem)?;
        let loaded = &trial.inner.material;
        if loaded.identity != self.inner.identity {
            return Err(TlsError::OtherIdentity(loaded.identity.clone()));
        }
        files::replace(&own.certificate, pem.as_bytes(), files::PUBLIC)?;
        let current = &self.inner.material.own_certificate.0;
        *current.write().unwrap_or_else(PoisonError::into_inner) = loaded.own_certificate.get();
        Ok(())
    }
}

impl ResolvesServerCert for OwnCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.get().0)
    }
}

impl ResolvesClientCert for OwnCertificate {
    fn resolve(&self, _issuers: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.get().0)
    }

    fn has_certs(&self) -> bool {
        true
    }
}
