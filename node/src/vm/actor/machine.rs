//! The actor's operations on its VM and the guest agent.

use super::VmActor;
use super::volumes::cut_power;
use crate::output::OutputBuffer;
use crate::vm::dhcp_leases::NicLeases;
use crate::vm::disk_claim::DiskClaim;
use crate::vm::guest_link::{self, GuestEvent};
use crate::vm::lifecycle::{
    GuestAgentEvent, HypervisorEvent, LifecycleEvent, LifecycleState, PowerOffCause, PreviousState,
};
use crate::vm::records::{self, off_thread};
use crate::vm::translation::{
    agent_status_event, find_previous_run, not_started, setup_failed, start_failure, vm_sample,
};
use crate::vm::{guest_spec, secrets};
use crate::{output, volumes};
use actix::prelude::*;
use berth_model::guest::{GuestStatus, HostToGuest};
use berth_model::secret::{Plaintext, SecretMount};
use berth_model::{Bytes, Limits, LogDriver, SecretId};
use berth_node_hypervisor::{LaunchError, RunningVm};
use rand::RngCore as _;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Capacity of the queue of guest events. The guest link stops reading while it is full.
const GUEST_EVENTS: usize = 32;
/// Delay between attempts to determine the state in which a previous node process left a run.
const ADOPT_RETRY: Duration = Duration::from_secs(1);
/// How long to wait for a disk that another host holds, for example while its run shuts down. The
/// timeout restarts whenever an inspection on that host refreshes its marker (see
/// [`crate::agent::InspectVm`]).
const DISK_TIMEOUT: Duration = Duration::from_secs(8);
const DISK_RETRY: Duration = Duration::from_millis(250);
/// Maximum length, in characters, of the error with which a guest reports a failed disk flush.
/// Limited because the text is stored in the Raft log.
const FLUSH_ERROR_MAX: usize = 300;

impl VmActor {
    pub(super) fn find_previous_state(&mut self, context: &mut Context<Self>) {
        if let Some(pending_migration) = self.pending_migration.take() {
            return self.resolve_pending_migration(pending_migration, context);
        }
        let (settings, hypervisor) = (self.settings.clone(), self.hypervisor.clone());
        let plan = self.plan.clone();
        let search = async move {
            loop {
                match find_previous_run(&settings, &plan, hypervisor.as_ref()).await {
                    Ok(found) => return found,
                    // The run's state could not be determined. Its VM may still be running, so the
                    // only safe action is to retry.
                    Err(error) => {
                        let container = settings.container;
                        tracing::error!(%container, %error,
                            "cannot determine the state of an existing run; will retry");
                        tokio::time::sleep(ADOPT_RETRY).await;
                    }
                }
            }
        };
        let search =
            search.into_actor(self).map(|(previous, machine, started_at), actor, context| {
                actor.started_at = started_at;
                if let Some(machine) = machine {
                    actor.metrics.record_start("adopted");
                    actor.vm_launched(machine, context);
                }
                // A run that took part in a migration has been launched, even if no trace of it
                // remains.
                let has_run =
                    actor.migrated.is_some() && matches!(previous, PreviousState::Nothing { .. });
                let previous =
                    if has_run { PreviousState::Nothing { launched: true } } else { previous };
                actor.event(LifecycleEvent::Left(previous), context);
            });
        context.spawn(search);
    }

    pub(super) fn prepare(&mut self, context: &mut Context<Self>) {
        let (settings, hypervisor) = (self.settings.clone(), self.hypervisor.clone());
        let plan = self.plan.clone();
        let max_log_bytes = self.log_bytes_max();
        self.timestamps.phase_started_at = Some(Instant::now());
        self.spawn_event(context, async move {
            let run_directory = settings.run_directory.clone();
            let saved = off_thread(move || {
                crate::vm_settings::save_settings(&settings)?;
                records::remove_migrated_base(&settings.directory)?;
                output::forget_runs(&settings.directory, settings.epoch, max_log_bytes)?;
                Ok(volumes::describe(&settings.volumes))
            });
            let saved = saved.await.map_err(LaunchError::io("make", &run_directory));
            let allowed = match &plan.spec.log {
                LogDriver::Syslog(to) => hypervisor.syslog().check(&to.server),
                LogDriver::Kept { .. } | LogDriver::None => Ok(()),
            };
            let prepared = match saved.flatten().and(allowed.map_err(LaunchError::from)) {
                Ok(()) => hypervisor.prepare(&plan).await,
                Err(error) => Err(error),
            };
            LifecycleEvent::Machine(match prepared {
                Ok(()) => HypervisorEvent::Prepared,
                Err(error) => HypervisorEvent::PrepareFailed(not_started(&error)),
            })
        });
    }

