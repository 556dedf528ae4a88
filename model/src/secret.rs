//! Secrets and configs: small files of an endpoint that containers mount.
//!
//! A secret's data is encrypted before it enters a command, with a key that is outside the
//! replicated state. Specs refer to both kinds by ID, and never hold their data.

use crate::ids::SecretId;
use crate::meta::Meta;
use crate::rejection::NameKind;
use crate::units::Timestamp;
use crate::volume::Mount;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

/// Label of hosts whose nodes deliver secrets and configs. The value is [`crate::volume::KNOWN`].
pub const SECRET_FILES_LABEL: &str = "berth.secret-files";
/// Maximum number of secrets and configs that one container mounts.
pub const MOUNTS_MAX: usize = 256;
/// Maximum total size of the secrets and configs of one container. They take up the VM's memory.
pub const MOUNTED_BYTES_MAX: usize = 4 << 20;

/// A secret or a config.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret {
    pub id: SecretId,
    /// Unique among the endpoint's objects of the same kind. Empty once the object is removed.
    pub name: String,
    pub content: Content,
    pub updated_at: Timestamp,
    pub meta: Meta,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    Config(Vec<u8>),
    Secret(Sealed),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SecretKind {
    Secret,
    Config,
}

/// Encrypted and authenticated data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sealed {
    /// The fingerprint of the key.
    pub key: [u8; 8],
    pub nonce: [u8; 12],
    pub ciphertext: Vec<u8>,
}

/// A read-only file in a container, with the data of a secret or config.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretMount {
    pub secret: SecretId,
    /// The absolute path of the file.
    pub path: String,
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
}

/// The unencrypted data of a secret or config, on its way to a guest. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plaintext(Arc<[u8]>);

/// The data of secrets and configs, or for each the reason why the leader cannot provide it.
pub type Deliveries = BTreeMap<SecretId, Result<Plaintext, String>>;

/// A change to the secrets and configs that a node holds in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretsUpdate {
    /// Everything that the VMs of the next assignment mount. The node drops the rest.
    pub needed: BTreeSet<SecretId>,
    pub added: Deliveries,
}

/// The order of the variants is the stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecretCommand {
    Create {
        id: SecretId,
        name: String,
        labels: BTreeMap<String, String>,
        content: Content,
    },
    /// Replaces the labels. Rejected if `version` is set and differs from `meta.modified`.
    Label {
        id: SecretId,
        version: Option<u64>,
        labels: BTreeMap<String, String>,
    },
    /// Replaces a secret's ciphertext with that of the same data under another key.
    Reseal {
        id: SecretId,
        sealed: Sealed,
    },
    Remove {
        id: SecretId,
    },
}

impl Secret {
    /// Whether a client has removed the object, which remains only for the old tasks of a rollout.
    pub fn is_removed(&self) -> bool {
        self.name.is_empty()
    }

    pub const fn kind(&self) -> SecretKind {
        self.content.kind()
    }
}

impl Content {
    pub const fn kind(&self) -> SecretKind {
        match self {
            Content::Config(_) => SecretKind::Config,
            Content::Secret(_) => SecretKind::Secret,
        }
    }

    pub const fn stored_bytes(&self) -> usize {
        match self {
            Content::Config(data) => data.len(),
            Content::Secret(sealed) => sealed.ciphertext.len(),
        }
    }
}

impl SecretKind {
    pub const fn name_kind(self) -> NameKind {
        match self {
            SecretKind::Secret => NameKind::Secret,
            SecretKind::Config => NameKind::Config,
        }
    }

    /// Returns Docker's limit in bytes. The data must be smaller.
    pub const fn size_limit(self) -> usize {
        match self {
            SecretKind::Secret => 500 << 10,
            SecretKind::Config => 1000 << 10,
        }
    }

    /// Returns the label with which an ordinary container mounts objects of this kind.
    pub const fn mount_label(self) -> &'static str {
        match self {
            SecretKind::Secret => "berth.secrets",
            SecretKind::Config => "berth.configs",
        }
    }
}

impl SecretMount {
    /// Returns the secrets and configs among encoded [`Mount`]s.
    pub fn among(texts: &[String]) -> impl Iterator<Item = SecretMount> {
        // Fast path: the first field identifies the kind of mount without parsing.
        let candidates = texts.iter().filter(|text| text.starts_with("{\"secret\":"));
        candidates.filter_map(|text| match Mount::read(text) {
            Mount::Secret(mount) => Some(mount),
            Mount::Own(_)
            | Mount::Unknown(_)
            | Mount::Volume(_)
            | Mount::Device(_)
            | Mount::Copy(_)
            | Mount::Socket(_) => None,
        })
    }
}

impl Plaintext {
    pub fn new(data: &[u8]) -> Self {
        Self(Arc::from(data))
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Plaintext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Plaintext")
    }
}

impl SecretsUpdate {
    /// Applies the update. A failure does not replace data, which never changes: a new leader may
    /// lack a key that its predecessor had.
    pub fn apply(self, held: &mut Deliveries) {
        held.retain(|id, _| self.needed.contains(id));
        for (id, delivery) in self.added {
            if !held.get(&id).is_some_and(Result::is_ok) {
                held.insert(id, delivery);
            }
        }
    }
}

impl SecretCommand {
    /// See [`crate::CommandBody::can_wait`].
    pub const fn can_wait(&self) -> bool {
        !matches!(self, SecretCommand::Remove { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: SecretId = SecretId::from_bytes([1; 32]);
    const TWO: SecretId = SecretId::from_bytes([2; 32]);

    #[test]
    fn stored_mount_encoding_is_stable() {
        let mount = SecretMount { secret: ONE, path: "/p".to_owned(), uid: 1, gid: 2, mode: 0o400 };
        let text = Mount::Secret(mount.clone()).text();
        let id = "01".repeat(32);
        assert_eq!(text, format!(r#"{{"secret":"{id}","path":"/p","uid":1,"gid":2,"mode":256}}"#));
        assert_eq!(SecretMount::among(&["/own".to_owned(), text]).collect::<Vec<_>>(), [mount]);
    }

    #[test]
    fn update_drops_unneeded_data_and_keeps_data_over_a_failure() {
        let data = Plaintext::new(b"hunter2");
        let mut held = Deliveries::from([(ONE, Ok(data.clone())), (TWO, Ok(data.clone()))]);
        let added = Deliveries::from([(ONE, Err("no key".to_owned()))]);
        SecretsUpdate { needed: [ONE].into(), added }.apply(&mut held);
        assert_eq!(format!("{data:?}"), "Plaintext");
        assert_eq!(held, Deliveries::from([(ONE, Ok(data))]));
    }
}
