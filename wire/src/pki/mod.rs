//! The certificate authority (CA) of a cell.
//!
//! Guarantees: every certificate has one identity as a URI, plus the DNS names and addresses that
//! other programs (curl, Prometheus) verify. Keys are readable only by their owner. An existing CA
//! is never overwritten. `rotation` replaces a CA without an outage.
//!
//! Does not: track revocations; the cell does.

pub(crate) mod files;
mod renewal;
pub mod rotation;
pub(crate) mod serial;

pub use renewal::{names_in, request_for};

use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData,
    SanType, date_time_ymd,
};
use rustls_pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::identity::{HOLDER_SCHEME, Identity, is_word};
use crate::tls::TlsFiles;

const CERTIFICATE_FILE: &str = "ca.pem";
const KEY_FILE: &str = "ca.key";
/// Name of the file that holds the new CA's certificate, cross-signed by the old CA. The file
/// exists only during a CA rotation.
const CROSS_FILE: &str = "ca-cross.pem";
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Validity of the CA certificate, in days.
const AUTHORITY_DAYS: u32 = 3650;
/// Default and maximum validity of an issued certificate, in days.
pub const ISSUED_DAYS: u32 = 825;
/// The time of issue of a brief certificate that the holder of the CA's key signs for one command. The cell does not list
/// it, and no revocation reaches it.
pub const UNREVOKED_MS: u64 = 1 << 52;

/// An error from a CA operation.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    #[error("cannot {verb} {path}")]
    File {
        verb: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{0} already exists; use that certificate authority or choose another directory")]
    AlreadyThere(PathBuf),
    #[error(
        "{0:?} is not a valid cell or peer name; use letters, digits, dots, dashes and underscores"
    )]
    BadName(String),
    #[error("{0:?} is neither a DNS name nor an IP address")]
    BadAlternativeName(String),
    #[error(
        "identity {identity} belongs to another cell; this certificate authority is for {ours}"
    )]
    WrongCell { identity: Identity, ours: String },
    #[error("{0} is not a certificate authority created by berth")]
    NotOurs(PathBuf),
    #[error(
        "{0} contains no certificate that matches the key next to it; restore both from the same \
         backup"
    )]
    KeyMismatch(PathBuf),
    #[error(
        "the certificate authority in {0} is already being rotated; finish the rotation once \
         every process has a new certificate"
    )]
    Rotating(PathBuf),
    #[error("the certificate authority in {0} is not being rotated; begin a rotation first")]
    NotRotating(PathBuf),
    #[error("the rotation of the certificate authority in {0} was interrupted; begin it again")]
    CutOff(PathBuf),
    #[error(
        "{0} is not the key of the newest trusted CA; finish the rotation, and delete an old key"
    )]
    Superseded(PathBuf),
    #[error("cannot read the certificate to renew")]
    NotRenewable,
    #[error("cannot get random numbers from the operating system")]
    NoRandomness,
    #[error("cannot create the certificate")]
    Certificate(#[from] rcgen::Error),
}

/// The CA of a cell, with its private key in memory.
pub struct Authority {
    cell: String,
    /// All CA certificates that the cell trusts, oldest first. There are two during a rotation.
    trusted_pem: String,
    /// The CA certificate that matches the key in `issuer`.
    own_pem: String,
    /// The new CA's certificate, cross-signed by the old CA. During a CA rotation it is appended to
    /// each issued certificate, so that peers that trust only the old CA accept that certificate.
    cross_pem: Option<String>,
    certificate_path: PathBuf,
    issuer: Issuer<'static, KeyPair>,
    issued_days: u32,
    /// The present and the time of issue, in place of this machine's clock.
    times: Option<[Duration; 2]>,
    holder: Option<String>,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Authority({})", self.cell)
    }
}

