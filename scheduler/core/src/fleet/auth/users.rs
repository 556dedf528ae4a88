//! The holders of credentials. A user is a name on certificates and tokens.

use super::revocations::ENDPOINT_CERTIFIED_MS;
use crate::fleet::admit::invalid;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::auth::certificate::{Certificate, CertificateSubject};
use berth_model::auth::credentials::{
    CERTIFICATES_MAX, CREATOR_LABEL, CertificateRecord, Certificates, CredentialCommand,
    HOLDER_LABEL, Signing,
};
use berth_model::change::Answer;
use berth_model::command::Principal;
use berth_model::{Change, Record, Setting};

impl Fleet {
    /// Includes revoked and expired certificates.
    pub fn certificates(&self) -> &Certificates {
        static NONE: Certificates = Certificates::new();
        self.extension(&Record::Cell).certificates().unwrap_or(&NONE)
    }

    /// Returns the known certificates that a revocation of `subject` covers.
    pub fn certificates_of(
        &self,
        subject: &CertificateSubject,
    ) -> impl Iterator<Item = (Certificate, &CertificateRecord)> {
        let own = self
            .certificates()
            .iter()
            .filter(move |((it, _), _)| it.revocable_as().any(|it| it == *subject));
        own.map(|((holder, issued_at), record)| {
            (Certificate { holder: holder.clone(), issued_at: *issued_at }, record)
        })
    }

    /// `None` until an admin has decided.
    pub fn signing(&self) -> Option<&Signing> {
        self.extension(&Record::Cell).signing()
    }

    /// Returns the holder of the principal's credential.
    pub fn user_of<'a>(&'a self, principal: &'a Principal) -> Option<&'a str> {
        match principal {
            Principal::Certificate(certificate) => certificate.holder.user(),
            Principal::Token(id) => self.token(*id)?.holder(),
            Principal::Scheduler(_) | Principal::Node(_) | Principal::Local => None,
        }
    }

    pub(in crate::fleet) fn apply_credential(
        &mut self,
        at: ApplyContext,
        command: CredentialCommand,
    ) -> Answer {
        match command {
            CredentialCommand::CreateToken { new, holder, creator } => {
                let labels =
                    [(HOLDER_LABEL.to_owned(), holder), (CREATOR_LABEL.to_owned(), creator)];
                return self.create_token(at, new, labels.into());
            }
            CredentialCommand::RecordCertificate { certificate, record } => {
                return self.record_certificate(at, certificate, record);
            }
            CredentialCommand::RemoveUser(name) => {
                let subject = CertificateSubject::of_user(&name);
                if subject.is_well_formed() {
                    self.revoke_certificates(at, subject, None, ENDPOINT_CERTIFIED_MS)?;
                }
                let held = self.tokens.stored().filter(|it| it.holder() == Some(&name));
                for id in Vec::from_iter(held.map(|it| it.id)) {
                    self.revoke_token(id)?;
                }
                if self.sign_in().is_some() || !self.accounts().names.is_empty() {
                    self.change_accounts(at, |it| _ = it.removed.insert(name));
                }
            }
            CredentialCommand::AllowUser(name) => {
                self.change_accounts(at, |it| _ = it.removed.remove(&name));
            }
            CredentialCommand::SetSignIn(new) => return Ok(self.set_sign_in(at, new)),
            CredentialCommand::SignIn { new, subject, name } => {
                return self.open_signed_in_session(at, new, subject, name);
            }
            CredentialCommand::OpenSession { new, subject } => {
                return self.open_certified_session(at, new, &subject);
            }
            CredentialCommand::SetSigning(signing) => {
                self.change_extension(at, Record::Cell, |it| it.set(Setting::Signing(signing)));
            }
        }
        Ok(Change::SettingsChanged)
    }

    fn record_certificate(
        &mut self,
        at: ApplyContext,
        certificate: Certificate,
        record: CertificateRecord,
    ) -> Answer {
        let (mut all, name) = (self.certificates().clone(), certificate.holder.to_string());
        // A renewal keeps the time of issue.
        let expires_at = record.expires_at;
        let entry = all.entry((certificate.holder, certificate.issued_at)).or_insert(record);
        entry.expires_at = entry.expires_at.max(expires_at);
        if all.len() >= CERTIFICATES_MAX {
            all.retain(|(subject, issued_at), it| {
                it.expires_at > at.time && self.revoked_until(subject) < Some(*issued_at)
            });
        }
        if all.len() > CERTIFICATES_MAX {
            return Err(invalid("certificate", &name, "the cell has too many; revoke unused ones"));
        }
        self.change_extension(at, Record::Cell, |it| it.set(Setting::Certificates(all.into())));
        Ok(Change::SettingsChanged)
    }
}
