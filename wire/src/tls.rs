//! Mutual TLS between berth's processes.
//!
//! Guarantees: only TLS 1.3 is used. Both sides present a certificate from the cell's CA. A peer is
//! identified by the cell, role and id in its certificate, never by its address or DNS name,
//! because addresses change and names can be spoofed. Sessions are never resumed, so every
//! connection is fully verified.
//!
//! Does not: watch files. A process reads them at startup, and [`Tls::replace_certificate`]
//! installs a renewed certificate.

mod own_certificate;
mod public_certificate;
mod revoked;
mod server_verifier;
mod trust;
mod verifier;

use std::fmt::Debug;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::RootCertStore;
use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, ring};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::{self, PemObject};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio::net::TcpStream;
use tokio::sync::watch;
use x509_parser::prelude::{FromDer, X509Certificate};

pub use crate::identity::{Identity, IdentityError, Peer, Role};
use crate::keepalive;
use crate::link::{Link, LinkError};
use own_certificate::OwnCertificate;
use public_certificate::ApiCertificates;
pub(crate) use revoked::RevocationCheck;
pub use revoked::Revoked;
pub use server_verifier::{AnyCertificate, CertificatePolicy, ServerVerifier};
pub use trust::{Pin, Trust};
use verifier::{ClientVerifier, PeerVerifier};

/// Timeout for a peer to complete the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// A certificate is due for renewal when it has fewer than this many days left.
const RENEWAL_DAYS: u64 = 30;

/// Paths of a process's CA certificate, own certificate and private key, all in PEM format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    pub ca: PathBuf,
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// An error from loading or replacing a process's TLS credentials.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("cannot read {path}; it must be a PEM file from the cell's certificate authority")]
    Unreadable {
        path: PathBuf,
        #[source]
        source: pem::Error,
    },
    #[error("{path} contains no certificate")]
    Empty { path: PathBuf },
    #[error("{path} is not the certificate authority of a cell; create one with `berth ca init`")]
    NoCell { path: PathBuf },
    #[error(
        "the server's certificate authority does not match the token; check that the address \
         belongs to this cell"
    )]
    OtherAuthority,
    #[error("{path} contains no berth identity; issue it with the cell's certificate authority")]
    Identity {
        path: PathBuf,
        #[source]
        source: IdentityError,
    },
    #[error("certificate {path} was not issued by {ca} or has expired; issue a new one")]
    Untrusted {
        path: PathBuf,
        ca: PathBuf,
        #[source]
        source: rustls::Error,
    },
    #[error("certificate {path} does not match its key")]
    Refused {
        path: PathBuf,
        #[source]
        source: rustls::Error,
    },
    #[error("the new certificate was issued to {0}, not to this process")]
    OtherIdentity(Identity),
    #[error(transparent)]
    Store(#[from] crate::pki::PkiError),
    #[error("cannot use {path} as a certificate authority")]
    Authority {
        path: PathBuf,
        #[source]
        source: rustls::server::VerifierBuilderError,
    },
    #[error("{path} {reason}")]
    Public { path: PathBuf, reason: String },
    #[error("expected certificates in PEM")]
    NotPem,
}

/// A process's TLS credentials and configurations for connecting to and accepting peers of its
/// cell. Cheap to clone.
#[derive(Clone)]
pub struct Tls {
    inner: Arc<Inner>,
}

struct Inner {
    identity: Identity,
    material: Material,
    server_any: Arc<rustls::ServerConfig>,
    client_any: Arc<rustls::ClientConfig>,
    /// A client configuration for each expected server role, in the order of [`Role::ALL`].
    client_by_role: [Arc<rustls::ClientConfig>; Role::ALL.len()],
}

impl Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Tls({})", self.inner.identity)
    }
}

