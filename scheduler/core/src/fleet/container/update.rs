//! Client commands that change an existing container VM: pause, rename, signal, inspect and update.

use super::docker_events::SIGKILL;
use crate::fleet::admit::invalid;
use crate::fleet::names::check_name;
use crate::fleet::{ApplyContext, Fleet, hash};
use berth_model::change::{Answer, Change};
use berth_model::command::ContainerUpdate;
use berth_model::placement::demand::guest_overhead;
use berth_model::rejection::NameKind;
use berth_model::{
    Bytes, ChangedPart, ContainerId, ContainerSpec, Demand, DockerAction, FeatureLevel,
    PlacementRefusal, Rejection, Resources, RestartPolicy, Subject, Usage, VmState,
};
use std::sync::Arc;

impl Fleet {
    /// Pauses or unpauses a VM that is running and not being stopped. A pause ends with the run.
    pub(in crate::fleet) fn pause_container(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        paused: bool,
    ) -> Answer {
        let vm = self.touchable(at, id)?;
        self.check_not_migrating(vm, "be paused or unpaused")?;
        match &vm.state {
            VmState::Running { stop: None, .. } => {}
            VmState::Removing { .. } => return Err(Rejection::BeingRemoved(id)),
            VmState::Running { .. }
            | VmState::Pending { .. }
            | VmState::Created
            | VmState::Waiting { .. }
            | VmState::Starting { .. }
            | VmState::Exited { .. } => return Err(Rejection::NotRunning(id)),
        }
        if vm.is_paused() == paused {
            return Ok(Change::Nothing);
        }
        self.change_container(at, id, |vm| vm.paused = paused.then_some(vm.epoch));
        Ok(Change::ContainerChanged { container: id })
    }

    pub(in crate::fleet) fn unpin_container(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
    ) -> Answer {
        let vm = self.touchable(at, id)?;
        if matches!(vm.state, VmState::Removing { .. }) {
            return Err(Rejection::BeingRemoved(id));
        }
        if vm.is_system_vm() {
            return Err(invalid("container VM", &vm.name, "berth places its system VMs itself"));
        }
        let (owner, mut spec) = (vm.endpoint(), ContainerSpec::clone(&vm.spec));
        if let (None, None) = (spec.demand.host.take(), spec.demand.datastore.take()) {
            return Ok(Change::Nothing);
        }
        self.replace_spec(at, id, spec);
        // Clear the recorded placement refusal, so that the planner tries to place the VM again.
        self.change_container(at, id, |vm| {
            if let VmState::Pending { refused } | VmState::Waiting { refused, .. } = &mut vm.state {
                *refused = None;
            }
        });
        self.emit_change(at, owner, Subject::ContainerVm(id), ChangedPart::Unpinned);
        Ok(Change::ContainerChanged { container: id })
    }

    pub(in crate::fleet) fn rename_container(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        name: String,
    ) -> Answer {
        let vm = self.touchable(at, id)?;
        if matches!(vm.state, VmState::Removing { .. }) {
            return Err(Rejection::BeingRemoved(id));
        }
        check_name(NameKind::Container, &name)?;
        let (endpoint, before) = (vm.endpoint(), vm.name.clone());
        match self.names.containers.get(&(endpoint, name.clone())) {
            Some(holder) if *holder == id => return Ok(Change::Nothing),
            Some(holder) => {
                let holder = Some(*holder);
                return Err(Rejection::NameTaken { kind: NameKind::Container, name, holder });
            }
            None => {}
        }
        self.hash.take(hash::container_creation(self.touchable(at, id)?));
        self.names.containers.remove(&(endpoint, before));
        self.names.containers.insert((endpoint, name.clone()), id);
        self.change_container(at, id, |vm| vm.name = name);
        self.hash.add(hash::container_creation(self.touchable(at, id)?));
        Ok(Change::ContainerChanged { container: id })
    }
}

impl Fleet {
    /// Records a signal. The container's stop signal counts as a manual stop, which no restart
    /// policy undoes. A paused container receives a signal when it resumes.
    pub(in crate::fleet) fn signal_container(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        signal: u8,
    ) -> Answer {
        let vm = self.touchable(at, id)?;
        if !matches!(vm.state, VmState::Running { .. }) {
            return Err(Rejection::NotRunning(id));
        }
        let stops = signal == vm.spec.stop_signal;
        let held = vm.restarts.held || stops && vm.spec.restart != RestartPolicy::No;
        let resumes = vm.is_paused()
            && (stops || signal == SIGKILL)
            && self.feature_level >= FeatureLevel::SIGNALS_RESUME;
        let vm = vm.clone();
        self.emit_container_event(at, &vm, DockerAction::Signalled { signal });
        if resumes || held != vm.restarts.held {
            self.change_container(at, id, |vm| {
                vm.restarts.held = held;
                vm.paused = vm.paused.filter(|_| !resumes);
            });
        }
        Ok(Change::ContainerChanged { container: id })
    }

