//! Offline inspection: boots a stopped container VM with its disks but without its process, so that
//! the guest agent can serve `docker cp`, `diff` and `export`.
//!
//! ```text
//!  request ─► VM boots ─► guest operations ─► idle timeout ─► powered off
//!                                          └─ the container starts or is removed
//!                                               ─► powered off once the operations finish
//! ```
//!
//! A container VM never starts on this host during an inspection, and no inspection starts while it
//! runs. Across hosts, the disk's image lock enforces this. The other host writes a claim beside
//! the disk, and the inspection ends as it would for a local start. An unused VM stops after
//! [`IDLE_TIMEOUT`].
//!
//! Inspections are not reported to the cell.

use super::Agent;
use crate::assignment_diff::LocalVm;
use crate::mailbox::Posted;
use crate::vm::{self, InspectionMarker, VmHandle, VmPhase};
use crate::vm_settings::{EMPTY_BASE, VmSettings};
use crate::volumes;
use actix::{ActorFutureExt as _, AsyncContext as _, Context, Handler, Message, WrapFuture as _};
use berth_model::container::StopOrder;
use berth_model::endpoint::EndpointDefaults;
use berth_model::placement::demand::memory_class;
use berth_model::{Bytes, ContainerId, ContainerSpec, DatastoreId, Demand, Epoch, RunOrder};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// How long an idle inspection VM waits for the next guest operation.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum concurrent inspection VMs per host. No memory is reserved for them.
const INSPECTIONS_MAX: usize = 8;
/// The memory that guest operations may use in an inspection VM.
const MEMORY: Bytes = Bytes::mib(64);
const SIGKILL: u8 = 9;

/// Requests access to the files of a stopped container VM.
#[derive(Clone, Message)]
#[rtype(result = "Result<InspectionGuard, InspectionError>")]
pub struct InspectVm {
    pub container: ContainerId,
    pub datastore: DatastoreId,
    pub order: RunOrder,
}

/// Registers one user of an inspection VM, which is booted to access a stopped container's files.
/// The VM keeps running while any guard exists.
#[derive(Clone)]
pub struct InspectionGuard {
    pub machine: VmHandle,
    _user: Arc<InspectionState>,
}

/// The reason an inspection was refused.
pub enum InspectionError {
    /// This inspection VM must power off before the requested inspection can start.
    Closing(Box<VmHandle>),
    Refused(String),
}

impl From<String> for InspectionError {
    fn from(reason: String) -> Self {
        InspectionError::Refused(reason)
    }
}

/// The shared count of an inspection's users.
struct InspectionState(Arc<watch::Sender<Option<usize>>>);

impl Drop for InspectionState {
    fn drop(&mut self) {
        self.0.send_modify(|users| {
            if let Some(count) = users {
                *count -= 1;
            }
        });
    }
}

/// An inspection VM that serves guest operations.
#[derive(Clone)]
pub(super) struct InspectionVm {
    machine: VmHandle,
    /// Number of users, or `None` once the inspection accepts no new users.
    users: Arc<watch::Sender<Option<usize>>>,
}

impl InspectionVm {
    fn new(machine: VmHandle) -> InspectionVm {
        InspectionVm { machine, users: Arc::new(watch::Sender::new(Some(0))) }
    }

    fn enter(&self) -> Option<InspectionGuard> {
        let entered = self.users.send_if_modified(|users| match users {
            Some(count) => {
                *count += 1;
                true
            }
            None => false,
        });
        entered.then(|| {
            let users = Arc::new(InspectionState(self.users.clone()));
            InspectionGuard { machine: self.machine.clone(), _user: users }
        })
    }

    fn closing(&self) -> InspectionError {
        InspectionError::Closing(Box::new(self.machine.clone()))
    }

