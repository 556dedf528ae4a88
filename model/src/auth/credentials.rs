//! The holders of credentials, and the schedulers that sign certificates.
//!
//! The order of the fields and variants is the stored format.

use super::certificate::{Certificate, CertificateSubject};
use crate::Timestamp;
use crate::command::NewToken;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The labels of a token with the names of its holder and its creator.
pub const HOLDER_LABEL: &str = "berth.holder";
pub const CREATOR_LABEL: &str = "berth.creator";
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
    /// Revokes every certificate and token of this holder.
    RemoveUser(String),
    SetSigning(Signing),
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
