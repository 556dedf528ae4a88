//! Secrets and configs.
//!
//! Guarantees: the data of an object never changes, and stays for as long as a container may need it.
//!
//! Does not: encrypt or decrypt. Apply never sees a key.

use super::admit::invalid;
use super::cell::bootstrap::id_taken;
use super::names::{check_name, taken};
use super::{ApplyContext, Fleet, hash};
use berth_model::change::{Answer, Change};
use berth_model::rejection::NameKind;
use berth_model::secret::{
    Content, MOUNTED_BYTES_MAX, MOUNTS_MAX, SECRET_FILES_LABEL, Secret, SecretCommand, SecretKind,
    SecretMount,
};
use berth_model::service::TaskPhase;
use berth_model::view::bounds::LABELS_MAX;
use berth_model::volume::KNOWN;
use berth_model::{
    ContainerSpec, DockerAction, DockerEventBody, DockerEventSubject, EndpointId, FeatureLevel,
    Rejection, SecretId, VmState,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of secrets and configs per endpoint.
const COUNT_MAX: usize = 4096;
/// Maximum bytes of all secrets and configs of an endpoint. Every replica keeps them in memory.
const TOTAL_MAX: usize = 32 << 20;
/// Maximum bytes of one object's labels. With them, the largest config still fits in a command.
const LABEL_BYTES_MAX: usize = 16 << 10;

impl Fleet {
    /// Returns a secret or a config.
    pub fn secret(&self, id: SecretId) -> Option<&Secret> {
        self.secrets.get(&id).map(AsRef::as_ref)
    }

    /// Returns the secrets and configs of all endpoints, ordered by ID.
    pub fn secrets(&self) -> impl ExactSizeIterator<Item = &Secret> {
        self.secrets.values().map(AsRef::as_ref)
    }

    /// Returns the secrets and then the configs that an endpoint owns, ordered by name. Removed objects come first.
    pub fn secrets_of(&self, endpoint: EndpointId) -> impl Iterator<Item = &Secret> {
        let from = self.names.secrets.range((endpoint, SecretKind::Secret, String::new())..);
        let own = from.take_while(move |((owner, ..), _)| *owner == endpoint);
        own.filter_map(|(_, id)| self.secret(*id))
    }

    pub fn secret_named(
        &self,
        endpoint: EndpointId,
        kind: SecretKind,
        name: &str,
    ) -> Option<&Secret> {
        self.secret(*self.names.secrets.get(&(endpoint, kind, name.to_owned()))?)
            .filter(|it| !it.is_removed())
    }

    pub(super) fn apply_secret(&mut self, at: ApplyContext, command: SecretCommand) -> Answer {
        match command {
            SecretCommand::Create { id, name, labels, content } => {
                check_labels(&labels)?;
                let meta = at.meta(at.endpoint, labels);
                self.create_secret(Secret { id, name, content, updated_at: at.time, meta })?;
                self.emit_secret_event(at, id, DockerAction::Created);
            }
            SecretCommand::Label { id, version, labels } => {
                let mut secret = self.own_secret(at, id)?.clone();
                if version.is_some_and(|version| version != secret.meta.modified) {
                    return Err(Rejection::ConditionFailed { modified: secret.meta.modified });
                }
                check_labels(&labels)?;
                (secret.meta.labels, secret.meta.modified) = (labels, at.index);
                self.put_secret(Secret { updated_at: at.time, ..secret });
                self.emit_secret_event(at, id, DockerAction::Updated);
            }
            SecretCommand::Reseal { id, sealed } => {
                let secret = self.own_secret(at, id)?;
                if secret.kind() != SecretKind::Secret {
                    return Err(missing(id));
                }
                self.put_secret(Secret { content: Content::Secret(sealed), ..secret.clone() });
            }
            SecretCommand::Remove { id } => {
                let secret = self.own_secret(at, id)?;
                if let Some(by) = self.secret_user(secret) {
                    let what = format!("{} {}", secret.kind().name_kind(), secret.name);
                    return Err(Rejection::InUse { what, by });
                }
                let secret = secret.clone();
                self.emit_secret_event(at, id, DockerAction::Removed);
                if self.has_safeguards() && self.is_needed_by_rollout(&secret) {
                    self.put_secret(Secret { name: String::new(), ..secret });
                } else {
                    self.take_secret(id);
                }
            }
        }
        Ok(Change::SecretChanged)
    }

    fn emit_secret_event(&mut self, at: ApplyContext, id: SecretId, action: DockerAction) {
        let Some(secret) = self.secret(id).filter(|it| self.has_safeguards() && !it.is_removed())
        else {
            return;
        };
        let (name, is_config) = (secret.name.clone(), secret.kind() == SecretKind::Config);
        let subject = DockerEventSubject::Secret { id, name, is_config };
        self.emit_docker_event(at, secret.meta.endpoint, DockerEventBody { subject, deed: action });
    }

    fn create_secret(&mut self, secret: Secret) -> Result<(), Rejection> {
        let (owner, kind) = (secret.meta.endpoint, secret.kind());
        self.check_open_endpoint(owner)?;
        check_name(kind.name_kind(), &secret.name)?;
        if self.secret_named(owner, kind, &secret.name).is_some() {
            return Err(taken(kind.name_kind(), &secret.name));
        }
        if self.secrets.contains_key(&secret.id) {
            return Err(id_taken("secret id", &secret.id));
        }
        let all = || self.secrets_of(owner).chain([&secret]);
        let total = all().map(|secret| secret.content.stored_bytes()).sum();
        for (what, value, max) in [("number", all().count(), COUNT_MAX), ("size", total, TOTAL_MAX)]
        {
            if value > max {
                let what = format!("total {what} of an endpoint's secrets and configs");
                let rule = format!("must be at most {max}; remove unused secrets or configs");
                return Err(invalid(&what, &value.to_string(), &rule));
            }
        }
        self.put_secret(secret);
        Ok(())
    }

    /// Checks that a container VM or service of the endpoint `owner` may have this mount. A removed
    /// object passes, so that a failed rollout can still roll back.
    pub(super) fn check_secret_mount(
        &self,
        owner: EndpointId,
        mount: &SecretMount,
    ) -> Result<(), Rejection> {
        let secret = self.secret(mount.secret).filter(|secret| secret.meta.endpoint == owner);
        secret.map(drop).ok_or_else(|| missing(mount.secret))
    }

    /// Checks that one container VM of the endpoint `owner` may have all of these mounts.
    pub fn check_secret_mounts(
        &self,
        owner: EndpointId,
        mounts: &[SecretMount],
    ) -> Result<(), Rejection> {
        mounts.iter().try_for_each(|mount| self.check_secret_mount(owner, mount))?;
        let mounted = mounts.iter().filter_map(|mount| self.secret(mount.secret));
        let bytes = mounted.map(|secret| secret.content.stored_bytes()).sum();
        let what = "a container's secrets and configs";
        check_limits(what, (mounts.len(), MOUNTS_MAX), (bytes, MOUNTED_BYTES_MAX))
    }

    /// Checks the secrets and configs of a new container VM, and requires a host that delivers them.
    pub(super) fn add_secret_demand(
        &self,
        owner: EndpointId,
        spec: &mut ContainerSpec,
    ) -> Result<(), Rejection> {
        let mounts: Vec<SecretMount> = SecretMount::among(&spec.volumes).collect();
        if self.feature_level >= FeatureLevel::SERVICES && !mounts.is_empty() {
            self.check_secret_mounts(owner, &mounts)?;
            spec.demand.host_labels.insert(SECRET_FILES_LABEL.to_owned(), KNOWN.to_owned());
        }
        Ok(())
    }

    /// Names one object that keeps the secret or config from being removed.
    pub fn secret_user(&self, secret: &Secret) -> Option<String> {
        let mut uses = self.secret_uses(secret.meta.endpoint, !self.has_safeguards());
        uses.find(|(id, ..)| *id == secret.id).map(|(_, kind, name)| format!("{kind} {name}"))
    }

    /// An unfinished rollout replaces a failed task of the previous template with an equal one.
    fn is_needed_by_rollout(&self, secret: &Secret) -> bool {
        let owner = secret.meta.endpoint;
        let rolling = self
            .services_of(owner)
            .filter(|it| it.rollout.as_ref().is_some_and(|it| it.completed_at.is_none()));
        rolling
            .flat_map(|it| it.specs())
            .flat_map(|it| &it.template.secrets)
            .any(|it| it.secret == secret.id)
            || self.secret_uses(owner, true).any(|(id, ..)| id == secret.id)
    }

    /// Deletes the data of the endpoint's removed objects that no task needs any more.
    pub(super) fn collect_secrets(&mut self, owner: EndpointId) {
        let removed = self.secrets_of(owner).take_while(|it| it.is_removed());
        for id in
            Vec::from_iter(removed.filter(|it| !self.is_needed_by_rollout(it)).map(|it| it.id))
        {
            self.take_secret(id);
        }
    }

    pub(super) fn remove_unused_secrets(&mut self, at: ApplyContext) {
        let all: Vec<SecretId> = self.secrets_of(at.endpoint).map(|secret| secret.id).collect();
        if all.is_empty() {
            return;
        }
        let used: BTreeSet<SecretId> =
            self.secret_uses(at.endpoint, true).map(|(id, ..)| id).collect();
        for id in all.into_iter().filter(|id| !used.contains(id)) {
            self.emit_secret_event(at, id, DockerAction::Removed);
            self.take_secret(id);
        }
    }

    /// Returns each mount of an endpoint with the kind and name of its user. A task that has left its
    /// slot never starts again, so it does not count.
    fn secret_uses(
        &self,
        owner: EndpointId,
        with_tasks: bool,
    ) -> impl Iterator<Item = (SecretId, NameKind, &str)> {
        let of_services = self.services_of(owner).flat_map(|service| {
            let mounts = service.spec.template.secrets.iter();
            mounts.map(move |mount| (mount.secret, NameKind::Service, service.name()))
        });
        let may_start = self.owned_containers(owner).filter(move |vm| {
            !matches!(vm.state, VmState::Removing { .. })
                && vm.task().is_none_or(|task| with_tasks && task.phase == TaskPhase::Active)
        });
        of_services.chain(may_start.flat_map(|vm| {
            let mounts = SecretMount::among(&vm.spec.volumes);
            mounts.map(move |mount| (mount.secret, NameKind::Container, vm.name.as_str()))
        }))
    }

    fn own_secret(&self, at: ApplyContext, id: SecretId) -> Result<&Secret, Rejection> {
        self.secret(id).filter(|it| at.may_touch(it.meta.endpoint)).ok_or_else(|| missing(id))
    }

    fn put_secret(&mut self, secret: Secret) {
        self.take_secret(secret.id);
        self.hash.add(hash::auxiliary_entry(&secret));
        self.names.secrets.insert(name_key(&secret), secret.id);
        self.secrets.insert(secret.id, Arc::new(secret));
    }

    fn take_secret(&mut self, id: SecretId) {
        if let Some(secret) = self.secrets.remove(&id) {
            self.hash.take(hash::auxiliary_entry(&secret));
            self.names.secrets.remove(&name_key(&secret));
        }
    }
}

pub(super) fn name_key(secret: &Secret) -> (EndpointId, SecretKind, String) {
    // Removed objects sort before all valid names.
    if secret.is_removed() {
        return (secret.meta.endpoint, SecretKind::Secret, format!("/{}", secret.id));
    }
    (secret.meta.endpoint, secret.kind(), secret.name.clone())
}

fn check_labels(labels: &BTreeMap<String, String>) -> Result<(), Rejection> {
    let bytes = labels.iter().map(|(name, value)| name.len() + value.len()).sum();
    check_limits("the labels", (labels.len(), LABELS_MAX as usize), (bytes, LABEL_BYTES_MAX))
}

/// Checks a number and a total size, each given with its maximum.
fn check_limits(what: &str, number: (usize, usize), size: (usize, usize)) -> Result<(), Rejection> {
    for (measure, (value, max)) in [("number", number), ("size", size)] {
        if value > max {
            let (what, rule) =
                (format!("total {measure} of {what}"), format!("must be at most {max}"));
            return Err(invalid(&what, &value.to_string(), &rule));
        }
    }
    Ok(())
}

fn missing(id: SecretId) -> Rejection {
    Rejection::NoSuchSecret { kind: NameKind::Secret, name: id.to_string() }
}