    pub(in crate::fleet) fn inspect_container(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
    ) -> Answer {
        let vm = self.touchable(at, id)?;
        match &vm.state {
            VmState::Created | VmState::Exited { .. } => {}
            VmState::Removing { .. } => return Err(Rejection::BeingRemoved(id)),
            VmState::Pending { .. } => return Err(Rejection::NotPlaced(id)),
            VmState::Waiting { .. } | VmState::Starting { .. } | VmState::Running { .. } => {
                return Err(Rejection::AlreadyRunning(id));
            }
        }
        self.check_not_migrating(vm, "have its files accessed")?;
        self.check_volumes(vm)?;
        let (before, spec) = (vm.visited, Arc::clone(&vm.spec));
        let opened = self.open_volumes(at, &spec);
        if before && !opened {
            return Ok(Change::Nothing);
        }
        self.change_container(at, id, |vm| vm.visited = true);
        Ok(Change::ContainerChanged { container: id })
    }

    /// Updates a container's settings. A running VM keeps its size, so the new limits must fit into
    /// it. A stopped VM accepts any limits that are valid for a new VM. `docker_request: None`
    /// keeps the stored request.
    pub(in crate::fleet) fn update_container(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        update: &ContainerUpdate,
        docker_request: Option<String>,
    ) -> Answer {
        let vm = self.touchable(at, id)?;
        if matches!(vm.state, VmState::Removing { .. }) {
            return Err(Rejection::BeingRemoved(id));
        }
        self.check_not_migrating(vm, "be updated")?;
        let mut spec = updated(&vm.spec, update);
        spec.docker_request = docker_request.unwrap_or(spec.docker_request);
        if spec == *vm.spec {
            return Ok(Change::Nothing);
        }
        // Validate the demand without its disks. The stored demand lists volumes as disks of size
        // zero, which `check_demand` rejects.
        self.check_demand(&Demand { disks: Vec::new(), ..spec.demand.clone() })?;
        let mut state = vm.state.clone();
        match &mut state {
            VmState::Starting { host, charge, .. } | VmState::Running { host, charge, .. } => {
                let host = self.host(*host).ok_or(Rejection::NoSuchHost)?;
                let overhead = host.facts.vm_overhead;
                let vm_memory = Bytes(charge.memory.0.saturating_sub(overhead.0));
                check_fits_running_vm(vm_memory, &vm.spec.demand, &spec.demand)?;
                if spec.demand.shares != vm.spec.demand.shares {
                    self.check_level(FeatureLevel::LIVE_SHARES)?;
                    if !host.facts.supply.shares {
                        let refusal = PlacementRefusal::NoShares;
                        return Err(Rejection::HostRefuses { host: host.id, refusal });
                    }
                }
                // Only the CPU charge changes. A running VM keeps its memory size, whatever the
                // container's new memory limit is.
                let needed = Resources { cpu: spec.demand.cpu, memory: charge.memory };
                let more = needed.cpu.saturating_sub(charge.cpu);
                let free = self.free_on_host(host).cpu;
                if more > free {
                    let refusal = PlacementRefusal::CpuShort { needed: more, free };
                    return Err(Rejection::HostRefuses { host: host.id, refusal });
                }
                self.check_quota(vm.endpoint(), Usage { cpu: more, ..Usage::default() })?;
                *charge = needed;
            }
            VmState::Pending { .. }
            | VmState::Created
            | VmState::Waiting { .. }
            | VmState::Exited { .. }
            | VmState::Removing { .. } => {}
        }
        let cancels_restart = spec.restart == RestartPolicy::No;
        self.hash.take(hash::container_creation(self.touchable(at, id)?));
        self.change_container(at, id, |vm| {
            vm.spec = Arc::new(spec);
            vm.state = state;
            vm.restarts.due = vm.restarts.due.filter(|_| !cancels_restart);
        });
        self.hash.add(hash::container_creation(self.touchable(at, id)?));
        Ok(Change::ContainerChanged { container: id })
    }
}

