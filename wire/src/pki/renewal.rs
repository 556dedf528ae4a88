//! Certificate renewal: issues a certificate with the same identity, names and lifetime as an
//! earlier certificate.
//!
//! The renewed certificate also keeps the original issue time. A revocation of the earlier
//! certificate therefore covers the renewed certificate, even if revocation and renewal race.

use super::{Authority, DAY, ISSUED_DAYS, PkiError, files};
use crate::identity::Peer;
use crate::tls::{Tls, TlsError, TlsFiles};
use rcgen::{CertificateParams, CertificateSigningRequestParams, KeyPair};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

impl Authority {
    /// Issues a renewal of the certificate `earlier` for the key in the signing request `request`.
    /// The caller must have verified `earlier`, and that the subject of `earlier` sent the request.
    pub fn renew(&self, earlier: &CertificateDer<'_>, request: &str) -> Result<String, PkiError> {
        self.renew_with_names(earlier, request, &[])
    }

    /// Like [`Self::renew`], and adds DNS names or addresses.
    pub fn renew_with_names(
        &self,
        earlier: &CertificateDer<'_>,
        request: &str,
        more: &[String],
    ) -> Result<String, PkiError> {
        let request = CertificateSigningRequestParams::from_pem(request)?;
        let peer = Peer::from_certificate(earlier).map_err(|_| PkiError::NotRenewable)?;
        let (_, parsed) = X509Certificate::from_der(earlier).map_err(|_| PkiError::NotRenewable)?;
        let mut names = names_in(earlier);
        for name in more {
            if !names.contains(name) {
                names.push(name.clone());
            }
        }
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let validity = parsed.validity();
        let seconds = validity.not_after.timestamp() - validity.not_before.timestamp();
        // The validity period of a certificate starts one day before it is issued. Subtract that
        // day to get the lifetime that was requested.
        let days = (seconds.unsigned_abs() / DAY.as_secs()).saturating_sub(1);
        let days = u32::try_from(days).unwrap_or(ISSUED_DAYS).clamp(1, ISSUED_DAYS);
        let issued = Duration::from_millis(peer.issued_at_ms);
        let mut valid = super::validity(self.times()[0], days);
        // If a clock that is ahead causes the renewal, the certificate stays valid after its correction. The period of a
        // shorter certificate must keep showing its lifetime.
        if days == ISSUED_DAYS {
            valid.start = valid
                .start
                .min(Duration::from_secs(validity.not_before.timestamp().unsigned_abs()));
        }
        self.certify_as_of(
            (&peer.identity, peer.holder.as_deref()),
            &names,
            &request.public_key,
            issued,
            valid,
        )
    }

    /// Renews a certificate on this machine, even if it has expired. Changes nothing unless the new one works.
    pub fn renew_file(&self, own: &TlsFiles) -> Result<Tls, TlsError> {
        let earlier =
            CertificateDer::from_pem_file(&own.certificate).map_err(|_| PkiError::NotRenewable)?;
        let pem = self.renew(&earlier, &request_for(&own.key)?)?;
        Tls::try_certificate(own, &pem)?;
        files::replace(&own.certificate, pem.as_bytes(), files::PUBLIC)?;
        Tls::load(own)
    }
}

/// Returns the DNS names and addresses of a certificate.
pub fn names_in(certificate: &CertificateDer<'_>) -> Vec<String> {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return Vec::new() };
    let alternatives = parsed.subject_alternative_name().ok().flatten();
    alternatives.iter().flat_map(|names| &names.value.general_names).filter_map(name).collect()
}

/// Creates a PEM signing request for the private key in the file `key`.
pub fn request_for(key: &Path) -> Result<String, PkiError> {
    let key = KeyPair::from_pem(&files::read(key)?)?;
    Ok(CertificateParams::default().serialize_request(&key)?.pem()?)
}

fn name(name: &GeneralName<'_>) -> Option<String> {
    if let GeneralName::DNSName(name) = name {
        return Some((*name).to_owned());
    }
    let GeneralName::IPAddress(bytes) = name else { return None };
    let four = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
    four.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok().map(|ip| ip.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::{Identity, Role};
    use crate::tls::read_peer;

    #[test]
    fn renewal_replaces_certificate_and_preserves_names_and_lifetime() {
        let directory = tempfile::tempdir().unwrap();
        let authority = Authority::create("cell-1", directory.path()).unwrap().issuing_for(7);
        let issue = |id: &str| {
            let (identity, names) = (Identity::new("cell-1", Role::Node, id), ["h.example", "::1"]);
            authority.issue_files(&identity, &names, directory.path(), id).unwrap()
        };
        let (own, other) = (issue("n1"), issue("n2"));
        let tls = Tls::load(&own).unwrap();
        let (earlier, peer) = (tls.certificate(), read_peer(&own.certificate).unwrap());
        let request = request_for(&own.key).unwrap();
        let full = Authority::load(directory.path()).unwrap();

        let foreign = full.renew(&Tls::load(&other).unwrap().certificate(), &request).unwrap();
        let for_other_key = full.renew(&earlier, &request_for(&other.key).unwrap()).unwrap();
        for invalid in [foreign.as_str(), &for_other_key, ""] {
            tls.replace_certificate(&own, invalid).unwrap_err();
            assert_eq!(Tls::load(&own).unwrap().certificate(), earlier);
        }

        tls.replace_certificate(&own, &full.renew(&earlier, &request).unwrap()).unwrap();
        let renewed = tls.certificate();
        assert!(renewed != earlier && renewed == Tls::load(&own).unwrap().certificate());
        let after = read_peer(&own.certificate).unwrap();
        assert_eq!((after.identity, after.issued_at_ms), (peer.identity, peer.issued_at_ms));
        let names_and_days = |der: &CertificateDer<'_>| {
            let (_, parsed) = X509Certificate::from_der(der).unwrap();
            let names = &parsed.subject_alternative_name().unwrap().unwrap().value.general_names;
            let validity = parsed.validity();
            let seconds = validity.not_after.timestamp() - validity.not_before.timestamp();
            (names.iter().filter_map(name).collect::<Vec<_>>(), seconds / 86_400)
        };
        assert_eq!(names_and_days(&renewed), (vec!["h.example".to_owned(), "::1".to_owned()], 8));
    }

    #[test]
    fn renewal_under_a_clock_that_is_ahead_stays_valid_and_keeps_the_holder() {
        let folder = tempfile::tempdir().unwrap();
        let authority = Authority::create("c", folder.path()).unwrap().for_holder(Some("bob"));
        let identity = crate::tls::Identity::new("c", crate::tls::Role::Endpoint, "team");
        let own = authority.issue_files(&identity, &["a"], folder.path(), "own").unwrap();
        let late_ms = read_peer(&own.certificate).unwrap().expires_at_ms;
        let tls = authority.for_holder(None).as_of(late_ms, late_ms).renew_file(&own).unwrap();
        assert!(tls.expires_at_ms() > late_ms);
        assert_eq!(names_in(&tls.certificate()), ["a"]);
        assert_eq!(read_peer(&own.certificate).unwrap().holder.as_deref(), Some("bob"));
    }
}