impl Tls {
    /// Loads the files, and checks that the CA issued the certificate and that the key matches it.
    pub fn load(files: &TlsFiles) -> Result<Self, TlsError> {
        let material = Material::load(files)?;
        let identity = material.identity.clone();
        let refused = |source| TlsError::Refused { path: files.certificate.clone(), source };
        let server_any = material.server_config(&Role::OF_THE_CELL, ClientVerifier::Certified);
        let server_any = Arc::new(server_any.map_err(refused)?);
        let client_any = Arc::new(material.client_config(&Role::OF_THE_CELL).map_err(refused)?);
        let one = |role: Role| material.client_config(&[role]).map(Arc::new).map_err(refused);
        let client_by_role = [
            one(Role::Scheduler)?,
            one(Role::Node)?,
            one(Role::Keeper)?,
            one(Role::Switch)?,
            one(Role::Client)?,
            one(Role::Endpoint)?,
            one(Role::Monitor)?,
        ];
        let inner = Inner { identity, material, server_any, client_any, client_by_role };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Returns the identity in this process's certificate.
    pub fn identity(&self) -> &Identity {
        &self.inner.identity
    }

    /// Returns the issue time of this process's certificate, in Unix milliseconds.
    pub fn issued_at_ms(&self) -> u64 {
        self.inner.material.issued_at_ms
    }

    /// Returns the expiry time of this process's certificate, in Unix milliseconds.
    pub fn expires_at_ms(&self) -> u64 {
        self.inner.material.own_certificate.expires_at_ms()
    }

    /// Returns the time at which the newest trusted CA expires, in Unix milliseconds.
    pub fn authority_expires_at_ms(&self) -> u64 {
        self.inner.material.authority_expires_at_ms
    }

    /// Returns the days until the certificate expires, or `None` if it is not yet due for renewal.
    pub fn days_to_renew(&self, now_ms: u64) -> Option<u64> {
        let days = self.expires_at_ms().saturating_sub(now_ms) / (24 * 60 * 60 * 1000);
        (days < RENEWAL_DAYS).then_some(days)
    }

    /// Replaces the set of revoked certificates. Each call must pass the complete set.
    pub fn revoke(&self, revoked: Revoked) {
        self.inner.material.revoked.send_if_modified(|current| {
            let changes = **current != revoked;
            if changes {
                *current = Arc::new(revoked);
            }
            changes
        });
    }

    /// Returns all CA certificates that this process trusts, as PEM.
    pub fn authorities_pem(&self) -> &str {
        &self.inner.material.authorities_pem
    }

    /// Returns the digest of the CA certificate, by which a machine that joins the cell
    /// authenticates the scheduler. During a CA rotation this is the older CA, to which both old
    /// and new certificates chain.
    pub fn pin(&self) -> Pin {
        self.inner.material.pin
    }

    /// Returns a configuration for HTTP servers that requires a client certificate with a role in
    /// [`Role::OF_THE_CELL`].
    pub fn server_config(&self) -> Arc<rustls::ServerConfig> {
        self.inner.server_any.clone()
    }

    /// Returns a configuration for HTTP servers where a client certificate is optional, because
    /// clients may present other credentials after connecting. A client that presents a certificate
    /// must have a role in `allow`, or the handshake fails. It also serves the
    /// [public certificate](Self::load_public_certificate).
    pub fn server_config_asking(
        &self,
        allow: &[Role],
    ) -> Result<Arc<rustls::ServerConfig>, LinkError> {
        let material = &self.inner.material;
        let mut config =
            material.server_config(allow, ClientVerifier::Any).map_err(LinkError::Tls)?;
        config.cert_resolver = material.api_certificates.clone();
        Ok(Arc::new(config))
    }

    /// Like [`Self::server_config`], but also accepts monitors.
    pub fn server_config_for_metrics(&self) -> Result<Arc<rustls::ServerConfig>, LinkError> {
        let allow = [&Role::OF_THE_CELL[..], &[Role::Monitor]].concat();
        let config = self.inner.material.server_config(&allow, ClientVerifier::Certified);
        config.map(Arc::new).map_err(LinkError::Tls)
    }

    /// Returns a configuration for HTTP clients that accepts any server of the cell, regardless of
    /// its DNS name.
    pub fn client_config(&self) -> Arc<rustls::ClientConfig> {
        self.inner.client_any.clone()
    }

    /// Like [`Self::client_config`], but accepts only servers with the role `expect`.
    pub fn client_config_for(&self, expect: Role) -> Arc<rustls::ClientConfig> {
        match expect {
            Role::Scheduler => self.inner.client_by_role[0].clone(),
            Role::Node => self.inner.client_by_role[1].clone(),
            Role::Keeper => self.inner.client_by_role[2].clone(),
            Role::Switch => self.inner.client_by_role[3].clone(),
            Role::Client => self.inner.client_by_role[4].clone(),
            Role::Endpoint => self.inner.client_by_role[5].clone(),
            Role::Monitor => self.inner.client_by_role[6].clone(),
        }
    }

    /// Connects to a peer that must have the role `expect`. Any id is accepted, so the peer's
    /// identity is returned for the caller to check.
    pub async fn connect(
        &self,
        address: SocketAddr,
        expect: Role,
    ) -> Result<(Link, Identity), LinkError> {
        let handshake = async {
            let tcp = TcpStream::connect(address).await.map_err(LinkError::Io)?;
            tcp.set_nodelay(true).map_err(LinkError::Io)?;
            let name = ServerName::IpAddress(address.ip().into());
            let stream = tokio_rustls::TlsConnector::from(self.client_config_for(expect))
                .connect(name, tcp)
                .await
                .map_err(LinkError::Handshake)?;
            self.finish(stream.into(), &[expect])
        };
        tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake)
            .await
            .map_err(|_| LinkError::TimedOut("handshake"))?
    }