fn updated(spec: &ContainerSpec, update: &ContainerUpdate) -> ContainerSpec {
    let mut spec = spec.clone();
    let mut confinement = spec.confinement().clone();
    let demand = &mut spec.demand;
    demand.cpu = update.cpu.unwrap_or(demand.cpu);
    demand.memory = update.memory.unwrap_or(demand.memory);
    demand.memory_reservation = update.memory_reservation.unwrap_or(demand.memory_reservation);
    demand.shares.cpu = update.cpu_shares.or(demand.shares.cpu);
    if let Some(limit) = update.pids_limit {
        confinement.pids_limit = Some(limit).filter(|limit| *limit > 0);
    }
    if let Some(cpus) = &update.cpus {
        confinement.cpus.clone_from(cpus);
    }
    spec.confinement = confinement.boxed();
    spec.restart = update.restart.unwrap_or(spec.restart);
    spec
}

/// Checks that a running VM of size `vm_memory`, started for the demand `current`, can satisfy
/// `requested`.
fn check_fits_running_vm(
    vm_memory: Bytes,
    current: &Demand,
    requested: &Demand,
) -> Result<(), Rejection> {
    let refuse = |what: &str, value: String, rule: String| {
        Err(Rejection::Invalid { what: format!("{what} of a running container VM"), value, rule })
    };
    if requested.memory_class() > vm_memory {
        let most = vm_memory.saturating_sub(guest_overhead(vm_memory));
        let rule = format!(
            "must be at most {most}, because the VM has {vm_memory} and the guest kernel needs the \
             rest; stop it first"
        );
        return refuse("memory", requested.memory.to_string(), rule);
    }
    if requested.vcpus() != current.vcpus() {
        let rule = format!(
            "must be more than {} and at most {} CPUs; stop it first",
            current.vcpus() - 1,
            current.vcpus()
        );
        return refuse("cpu", requested.cpu.to_string(), rule);
    }
    if requested.memory_reservation != current.memory_reservation {
        let rule = "cannot be changed while it runs; stop it first".to_owned();
        return refuse("memory reservation", requested.memory_reservation.to_string(), rule);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::fleet::testing::*;
    use berth_model::command::{CommandBody, ContainerUpdate};
    use berth_model::{
        Bytes, Change, Demand, Epoch, FeatureLevel, MilliCpus, PlacementRefusal, Rejection,
    };

    fn pause(n: u8, paused: bool) -> CommandBody {
        CommandBody::PauseContainer { id: vm_id(n), paused }
    }

    fn rename(n: u8, name: &str) -> CommandBody {
        CommandBody::RenameContainer { id: vm_id(n), name: name.to_owned() }
    }

    #[test]
    fn paused_state_is_cleared_when_container_exits() {
        let mut cell = Cell::shared(1);
        let epoch = cell.run(1, 1);
        assert_eq!(epoch, Epoch(1));
        cell.apply(pause(1, true)).unwrap();
        assert!(cell.fleet.container(vm_id(1)).unwrap().is_paused());
        assert_eq!(cell.apply(pause(1, true)).unwrap(), Change::Nothing);
        cell.exited(1, 1, epoch, 0);
        assert!(!cell.fleet.container(vm_id(1)).unwrap().is_paused());
        assert_eq!(cell.apply(pause(1, true)), Err(Rejection::NotRunning(vm_id(1))));
    }

    #[test]
    fn terminating_signal_resumes_paused_container() {
        for level in [FeatureLevel::FIRST, FeatureLevel::SIGNALS_RESUME] {
            let mut cell = Cell::shared(1);
            cell.raise_level(level);
            cell.run(1, 1);
            for (signal, ends) in [(1, false), (15, true), (9, true)] {
                cell.apply(pause(1, true)).unwrap();
                cell.apply(CommandBody::SignalContainer { id: vm_id(1), signal }).unwrap();
                let resumes = ends && level >= FeatureLevel::SIGNALS_RESUME;
                let vm = cell.fleet.container(vm_id(1)).unwrap();
                assert_eq!(vm.is_paused(), !resumes, "signal {signal} at level {level}");
            }
        }
    }

    fn update(cell: &mut Cell, update: ContainerUpdate) -> Result<Change, Rejection> {
        cell.apply(CommandBody::UpdateContainer { id: vm_id(1), update: Box::new(update) })
    }

    #[test]
    fn updated_limits_must_fit_running_vm_and_host() {
        let mut cell = Cell::shared(1);
        let epoch = cell.run(1, 1);
        let cpu = |milli| ContainerUpdate { cpu: Some(MilliCpus(milli)), ..Default::default() };
        let memory = |mib| ContainerUpdate { memory: Some(Bytes::mib(mib)), ..Default::default() };
        update(&mut cell, cpu(400)).unwrap();
        let host = cell.fleet.host(host_id(1)).unwrap().clone();
        assert_eq!(cell.fleet.load_of_host(&host).charged.cpu, MilliCpus(400));
        // Lower the container's memory limit and raise it again. Both updates succeed, because the
        // running VM keeps its memory size.
        update(&mut cell, memory(20)).unwrap();
        update(&mut cell, memory(600)).unwrap();
        assert!(update(&mut cell, memory(2000)).unwrap_err().to_string().contains("stop it first"));
        assert!(update(&mut cell, cpu(1400)).unwrap_err().to_string().contains("stop it first"));
        // The highest valid memory limit is the VM's 1 GiB minus the guest kernel's overhead.
        let refused = update(&mut cell, memory(1000)).unwrap_err().to_string();
        assert!(refused.contains("at most 968 MiB, because the VM has 1 GiB"), "{refused}");
        update(&mut cell, memory(968)).unwrap();
        let reserved =
            ContainerUpdate { memory_reservation: Some(Bytes::mib(10)), ..Default::default() };
        let refused = update(&mut cell, reserved).unwrap_err().to_string();
        assert!(refused.starts_with("`10 MiB` is not a valid memory reservation"), "{refused}");
        for n in 2..=3 {
            cell.run(n, 1);
        }
        // Other VMs take the CPU that lowering VM 1's limit freed, so raising the limit again is
        // refused.
        cell.create(5, 100, Demand { cpu: MilliCpus(1600), memory: Bytes::mib(16), ..demand() });
        cell.start(5, 1);
        assert!(matches!(update(&mut cell, cpu(500)), Err(Rejection::HostRefuses { .. })));
        cell.exited(1, 1, epoch, 0);
        update(&mut cell, memory(2000)).unwrap();
        assert_eq!(update(&mut cell, memory(2000)), Ok(Change::Nothing));
    }

    #[test]
    fn live_cpu_shares_update_requires_host_support() {
        let shares = ContainerUpdate { cpu_shares: Some(50), ..Default::default() };
        let mut cell = Cell::shared(1);
        cell.run(1, 1);
        let refused = update(&mut cell, shares.clone()).unwrap_err();
        assert!(matches!(refused, Rejection::LevelTooLow { .. }), "{refused}");
        cell.raise_level(FeatureLevel::LIVE_SHARES);
        let refused = update(&mut cell, shares.clone());
        let refusal = PlacementRefusal::NoShares;
        assert_eq!(refused, Err(Rejection::HostRefuses { host: host_id(1), refusal }));
        let mut with_shares = facts(1, "main", &[100]);
        with_shares.supply.shares = true;
        cell.host(1, with_shares);
        let since = cell.index;
        update(&mut cell, shares).unwrap();
        assert_eq!(cell.fleet.container(vm_id(1)).unwrap().spec.demand.shares.cpu, Some(50));
        assert_eq!(
            cell.fleet.hosts_changed_since(since).count(),
            1,
            "the VM's host gets a new assignment"
        );
    }

    #[test]
    fn docker_request_is_stored_even_if_limits_are_unchanged() {
        let mut cell = Cell::shared(1);
        cell.run(1, 1);
        let ask = || CommandBody::SetUpContainer {
            id: vm_id(1),
            update: Box::default(),
            docker_request: "{}".to_owned(),
        };
        assert!(matches!(cell.apply(ask()), Err(Rejection::LevelTooLow { .. })));
        cell.raise_level(FeatureLevel::UPDATES_SHOWN);
        cell.apply(ask()).unwrap();
        assert_eq!(cell.fleet.container(vm_id(1)).unwrap().spec.docker_request, "{}");
        assert_eq!(cell.apply(ask()), Ok(Change::Nothing));
    }

    #[test]
    fn rename_frees_the_old_name() {
        let mut cell = Cell::shared(1);
        cell.run(1, 1);
        cell.run(2, 1);
        let name = |cell: &Cell, n| cell.fleet.container(vm_id(n)).unwrap().name.clone();
        let (first, second) = (name(&cell, 1), name(&cell, 2));
        let refused = cell.apply(rename(1, &second)).unwrap_err();
        assert!(matches!(refused, Rejection::NameTaken { holder: Some(_), .. }), "{refused}");
        cell.apply(rename(1, "other")).unwrap();
        cell.apply(rename(2, &first)).unwrap();
        assert_eq!((name(&cell, 1), name(&cell, 2)), ("other".to_owned(), first));
        assert_eq!(cell.apply(rename(1, "other")).unwrap(), Change::Nothing);
        assert!(cell.apply(rename(1, "/")).is_err());
    }
}