    /// Closes the inspection VM to new users if it has no current users. Returns whether it is
    /// closed.
    fn close_if_unused(&self) -> bool {
        self.users.send_if_modified(|users| {
            let empty = *users == Some(0);
            if empty {
                *users = None;
            }
            empty
        });
        self.users.borrow().is_none()
    }

    fn has_ended(&self) -> bool {
        *self.machine.phase().borrow() == VmPhase::Ended
    }

    /// Waits for the current users to finish and for the VM to power off.
    pub async fn close(self) {
        let mut users = self.users.subscribe();
        while !self.close_if_unused() {
            // The wait cannot fail, because `self` owns the watch channel's sender.
            let _ = users.wait_for(|users| !matches!(users, Some(1..))).await;
        }
        self.end().await;
    }

    async fn end(self) {
        self.machine.stop(StopOrder { signal: SIGKILL, grace_seconds: Some(0) });
        // An error means that the VM's actor has already stopped.
        let _ = self.machine.phase().wait_for(|phase| *phase == VmPhase::Ended).await;
    }

    /// Waits until the inspection has been unused for [`IDLE_TIMEOUT`], and closes it to new users.
    async fn idle(&self) {
        let mut users = self.users.subscribe();
        loop {
            let _ = users.wait_for(|users| !matches!(users, Some(1..))).await;
            let user_arrived = users.wait_for(|users| matches!(users, Some(1..)));
            let timed_out = tokio::time::timeout(IDLE_TIMEOUT, user_arrived).await.is_err();
            if timed_out && self.close_if_unused() {
                return;
            }
        }
    }
}

impl Agent {
    /// Stops an inspection VM left by a previous node process. The requests that used the VM ended
    /// with that process.
    pub(super) fn end_orphaned_inspection(&self, settings: VmSettings) {
        let (facts, mut ignored_facts) = tokio::sync::mpsc::channel(16);
        let (hypervisor, networks) =
            (self.services.hypervisor.clone(), self.services.networks.clone());
        let metrics = self.services.vm_metrics.clone();
        let open = InspectionVm::new(vm::adopt(settings, hypervisor, networks, facts, metrics));
        actix_rt::spawn(async move {
            let drain_facts = async { while ignored_facts.recv().await.is_some() {} };
            tokio::select! {
                () = open.end() => {}
                () = drain_facts => {}
            }
        });
    }