    /// Performs the server handshake on an accepted connection. The peer must have a role in
    /// `allow`.
    pub async fn accept(
        &self,
        tcp: TcpStream,
        allow: &[Role],
    ) -> Result<(Link, Identity), LinkError> {
        let handshake = async {
            tcp.set_nodelay(true).map_err(LinkError::Io)?;
            let stream = tokio_rustls::TlsAcceptor::from(self.server_config())
                .accept(tcp)
                .await
                .map_err(LinkError::Handshake)?;
            self.finish(stream.into(), allow)
        };
        tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake)
            .await
            .map_err(|_| LinkError::TimedOut("handshake"))?
    }

    fn finish(
        &self,
        stream: tokio_rustls::TlsStream<TcpStream>,
        allow: &[Role],
    ) -> Result<(Link, Identity), LinkError> {
        let (tcp, session) = stream.get_ref();
        keepalive::set(tcp).map_err(LinkError::Io)?;
        let peer = Peer::of_handshake(session.peer_certificates())?;
        peer.identity.admit(&self.inner.identity.cell, allow)?;
        let identity = peer.identity.clone();
        let revocation = RevocationCheck { peer, revoked: self.inner.material.revoked.subscribe() };
        // The certificate may have been revoked since the handshake checked it.
        if revocation.is_revoked() {
            return Err(LinkError::Revoked);
        }
        Ok((Link::new(stream, revocation), identity))
    }
}

/// The parsed certificates and key, from which the rustls configurations are built.
struct Material {
    identity: Identity,
    issued_at_ms: u64,
    own_certificate: Arc<OwnCertificate>,
    api_certificates: Arc<ApiCertificates>,
    revoked: watch::Sender<Arc<Revoked>>,
    authorities_pem: String,
    authority_expires_at_ms: u64,
    pin: Pin,
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
    client_chain: Arc<dyn ClientCertVerifier>,
}