impl Authority {
    /// Creates a CA and stores it in `dir` as `ca.pem` and `ca.key`.
    pub fn create(cell: &str, dir: &Path) -> Result<Self, PkiError> {
        if !is_word(cell) {
            return Err(PkiError::BadName(cell.to_owned()));
        }
        files::create_folder(dir)?;
        let key = KeyPair::generate()?;
        let own_pem = authority_params(cell, 1).self_signed(&key)?.pem();
        // Write the key before `ca.pem`. Otherwise an interruption could leave a `ca.pem` that
        // looks like a complete CA but has no key.
        let key_path = dir.join(KEY_FILE);
        files::write_new(&key_path, key.serialize_pem().as_bytes(), files::PRIVATE)?;
        let certificate_path = dir.join(CERTIFICATE_FILE);
        let written = files::write_new(&certificate_path, own_pem.as_bytes(), files::PUBLIC);
        written.inspect_err(|_| {
            // Writing `ca.pem` fails if another CA's certificate is already there, with its key
            // stored elsewhere. Remove the new key, which would not match that certificate.
            let _ = files::remove(&key_path);
        })?;
        Self::load(dir)
    }

    /// Loads the CA that [`Self::create`] stored in `dir`.
    pub fn load(dir: &Path) -> Result<Self, PkiError> {
        let certificate_path = dir.join(CERTIFICATE_FILE);
        let trusted_pem = files::read(&certificate_path)?;
        let key = KeyPair::from_pem(&files::read(&dir.join(KEY_FILE))?)?;
        let cell = cell_of(&trusted_pem);
        let cell = cell.ok_or_else(|| PkiError::NotOurs(certificate_path.clone()))?;
        let own = certificates(&trusted_pem).into_iter().find(|pem| matches_key(pem, &key));
        let own_pem =
            own.ok_or_else(|| PkiError::KeyMismatch(certificate_path.clone()))?.to_owned();
        let cross_pem =
            files::read_if_exists(&dir.join(CROSS_FILE))?.filter(|pem| matches_key(pem, &key));
        let issuer = Issuer::from_ca_cert_pem(&own_pem, key)?;
        let issued_days = ISSUED_DAYS;
        Ok(Self {
            cell,
            trusted_pem,
            own_pem,
            cross_pem,
            certificate_path,
            issuer,
            issued_days,
            times: None,
            holder: None,
        })
    }

    /// Sets the validity of issued certificates to `days`, capped at [`ISSUED_DAYS`].
    #[must_use]
    pub fn issuing_for(self, days: u32) -> Self {
        Self { issued_days: days.min(ISSUED_DAYS), ..self }
    }

    /// Makes certificates valid around `now_ms`, with `issued_ms` as the time that revocations are compared with.
    #[must_use]
    pub fn as_of(self, now_ms: u64, issued_ms: u64) -> Self {
        Self { times: Some([now_ms, issued_ms].map(Duration::from_millis)), ..self }
    }

    /// Names the holder of new certificates.
    #[must_use]
    pub fn for_holder(self, holder: Option<&str>) -> Self {
        Self { holder: holder.map(str::to_owned), ..self }
    }

    /// Like [`Self::load`], but fails if a rotation elsewhere has added a newer CA to `trusted_pem`.
    pub fn load_current(dir: &Path, trusted_pem: &str) -> Result<Self, PkiError> {
        let (own, trusted) = (Self::load(dir)?, certificates(trusted_pem));
        let is_current =
            trusted.last().is_some_and(|newest| own.trusted_pem.contains(newest.trim()));
        if is_current { Ok(own) } else { Err(PkiError::Superseded(dir.join(KEY_FILE))) }
    }

    /// Whether `dir` has the key of a CA.
    pub fn exists(dir: &Path) -> bool {
        dir.join(KEY_FILE).exists()
    }

