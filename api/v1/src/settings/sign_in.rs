//! The settings of the identity provider, in the form that an apply takes.

use super::plan::{Plan, owner};
use crate::errors::Problem;
use crate::{show, sign_in};
use berth_model::auth::credentials::CredentialCommand;
use berth_model::auth::sign_in::{GroupGrant, SignIn};
use berth_model::view::{SYSTEM_ENDPOINT, bounds};
use berth_model::{Access, CommandBody, EndpointId};
use berth_scheduler::Fleet;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

const WORD: &str = "^[!-~]+$";

/// An OpenID Connect provider, at which berth is a public client.
#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SignInSettings", extend("additionalProperties" = false))]
pub struct SignInBody {
    /// The provider's URL, exactly as in its discovery document.
    #[schemars(length(min = 1, max = 1024), regex(pattern = WORD))]
    issuer: String,
    #[schemars(length(min = 1, max = 255), regex(pattern = WORD))]
    client_id: String,
    /// Scopes besides `openid`. Defaults to those of `profile`, `email` and `groups` that the provider supports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32), inner(length(min = 1, max = 255), regex(pattern = WORD)))]
    scopes: Option<Vec<String>>,
    /// The claim with the user's name. Defaults to `preferred_username`, or else `email`, or else `sub`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 255), regex(pattern = WORD))]
    user_claim: Option<String>,
    /// The claim with the user's groups. Defaults to `groups`.
    #[serde(default)]
    #[schemars(length(min = 1, max = 255), regex(pattern = WORD))]
    groups_claim: Option<String>,
    /// The lifetime of the token that a sign-in yields. Defaults to 12 hours.
    #[serde(default)]
    #[schemars(range(min = 1, max = 604_800))]
    lifetime_seconds: Option<u32>,
    /// The provider's CA certificates in PEM. Defaults to those of the scheduler's machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 32_768))]
    ca: Option<String>,
    #[schemars(length(max = 2048))]
    groups: Vec<GroupBody>,
}

/// The access of a group's members.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "GroupSettings")]
struct GroupBody {
    #[schemars(length(min = 1, max = 255))]
    group: String,
    role: Access,
    /// Absent for the whole cell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    endpoint: Option<String>,
}

pub fn set(plan: &mut Plan, name: String, body: SignInBody) -> Result<(), Problem> {
    let grant = |(index, GroupBody { group, role, endpoint })| {
        let endpoint = match endpoint.filter(|it| it != SYSTEM_ENDPOINT) {
            Some(name) => owner(&plan.fleet, &name),
            None => Ok(EndpointId::SYSTEM),
        };
        let endpoint = endpoint.map_err(|it| it.at(format!("groups[{index}].endpoint")))?;
        Ok(GroupGrant { group, role, endpoint })
    };
    let settings = SignIn {
        name,
        issuer: body.issuer,
        client_id: body.client_id,
        scopes: body.scopes,
        user_claim: body.user_claim,
        groups_claim: body.groups_claim.unwrap_or_else(|| "groups".to_owned()),
        lifetime_seconds: body.lifetime_seconds.unwrap_or(12 * 3600),
        ca: body.ca,
        groups: (0_usize..).zip(body.groups).map(grant).collect::<Result<_, Problem>>()?,
    };
    berth_api_oidc::check(&settings)?;
    plan.push(command(Some(settings)))
}

pub fn command(settings: Option<SignIn>) -> CommandBody {
    CommandBody::Credential(Box::new(CredentialCommand::SetSignIn(settings)))
}

pub fn export(fleet: &Fleet, settings: &SignIn) -> SignInBody {
    let group = |GroupGrant { group, role, endpoint }: &GroupGrant| {
        let endpoint =
            (*endpoint != EndpointId::SYSTEM).then(|| show::endpoint_name(fleet, *endpoint));
        GroupBody { group: group.clone(), role: *role, endpoint }
    };
    let SignIn {
        issuer, client_id, scopes, user_claim, groups_claim, lifetime_seconds, ca, ..
    } = settings.clone();
    SignInBody {
        issuer,
        client_id,
        scopes,
        user_claim,
        groups_claim: Some(groups_claim),
        lifetime_seconds: Some(lifetime_seconds),
        ca,
        groups: sign_in::grants(fleet, settings).map(group).collect(),
    }
}
