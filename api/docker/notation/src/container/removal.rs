//! Decides what `docker rmi` removes and when it is refused, with Docker Engine's rules and texts.

use berth_model::{ContainerVm, Image, LayerId, VmState};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeSet;

/// A planned image removal: the changes to commit, and the response for the client.
#[derive(Debug, PartialEq)]
pub struct Removal {
    pub references: Vec<String>,
    /// Whether the image itself is deleted, not only untagged.
    pub whole: bool,
    pub answer: Vec<Value>,
    /// Bytes that deleting the image frees: the total size of its layers that no other image
    /// shares.
    pub freed: u64,
}

/// The reason that a removal is refused, in Docker Engine's wording.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Conflict(pub String);

/// The containers and other images that determine whether an image can be removed, and how much
/// space its removal frees.
pub struct RemovalContext<'a> {
    /// Container VMs that use the image.
    pub users: Vec<&'a ContainerVm>,
    /// Layers that other images also use.
    pub shared: BTreeSet<LayerId>,
}

/// Plans the removal of an image. `requested_name` is the name as the client wrote it, and
/// `reference` is the normalized reference, or `None` if the client gave an ID.
pub fn plan(
    image: &Image,
    requested_name: &str,
    reference: Option<&str>,
    force: bool,
    context: &RemovalContext<'_>,
) -> Result<Removal, Conflict> {
    let all = &image.references;
    let mut untagged: Vec<String> = Vec::new();
    match reference {
        Some(reference) => {
            if !force
                && is_single(all)
                && let Some(user) = context.users.first()
            {
                return Err(Conflict(format!(
                    "conflict: unable to remove repository reference {requested_name:?} (must force) - \
                     container {} is using its referenced image {}",
                    user.id.short(),
                    image.id.short()
                )));
            }
            untagged.push(reference.to_owned());
            // Removing a repository's last tag also removes its digest references.
            let name = name_of(reference);
            let left = all.iter().filter(|other| *other != reference && name_of(other) == name);
            if !reference.contains('@') && left.clone().all(|other| other.contains('@')) {
                untagged.extend(left.cloned());
            }
            if untagged.len() < all.len() {
                return Ok(untag(untagged));
            }
            // No references remain, so delete the image too, unless a container uses it.
            if conflict(image, 0, force, context).is_err() {
                return Ok(untag(untagged));
            }
        }
        None => {
            let left = if is_single(all) { 0 } else { all.len() };
            conflict(image, left, force, context)?;
            untagged.extend(all.iter().cloned());
        }
    }
    let mut removal = untag(untagged);
    removal.whole = true;
    removal.answer.push(json!({"Deleted": format!("sha256:{}", image.id)}));
    let is_unshared = |layer: &berth_model::image::ImageLayer| !context.shared.contains(&layer.id);
    let chains = chain_ids(image.layers.iter().map(|layer| layer.id));
    for (layer, chain) in
        image.layers.iter().zip(chains).rev().filter(|(layer, _)| is_unshared(layer))
    {
        removal.answer.push(json!({"Deleted": format!("sha256:{}", hex(&chain))}));
        removal.freed += layer.size.0;
    }
    Ok(removal)
}

fn untag(references: Vec<String>) -> Removal {
    let answer = references.iter().map(|reference| json!({"Untagged": reference})).collect();
    Removal { references, whole: false, answer, freed: 0 }
}

/// Fails with Docker Engine's conflict message if the image cannot be deleted. `references` is the
/// number of the image's tags and digests that the request would not remove.
fn conflict(
    image: &Image,
    references: usize,
    force: bool,
    context: &RemovalContext<'_>,
) -> Result<(), Conflict> {
    let refuse = |must: &str, why: String| {
        Err(Conflict(format!("conflict: unable to delete {} ({must}) - {why}", image.id.short())))
    };
    let is_running =
        |vm: &&&ContainerVm| matches!(vm.state, VmState::Running { .. } | VmState::Starting { .. });
    if let Some(user) = context.users.iter().find(is_running) {
        let why = format!("image is being used by running container {}", user.id.short());
        return refuse("cannot be forced", why);
    }
    if force {
        return Ok(());
    }
    if references > 0 {
        return refuse("must be forced", "image is referenced in multiple repositories".to_owned());
    }
    if let Some(user) = context.users.first() {
        let why = format!("image is being used by stopped container {}", user.id.short());
        return refuse("must be forced", why);
    }
    Ok(())
}

