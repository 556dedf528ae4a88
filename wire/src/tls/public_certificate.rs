//! A certificate from another CA, such as a company's, for the APIs.
//!
//! Guarantees: it is presented only to a client that asks for one of its DNS names, and never to a client that
//! names the cell's CA. A wildcard takes no name from the process's own certificate. A certificate that works is not
//! replaced by files that are unreadable, are not valid now, lack one of its names, or lose the trust of this machine.

use super::own_certificate::OwnCertificate;
use super::trust::machine_roots;
use super::{Tls, TlsError, read_certificates};
use crate::pki::names_in;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{DistinguishedName, RootCertStore};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{PrivateKeyDer, UnixTime};
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock};
use x509_parser::prelude::{FromDer as _, X509Certificate};

const WARNING_SECONDS_MAX: i64 = 30 * 86_400;

/// Chooses the certificate for each client of an API.
#[derive(Debug)]
pub(super) struct ApiCertificates {
    own: Arc<OwnCertificate>,
    authorities: Vec<DistinguishedName>,
    public: RwLock<State>,
}

#[derive(Debug, Default)]
struct State {
    current: Option<PublicCertificate>,
    /// The reason why the files could not be used at the last attempt.
    error: Option<String>,
}

#[derive(Debug)]
struct PublicCertificate {
    key: Arc<CertifiedKey>,
    names: Vec<String>,
    /// The start and the end of its validity, in Unix seconds.
    validity: [i64; 2],
}

impl PublicCertificate {
    fn is_valid_at(&self, seconds: i64) -> bool {
        (self.validity[0]..=self.validity[1]).contains(&seconds)
    }

    fn covers(&self, name: &str) -> bool {
        has(&self.names, name)
            || name.split_once('.').is_some_and(|(_, rest)| has(&self.names, &format!("*.{rest}")))
    }
}

fn has(names: &[String], name: &str) -> bool {
    names.iter().any(|it| it.eq_ignore_ascii_case(name))
}

impl ApiCertificates {
    pub fn new(own: Arc<OwnCertificate>, authorities: &[DistinguishedName]) -> Self {
        Self { own, authorities: authorities.to_vec(), public: RwLock::default() }
    }

    fn public_for(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        let state = self.public.read().unwrap_or_else(PoisonError::into_inner);
        let public = state.current.as_ref()?;
        let is_own = || has(&names_in(&self.own.get().0.cert[0]), name);
        (has(&public.names, name) || public.covers(name) && !is_own()).then(|| public.key.clone())
    }
}

impl ResolvesServerCert for ApiCertificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let mut named = hello.certificate_authorities().unwrap_or_default().iter();
        let wants_own =
            named.any(|it| self.authorities.iter().any(|own| own.as_ref() == it.as_ref()));
        let public =
            hello.server_name().filter(|_| !wants_own).and_then(|name| self.public_for(name));
        public.or_else(|| self.own.resolve(hello))
    }
}

impl Tls {
    /// Reads the public certificate's chain and key. Returns whether it has changed.
    pub fn load_public_certificate(
        &self,
        certificate: &Path,
        key: &Path,
    ) -> Result<bool, TlsError> {
        self.load_public_trusting(certificate, key, machine_roots)
    }

    pub(super) fn load_public_trusting(
        &self,
        certificate: &Path,
        key: &Path,
        roots: impl FnOnce() -> RootCertStore,
    ) -> Result<bool, TlsError> {
        let loaded = self.read_public(certificate, key);
        let mut state = self
            .inner
            .material
            .api_certificates
            .public
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        let now = i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX);
        let loaded = loaded.and_then(|new| {
            let old = state.current.as_ref().filter(|it| it.is_valid_at(now));
            let reason = old.and_then(|old| match old.names.iter().find(|it| !new.covers(it)) {
                _ if !new.is_valid_at(now) => Some("is not valid now".to_owned()),
                Some(name) => {
                    Some(format!("lacks the name {name} (a restart of the scheduler drops it)"))
                }
                None if new.key.cert == old.key.cert => None,
                None => {
                    let roots = roots();
                    (!self.is_trusted(&new, &roots) && self.is_trusted(old, &roots)).then(|| {
                        "does not lead to a CA that this machine trusts; add its intermediate \
                         certificates, or restart the scheduler to use it anyway"
                            .to_owned()
                    })
                }
            });
            reason.map_or(Ok(new), |reason| {
                Err(TlsError::Public { path: certificate.to_owned(), reason })
            })
        });
        state.error = loaded.as_ref().err().map(ToString::to_string);
        let new = loaded?;
        let is_changed = state.current.as_ref().is_none_or(|old| old.key.cert != new.key.cert);
        state.current = Some(new);
        Ok(is_changed)
    }

    fn is_trusted(&self, public: &PublicCertificate, roots: &RootCertStore) -> bool {
        let (chain, now) = (&public.key.cert, UnixTime::now());
        let algorithms = self.inner.material.provider.signature_verification_algorithms.all;
        let verify = |it| {
            verify_server_cert_signed_by_trust_anchor(&it, roots, &chain[1..], now, algorithms)
        };
        ParsedCertificate::try_from(&chain[0]).and_then(verify).is_ok()
    }

    /// Whether a client that trusts only public CAs gets the public certificate under this name.
    pub fn has_public_certificate_for(&self, name: &str) -> bool {
        self.inner.material.api_certificates.public_for(name).is_some()
    }

    /// Returns the reason why the public certificate needs attention. It does in the last tenth of its lifetime.
    pub fn public_certificate_problem(&self, now_ms: u64) -> Option<String> {
        let state = self
            .inner
            .material
            .api_certificates
            .public
            .read()
            .unwrap_or_else(PoisonError::into_inner);
        let now = i64::try_from(now_ms / 1000).unwrap_or(i64::MAX);
        let problem = state.current.as_ref().and_then(
            |PublicCertificate { validity: [start, end], .. }| {
                let is_due = now > end - ((end - start) / 10).min(WARNING_SECONDS_MAX);
                let cases = [
                    (now > *end, "it has expired"),
                    (now < *start, "it is not valid yet"),
                    (is_due, "it expires soon"),
                ];
                cases.into_iter().find_map(|(is_so, text)| is_so.then(|| text.to_owned()))
            },
        );
        state.error.clone().or(problem)
    }

    fn read_public(&self, path: &Path, key: &Path) -> Result<PublicCertificate, TlsError> {
        let invalid = |path: &Path, reason: &str| TlsError::Public {
            path: path.to_owned(),
            reason: reason.to_owned(),
        };
        let unreadable = |path| invalid(path, "is missing, or is not in PEM");
        let chain = read_certificates(path).map_err(|_| unreadable(path))?;
        let key = PrivateKeyDer::from_pem_file(key).map_err(|_| unreadable(key))?;
        let (_, parsed) = X509Certificate::from_der(&chain[0]).map_err(|_| unreadable(path))?;
        let validity =
            [parsed.validity().not_before, parsed.validity().not_after].map(|it| it.timestamp());
        let mut names = names_in(&chain[0]);
        names.retain(|it| it.parse::<IpAddr>().is_err());
        if names.is_empty() {
            return Err(invalid(path, "has no DNS name in its first certificate"));
        }
        let key = CertifiedKey::from_der(chain, key, &self.inner.material.provider)
            .map_err(|source| TlsError::Refused { path: path.to_owned(), source })?;
        Ok(PublicCertificate { key: Arc::new(key), names, validity })
    }
}
