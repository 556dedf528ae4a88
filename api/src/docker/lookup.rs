//! Resolves the names in requests. Containers and networks are found by id, name or id prefix, and
//! images by reference or id.

use super::call::View;
use super::error::DockerError;
use super::volumes::show;
use crate::translate::container::InspectContext;
use crate::translate::image::reference::{self, Reference};
use crate::translate::network::{self, Listed};
use berth_model::network::LinkTarget;
use berth_model::{ContainerVm, Host, Image, VmState};
use berth_scheduler_core::fleet::Prefixed;

impl View {
    /// Resolves a container as Docker Engine does: by full ID, then by name with or without a
    /// leading slash, then by ID prefix.
    pub fn container(&self, name: &str) -> Result<&ContainerVm, DockerError> {
        let vm = self.container_vm(name)?;
        if self.shows(vm) { Ok(vm) } else { Err(DockerError::no_such_container(name)) }
    }

    pub fn containers(&self) -> impl Iterator<Item = &ContainerVm> {
        self.fleet.containers_of(self.endpoint).filter(|vm| self.shows(vm))
    }

    /// Whether the container VM is visible to this request. Docker clients see neither file servers
    /// nor the builder.
    pub fn shows(&self, vm: &ContainerVm) -> bool {
        !vm.spec.is_file_server() && (self.shows_builder || !vm.is_builder())
    }

    fn container_vm(&self, name: &str) -> Result<&ContainerVm, DockerError> {
        if let Ok(id) = name.parse()
            && let Some(vm) = self.fleet.container(id)
            && vm.endpoint() == self.endpoint
            && !matches!(vm.state, VmState::Removing { .. })
        {
            return Ok(vm);
        }
        let bare = name.strip_prefix('/').unwrap_or(name);
        if let Some(vm) = self.fleet.container_named(self.endpoint, bare) {
            return Ok(vm);
        }
        match self.fleet.container_by_prefix(self.endpoint, bare) {
            Prefixed::One(vm) => Ok(vm),
            Prefixed::None => Err(DockerError::no_such_container(name)),
            Prefixed::Many => {
                Err(DockerError::bad(format!("multiple IDs found with provided prefix: {name}")))
            }
        }
    }

    pub fn image(&self, name: &str) -> Result<&Image, DockerError> {
        let reference = reference::parse(name)?;
        let missing =
            |display_name: &str| DockerError::not_found(format!("No such image: {display_name}"));
        let digits = match &reference {
            Reference::Tag(tag) => {
                if let Some(image) = self.fleet.image_by_reference(self.endpoint, tag) {
                    return Ok(image);
                }
                if !reference::is_id_prefix(name) {
                    return Err(missing(tag));
                }
                name
            }
            Reference::Id(digits) => digits,
            Reference::Digest(digest_reference) => {
                let found = self.fleet.image_by_reference(self.endpoint, digest_reference);
                return found.ok_or_else(|| missing(digest_reference));
            }
        };
        match self.fleet.image_by_prefix(self.endpoint, digits) {
            Prefixed::One(image) => Ok(image),
            Prefixed::None => Err(match reference {
                Reference::Tag(tag) => missing(&tag),
                Reference::Id(_) | Reference::Digest(_) => missing(name),
            }),
            Prefixed::Many => {
                Err(DockerError::bad(format!("multiple IDs found with provided prefix: {name}")))
            }
        }
    }

    pub fn networks(&self) -> Vec<Listed<'_>> {
        let stored = self.fleet.networks_of(self.endpoint);
        network::all(self.endpoint, stored, self.fleet.knows_networks())
    }

    pub fn network(&self, name_or_id: &str) -> Result<Listed<'_>, DockerError> {
        let all = self.networks();
        let named = all.iter().find(|network| network.id.to_string() == name_or_id);
        if let Some(found) = named.or_else(|| all.iter().find(|network| network.name == name_or_id))
        {
            return Ok(*found);
        }
        let starts =
            |it: &&Listed<'_>| !name_or_id.is_empty() && it.id.to_string().starts_with(name_or_id);
        match all.iter().filter(starts).collect::<Vec<_>>()[..] {
            [found] => Ok(*found),
            [] => Err(DockerError::no_such_network(name_or_id)),
            [..] => Err(DockerError::bad(format!(
                "network {name_or_id} is ambiguous: several ids start with it"
            ))),
        }
    }

    /// Collects the related objects that inspect and list show with a container VM.
    pub fn inspect_context<'a>(&'a self, vm: &ContainerVm) -> InspectContext<'a> {
        let host: Option<&Host> = vm
            .state
            .charged()
            .map(|(host, _)| host)
            .or(vm.last_host)
            .and_then(|id| self.fleet.host(id));
        let datastore = vm.datastore.and_then(|id| self.fleet.datastore(id));
        let volumes = vm.spec.all_volumes().filter_map(|id| self.fleet.volume(id));
        let nics =
            vm.spec.network.attachments().map_or(&[][..], |attached| attached.nics.as_slice());
        let linked = nics.iter().flat_map(|nic| &nic.links);
        let linked = linked.filter_map(|(_, linked)| match linked {
            LinkTarget::Container(id) => self.fleet.container(*id),
            LinkTarget::Named(_) => None,
        });
        InspectContext {
            host,
            cluster: self.fleet.cluster_of(vm).map(|cluster| cluster.name.as_str()),
            datastore: datastore.map(|datastore| datastore.name.as_str()),
            image: self.fleet.image(self.endpoint, vm.spec.image),
            volumes: volumes.map(|found| (found, show::mountpoint(&self.fleet, found))).collect(),
            networks: nics.iter().filter_map(|nic| self.fleet.network(nic.network)).collect(),
            linked: linked.map(|vm| (vm.id, vm.name.as_str())).collect(),
            hides_placement_labels: self
                .fleet
                .endpoint(self.endpoint)
                .is_some_and(|endpoint| !endpoint.shows_placement_labels()),
        }
    }
}