    /// Returns the private key as PEM.
    pub fn export(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Stores an exported key in `dir`, if it belongs to one of the trusted CAs. Replaces no key.
    pub fn import(dir: &Path, trusted_pem: &str, key_pem: &str) -> Result<(), PkiError> {
        let key = KeyPair::from_pem(key_pem)?;
        if Self::exists(dir) {
            return Err(PkiError::AlreadyThere(dir.join(KEY_FILE)));
        }
        if !certificates(trusted_pem).iter().any(|pem| matches_key(pem, &key)) {
            return Err(PkiError::KeyMismatch(dir.join(CERTIFICATE_FILE)));
        }
        files::create_folder(dir)?;
        files::replace(&dir.join(CERTIFICATE_FILE), trusted_pem.as_bytes(), files::PUBLIC)?;
        files::replace(&dir.join(KEY_FILE), key_pem.as_bytes(), files::PRIVATE)
    }

    fn times(&self) -> [Duration; 2] {
        self.times.unwrap_or_else(|| [since_epoch(); 2])
    }

    pub fn cell(&self) -> &str {
        &self.cell
    }

    /// Returns the CA certificates that every process of the cell must trust. There are two during
    /// a rotation.
    pub fn certificate_pem(&self) -> &str {
        &self.trusted_pem
    }

    /// Generates a key and issues a certificate for it. `names` are DNS names and IP addresses.
    /// Returns the certificate and the key as PEM.
    pub fn issue(&self, identity: &Identity, names: &[&str]) -> Result<(String, String), PkiError> {
        let key = KeyPair::generate()?;
        Ok((self.certify(identity, names, &key)?, key.serialize_pem()))
    }

    /// Issues a certificate for the key of a PEM signing request. The rest of the request is
    /// ignored: the caller chooses the subject.
    pub fn sign(
        &self,
        identity: &Identity,
        names: &[&str],
        request: &str,
    ) -> Result<String, PkiError> {
        let request = CertificateSigningRequestParams::from_pem(request)?;
        self.certify(identity, names, &request.public_key)
    }

    fn certify(
        &self,
        identity: &Identity,
        names: &[&str],
        key: &impl PublicKeyData,
    ) -> Result<String, PkiError> {
        let [now, issued] = self.times();
        self.certify_as_of(
            (identity, self.holder.as_deref()),
            names,
            key,
            issued,
            validity(now, self.issued_days),
        )
    }

    /// Issues a certificate that records `issued` as its issue time. A revocation applies to the
    /// certificate if its cutoff is at or after that time.
    fn certify_as_of(
        &self,
        (identity, holder): (&Identity, Option<&str>),
        names: &[&str],
        key: &impl PublicKeyData,
        issued: Duration,
        valid: Range<Duration>,
    ) -> Result<String, PkiError> {
        if identity.cell != self.cell {
            let ours = self.cell.clone();
            return Err(PkiError::WrongCell { identity: identity.clone(), ours });
        }
        if let Some(name) = holder.into_iter().chain([identity.id.as_str()]).find(|it| !is_word(it))
        {
            return Err(PkiError::BadName(name.to_owned()));
        }
        let mut params = CertificateParams::default();
        let mut name = DistinguishedName::new();
        name.push(DnType::OrganizationName, self.cell.as_str());
        name.push(DnType::OrganizationalUnitName, identity.role.as_str());
        name.push(DnType::CommonName, identity.id.as_str());
        params.distinguished_name = name;
        params.subject_alt_names.push(SanType::URI(identity.to_string().try_into()?));
        if let Some(holder) = holder {
            params
                .subject_alt_names
                .push(SanType::URI(format!("{HOLDER_SCHEME}{holder}").try_into()?));
        }
        for name in names {
            params.subject_alt_names.push(alternative_name(name)?);
        }
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        params.serial_number = Some(serial::fresh(issued)?);
        set_validity(&mut params, valid);
        let mut chain = params.signed_by(key, &self.issuer)?.pem();
        chain.extend(self.cross_pem.as_deref());
        Ok(chain)
    }

    /// Issues a certificate and writes it to `dir` as `<stem>.pem` and `<stem>.key`, replacing
    /// existing files.
    pub fn issue_files(
        &self,
        identity: &Identity,
        names: &[&str],
        dir: &Path,
        stem: &str,
    ) -> Result<TlsFiles, PkiError> {
        let (certificate_pem, key_pem) = self.issue(identity, names)?;
        files::create_folder(dir)?;
        let certificate = dir.join(format!("{stem}.pem"));
        let key = dir.join(format!("{stem}.key"));
        files::replace(&key, key_pem.as_bytes(), files::PRIVATE)?;
        files::replace(&certificate, certificate_pem.as_bytes(), files::PUBLIC)?;
        Ok(TlsFiles { ca: self.certificate_path.clone(), certificate, key })
    }
}

/// Generates a private key. Returns a signing request for [`Authority::sign`] and the key, both as
/// PEM. The key must stay on this machine.
pub fn request() -> Result<(String, String), PkiError> {
    let key = KeyPair::generate()?;
    let request = CertificateParams::default().serialize_request(&key)?;
    Ok((request.pem()?, key.serialize_pem()))
}

/// Creates `dir` if necessary and checks that it is writable. Call this before sending a join
/// token, which may be single-use, so that the certificate received in exchange can be stored in
/// `dir`.
pub fn prepare(dir: &Path) -> Result<(), PkiError> {
    files::create_folder(dir)?;
    let probe_file = dir.join("trial");
    files::replace(&probe_file, b"", files::PRIVATE)?;
    files::remove(&probe_file)
}

/// Writes the credentials from a join to `dir` as `ca.pem`, `<stem>.pem` and `<stem>.key`,
/// replacing the files of an earlier join.
pub fn store_credentials(
    dir: &Path,
    stem: &str,
    authorities: &str,
    certificate: &str,
    key: &str,
) -> Result<TlsFiles, PkiError> {
    files::create_folder(dir)?;
    let ca = dir.join(CERTIFICATE_FILE);
    let (certificate_path, key_path) =
        (dir.join(format!("{stem}.pem")), dir.join(format!("{stem}.key")));
    files::replace(&key_path, key.as_bytes(), files::PRIVATE)?;
    files::replace(&certificate_path, certificate.as_bytes(), files::PUBLIC)?;
    files::replace(&ca, authorities.as_bytes(), files::PUBLIC)?;
    Ok(TlsFiles { ca, certificate: certificate_path, key: key_path })
}

/// Returns the parameters of a CA certificate. `path_length` is the number of intermediate CAs
/// allowed below this CA. A CA rotation needs 1, because the old CA cross-signs the new CA.
fn authority_params(cell: &str, path_length: u8) -> CertificateParams {
    let mut params = CertificateParams::default();
    let mut name = DistinguishedName::new();
    name.push(DnType::OrganizationName, cell);
    name.push(DnType::CommonName, "berth cell authority");
    params.distinguished_name = name;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(path_length));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params, validity(since_epoch(), AUTHORITY_DAYS));
    params
}

