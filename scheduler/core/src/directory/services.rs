//! Computes the service directory of one host's switch.
//!
//! A host receives the services on the networks of its container VMs, and the services whose ports its
//! cluster serves. Incremental updates give the same result as the full directory.

use super::{SentDirectory, changes, pairs};
use crate::fleet::{Backends, Fleet};
use berth_model::ServiceId;
use berth_model::service::{Backend, Frontend, ServiceDirectoryUpdate};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The service directory that was last sent to a host's switch.
#[derive(Clone, Debug, Default)]
pub struct SentServices(Option<BTreeMap<ServiceId, SentService>>);

#[derive(Clone, Debug)]
pub(super) struct SentService {
    frontend: Arc<Frontend>,
    serves_ports: bool,
    alone: bool,
    pub backends: Backends,
}

impl SentService {
    fn frontend(&self) -> Frontend {
        let ports = if self.serves_ports { self.frontend.ports.clone() } else { Vec::new() };
        Frontend { addresses: self.frontend.addresses.clone(), ports, alone: self.alone }
    }

    fn has_frontend_of(&self, other: &SentService) -> bool {
        (self.serves_ports, self.alone) == (other.serves_ports, other.alone)
            && self.frontend == other.frontend
    }
}

/// Returns the changes to the services of a host since `sent`, and updates `sent`. `directory` must
/// have been computed from the same fleet.
pub fn services_for(
    fleet: &Fleet,
    directory: &SentDirectory,
    sent: &mut SentServices,
) -> Option<ServiceDirectoryUpdate> {
    let now = services_of(fleet, directory);
    let (whole, before, none) =
        (sent.0.is_none(), sent.0.take().unwrap_or_default(), Backends::new());
    let frontends = frontends(&before, &now).collect();
    let mut update = ServiceDirectoryUpdate { whole, frontends, backends: Vec::new() };
    for (id, old, new) in pairs(&before, &now) {
        let [old, new] = [old, new].map(|service| service.map_or(&none, |it| &it.backends));
        for (task, backend) in changes(old, new) {
            update.backends.push(((id, task), backend.map(|backend| Backend::clone(backend))));
        }
    }
    sent.0 = Some(now);
    (update != ServiceDirectoryUpdate::default()).then_some(update)
}

pub(super) fn services_of(
    fleet: &Fleet,
    directory: &SentDirectory,
) -> BTreeMap<ServiceId, SentService> {
    let (index, cluster) = (fleet.service_index(), directory.cluster);
    let served = index.ingress.iter().filter(|(_, by)| cluster.is_some_and(|id| by.contains(id)));
    let served: BTreeSet<ServiceId> = served.map(|(id, _)| *id).collect();
    let attached = directory.networks.keys().flat_map(|network| index.on_network(*network));
    let entry = |id: ServiceId| {
        let service = SentService {
            frontend: Arc::clone(index.frontends.get(&id)?),
            serves_ports: served.contains(&id),
            alone: directory.alone,
            backends: index.backends.get(&id).cloned().unwrap_or_default(),
        };
        Some((id, service))
    };
    attached.chain(served.iter().copied()).filter_map(entry).collect()
}

pub(super) fn frontends<'a>(
    before: &'a BTreeMap<ServiceId, SentService>,
    now: &'a BTreeMap<ServiceId, SentService>,
) -> impl Iterator<Item = (ServiceId, Option<Frontend>)> {
    pairs(before, now)
        .filter(|(_, old, new)| !old.zip(*new).is_some_and(|(old, new)| old.has_frontend_of(new)))
        .map(|(id, _, new)| (id, new.map(SentService::frontend)))
}
