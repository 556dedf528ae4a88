//! Tokens: creation, lookup, use, revocation and expiry.
//!
//! Guarantees: from the revoking command on, no command authenticated with the token is applied.
//! Names are unique in an endpoint, and one endpoint's tokens never use up another's limit.
//!
//! Does not: see a token's secret.

use crate::fleet::hash::{self, HashSum};
use crate::fleet::names::{check_name, taken};
use crate::fleet::{ApplyContext, Fleet};
use berth_model::change::{Answer, Change};
use berth_model::command::{NewToken, Principal};
use berth_model::rejection::NameKind;
use berth_model::{
    Credential, EndpointId, FeatureLevel, Grant, Rejection, Timestamp, Token, TokenId,
};
use imbl::{OrdMap, OrdSet};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(in crate::fleet) const TOKENS_MAX: usize = 10_000;
/// A tenant that has this many API tokens cannot create more with its own credentials.
const TENANT_TOKENS_MAX: usize = 100;
const EXPIRED_MAX: usize = 1000;

#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::fleet) struct Tokens {
    by_id: OrdMap<TokenId, Arc<Token>>,
    /// The tokens that have an expiry time, earliest first.
    by_expiry: OrdSet<(Timestamp, TokenId)>,
    hash: HashSum,
}

impl Tokens {
    pub fn put(&mut self, token: Token) {
        self.remove(token.id);
        self.hash.add(hash::auxiliary_entry(&token));
        self.by_expiry.extend(token.expires_at.map(|end| (end, token.id)));
        self.by_id.insert(token.id, Arc::new(token));
    }

    fn remove(&mut self, id: TokenId) -> Option<Arc<Token>> {
        let token = self.by_id.remove(&id)?;
        self.hash.take(hash::auxiliary_entry(token.as_ref()));
        if let Some(end) = token.expires_at {
            self.by_expiry.remove(&(end, id));
        }
        Some(token)
    }

    /// Includes the expired tokens that are still kept.
    pub fn stored(&self) -> impl Iterator<Item = &Token> {
        self.by_id.values().map(AsRef::as_ref)
    }

    /// Deletes the oldest expired tokens beyond `EXPIRED_MAX`, and an expired token with the name of a new one.
    fn make_room(&mut self, now: Timestamp, endpoint: EndpointId, name: &str) {
        let expired = Vec::from_iter(
            self.by_expiry.iter().take_while(|(end, _)| *end <= now).map(|(_, id)| *id),
        );
        for (newer, id) in expired.into_iter().rev().enumerate() {
            if newer >= EXPIRED_MAX
                || self
                    .by_id
                    .get(&id)
                    .is_some_and(|it| it.meta.endpoint == endpoint && it.name == name)
            {
                self.remove(id);
            }
        }
    }

    pub fn expire(&mut self, now: Timestamp) {
        while let Some((end, id)) = self.by_expiry.get_min().copied() {
            if end > now {
                break;
            }
            self.remove(id);
        }
    }

    /// Deletes the tokens of a removed endpoint.
    pub fn forget_endpoint(&mut self, endpoint: EndpointId) {
        let owned = self.by_id.values().filter(|token| token.meta.endpoint == endpoint);
        let ids: Vec<TokenId> = owned.map(|token| token.id).collect();
        for id in ids {
            self.remove(id);
        }
    }

    pub fn hash(&self) -> HashSum {
        self.hash
    }
}

impl Fleet {
    /// Returns all tokens, ordered by id.
    pub fn tokens(&self) -> impl Iterator<Item = &Token> {
        self.tokens.stored().filter(|it| it.expires_at.is_none_or(|end| self.time < end))
    }

    pub fn token(&self, id: TokenId) -> Option<&Token> {
        self.tokens
            .by_id
            .get(&id)
            .map(AsRef::as_ref)
            .filter(|it| it.expires_at.is_none_or(|end| self.time < end))
    }

    /// Returns the valid token that matches a credential. `now` is the local replica's clock, which
    /// is needed because the fleet's time only advances with commands.
    pub fn authenticate_token(&self, credential: &Credential, now: Timestamp) -> Option<&Token> {
        self.token(credential.id()).filter(|token| token.admits(credential, now.max(self.time)))
    }

