//! Reads a person's name and groups from the claims of a provider. Pure.

use crate::SignInError;
use berth_model::auth::sign_in::SignIn;
use serde_json::Value;

const NAME_CLAIMS: [&str; 3] = ["preferred_username", "email", "sub"];
/// The limit of OpenID Connect.
const SUBJECT_MAX: usize = 255;

/// A person whom the provider has authenticated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Person {
    pub subject: String,
    pub name: String,
    pub groups: Vec<String>,
}

/// Whether the claims make a request to the UserInfo endpoint unnecessary.
pub(crate) fn is_complete(settings: &SignIn, claims: &Value) -> bool {
    let name = settings.user_claim.as_deref().unwrap_or(NAME_CLAIMS[0]);
    [name, &settings.groups_claim].iter().all(|it| !find(claims, it).is_null())
}

/// A claim is taken from the first of `sources` that has it.
pub(crate) fn person(settings: &SignIn, sources: &[Value]) -> Result<Person, SignInError> {
    let claim = |name: &str| sources.iter().map(|it| find(it, name)).find(|it| !it.is_null());
    let text = |name: &str| claim(name)?.as_str().filter(|it| !it.is_empty()).map(str::to_owned);
    let lacks =
        |name: &str| SignInError::Refused(format!("the provider sent no valid claim `{name}`"));
    let subject = text("sub").filter(|it| it.len() <= SUBJECT_MAX).ok_or_else(|| lacks("sub"))?;
    let name = match &settings.user_claim {
        Some(name) => text(name).ok_or_else(|| lacks(name))?,
        None => NAME_CLAIMS.into_iter().find_map(text).unwrap_or_default(),
    };
    let groups = claim(&settings.groups_claim).unwrap_or(&Value::Null);
    let groups = groups.as_array().map_or(std::slice::from_ref(groups), Vec::as_slice);
    Ok(Person {
        subject,
        name,
        groups: groups.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
    })
}

/// A name with dots is a path, unless a claim has exactly that name.
fn find<'a>(claims: &'a Value, name: &str) -> &'a Value {
    claims.get(name).unwrap_or_else(|| name.split('.').fold(claims, |it, part| &it[part]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn check(user_claim: Option<&str>, groups_claim: &str, sources: &[Value]) -> String {
        let settings = SignIn {
            name: String::new(),
            issuer: String::new(),
            client_id: String::new(),
            scopes: None,
            user_claim: user_claim.map(str::to_owned),
            groups_claim: groups_claim.to_owned(),
            lifetime_seconds: 1,
            ca: None,
            groups: Vec::new(),
        };
        person(&settings, sources)
            .map_or_else(|it| it.to_string(), |it| format!("{} {:?}", it.name, it.groups))
    }

    #[test]
    fn name_and_groups_are_read_from_the_usual_shapes_of_claims() {
        let token =
            json!({"sub": "1", "email": "a@b", "realm": {"roles": ["x", 2]}, "https://c.d/g": "y"});
        let sources = [token, json!({"sub": "1", "email": "other", "groups": ["z"]})];
        assert_eq!(check(None, "groups", &sources), r#"a@b ["z"]"#);
        assert_eq!(check(Some("sub"), "realm.roles", &sources), r#"1 ["x"]"#);
        assert_eq!(check(None, "https://c.d/g", &sources), r#"a@b ["y"]"#);
        assert_eq!(check(None, "sub.roles", &sources), "a@b []");
        assert_eq!(
            check(Some("realm"), "groups", &sources),
            "the provider sent no valid claim `realm`"
        );
    }
}
