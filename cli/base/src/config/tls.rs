//! The certificate files of a process.

use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// PEM files issued by the cell's CA. `berth ca issue` creates them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsSection {
    /// The cell's CA certificate.
    pub ca: PathBuf,
    /// This process's certificate. The `berth://` URI in the certificate names the process's role
    /// and id.
    pub certificate: PathBuf,
    /// The private key of `certificate`.
    pub key: PathBuf,
}

/// PEM files from a CA that browsers trust. They are read again when they change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PublicTlsSection {
    /// The certificate, followed by its intermediates.
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl TlsSection {
    pub fn files(&self) -> berth_wire::tls::TlsFiles {
        berth_wire::tls::TlsFiles {
            ca: self.ca.clone(),
            certificate: self.certificate.clone(),
            key: self.key.clone(),
        }
    }
}

impl From<berth_wire::tls::TlsFiles> for TlsSection {
    fn from(files: berth_wire::tls::TlsFiles) -> Self {
        Self { ca: files.ca, certificate: files.certificate, key: files.key }
    }
}