    pub(super) fn queue(&mut self, context: &mut Context<Self>) {
        self.record_start_phase("delta");
        let (hypervisor, plan) = (self.hypervisor.clone(), self.plan.clone());
        let wait =
            async move { (hypervisor.begin_start(&plan).await, hypervisor.boot_slot().await) };
        context.spawn(wait.into_actor(self).map(|(start, slot), actor, context| {
            // Store the start guard and the boot slot even if the run was stopped meanwhile.
            // `publish_state` then releases them at once.
            (actor.start, actor.slot) = (Some(start), Some(slot));
            actor.event(LifecycleEvent::Machine(HypervisorEvent::SlotTaken), context);
        }));
    }

    pub(super) fn launch(&mut self, context: &mut Context<Self>) {
        self.record_start_phase("queue");
        let (hypervisor, plan) = (self.hypervisor.clone(), self.plan.clone());
        // If another host has the disk open, a container start asks for it with a claim file, which
        // ends that host's offline inspection. An inspection VM must not end another inspection, so
        // it writes no claim.
        let home = self.settings.visits.is_none().then(|| self.settings.directory.clone());
        let settings = self.settings.clone();
        let launch = async move {
            let mut deadline = Instant::now() + DISK_TIMEOUT;
            let mut claim = None;
            loop {
                let _admission = crate::keeper::admit(&settings).await?;
                let buffered = OutputBuffer::create(plan.clone()).await;
                match hypervisor
                    .launch(&buffered.map_err(LaunchError::io("create", &plan.log))?)
                    .await
                {
                    Err(LaunchError::DiskInUse(_)) if Instant::now() < deadline => {}
                    launched => return launched,
                }
                if let Some(home) = &home {
                    let mut disk_claim = claim.take().unwrap_or_else(|| DiskClaim::new(home));
                    let outcome = off_thread(move || Ok((disk_claim.renew(), disk_claim))).await;
                    if let Ok((marker_refreshed, disk_claim)) = outcome {
                        claim = Some(disk_claim);
                        deadline =
                            if marker_refreshed { Instant::now() + DISK_TIMEOUT } else { deadline };
                    }
                }
                tokio::time::sleep(DISK_RETRY).await;
            }
        };
        let launch = launch.into_actor(self).map(|launched, actor, context| {
            let event = match launched {
                Ok(machine) => {
                    actor.record_start_phase("launch");
                    actor.vm_launched(machine, context);
                    HypervisorEvent::Launched
                }
                Err(error) => HypervisorEvent::LaunchFailed(not_started(&error)),
            };
            actor.event(LifecycleEvent::Machine(event), context);
        });
        context.spawn(launch);
    }

    pub(super) fn vm_launched(&mut self, machine: Arc<dyn RunningVm>, context: &mut Context<Self>) {
        self.metrics.machine_runs(true);
        self.machine.send_replace(Some(machine.clone()));
        self.apply_cpu_shares(context);
        self.drain_buffer(context);
        // Register the VM with the switch while it boots. The switch already knows an adopted VM.
        if !self.adopted {
            self.plug();
        }
        let exit = async move { machine.ended().await };
        let exit = exit.into_actor(self).map(|ended, actor, context| {
            if let Some(link) = actor.link.take() {
                link.abort();
            }
            actor.machine.send_replace(None);
            actor.record_stop_phase("power_off");
            actor.metrics.machine_runs(false);
            let last_words = ended.last_words;
            actor.event(LifecycleEvent::Machine(HypervisorEvent::Gone { last_words }), context);
        });
        context.spawn(exit);
    }

    /// Applies the requested CPU shares and follows changes. Updates run in sequence, so the latest
    /// request wins.
    fn apply_cpu_shares(&self, context: &mut Context<Self>) {
        let (hypervisor, plan) = (self.hypervisor.clone(), self.plan.clone());
        let mut orders_receiver = self.orders_receiver.clone();
        let apply_cpu_shares = async move {
            let mut applied_shares = None;
            loop {
                let shares = orders_receiver.borrow_and_update().shares;
                if let Some(shares) = shares.filter(|_| shares != applied_shares) {
                    hypervisor.weigh(&plan, shares).await;
                    applied_shares = Some(shares);
                }
                if orders_receiver.changed().await.is_err() {
                    return;
                }
            }
        };
        context.spawn(apply_cpu_shares.into_actor(self));
    }

    pub(super) fn connect(&mut self, context: &mut Context<Self>) {
        let machine = self.machine.borrow().clone();
        let (Some(machine), Some(queues)) = (machine, self.queues.take()) else { return };
        let (event_sender, events) = mpsc::channel(GUEST_EVENTS);
        let (silence, modules) = (self.hypervisor.deadlines().silence, self.hypervisor.modules());
        self.link =
            Some(tokio::spawn(guest_link::run(machine, queues, event_sender, silence, modules)));
        self.receive_guest_event(events, context);
    }

