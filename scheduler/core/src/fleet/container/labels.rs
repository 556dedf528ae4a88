//! Changes the labels of an existing container VM, and so the rules that match it.
//!
//! Guarantees: a change adds no violation of a required rule, and touches no label that configures the VM.

use crate::fleet::admit::invalid;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::change::{Answer, Change};
use berth_model::view::bounds::LABELS_MAX;
use berth_model::{ChangedPart, ContainerId, ContainerVm, Rejection, Rule, Subject, VmState};
use std::collections::BTreeMap;
use std::sync::Arc;

const RESERVED_PREFIXES: [&str; 2] = ["berth.", "com.docker."];

type Changes = BTreeMap<String, Option<String>>;

impl Fleet {
    pub(in crate::fleet) fn label_container(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        changes: &Changes,
        in_spec: bool,
    ) -> Answer {
        let vm = self.touchable(at, id)?;
        let Some(after) = relabelled(vm, changes, in_spec)? else { return Ok(Change::Nothing) };
        self.check_not_migrating(vm, "be labelled")?;
        let owner = vm.endpoint();
        let rules = [vm, &after].map(|it| self.matched(owner, it.labels()).required).concat();
        let rules = Vec::from_iter(rules.into_iter().map(|it| (self.violators(&it.rule), it.rule)));
        self.atomically(|fleet| {
            fleet.put_relabelled(after);
            if let Some((_, rule)) =
                rules.iter().find(|(before, rule)| fleet.violators(rule) > *before)
            {
                let text = format!(
                    "the VM would violate the required rule `{}`; migrate or stop the VM first",
                    rule.name
                );
                let names = Vec::from_iter(changes.keys().map(String::as_str)).join(", ");
                return Err(invalid("change of labels", &names, &text));
            }
            fleet.change_container(at, id, |vm| {
                if let VmState::Pending { refused } | VmState::Waiting { refused, .. } =
                    &mut vm.state
                {
                    *refused = None;
                }
            });
            fleet.emit_change(at, owner, Subject::ContainerVm(id), ChangedPart::Labels);
            Ok(Change::ContainerChanged { container: id })
        })
    }

    fn violators(&self, rule: &Arc<Rule>) -> usize {
        self.broken(rule).iter().map(|it| it.who.len()).sum()
    }
}

/// Returns `None` if the labels already have these values.
fn relabelled(
    vm: &ContainerVm,
    changes: &Changes,
    in_spec: bool,
) -> Result<Option<ContainerVm>, Rejection> {
    let current = |name| vm.meta.labels.get(name).or(vm.spec.labels.get(name));
    let changes =
        Vec::from_iter(changes.iter().filter(|(name, value)| current(*name) != value.as_ref()));
    if changes.is_empty() {
        return Ok(None);
    }
    if matches!(vm.state, VmState::Removing { .. }) {
        return Err(Rejection::BeingRemoved(vm.id));
    }
    if vm.is_system_vm() || vm.task().is_some() {
        return Err(invalid(
            "container VM",
            &vm.name,
            "berth sets its labels; for a task, update the service",
        ));
    }
    if vm.reservation.is_some() {
        return Err(invalid("container VM", &vm.name, "it has a reservation; start it first"));
    }
    let mut after = vm.clone();
    after.meta.labels.clone_from(vm.labels());
    for (name, value) in changes {
        let is_of_docker = !in_spec && vm.spec.labels.contains_key(name);
        if is_of_docker || RESERVED_PREFIXES.iter().any(|it| name.starts_with(it)) {
            return Err(invalid(
                "label",
                name,
                "it is fixed when the container is created; create a new container",
            ));
        }
        let of_spec = in_spec.then(|| &mut Arc::make_mut(&mut after.spec).labels);
        for labels in of_spec.into_iter().chain([&mut after.meta.labels]) {
            labels.remove(name);
            labels.extend(value.clone().map(|value| (name.clone(), value)));
        }
    }
    let count = after.meta.labels.len();
    if count > vm.labels().len().max(LABELS_MAX as usize) {
        return Err(invalid(
            "number of labels",
            &count.to_string(),
            &format!("must be at most {LABELS_MAX}"),
        ));
    }
    Ok(Some(after))
}