    fn inspect(
        &mut self,
        request: InspectVm,
        context: &mut Context<Self>,
    ) -> Result<InspectionGuard, InspectionError> {
        let InspectVm { container, datastore, order } = request;
        if let Some(open) = self.inspections.get(&container).filter(|open| !open.has_ended()) {
            return open.enter().ok_or_else(|| open.closing());
        }
        // Refuse to inspect a container that is running or being removed. That includes a run that
        // is still waiting for the previous inspection to end before it starts.
        if matches!(self.local.get(&container), Some(LocalVm::Run { .. } | LocalVm::Discarding)) {
            return Err("the container is running or being removed; try again".to_owned().into());
        }
        let open = || self.inspections.values().filter(|open| !open.has_ended());
        // If the limit on inspection VMs is reached, have the caller wait for the VM with the
        // fewest users, which is expected to end first.
        let next = open().min_by_key(|open| *open.users.borrow());
        if let Some(next) = next.filter(|_| open().count() >= INSPECTIONS_MAX) {
            return Err(next.closing());
        }
        let reached = self.services.datastores.borrow().clone();
        let reach = |id| {
            let found = reached.get(&id);
            found.ok_or_else(|| format!("this host cannot reach datastore {id}"))
        };
        let (own, image) = (reach(datastore)?, reach(order.image_datastore)?);
        let run_directory = self.services.run_directory.join(format!("{container}/0"));
        let settings = VmSettings {
            container,
            epoch: Epoch(0),
            directory: run_directory.join("visit"),
            visits: Some(own.container(container)),
            base: match order.spec.is_file_server() {
                true => run_directory.join(EMPTY_BASE),
                false => image.base(order.spec.image),
            },
            run_directory,
            volumes: volumes::disks(&reached, &order.spec)?,
            order: inspection_order(order),
        };
        let (facts, mut ignored_facts) = tokio::sync::mpsc::channel(16);
        let (hypervisor, networks) =
            (self.services.hypervisor.clone(), self.services.networks.clone());
        let metrics = self.services.vm_metrics.clone();
        let machine = vm::start(settings, hypervisor, networks, facts, metrics);
        let open = InspectionVm::new(machine);
        let guard = open.enter().ok_or_else(|| open.closing())?;
        let opened = open.users.clone();
        self.inspections.insert(container, open.clone());
        let container_directory = own.container(container);
        let supervise = async move {
            let drain_facts = async { while ignored_facts.recv().await.is_some() {} };
            let mut phase = open.machine.phase();
            let wanted = Notify::new();
            let close = async {
                tokio::select! {
                    () = open.idle() => open.clone().end().await,
                    // Another host wants to run the container.
                    () = wanted.notified() => open.clone().close().await,
                    // The VM exited by itself or was stopped.
                    _ = phase.wait_for(|phase| *phase == VmPhase::Ended) => {}
                }
            };
            tokio::select! {
                () = close => {}
                () = drain_facts => {}
                () = refresh_presence(&container_directory, &wanted) => {}
            }
        };
        context.spawn(supervise.into_actor(self).map(move |(), actor, _| {
            // Remove the container's entry from `inspections` only if a newer inspection has not
            // replaced it.
            let known = actor.inspections.get(&container);
            if known.is_some_and(|known| Arc::ptr_eq(&known.users, &opened)) {
                actor.inspections.remove(&container);
            }
        }));
        Ok(guard)
    }
}

/// Refreshes the marker that shows other hosts that an inspection is in progress. Notifies `wanted`
/// when another host needs to run the container.
async fn refresh_presence(container_directory: &Path, wanted: &Notify) {
    let directory = container_directory.to_owned();
    let mut presence =
        tokio::task::spawn_blocking(move || InspectionMarker::begin(&directory)).await;
    while let Ok(mut present) = presence {
        let refreshed = tokio::task::spawn_blocking(move || (present.refresh(), present)).await;
        presence = refreshed.map(|(is_wanted, present)| {
            if is_wanted {
                wanted.notify_one();
            }
            present
        });
        tokio::time::sleep(vm::REFRESH_INTERVAL).await;
    }
    // Reached only if a blocking task panicked. Never return, because the inspection VM still stops
    // by itself after its idle timeout.
    std::future::pending().await
}

/// Returns the run order for an inspection VM. It has the container's disks but the default size,
/// so that a spare can be used instead of a cold boot. It keeps the container's network settings,
/// so it has no more network access than the running container.
fn inspection_order(order: RunOrder) -> RunOrder {
    let defaults = EndpointDefaults::default();
    let spec = ContainerSpec {
        demand: Demand {
            cpu: defaults.cpu,
            memory: MEMORY,
            machine_memory: Some(memory_class(defaults.memory)),
            disk: order.spec.demand.disk,
            ..Demand::default()
        },
        tty: false,
        open_stdin: false,
        confinement: None,
        health: None,
        log: berth_model::LogDriver::None,
        ..ContainerSpec::clone(&order.spec)
    };
    RunOrder { spec: Arc::new(spec), numa: Vec::new(), ..order }
}

impl Handler<Posted<InspectVm>> for Agent {
    type Result = Result<InspectionGuard, InspectionError>;

