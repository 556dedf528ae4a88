//! Verifies a peer's certificate against the cell's CA, and checks the peer's cell and role.

use super::revoked::{Revoked, is_revoked};
use crate::identity::{Peer, Role};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::CryptoProvider;
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::sync::Arc;
use tokio::sync::watch;

/// Verifies the certificate chain against the cell's CA, then checks the cell and role instead of a
/// DNS name.
#[derive(Debug)]
pub struct PeerVerifier {
    pub cell: String,
    pub allow: Vec<Role>,
    pub clients: ClientVerifier,
    pub roots: Arc<RootCertStore>,
    pub provider: Arc<CryptoProvider>,
    pub client_chain: Arc<dyn ClientCertVerifier>,
    pub revoked: watch::Receiver<Arc<Revoked>>,
}

/// Selects whether a server requires a client certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientVerifier {
    /// Clients must present a certificate.
    Certified,
    /// Clients may connect without a certificate.
    Any,
}

impl PeerVerifier {
    pub fn admit(&self, certificate: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        let admitted = Peer::from_certificate(certificate).and_then(|peer| {
            peer.identity.admit(&self.cell, &self.allow)?;
            Ok(peer)
        });
        let peer = admitted.map_err(|refusal| {
            rustls::CertificateError::Other(rustls::OtherError(Arc::new(refusal)))
        })?;
        if is_revoked(&self.revoked.borrow(), &peer) {
            return Err(rustls::CertificateError::Revoked.into());
        }
        Ok(())
    }

    fn tls12(&self) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::PeerIncompatible::Tls12NotOffered.into())
    }

    fn tls13(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signed, algorithms)
    }

    fn schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

impl ServerCertVerifier for PeerVerifier {
    /// A scheduler then presents the cell's certificate, even under the name of a public one.
    fn root_hint_subjects(&self) -> Option<&[DistinguishedName]> {
        Some(self.client_chain.root_hint_subjects())
    }

    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(end_entity)?,
            &self.roots,
            intermediates,
            now,
            self.provider.signature_verification_algorithms.all,
        )?;
        self.admit(end_entity)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.tls12()
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.tls13(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes()
    }
}

impl ClientCertVerifier for PeerVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.clients == ClientVerifier::Certified
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.client_chain.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = self.client_chain.verify_client_cert(end_entity, intermediates, now)?;
        self.admit(end_entity)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.tls12()
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.tls13(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes()
    }
}
