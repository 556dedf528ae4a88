//! Resolves a spec's references to secrets and configs into the files of its tasks.

use super::request::{ContainerSpec, FileTarget};
use crate::Invalid;
use crate::volume::mounts::clean;
use berth_model::SecretId;
use berth_model::secret::{Secret, SecretKind, SecretMount};

const DEFAULT_MODE: u32 = 0o444;

/// Returns the files, ordered by path. `own` has the endpoint's secrets and configs. A reference
/// needs an ID or a name, and receives the other.
pub fn resolve(spec: &mut ContainerSpec, own: &[&Secret]) -> Result<Vec<SecretMount>, Invalid> {
    let mut mounts = Vec::new();
    for reference in &mut spec.secrets {
        let secret = find(own, SecretKind::Secret, &reference.secret_id, &reference.secret_name)?;
        (reference.secret_id, reference.secret_name) = (secret.id.to_string(), secret.name.clone());
        mounts.push(mount(secret, reference.file.clone().unwrap_or_default())?);
    }
    for reference in &mut spec.configs {
        let config = find(own, SecretKind::Config, &reference.config_id, &reference.config_name)?;
        (reference.config_id, reference.config_name) = (config.id.to_string(), config.name.clone());
        mounts.push(mount(config, reference.file.clone().unwrap_or_default())?);
    }
    mounts.sort_by(|one, other| one.path.cmp(&other.path));
    match mounts.windows(2).find(|pair| pair[0].path == pair[1].path) {
        Some(pair) => Err(Invalid::bad(format!(
            "two secrets or configs have the target {}; give each its own",
            pair[0].path
        ))),
        None => Ok(mounts),
    }
}

fn find<'a>(
    own: &[&'a Secret],
    kind: SecretKind,
    id: &str,
    name: &str,
) -> Result<&'a Secret, Invalid> {
    let parsed = id.parse::<SecretId>().ok();
    let is_named = |secret: &Secret| match id {
        "" => secret.name == name,
        _ => Some(secret.id) == parsed && (name.is_empty() || secret.name == name),
    };
    own.iter().copied().find(|secret| secret.kind() == kind && is_named(secret)).ok_or_else(|| {
        let wanted = if name.is_empty() { id } else { name };
        Invalid::NotFound(format!("{} not found: {wanted}", kind.name_kind()))
    })
}

fn mount(secret: &Secret, file: FileTarget) -> Result<SecretMount, Invalid> {
    let invalid = |reason: &str| {
        Invalid::bad(format!("{} {}: {reason}", secret.kind().name_kind(), secret.name))
    };
    let target = if file.name.is_empty() { &secret.name } else { &file.name };
    let path = match secret.kind() {
        SecretKind::Secret if !target.starts_with('/') => clean(&format!("/run/secrets/{target}")),
        SecretKind::Secret | SecretKind::Config => clean(target),
    };
    if path == "/" || path.contains('\0') {
        return Err(invalid("the target must be the path of a file"));
    }
    let number = |text: &str| match text {
        "" => Ok(0),
        _ => text.parse::<u32>().map_err(|_| invalid("UID and GID must be numbers")),
    };
    let mode = file.mode.unwrap_or(DEFAULT_MODE);
    if mode > 0o7777 {
        return Err(invalid("the mode must be at most 07777"));
    }
    Ok(SecretMount {
        secret: secret.id,
        path,
        uid: number(&file.uid)?,
        gid: number(&file.gid)?,
        mode,
    })
}
