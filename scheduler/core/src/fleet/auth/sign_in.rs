//! Sessions: the short-lived tokens that people get for a sign-in or for their certificate.
//!
//! Guarantees: a removed user gets no token from a sign-in, under any later name. A session that a certificate
//! has opened ends with the certificate's revocation. One user cannot use up the cell's tokens.

use crate::fleet::admit::invalid;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::auth::certificate::CertificateSubject;
use berth_model::auth::credentials::{CERTIFICATE_LABEL, CREATOR_LABEL, HOLDER_LABEL};
use berth_model::auth::sign_in::{Accounts, CREATOR, SignIn};
use berth_model::change::Answer;
use berth_model::command::NewToken;
use berth_model::{Change, Record, Setting, SettingKind, Token};
use std::collections::{BTreeMap, BTreeSet};

const ACCOUNTS_MAX: usize = 20_000;
const SESSIONS_MAX: usize = 50;

impl Fleet {
    pub fn sign_in(&self) -> Option<&SignIn> {
        self.extension(&Record::Cell).sign_in()
    }

    pub fn accounts(&self) -> &Accounts {
        static NONE: Accounts =
            Accounts { issuer: String::new(), names: BTreeMap::new(), removed: BTreeSet::new() };
        self.extension(&Record::Cell).accounts().unwrap_or(&NONE)
    }

    pub(super) fn set_sign_in(&mut self, at: ApplyContext, new: Option<SignIn>) -> Change {
        if self.sign_in() == new.as_ref() {
            return Change::Nothing;
        }
        if let Some(new) = new.as_ref().filter(|it| it.issuer != self.accounts().issuer) {
            self.change_accounts(at, |it| {
                (it.issuer, it.names) = (new.issuer.clone(), BTreeMap::new())
            });
        }
        self.change_extension(at, Record::Cell, |it| match new {
            Some(new) => it.set(Setting::SignIn(new.into())),
            None => [SettingKind::SignIn, SettingKind::Applied, SettingKind::AppliedSets]
                .into_iter()
                .for_each(|kind| it.remove(kind)),
        });
        Change::SettingsChanged
    }

    pub(super) fn open_signed_in_session(
        &mut self,
        at: ApplyContext,
        new: NewToken,
        subject: String,
        name: String,
    ) -> Answer {
        let accounts = self.accounts();
        let known = accounts.names.get(&subject).cloned();
        let holder = known.clone().unwrap_or(name);
        if accounts.removed.contains(&holder) {
            return Err(invalid("user", &holder, "an admin has removed this user"));
        }
        let answer = self.open_session(at, new, &holder, (CREATOR_LABEL, CREATOR.to_owned()))?;
        if known.is_none() {
            let active =
                BTreeSet::from_iter(self.tokens().filter_map(Token::holder).map(str::to_owned));
            self.change_accounts(at, |Accounts { names, removed, .. }| {
                if names.len() >= ACCOUNTS_MAX {
                    names.retain(|_, it| active.contains(it) || removed.contains(it));
                }
                names.insert(subject, holder);
            });
        }
        Ok(answer)
    }

    pub(super) fn open_certified_session(
        &mut self,
        at: ApplyContext,
        new: NewToken,
        subject: &CertificateSubject,
    ) -> Answer {
        let holder =
            subject.user().map_or_else(|| format!("console@{}", subject.name()), str::to_owned);
        self.open_session(at, new, &holder, (CERTIFICATE_LABEL, subject.to_string()))
    }

    fn open_session(
        &mut self,
        at: ApplyContext,
        new: NewToken,
        holder: &str,
        (label, value): (&str, String),
    ) -> Answer {
        let is_like =
            |it: &&Token| it.holder() == Some(holder) && it.meta.labels.get(label) == Some(&value);
        let sessions =
            Vec::from_iter(self.tokens().filter(is_like).map(|it| (it.meta.created, it.id)));
        let labels =
            [(HOLDER_LABEL, holder.to_owned()), (CREATOR_LABEL, holder.to_owned()), (label, value)];
        let answer =
            self.create_token(at, new, labels.map(|(name, it)| (name.to_owned(), it)).into())?;
        if let Some((_, oldest)) = sessions.iter().min().filter(|_| sessions.len() >= SESSIONS_MAX)
        {
            self.revoke_token(*oldest)?;
        }
        Ok(answer)
    }

    /// Ends the sessions of the certificates that a revocation of `revoked` covers.
    pub(super) fn end_certified_sessions(&mut self, revoked: &CertificateSubject) {
        let is_covered = |token: &&Token| {
            let subject =
                token.meta.labels.get(CERTIFICATE_LABEL).and_then(|it| it.split_once('/'));
            subject.is_some_and(|(role, id)| {
                CertificateSubject::new(role, id).revocable_as().any(|it| it == *revoked)
            })
        };
        for id in Vec::from_iter(self.tokens.stored().filter(is_covered).map(|it| it.id)) {
            let _exists = self.revoke_token(id);
        }
    }

    pub(super) fn change_accounts(&mut self, at: ApplyContext, change: impl FnOnce(&mut Accounts)) {
        let mut accounts = self.accounts().clone();
        change(&mut accounts);
        if accounts != *self.accounts() {
            self.change_extension(at, Record::Cell, |it| {
                it.set(Setting::Accounts(accounts.into()))
            });
        }
    }
}