/// Whether all references belong to one repository and at most one of them is a tag.
fn is_single(references: &BTreeSet<String>) -> bool {
    let tags = references.iter().filter(|reference| !reference.contains('@')).count();
    let names: BTreeSet<&str> = references.iter().map(|reference| name_of(reference)).collect();
    names.len() == 1 && tags <= 1
}

/// Returns the repository name of a reference, without the tag or digest.
pub fn name_of(reference: &str) -> &str {
    match reference.split_once('@') {
        Some((name, _)) => name,
        None => match reference.rsplit_once(':') {
            Some((name, tag)) if !tag.contains('/') => name,
            Some(_) | None => reference,
        },
    }
}

/// Computes Docker's chain ID for each layer, which identifies the layer together with all layers
/// below it.
fn chain_ids(layers: impl Iterator<Item = LayerId>) -> Vec<[u8; 32]> {
    let mut chain: Vec<[u8; 32]> = Vec::new();
    for layer in layers {
        chain.push(match chain.last() {
            None => *layer.as_bytes(),
            Some(below) => Sha256::digest(format!("sha256:{} sha256:{layer}", hex(below))).into(),
        });
    }
    chain
}

fn hex(bytes: &[u8; 32]) -> String {
    LayerId::from_bytes(*bytes).to_string()
}

#[cfg(test)]
mod tests {
    use super::super::spec::ContainerOptions;
    use super::super::spec::tests::image;
    use super::*;
    use crate::container::tests::{exited, running, vm};
    use berth_model::Bytes;
    use berth_model::image::{ImageConfig, ImageLayer};

    fn image_with_references(references: &[&str]) -> Image {
        let mut image = image(ImageConfig::default());
        image.references = references.iter().map(|reference| (*reference).to_owned()).collect();
        let layer =
            |n: u8| ImageLayer { id: LayerId::from_bytes([n; 32]), size: Bytes(u64::from(n)) };
        image.layers = vec![layer(1), layer(2)];
        image
    }

    /// Plans an image removal. Returns the untagged references followed by one `D` for each
    /// `Deleted` entry of the response, or the conflict message if the removal is refused.
    fn check(image: &Image, requested_name: &str, force: bool, users: &[VmState]) -> String {
        let reference = (!requested_name.starts_with("0101")).then_some(requested_name);
        let vms: Vec<_> =
            users.iter().map(|state| vm(state.clone(), ContainerOptions::default())).collect();
        let shared = BTreeSet::from([LayerId::from_bytes([1; 32])]);
        let context = RemovalContext { users: vms.iter().collect(), shared };
        match plan(image, requested_name, reference, force, &context) {
            Err(conflict) => conflict.to_string(),
            Ok(removal) => {
                let word = |line: &Value| line["Untagged"].as_str().unwrap_or("D").to_owned();
                removal.answer.iter().map(word).collect::<Vec<_>>().join(" ")
            }
        }
    }

    #[test]
    fn removing_last_reference_deletes_image_and_unshared_layers() {
        let digest = format!("a@sha256:{}", "0".repeat(64));
        assert_eq!(
            check(&image_with_references(&["a:1", &digest]), "a:1", false, &[]),
            format!("a:1 {digest} D D")
        );
        assert_eq!(check(&image_with_references(&["a:1", "a:2"]), "a:1", false, &[]), "a:1");
        assert_eq!(
            check(&image_with_references(&["a:1", "b:1"]), "0101", true, &[]),
            "a:1 b:1 D D"
        );
        assert_eq!(check(&image_with_references(&[]), "0101", false, &[]), "D D");
    }

    #[test]
    fn used_or_multiply_tagged_image_reports_conflict() {
        let one = image_with_references(&["a:1"]);
        let message = check(&one, "a:1", false, &[exited(0)]);
        assert!(
            message.starts_with("conflict: unable to remove repository reference \"a:1\" (must")
        );
        let message = check(&one, "0101", false, &[exited(0)]);
        assert!(message.contains("(must be forced) - image is being used by stopped container"));
        let message = check(&one, "0101", true, &[running()]);
        assert!(message.contains("(cannot be forced) - image is being used by running container"));
        assert_eq!(check(&one, "a:1", true, &[running()]), "a:1");
        assert_eq!(check(&one, "a:1", true, &[exited(0)]), "a:1 D D");
        let message = check(&image_with_references(&["a:1", "b:1"]), "0101", false, &[]);
        assert!(message.contains("image is referenced in multiple repositories"));
    }

    #[test]
    fn first_chain_id_equals_layer_id() {
        let chain = chain_ids([[1; 32], [2; 32]].map(LayerId::from_bytes).into_iter());
        assert_eq!(chain[0], [1; 32]);
        assert_ne!(chain[1], [2; 32]);
    }
}
