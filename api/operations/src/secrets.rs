//! Creates, finds, relabels and removes secrets and configs, and moves secrets to a new key.
//!
//! Guarantees: a secret's data is encrypted before it enters a command. No function returns it, and
//! no error quotes it.

use crate::{Context, OperationError, View, outcome};
use berth_docker_notation::service::request::ServiceRequest;
use berth_model::command::CommandBody;
use berth_model::secret::{Content, Secret, SecretCommand, SecretKind};
use berth_model::self_check::SchedulerProblem;
use berth_model::service::ServiceSpec;
use berth_model::{FeatureLevel, Rejection, SecretId};
use berth_scheduler::secret_keys::{KeyError, KeyRing};
use berth_scheduler::{Consistency, Fleet, SubmitError};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;
use std::time::Duration;

/// A scheduler reports a change of its key file within this time.
const REPORT_TIMEOUT: Duration = Duration::from_secs(8);

/// Resolves a secret or config by full ID, then by name, then by ID prefix.
pub fn find<'a>(
    view: &'a View,
    kind: SecretKind,
    name_or_id: &str,
) -> Result<&'a Secret, OperationError> {
    let by_id = name_or_id.parse().ok().and_then(|id| view.fleet.secret(id));
    let by_id = by_id
        .filter(|it| it.meta.endpoint == view.endpoint && it.kind() == kind && !it.is_removed());
    if let Some(found) = by_id.or_else(|| view.fleet.secret_named(view.endpoint, kind, name_or_id))
    {
        return Ok(found);
    }
    let mut found = list(view, kind)
        .filter(|it| !name_or_id.is_empty() && it.id.to_string().starts_with(name_or_id));
    let kind = kind.name_kind();
    match (found.next(), found.next()) {
        (Some(found), None) => Ok(found),
        (None, _) => Err(Rejection::NoSuchSecret { kind, name: name_or_id.to_owned() }.into()),
        (Some(_), Some(_)) => Err(OperationError::bad(format!(
            "{kind} {name_or_id} is ambiguous: several ids start with it"
        ))),
    }
}

/// Returns the removed objects that a spec still mounts, with their former names. A rollback can
/// make such a spec current again.
pub fn kept_for(fleet: &Fleet, spec: &ServiceSpec) -> Vec<Secret> {
    let mounted = spec.template.secrets.iter().filter_map(|it| fleet.secret(it.secret));
    let named = |secret: &Secret| {
        let stored = ServiceRequest::stored(&spec.document).task_template.container_spec;
        let secrets = stored.secrets.into_iter().map(|it| (it.secret_id, it.secret_name));
        let configs = stored.configs.into_iter().map(|it| (it.config_id, it.config_name));
        let (_, name) =
            secrets.chain(configs).find(|(id, _)| id.parse().ok() == Some(secret.id))?;
        Some(Secret { name, ..secret.clone() })
    };
    mounted.filter(|it| it.is_removed()).filter_map(named).collect()
}

/// Returns the endpoint's secrets or configs, ordered by name.
pub fn list(view: &View, kind: SecretKind) -> impl Iterator<Item = &Secret> {
    view.fleet.secrets_of(view.endpoint).filter(move |it| it.kind() == kind && !it.is_removed())
}

pub async fn create(
    context: &Context,
    view: &View,
    kind: SecretKind,
    name: String,
    labels: BTreeMap<String, String>,
    data: Vec<u8>,
) -> Result<SecretId, OperationError> {
    let limit = kind.size_limit();
    if !(1..limit).contains(&data.len()) {
        return Err(OperationError::bad(format!(
            "{} data must be larger than 0 and less than {limit} bytes",
            kind.name_kind()
        )));
    }
    let id = SecretId::from_bytes(context.new_id("secret id"));
    // A retry would encrypt with another nonce, so its command could not match the first attempt's.
    if let Some(earlier) = view.fleet.secret(id) {
        let is_same = earlier.meta.endpoint == view.endpoint
            && (earlier.kind(), &earlier.name) == (kind, &name)
            && has_data(context, earlier, &data)?;
        return if is_same { Ok(id) } else { Err(Rejection::KeyReused.into()) };
    }
    let content = match kind {
        SecretKind::Config => Content::Config(data),
        SecretKind::Secret => Content::Secret(keys(context)?.seal(id, view.endpoint, &data)),
    };
    let create = command(SecretCommand::Create { id, name, labels, content });
    context.submit_step(view.endpoint, "create", None, create).await?;
    Ok(id)
}

/// Replaces the labels. Fails if `version` is set and differs from `meta.modified`.
pub async fn set_labels(
    context: &Context,
    view: &View,
    secret: &Secret,
    version: Option<u64>,
    labels: BTreeMap<String, String>,
) -> Result<(), OperationError> {
    if labels == secret.meta.labels && version.is_none_or(|it| it == secret.meta.modified) {
        return Ok(());
    }
    let label = command(SecretCommand::Label { id: secret.id, version, labels });
    context.submit_step(view.endpoint, "label", None, label).await?;
    Ok(())
}

