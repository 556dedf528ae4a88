//! The one definition of a volume that is in use. Prunes, the `dangling` filter and all removals ask it.
//!
//! Apply checks the containers again, so that no record of one names a volume that is gone.

use crate::task_template::{TaskTemplate, sample_task};
use berth_docker_notation::volume::bind;
use berth_model::service::{Service, ServiceSpec, Slots};
use berth_model::volume::Mount;
use berth_model::{ContainerId, ContainerVm, EndpointId, Rejection, VmState, Volume};
use berth_scheduler::Fleet;
use std::fmt;

/// A slot number that stands for any slot in a volume's name.
const ANY_SLOT: u32 = u32::MAX;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Owner<'a> {
    Containers(Vec<ContainerId>),
    Service(&'a str),
    PreviousSpec(&'a str),
    Job(&'static str),
    /// The volume holds data for something that does not exist at the moment: a pod, a bind mount, a
    /// slot above a service's replica count, or a container that a restored cell does not know. Only a
    /// removal by name deletes it.
    Absent,
}

/// The owners of one endpoint's volumes.
pub struct VolumeOwners<'a> {
    fleet: &'a Fleet,
    /// The volume names in the specs of services, for [`ANY_SLOT`].
    named: Vec<(&'a Service, &'a ServiceSpec, String)>,
    /// Whether a spec cannot be read, and so may name any volume.
    has_unreadable: bool,
}

impl<'a> VolumeOwners<'a> {
    pub fn of(fleet: &'a Fleet, endpoint: EndpointId) -> VolumeOwners<'a> {
        let (mut named, mut has_unreadable) = (Vec::new(), false);
        for service in fleet.services_of(endpoint) {
            for spec in service.specs() {
                let names = sample_task(service.id, &spec.name, ANY_SLOT, 0);
                let mounts = TaskTemplate::decode(&spec.template).and_then(|it| it.mounts(names));
                has_unreadable |= mounts.is_err();
                let mounts = mounts.into_iter().flat_map(|it| it.volumes.into_values());
                named.extend(mounts.filter_map(|it| Some((service, &**spec, it.volume.name?))));
            }
        }
        VolumeOwners { fleet, named, has_unreadable }
    }

    pub fn is_used(&self, volume: &Volume) -> bool {
        self.owner(volume).is_some()
    }

    /// Fails if a service would start on a new, empty volume once the cell has forgotten this one. A volume
    /// whose datastore is unreachable may go, because that is how it is replaced.
    pub fn check_forgettable(&self, volume: &Volume) -> Result<(), Rejection> {
        let is_reachable = volume
            .datastore()
            .is_some_and(|id| crate::controllers::host_on(self.fleet, id).is_some());
        let Some(Owner::Service(name) | Owner::PreviousSpec(name)) =
            self.blocker(volume).filter(|_| is_reachable)
        else {
            return Ok(());
        };
        Err(Rejection::InUse {
            what: format!("volume {}", volume.name),
            by: format!("service {name}"),
        })
    }

    /// Returns the owner that prevents the removal of a volume by name.
    pub(crate) fn blocker(&self, volume: &Volume) -> Option<Owner<'a>> {
        self.owner(volume).filter(|owner| *owner != Owner::Absent)
    }

    fn owner(&self, volume: &Volume) -> Option<Owner<'a>> {
        let containers = self.containers(volume);
        if !containers.is_empty() {
            return Some(Owner::Containers(containers));
        }
        let mut has_absent = self.has_unreadable
            || volume.holds_pushed_files()
            || volume.is_of_pod()
            || self.fleet.may_have_unknown_user(volume);
        for (service, spec, name) in &self.named {
            match slot_of(name, &volume.name) {
                None => {}
                Some(slot @ 1..)
                    if !(Slots { count: spec.replicas, ..self.fleet.slots(service) })
                        .contains(slot) =>
                {
                    has_absent = true
                }
                Some(_) if std::ptr::eq(*spec, &*service.spec) => {
                    return Some(Owner::Service(service.name()));
                }
                Some(_) => return Some(Owner::PreviousSpec(service.name())),
            }
        }
        let job = self.fleet.owning_job(volume).map(|work| Owner::Job(work.name()));
        job.or(has_absent.then_some(Owner::Absent))
    }

    fn containers(&self, volume: &Volume) -> Vec<ContainerId> {
        let (fleet, endpoint) = (self.fleet, volume.endpoint());
        let files = fleet.files_volume(endpoint).filter(|it| it.id == volume.id);
        let copiers = files.into_iter().flat_map(|_| fleet.containers_of(endpoint)).filter(|vm| {
            !matches!(vm.state, VmState::Removing { .. })
                && vm.spec.file_copies().any(|it| !it.is_time_zone())
        });
        let users = fleet.volume_users(volume.id).chain(alias_users(fleet, volume));
        let mut ids: Vec<ContainerId> = users.chain(copiers).map(|vm| vm.id).collect();
        ids.sort_unstable();
        ids.dedup();
        ids
    }
}

/// Returns the containers that mount `volume`, if it has the option `o=bind`.
pub fn alias_users<'a>(
    fleet: &'a Fleet,
    volume: &'a Volume,
) -> impl Iterator<Item = &'a ContainerVm> {
    let containers = bind::of(&volume.options).map(|_| fleet.containers_of(volume.endpoint()));
    let is_alias =
        |mount| matches!(mount, Mount::Volume(it) if it.alias.as_ref() == Some(&volume.name));
    let present =
        containers.into_iter().flatten().filter(|vm| !matches!(vm.state, VmState::Removing { .. }));
    present.filter(move |vm| vm.spec.mounts().any(is_alias))
}

/// Returns the slot for which `pattern` becomes `name`, or 0 if it does for all slots.
fn slot_of(pattern: &str, name: &str) -> Option<u32> {
    if pattern == name {
        return Some(0);
    }
    let any = ANY_SLOT.to_string();
    let rest = name.strip_prefix(pattern.split_once(&any)?.0)?;
    let mut slots = (1..any.len()).filter_map(|digits| rest.get(..digits)?.parse::<u32>().ok());
    slots.find(|slot| *slot > 0 && pattern.replace(&any, &slot.to_string()) == name)
}

/// Completes "volume is in use".
impl fmt::Display for Owner<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Owner::Containers(ids) => {
                write!(
                    f,
                    "- [{}]",
                    ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
                )
            }
            Owner::Service(name) => write!(f, "by service {name}; remove the service or its mount"),
            Owner::PreviousSpec(name) => write!(
                f,
                "by the previous spec of service {name}, for a rollback; update the service once more, \
                 for example with a label, or remove it"
            ),
            Owner::Job(work) => write!(f, "by a {work}; wait for it, or run `berth volume cancel`"),
            Owner::Absent => f.write_str("by a pod, a bind mount or a service"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_name_matches_only_the_slot_that_expands_to_it() {
        let check =
            |pattern: &str, name| slot_of(&pattern.replace('#', &ANY_SLOT.to_string()), name);
        assert_eq!(
            [check("db", "db"), check("db-#", "db-12"), check("#0-#", "30-3")],
            [Some(0), Some(12), Some(3)]
        );
        for name in ["db", "db-", "db-0", "db-01", "db-1x", "db-+1"] {
            assert_eq!(check("db-#", name), None, "{name}");
        }
    }
}