/// Splits a PEM bundle into its certificates, preserving the text of each.
fn certificates(pem: &str) -> Vec<&str> {
    const END: &str = "-----END CERTIFICATE-----";
    let ends = pem.match_indices(END).map(|(at, _)| {
        let rest = &pem[at + END.len()..];
        pem.len() - rest.trim_start().len()
    });
    let mut from = 0;
    ends.map(|end| &pem[std::mem::replace(&mut from, end)..end]).collect()
}

/// Returns whether the certificate's public key matches `key`.
fn matches_key(pem: &str, key: &KeyPair) -> bool {
    let Ok((_, pem)) = x509_parser::pem::parse_x509_pem(pem.as_bytes()) else { return false };
    X509Certificate::from_der(&pem.contents).is_ok_and(|(_, certificate)| {
        certificate.public_key().subject_public_key.data.as_ref() == key.public_key_raw()
    })
}

fn alternative_name(name: &str) -> Result<SanType, PkiError> {
    if let Ok(address) = name.parse::<IpAddr>() {
        return Ok(SanType::IpAddress(address));
    }
    if !is_word(name) {
        return Err(PkiError::BadAlternativeName(name.to_owned()));
    }
    Ok(SanType::DnsName(name.to_owned().try_into()?))
}

/// Reads the cell id from the organization field of the CA certificate's subject.
fn cell_of(certificate_pem: &str) -> Option<String> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(certificate_pem.as_bytes()).ok()?;
    cell_of_authority(&CertificateDer::from(pem.contents))
}