    fn handle(&mut self, posted: Posted<InspectVm>, context: &mut Self::Context) -> Self::Result {
        self.inspect(posted.take(), context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_host::{Machine, Stage, container};
    use berth_model::container::NetworkMode;
    use berth_model::{Fact, MilliCpus};
    use berth_node_hypervisor::qemu::clones::{NetworkBackend, TemplateKind};

    async fn visit(node: &Stage) -> Result<InspectionGuard, InspectionError> {
        let order = node.order("sleep 1000");
        let request =
            InspectVm { container: container(1), datastore: order.image_datastore, order };
        node.visits().ask(request).await.unwrap()
    }

    /// Opens an inspection and waits until its VM is running.
    async fn enter(node: &Stage) -> InspectionGuard {
        let Ok(guard) = visit(node).await else { panic!("the inspection was refused") };
        let is_up = |phase: &VmPhase| matches!(phase, VmPhase::Running { .. });
        drop(guard.machine.phase().wait_for(is_up).await.unwrap());
        guard
    }

    #[actix_rt::test]
    async fn start_waits_for_inspection_users_and_blocks_new_inspections() {
        let machine = Machine::new();
        let mut node = machine.node().await;
        let guard = enter(&node).await;
        let run = node.run("sleep 1000");
        node.assign(true, &[(container(1), 1, run)]).await;
        assert!(node.no_fact());
        drop(guard);
        assert!(matches!(node.fact().await, Fact::VmStarted { epoch: Epoch(1), .. }));
        assert!(matches!(visit(&node).await, Err(InspectionError::Refused(_))));
    }

    /// One host inspects the container's files while another host is ordered to start the
    /// container.
    #[actix_rt::test]
    async fn start_on_another_host_ends_inspection_after_last_user() {
        let (here, there) = Machine::two();
        let (inspecting, mut node) = (here.node().await, there.node().await);
        let guard = enter(&inspecting).await;
        let run = node.run("sleep 1000");
        node.assign(true, &[(container(1), 1, run)]).await;
        let wanted = here.datastore.container(container(1)).join("wanted");
        let asked = async {
            while !wanted.exists() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(berth_node_base::testing::DEADLINE, asked).await.unwrap();
        assert!(node.no_fact());
        drop(guard);
        assert!(matches!(node.fact().await, Fact::VmStarted { epoch: Epoch(1), .. }));
        assert!(!wanted.exists());
    }

    #[actix_rt::test]
    async fn inspection_uses_default_vm_size_and_keeps_network() {
        let machine = Machine::new();
        let order = machine.node().await.order("true");
        let network = order.spec.network.clone();
        let spec = inspection_order(order).spec;
        assert_eq!(spec.demand.memory_class(), memory_class(EndpointDefaults::default().memory));
        assert_eq!(spec.limits().memory, Some(MEMORY));
        assert_eq!(spec.network, network);
    }

    /// The node keeps spares of the default VM template, so an inspection VM that uses this
    /// template can start from a spare.
    #[actix_rt::test]
    async fn inspection_uses_default_template_kind_for_any_container() {
        let machine = Machine::new();
        let node = machine.node().await;
        let mut order = node.order("true");
        let spec = Arc::make_mut(&mut order.spec);
        (spec.demand.cpu, spec.demand.memory) = (MilliCpus(4000), Bytes::gib(8));
        spec.network = NetworkMode::Egress;
        order.numa = vec![0, 1];
        let cpu_model = order.cpu_model.clone();
        let visit = InspectVm { container: container(1), datastore: order.image_datastore, order };
        let Ok(guard) = node.visits().ask(visit).await.unwrap() else {
            panic!("the inspection was refused")
        };
        let memory = memory_class(EndpointDefaults::default().memory);
        let usual = TemplateKind { vcpus: 1, memory, cpu_model, network: NetworkBackend::User };
        assert_eq!(TemplateKind::of(&guard.machine.settings().plan()), Ok(usual));
    }

    #[actix_rt::test]
    async fn orphaned_inspection_vm_is_not_reported_as_run() {
        let machine = Machine::new();
        let node = machine.node().await;
        let guard = enter(&node).await;
        drop((guard, node));
        let mut node = machine.node().await;
        node.call_roll().await;
        assert!(matches!(node.fact().await, Fact::RollAnswered));
    }
}