impl Material {
    fn load(files: &TlsFiles) -> Result<Self, TlsError> {
        let provider = Arc::new(ring::default_provider());
        let mut roots = RootCertStore::empty();
        let authorities = read_certificates(&files.ca)?;
        let pin = authorities.first().map(Pin::of);
        let pin = pin.ok_or_else(|| TlsError::Empty { path: files.ca.clone() })?;
        let authorities_pem = std::fs::read_to_string(&files.ca).map_err(|error| {
            TlsError::Unreadable { path: files.ca.clone(), source: pem::Error::Io(error) }
        })?;
        let authority_expires_at_ms =
            authorities.iter().filter_map(|it| expiry_ms(it).ok()).max().unwrap_or(0);
        for certificate in authorities {
            roots
                .add(certificate)
                .map_err(|source| TlsError::Refused { path: files.ca.clone(), source })?;
        }
        let roots = Arc::new(roots);
        let chain = read_certificates(&files.certificate)?;
        let own = chain.first().ok_or(TlsError::Empty { path: files.certificate.clone() })?;
        let Peer { identity, issued_at_ms, expires_at_ms, .. } = read_peer(&files.certificate)?;
        let key = PrivateKeyDer::from_pem_file(&files.key)
            .map_err(|source| TlsError::Unreadable { path: files.key.clone(), source })?;
        let client_chain =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
                .build()
                .map_err(|source| TlsError::Authority { path: files.ca.clone(), source })?;
        // Verify this process's own certificate against the CA. An expired certificate, or a
        // certificate from another CA, is then reported at startup instead of as a handshake
        // failure with every peer.
        let untrusted = |source| TlsError::Untrusted {
            path: files.certificate.clone(),
            ca: files.ca.clone(),
            source,
        };
        client_chain.verify_client_cert(own, &chain[1..], UnixTime::now()).map_err(untrusted)?;
        let key = CertifiedKey::from_der(chain, key, &provider)
            .map_err(|source| TlsError::Refused { path: files.certificate.clone(), source })?;
        let own_certificate = Arc::new(OwnCertificate::new(key, expires_at_ms));
        let api_certificates =
            ApiCertificates::new(own_certificate.clone(), client_chain.root_hint_subjects());
        Ok(Self {
            identity,
            issued_at_ms,
            own_certificate,
            api_certificates: Arc::new(api_certificates),
            revoked: watch::Sender::default(),
            authorities_pem,
            authority_expires_at_ms,
            pin,
            roots,
            provider,
            client_chain,
        })
    }

    fn verifier(&self, allow: &[Role], clients: ClientVerifier) -> Arc<PeerVerifier> {
        Arc::new(PeerVerifier {
            cell: self.identity.cell.clone(),
            allow: allow.to_vec(),
            clients,
            roots: self.roots.clone(),
            provider: self.provider.clone(),
            client_chain: self.client_chain.clone(),
            revoked: self.revoked.subscribe(),
        })
    }

    fn server_config(
        &self,
        allow: &[Role],
        clients: ClientVerifier,
    ) -> Result<rustls::ServerConfig, rustls::Error> {
        let mut config = rustls::ServerConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(self.verifier(allow, clients))
            .with_cert_resolver(self.own_certificate.clone());
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    fn client_config(&self, allow: &[Role]) -> Result<rustls::ClientConfig, rustls::Error> {
        let mut config = rustls::ClientConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(self.verifier(allow, ClientVerifier::Certified))
            .with_client_cert_resolver(self.own_certificate.clone());
        config.resumption = Resumption::disabled();
        Ok(config)
    }
}

/// Reads the identity and issue time from the certificate in a PEM file, without verifying the
/// certificate.
pub fn read_peer(path: &Path) -> Result<Peer, TlsError> {
    let certificates = read_certificates(path)?;
    let first = certificates.first().ok_or(TlsError::Empty { path: path.to_owned() })?;
    Peer::from_certificate(first)
        .map_err(|source| TlsError::Identity { path: path.to_owned(), source })
}

/// Returns a certificate's expiry time, in Unix milliseconds.
fn expiry_ms(certificate: &CertificateDer<'_>) -> Result<u64, IdentityError> {
    let (_, parsed) =
        X509Certificate::from_der(certificate).map_err(|_| IdentityError::Unreadable)?;
    let seconds = parsed.validity().not_after.timestamp();
    Ok(u64::try_from(seconds).unwrap_or(0) * 1000)
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let unreadable = |source| TlsError::Unreadable { path: path.to_owned(), source };
    let certificates = CertificateDer::pem_file_iter(path)
        .map_err(unreadable)?
        .collect::<Result<Vec<_>, _>>()
        .map_err(unreadable)?;
    if certificates.is_empty() {
        return Err(TlsError::Empty { path: path.to_owned() });
    }
    Ok(certificates)
}

#[cfg(test)]
mod tests;
