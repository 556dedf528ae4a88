//! Sign-in through an OpenID Connect provider: its settings, and the people who have used it.
//!
//! The order of the fields is the stored format.

use crate::{Access, EndpointId};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::collections::{BTreeMap, BTreeSet};

/// The creator of the tokens that sign-ins yield. No holder can have this name.
pub const CREATOR: &str = "(sign-in)";
const NAME_MAX: usize = 128;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignIn {
    pub name: String,
    pub issuer: String,
    pub client_id: String,
    /// `None` selects the usual scopes that the provider supports.
    pub scopes: Option<Vec<String>>,
    /// `None` selects the first of the usual claims that is present.
    pub user_claim: Option<String>,
    pub groups_claim: String,
    pub lifetime_seconds: u32,
    /// The provider's CA certificates in PEM. `None` selects those of the machine.
    pub ca: Option<String>,
    pub groups: Vec<GroupGrant>,
}

/// The access of a group's members. [`EndpointId::SYSTEM`] means the whole cell.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupGrant {
    pub group: String,
    pub role: Access,
    pub endpoint: EndpointId,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accounts {
    /// The last provider. A subject is unique only there.
    pub issuer: String,
    /// The holder's name for each subject of the provider. It stays when the provider renames the person.
    pub names: BTreeMap<String, String>,
    /// The holders who may not sign in.
    pub removed: BTreeSet<String>,
}

/// Returns the holder's name for a person. A name that had to be changed gets a suffix, to stay unique.
pub fn holder_for(name: &str, subject: &str) -> String {
    let is_allowed = |it: char| it.is_ascii_alphanumeric() || "_.@-".contains(it);
    let is_usable = name.starts_with(|it: char| it.is_ascii_alphanumeric());
    if is_usable && name.len() <= NAME_MAX && name.chars().all(is_allowed) {
        return name.to_owned();
    }
    let plain = name.chars().take(64).map(|it| if is_allowed(it) { it } else { '_' });
    let plain = String::from_iter(plain.skip_while(|it| "_.@-".contains(*it)));
    let digest = Sha256::digest(subject);
    let suffix = u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]);
    format!("{}-{suffix:08x}", if plain.is_empty() { "user" } else { &plain })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holder_is_the_plain_name_or_a_unique_replacement() {
        assert_eq!(holder_for("alice@example.com", "1"), "alice@example.com");
        assert_eq!(holder_for("Zoë\u{1b}[0m", "1"), "Zo___0m-6b86b273");
        assert_ne!(holder_for("李", "1"), holder_for("王", "2"));
        for name in ["", "..", "-h", &"a".repeat(200)] {
            let holder = holder_for(name, "1");
            assert!(holder.len() <= NAME_MAX && holder.starts_with(['a', 'h', 'u']), "{holder}");
        }
    }
}
