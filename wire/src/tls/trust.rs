//! Server verification for clients without a certificate, which present a token or nothing.
//!
//! Guarantees: the server is verified against the cell's CA and must be a scheduler, as with mutual
//! TLS. A [`Pin`] identifies a CA by its digest, for machines that do not have its files yet.

use super::verifier::{ClientVerifier, PeerVerifier};
use super::{AnyCertificate, Role, ServerVerifier, TlsError, read_certificates};
use crate::pki::cell_of_authority;
use rustls::client::Resumption;

use rustls::crypto::ring;
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use sha2::{Digest as _, Sha256};
use std::path::Path;
use std::sync::{Arc, LazyLock};
use tokio::sync::watch;

static MACHINE: LazyLock<RootCertStore> = LazyLock::new(machine_roots);

/// Reads the CAs that this machine trusts.
pub(super) fn machine_roots() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}

/// The CAs that a client trusts.
#[derive(Clone, Debug)]
pub struct Trust {
    config: Arc<ClientConfig>,
}

impl Trust {
    /// Loads a cell's `ca.pem`.
    pub fn load(ca: &Path) -> Result<Self, TlsError> {
        Self::from_certificates(read_certificates(ca)?, ca)
    }

    /// Trusts only the certificates in `pem` whose digest equals `pin`, because `pem` is untrusted
    /// input.
    pub fn pinned(pem: &[u8], pin: Pin) -> Result<Self, TlsError> {
        let all = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
        let mut all = all.map_err(|_| TlsError::OtherAuthority)?;
        all.retain(|certificate| Pin::of(certificate) == pin);
        if all.is_empty() {
            return Err(TlsError::OtherAuthority);
        }
        Self::from_certificates(all, Path::new("the pinned authority"))
    }

    /// Verifies a server by its name, as browsers and Docker do: against the CAs in the PEM texts `authorities`, where
    /// `None` means those of the machine. `own` is a client certificate and its key, in PEM.
    pub fn by_name(
        authorities: &[Option<&str>],
        own: Option<(&str, &str)>,
    ) -> Result<Self, TlsError> {
        let parse = |pem: &str| {
            let all = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
            all.ok().filter(|it| !it.is_empty()).ok_or(TlsError::NotPem)
        };
        let mut roots = RootCertStore::empty();
        for ca in authorities {
            match ca {
                Some(ca) => parse(ca)?
                    .into_iter()
                    .try_for_each(|it| roots.add(it))
                    .map_err(|_| TlsError::NotPem)?,
                None => roots.extend(MACHINE.roots.iter().cloned()),
            }
        }
        let refused = |source| TlsError::Refused { path: "of the client".into(), source };
        let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
        let builder = builder
            .with_safe_default_protocol_versions()
            .map_err(refused)?
            .with_root_certificates(roots);
        let config = match own {
            Some((certificate, key)) => {
                let key =
                    PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|_| TlsError::NotPem)?;
                builder.with_client_auth_cert(parse(certificate)?, key).map_err(refused)?
            }
            None => builder.with_no_client_auth(),
        };
        Ok(Self { config: Arc::new(config) })
    }

    /// Trusts the cell's CA in the PEM text `ca`. Fails if it is no cell's.
    pub fn of_cell(ca: &str) -> Result<Self, TlsError> {
        let all = CertificateDer::pem_slice_iter(ca.as_bytes()).collect::<Result<_, _>>();
        Self::from_certificates(all.map_err(|_| TlsError::NotPem)?, Path::new("the CA certificate"))
    }

    /// Accepts any server without authentication. Only for fetching the CA certificates, which the
    /// caller then checks against a pinned digest.
    pub fn accept_any_server() -> Result<Self, rustls::Error> {
        let provider = Arc::new(ring::default_provider());
        let verifier = Arc::new(ServerVerifier::new(&provider, AnyCertificate));
        let config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_no_client_auth();
        Ok(Self { config: Arc::new(config) })
    }

    /// Builds a client configuration that trusts `certificates`. `from` names their source in
    /// errors.
    fn from_certificates(
        certificates: Vec<CertificateDer<'static>>,
        from: &Path,
    ) -> Result<Self, TlsError> {
        let refused = |source| TlsError::Refused { path: from.to_owned(), source };
        let first =
            certificates.first().ok_or_else(|| TlsError::Empty { path: from.to_owned() })?;
        let cell = cell_of_authority(first);
        let cell = cell.ok_or_else(|| TlsError::NoCell { path: from.to_owned() })?;
        let mut roots = RootCertStore::empty();
        for certificate in certificates {
            roots.add(certificate).map_err(refused)?;
        }
        let (roots, provider) = (Arc::new(roots), Arc::new(ring::default_provider()));
        let client_chain =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
                .build()
                .map_err(|source| TlsError::Authority { path: from.to_owned(), source })?;
        let verifier = PeerVerifier {
            cell,
            allow: vec![Role::Scheduler],
            clients: ClientVerifier::Certified,
            roots,
            provider: provider.clone(),
            client_chain,
            // Use an empty set of revoked certificates that never changes: the cell does not send
            // revocations to clients without a certificate.
            revoked: watch::channel(Arc::default()).1,
        };
        let mut config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(refused)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        config.resumption = Resumption::disabled();
        Ok(Self { config: Arc::new(config) })
    }

    pub fn client_config(&self) -> Arc<ClientConfig> {
        self.config.clone()
    }
}

/// SHA-256 digest of a CA certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pin(pub [u8; 32]);

impl Pin {
    /// Returns the digest of the first certificate in a PEM text.
    pub fn of_pem(pem: &str) -> Option<Self> {
        CertificateDer::from_pem_slice(pem.as_bytes()).ok().as_ref().map(Self::of)
    }

    pub fn of(certificate: &CertificateDer<'_>) -> Self {
        Self(Sha256::digest(certificate).into())
    }
}
