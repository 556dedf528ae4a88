//! The holders of credentials, and the schedulers that sign certificates.
//!
//! The order of the fields and variants is the stored format.

use super::certificate::{Certificate, CertificateSubject};
use super::sign_in::SignIn;
use crate::Timestamp;
use crate::command::NewToken;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The labels of a token with the names of its holder and its creator.
pub const HOLDER_LABEL: &str = "berth.holder";
pub const CREATOR_LABEL: &str = "berth.creator";
/// The label of a token with the subject of the certificate for which it was issued.
pub const CERTIFICATE_LABEL: &str = "berth.certificate";
pub const CERTIFICATES_MAX: usize = 10_000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CredentialCommand {
    CreateToken {
        new: NewToken,
        holder: String,
        creator: String,
    },
    RecordCertificate {
        certificate: Certificate,
        record: CertificateRecord,
    },
    /// Revokes every certificate and token of this holder, and refuses the holder's sign-ins.
    RemoveUser(String),
    SetSigning(Signing),
    SetSignIn(Option<SignIn>),
    /// Creates the token of a person whom the provider has authenticated.
    SignIn {
        new: NewToken,
        subject: String,
        name: String,
    },
    /// Lets a removed user sign in again.
    AllowUser(String),
    /// Creates a token for the holder of a certificate.
    OpenSession {
        new: NewToken,
        subject: CertificateSubject,
    },
}

/// The certificates of clients, tenants and monitors that the cell has issued or seen, by subject and time of issue.
pub type Certificates = BTreeMap<(CertificateSubject, Timestamp), CertificateRecord>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateRecord {
    /// `None` if it was signed outside the cell.
    pub creator: Option<String>,
    pub expires_at: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signing {
    /// Whether every scheduler gets the CA's key, or none.
    pub shares_key: bool,
    /// A DNS name that is in the certificate of every scheduler.
    pub dns_name: Option<String>,
}