/// Accepts data that a client sends again, as each `docker stack deploy` does, if it is unchanged.
pub fn check_unchanged(
    context: &Context,
    secret: &Secret,
    data: &[u8],
) -> Result<(), OperationError> {
    if has_data(context, secret, data)? {
        return Ok(());
    }
    let (kind, name) = (secret.kind().name_kind(), &secret.name);
    Err(OperationError::bad(format!(
        "only updates to Labels are allowed: the data of {kind} {name} cannot change; create a \
         {kind} with another name"
    )))
}

pub async fn remove(context: &Context, view: &View, secret: &Secret) -> Result<(), OperationError> {
    let remove = command(SecretCommand::Remove { id: secret.id });
    context.submit_step(view.endpoint, "remove", None, remove).await?;
    Ok(())
}

/// Encrypts the secrets of all endpoints with this scheduler's first key, and returns how many had
/// another key. A secret that cannot be decrypted is an error, after the others are done. Changes
/// nothing unless every scheduler has the key.
pub async fn reseal_all(context: &Context) -> Result<u32, OperationError> {
    let fleet = context.operations.scheduler.read(Consistency::Linearizable).await?.fleet;
    let keys = keys(context)?;
    let would_move = |it: &Secret| {
        matches!(&it.content, Content::Secret(old)
            if old.key != keys.current() && keys.open(it.id, it.meta.endpoint, old).is_ok())
    };
    if fleet.secrets().any(would_move) {
        check_distributed(context, keys.current()).await?;
    }
    let (mut count, mut unreadable) = (0, Vec::new());
    let ids: Vec<SecretId> = fleet.secrets().map(|secret| secret.id).collect();
    for id in ids {
        let Some(secret) = fleet.secret(id) else { continue };
        let Content::Secret(old) = &secret.content else { continue };
        if old.key == keys.current() {
            continue;
        }
        let endpoint = secret.meta.endpoint;
        let sealed = match keys.open(id, endpoint, old) {
            Ok(data) => keys.seal(id, endpoint, data.as_bytes()),
            Err(error) => {
                let owner = fleet.endpoint(endpoint).map_or("system", |it| it.name.as_str());
                unreadable.push(format!("{owner}/{}: {error}", secret.name));
                continue;
            }
        };
        match context.submit(endpoint, command(SecretCommand::Reseal { id, sealed })).await {
            Ok(_) => count += 1,
            Err(SubmitError::Rejected(Rejection::NoSuchSecret { .. })) => {}
            Err(error) => return Err(error.into()),
        }
    }
    match unreadable.first() {
        None => Ok(count),
        Some(first) => Err(OperationError::conflict(format!(
            "re-encrypted {count} secrets, but cannot decrypt {}, such as {first}",
            unreadable.len()
        ))),
    }
}

/// A leader without the key could start no container that has a secret.
async fn check_distributed(context: &Context, key: [u8; 8]) -> Result<(), OperationError> {
    let scheduler = &context.operations.scheduler;
    let lacking = |fleet: &Fleet| {
        let has_key = |id: &u64| {
            let report = fleet.scheduler_reports().get(id);
            report.is_some_and(|it| it.problems.contains(&SchedulerProblem::HasKey(key)))
        };
        // Schedulers report nothing until all are upgraded.
        let has_reports = fleet.feature_level() >= FeatureLevel::SAFEGUARDS;
        fleet
            .published_replicas()
            .find(|id| has_reports && *id != scheduler.replica().id && !has_key(id))
    };
    let mut fleets = scheduler.watch();
    let reported = outcome::settled(&mut fleets, 0, |fleet| lacking(fleet).is_none().then_some(()));
    if let Ok(reported) = tokio::time::timeout(REPORT_TIMEOUT, reported).await {
        return Ok(reported?);
    }
    lacking(&context.newest()).map_or(Ok(()), |id| {
        Err(OperationError::conflict(format!(
            "scheduler {id} has not reported the key {:016x} together with the old key, so no \
             secret was changed; give it the same key file and start it, or run `berth replica \
             remove {id}` if it is lost",
            u64::from_be_bytes(key)
        )))
    })
}

fn has_data(context: &Context, secret: &Secret, data: &[u8]) -> Result<bool, OperationError> {
    match &secret.content {
        Content::Config(stored) => Ok(stored.as_slice() == data),
        Content::Secret(sealed) => {
            let stored = keys(context)?.open(secret.id, secret.meta.endpoint, sealed);
            // Compare digests, so that the time taken reveals no common prefix.
            Ok(Sha256::digest(stored.map_err(key_error)?.as_bytes()) == Sha256::digest(data))
        }
    }
}

fn keys(context: &Context) -> Result<KeyRing, OperationError> {
    context.operations.scheduler.key_file().read().map_err(key_error)
}

/// A conflict rather than a server error, because a retry cannot help.
fn key_error(error: KeyError) -> OperationError {
    OperationError::conflict(error.to_string())
}

fn command(command: SecretCommand) -> CommandBody {
    CommandBody::Secret(Box::new(command))
}