    /// Waits for the next guest event, handles it, and repeats.
    fn receive_guest_event(
        &mut self,
        mut events: mpsc::Receiver<GuestEvent>,
        context: &mut Context<Self>,
    ) {
        let next = async move { (events.recv().await, events) }.into_actor(self);
        context.spawn(next.map(|(event, events), actor, context| {
            if let Some(event) = event {
                actor.translate_guest_event(event, context);
                actor.receive_guest_event(events, context);
            }
        }));
    }

    fn translate_guest_event(&mut self, guest_event: GuestEvent, context: &mut Context<Self>) {
        let event = match guest_event {
            GuestEvent::Ready { kernel, agent, uptime, status: guest_status } => {
                let container = self.settings.container;
                tracing::info!(%container, %kernel, %agent, ?uptime, "guest agent is ready");
                if let GuestStatus::Exited(status) = &guest_status {
                    self.exited = Some(*status);
                }
                agent_status_event(guest_status)
            }
            GuestEvent::Started => GuestAgentEvent::ProcessStarted,
            GuestEvent::StartFailed(failure) => {
                GuestAgentEvent::StartFailed(start_failure(failure))
            }
            GuestEvent::SetupFailed { text } => GuestAgentEvent::StartFailed(setup_failed(&text)),
            GuestEvent::Exited(status) => {
                self.exited = Some(status);
                GuestAgentEvent::ProcessExited(records::exit_of(&status))
            }
            GuestEvent::FlushFailed { text } => {
                let reason: String = text.chars().take(FLUSH_ERROR_MAX).collect();
                self.flush_error = Some(berth_model::notation::escape_line(&reason));
                return;
            }
            GuestEvent::Frozen(frozen) => {
                self.frozen.send_replace(frozen);
                return;
            }
            GuestEvent::Health(report) => {
                self.report_health(*report, context);
                return;
            }
            GuestEvent::Silent => {
                self.metrics.agent_silent();
                GuestAgentEvent::Silent
            }
            GuestEvent::Broken(text) => GuestAgentEvent::Broken(text),
            GuestEvent::Sample(sample) => {
                let name = &self.settings.order.name;
                self.metrics.sampled(&self.container, name, &vm_sample(&sample));
                self.metrics.owned_by(&self.container, &self.settings.order.endpoint.to_string());
                return;
            }
        };
        let event = match (event, &self.flush_error) {
            (GuestAgentEvent::ProcessExited(exit), Some(reason)) => {
                GuestAgentEvent::ProcessExited(exit.not_flushed(reason))
            }
            (event, _) => event,
        };
        self.event(LifecycleEvent::Agent(event), context);
    }

    pub(super) fn set_up(&mut self, context: &mut Context<Self>) {
        self.record_start_phase("boot");
        let join = self.join();
        let mounts = guest_spec::mounts(&self.settings);
        let needed: BTreeSet<SecretId> = SecretMount::among(&mounts).map(|it| it.secret).collect();
        if self.settings.volumes.is_empty() && join.is_none() && needed.is_empty() {
            return self.send_setup(Vec::new(), context);
        }
        // Give up before the setup's own deadline, whose error would not name the cause.
        let timeout = self.deadlines.setup / 2;
        let received = secrets::receive(needed, self.orders_receiver.clone(), timeout);
        let claim = self.claim_volumes();
        let ready = async move {
            let leases = match join {
                Some(join) => join.await,
                None => NicLeases::default(),
            };
            claim.await.map_err(|error| error.to_string())?;
            Ok::<_, String>((leases, received.await?))
        };
        context.spawn(ready.into_actor(self).map(|ready, actor, context| match ready {
            Ok((leases, files)) => {
                actor.leases = leases;
                actor.send_setup(files, context);
            }
            Err(reason) => {
                let exit = setup_failed(&reason);
                actor.event(LifecycleEvent::Agent(GuestAgentEvent::StartFailed(exit)), context);
            }
        }));
    }

    fn send_setup(&mut self, files: Vec<(SecretId, Plaintext)>, context: &mut Context<Self>) {
        let mut bytes = vec![0; 64];
        rand::rng().fill_bytes(&mut bytes);
        (self.granted_credit, self.is_log_credit_known) = (self.current_credit(), true);
        let spec = guest_spec::guest_spec(&self.settings, Bytes(self.granted_credit));
        self.send_to_guest(guest_link::time(), context);
        self.send_to_guest(HostToGuest::Entropy { bytes }, context);
        self.send_nics(context);
        if !files.is_empty() {
            self.request(guest_link::GuestLinkRequest::Secrets(files), context);
        }
        self.send_to_guest(HostToGuest::Setup(Box::new(spec)), context);
    }