pub(crate) fn cell_of_authority(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let cell = certificate.subject().iter_organization().next()?.as_str().ok()?.to_owned();
    is_word(&cell).then_some(cell)
}

/// Starts one day in the past, because a peer's clock may be behind.
fn validity(now: Duration, days: u32) -> Range<Duration> {
    now.saturating_sub(DAY)..now + DAY * days
}

fn set_validity(params: &mut CertificateParams, valid: Range<Duration>) {
    let epoch = date_time_ymd(1970, 1, 1);
    (params.not_before, params.not_after) = (epoch + valid.start, epoch + valid.end);
}

#[expect(clippy::disallowed_methods, reason = "certificate validity is in wall-clock time")]
fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

#[doc(hidden)]
pub use crate::compat::in_pki::*;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::Role;
    use crate::tls::Tls;
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn created_ca_can_be_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let created = Authority::create("cell-1", dir.path()).unwrap();
        let loaded = Authority::load(dir.path()).unwrap();
        assert_eq!(loaded.cell(), "cell-1");
        assert_eq!(loaded.certificate_pem(), created.certificate_pem());
    }

    #[test]
    fn existing_ca_is_never_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        Authority::create("cell-1", dir.path()).unwrap();
        let refused =
            || matches!(Authority::create("cell-1", dir.path()), Err(PkiError::AlreadyThere(_)));
        assert!(refused());
        // Simulate a CA whose key is stored elsewhere.
        fs::remove_file(dir.path().join(KEY_FILE)).unwrap();
        assert!(refused() && !dir.path().join(KEY_FILE).exists());
    }

    #[test]
    fn key_files_are_readable_only_by_owner() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create("cell-1", dir.path()).unwrap();
        let identity = Identity::new("cell-1", Role::Node, "n1");
        let files = authority.issue_files(&identity, &["localhost"], dir.path(), "n1").unwrap();
        for key in [&files.key, &dir.path().join(KEY_FILE)] {
            assert_eq!(fs::metadata(key).unwrap().permissions().mode() & 0o777, 0o600);
        }
        authority.issue_files(&identity, &["::1"], dir.path(), "n1").unwrap();
    }

    #[test]
    fn rejoin_replaces_stored_credentials() {
        let (authority, machine) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let authority = Authority::create("cell-1", authority.path()).unwrap();
        let identity = Identity::new("cell-1", Role::Node, "n1");
        let join = || {
            prepare(machine.path()).unwrap();
            let (request, key) = request().unwrap();
            let certificate = authority.sign(&identity, &[], &request).unwrap();
            let authorities = authority.certificate_pem();
            let files =
                store_credentials(machine.path(), "node-n1", authorities, &certificate, &key)
                    .unwrap();
            Tls::load(&files).expect("the stored certificate matches the stored key");
            fs::read_to_string(&files.key).unwrap()
        };
        assert_ne!(join(), join());
        assert_eq!(fs::read_dir(machine.path()).unwrap().count(), 3);
    }

    #[test]
    fn prepare_rejects_unusable_credentials_directory() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("file");
        fs::write(&file, "").unwrap();
        assert!(prepare(&file).is_err() && prepare(&file.join("below")).is_err());
        prepare(&folder.path().join("new")).unwrap();
    }

    #[test]
    fn ca_rejects_invalid_names_and_identities_of_other_cells() {
        let dir = tempfile::tempdir().unwrap();
        assert!(Authority::create("a/b", dir.path()).is_err());
        let authority = Authority::create("cell-1", dir.path()).unwrap();
        let node = Identity::new("cell-1", Role::Node, "n1");
        assert!(authority.issue(&node, &["not a name"]).is_err());
        assert!(authority.issue(&Identity::new("cell-2", Role::Node, "n1"), &[]).is_err());
        assert!(authority.issue(&Identity::new("cell-1", Role::Node, "n/1"), &[]).is_err());
    }
}