    /// Rejects a command whose token or certificate has become invalid since the request was
    /// authenticated.
    pub(in crate::fleet) fn check_principal(&self, principal: &Principal) -> Result<(), Rejection> {
        match principal {
            Principal::Token(id) if self.token(*id).is_none() => Err(Rejection::TokenEnded),
            // A replica of an earlier release would not find the revocation of a subject with a holder.
            Principal::Certificate(certificate)
                if (self.has_safeguards() || certificate.holder.is_well_formed())
                    && self.revokes(certificate) =>
            {
                Err(Rejection::CertificateRevoked)
            }
            Principal::Token(_)
            | Principal::Scheduler(_)
            | Principal::Node(_)
            | Principal::Local
            | Principal::Certificate(_) => Ok(()),
        }
    }

    pub(in crate::fleet) fn create_token(
        &mut self,
        at: ApplyContext,
        new: NewToken,
        labels: BTreeMap<String, String>,
    ) -> Answer {
        let NewToken { id, name, endpoint, grant, digest, lifetime_ms } = new;
        check_name(NameKind::Token, &name)?;
        if endpoint != EndpointId::SYSTEM && !self.endpoints.contains_key(&endpoint) {
            return Err(Rejection::NoSuchEndpoint);
        }
        let is_scoped = self.feature_level >= FeatureLevel::TENANTS;
        if is_scoped && !at.may_touch(endpoint) {
            return Err(Rejection::NoSuchEndpoint);
        }
        let in_scope = || self.tokens().filter(|it| !is_scoped || it.meta.endpoint == endpoint);
        if self.token(id).is_some() || in_scope().any(|token| token.name == name) {
            return Err(taken(NameKind::Token, &name));
        }
        let by_tenant = is_scoped && at.endpoint != EndpointId::SYSTEM;
        let limit = if by_tenant { TENANT_TOKENS_MAX } else { TOKENS_MAX };
        if in_scope().filter(|it| !(by_tenant && it.is_session())).count() >= limit {
            let owner = if endpoint == EndpointId::SYSTEM { "a cell" } else { "an endpoint" };
            let rule = format!("{owner} can have at most {limit} tokens; revoke unused tokens");
            return Err(invalid(name, rule));
        }
        if matches!(grant, Grant::Join { left: 0, .. }) || lifetime_ms == Some(0) {
            return Err(invalid(
                name,
                "must be valid for at least one use and one millisecond".to_owned(),
            ));
        }
        let expires_at = lifetime_ms.map(|span| Timestamp(at.time.0.saturating_add(span)));
        let meta = at.meta(endpoint, labels);
        self.tokens.make_room(at.time, endpoint, &name);
        self.tokens.put(Token { id, name, grant, digest, expires_at, meta });
        Ok(Change::TokenCreated { token: id })
    }

    pub(in crate::fleet) fn revoke_token(&mut self, id: TokenId) -> Answer {
        self.tokens.remove(id).ok_or(Rejection::NoSuchToken(id))?;
        Ok(Change::TokenRevoked { token: id })
    }

    pub(in crate::fleet) fn spend_token(&mut self, at: ApplyContext, id: TokenId) -> Answer {
        let mut token = self.token(id).ok_or(Rejection::NoSuchToken(id))?.clone();
        let Grant::Join { left, .. } = &mut token.grant else {
            return Err(invalid(token.name, "it is not a join token".to_owned()));
        };
        *left = left.saturating_sub(1);
        let left = *left;
        token.meta.modified = at.index;
        match left {
            0 => drop(self.tokens.remove(id)),
            _ => self.tokens.put(token),
        }
        Ok(Change::TokenSpent { left })
    }

    /// Checks that the expiry index and the hash match the tokens, and that no token is expired or
    /// belongs to an unknown endpoint.
    pub(in crate::fleet) fn check_tokens(&self) -> Result<(), String> {
        let mut fresh = Tokens::default();
        self.tokens.stored().cloned().for_each(|token| fresh.put(token));
        if fresh != self.tokens {
            return Err(format!("tokens are {:?}, should be {fresh:?}", self.tokens));
        }
        for token in self.tokens.stored() {
            let owner = token.meta.endpoint;
            if owner != EndpointId::SYSTEM && self.endpoint(owner).is_none() {
                return Err(format!("{} is of an unknown endpoint", token.id));
            }
            if !self.has_safeguards() && token.expires_at.is_some_and(|end| end <= self.time) {
                return Err(format!("the time of {} is over", token.id));
            }
        }
        Ok(())
    }
}

fn invalid(value: String, rule: String) -> Rejection {
    Rejection::Invalid { what: "token".to_owned(), value, rule }
}