    pub(super) fn freeze(&mut self, frozen: bool, context: &mut Context<Self>) {
        self.request(guest_link::GuestLinkRequest::Freeze(frozen), context);
    }

    pub(super) fn limit(&mut self, limits: Limits, context: &mut Context<Self>) {
        self.request(guest_link::GuestLinkRequest::Limit(Box::new(limits)), context);
    }

    /// Thaws the container, because a frozen process does not handle signals. An earlier node
    /// process may have frozen it.
    pub(super) fn thaw(&mut self, context: &mut Context<Self>) {
        self.freeze(false, context);
    }

    /// Queues a message for the guest agent. Messages stay in order even if the link is slow.
    pub(super) fn send_to_guest(&mut self, message: HostToGuest, context: &mut Context<Self>) {
        self.request(guest_link::GuestLinkRequest::Send(message), context);
    }

    pub(super) fn request(
        &mut self,
        request: guest_link::GuestLinkRequest,
        context: &mut Context<Self>,
    ) {
        if let Err(mpsc::error::TrySendError::Full(request)) = self.requests.try_send(request) {
            let requests = self.requests.clone();
            // If the link has closed, drop the request. The lifecycle's timeouts still apply.
            let send = async move { drop(requests.send(request).await) };
            context.spawn(send.into_actor(self));
        }
    }

    pub(super) fn ask_executing(&mut self, context: &mut Context<Self>) {
        let Some(machine) = self.machine.borrow().clone() else { return };
        self.spawn_event(context, async move {
            let executing = machine.executing().await.unwrap_or(false);
            LifecycleEvent::Machine(HypervisorEvent::Executing(executing))
        });
    }

    pub(super) fn power_off(&mut self, context: &mut Context<Self>) {
        let Some(machine) = self.machine.borrow().clone() else { return };
        // A known exit status implies that the guest's disks are unmounted, because the guest agent
        // reports an exit only after unmounting them.
        let disks_unmounted =
            matches!(self.state, LifecycleState::Ending { cause: PowerOffCause::Known(_) });
        self.timestamps.stop_phase_started_at = Some(Instant::now());
        // Powering off returns no event here. The hypervisor's exit reaches the lifecycle as a
        // separate event.
        if !disks_unmounted {
            let off = async move { machine.power_off().await };
            context.spawn(off.into_actor(self));
            return;
        }
        context.spawn(self.await_log().into_actor(self).map(|is_complete, actor, context| {
            if !is_complete {
                let (container, log) = (actor.settings.container, actor.plan.log.display());
                tracing::warn!(%container, %log, "cannot write the end of a container's output");
                actor.event(LifecycleEvent::Machine(HypervisorEvent::OutputLost), context);
            }
            let settings = actor.settings.clone();
            let off = async move { cut_power(machine.as_ref(), &settings.volumes).await };
            context.spawn(off.into_actor(actor));
        }));
    }

    /// Periodic check: records the VM's resource usage, handles disk errors and stalls, and trims
    /// the files that the guest can grow.
    pub(super) fn periodic_check(&mut self, context: &mut Context<Self>) {
        let Some(machine) = self.machine.borrow().clone() else { return };
        if let Some(usage) = machine.usage() {
            let (name, cpu) = (&self.settings.order.name, usage.cpu.as_secs_f64());
            self.metrics.hypervisor_used(&self.container, name, cpu, usage.resident.0);
        }
        self.check_local_files(context);
        // Skip the disk checks and the log trimming during a migration, because another host may
        // take over the disks and the log at any moment.
        if !self.owns_run() {
            return;
        }
        let (vm, plan) = (machine.clone(), self.plan.clone());
        let lost = async move { vm.has_lost_disk(&plan).await };
        context.spawn(lost.into_actor(self).map(|is_lost, actor, context| {
            if is_lost {
                let container = actor.settings.container;
                tracing::error!(%container, "a disk on a network file system returns errors, as it \
                    does after lost locks or an eviction; restarting the VM");
                actor.event(LifecycleEvent::Machine(HypervisorEvent::LostDisk), context);
            }
        }));
        let unstall = async move { machine.unstall().await };
        context.spawn(unstall.into_actor(self).map(|stalled, actor, context| {
            if let Ok(is_stalled) = stalled {
                actor.disk_error.send_replace(is_stalled);
            }
            if matches!(stalled, Ok(true)) {
                let (container, directory) =
                    (actor.settings.container, actor.settings.directory.display());
                tracing::warn!(%container, %directory, "container VM paused because its disk could \
                    not be written; retrying; check the datastore's free space and run `berth \
                    doctor`");
                actor.metrics.stalled();
                // The guest's clock stopped during the pause, so set it again.
                actor.send_to_guest(guest_link::time(), context);
            }
        }));
        self.trim(context);
    }
}
