//! Clones: VMs that start from a template instead of booting.
//!
//! ```text
//!  first start of a kind ──► waits while its template is created
//!                                │ boot, warm up, pause, save
//!                                ▼
//!                            template ──restore, warm up, pause──► spares
//!                                                                    │ add disks and log, resume
//!                                                                    ▼
//!                                                               container VM
//! ```
//!
//! A kind that an unresponsive host ran is prepared before its first start on this host.
//!
//! | module | purpose |
//! |---|---|
//! | `spare_directory` | the directory that owns a spare VM |
//! | `kind` | which VMs can share a template; pure |
//! | `template` | template files |
//! | `spare` | a waiting VM and its handover to a run |
//! | `disks` | attaches disk contents to an existing VM |
//! | `warm_up` | warms a VM up before it waits |
//! | `memory_release` | returns freed guest memory to the host |
//! | `pool_sizing` | sizes the warm pool; pure |
//! | `pool_manager` | creates and stops templates and spares in the background |
//!
//! Guarantees:
//! - Clones are isolated from each other. Memory is private or copy-on-write, and the node reseeds the guest's
//!   RNG before the container starts.
//! - A VM that cannot be cloned boots cold, and the reason is counted.
//! - Every running VM belongs to a run or is in `<run>/spares`.
//!
//! Clones share their template's kernel address layout. A container that needs its own requests it
//! with [`berth_model::container::BOOT_LABEL`].

mod disks;
mod kind;
pub(super) mod memory_release;
mod pool_manager;
mod pool_sizing;
mod spare;
mod spare_directory;
mod template;
mod warm_up;

pub use super::command_line::NetworkBackend;
pub use kind::{ColdBootReason, TemplateKind};
pub use pool_sizing::PoolLimits;

use super::command_line::{ListenerFds, MachineConfig};
use super::confinement::{NumaBinding, ProcessConfinement};
use super::jail::Jail;
use super::process::QemuProcess;
use super::qmp::Monitor;
use super::{QemuOptions, running};
use crate::{LaunchError, LaunchPlan, StartGuard};
use berth_metrics::clones::CloneMetrics;
use berth_model::availability::witness::MachineKind;
use pool_manager::KindPool;
use serde_json::json;
use spare::{RestorePurpose, Spare};
use spare_directory::SpareDirectory;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use template::Template;
use tokio::sync::{Notify, watch};
use warm_up::WarmUpDisks;

/// A node's configuration for clones.
#[derive(Clone, Debug)]
pub struct ClonesOptions {
    /// Template directory. Several nodes on one host may share it.
    pub templates: PathBuf,
    /// Directory for spares. Must be on the same file system as the run directories.
    pub spares: PathBuf,
    /// Warm pool limits. `None` disables cloning, so every VM boots cold.
    pub limits: Option<PoolLimits>,
    /// A VM configuration for which to prepare a template before any VM needs it. A CPU model of
    /// `auto` means the model of the last VM launched, or else the host's CPU level.
    pub usual: Option<TemplateKind>,
    pub metrics: CloneMetrics,
}

/// The templates and warm pool of one node.
#[derive(Debug)]
pub struct Clones {
    factory: CloneFactory,
    limits: Option<PoolLimits>,
    metrics: CloneMetrics,
    pools: Mutex<BTreeMap<TemplateKind, KindPool>>,
    /// Wakes the pool manager task when the demand for templates or spare VMs has changed.
    changed: Notify,
    /// Notified each time the pool manager finishes a step, such as creating a template. Wakes the
    /// VM starts that wait for a template.
    task_done: Notify,
    /// Counts VM starts in progress: each start holds a clone of this guard.
    starts: StartGuard,
    /// Set when VM starts overlap, and cleared once no start is in progress. While it is set, the
    /// warm pool is not refilled.
    in_burst: AtomicBool,
    /// `true` while the pool manager has no work left.
    settled: watch::Sender<bool>,
    pool_manager_task: Mutex<Option<tokio::task::JoinHandle<()>>>,
}

/// The resources needed to create templates and spares.
#[derive(Debug)]
struct CloneFactory {
    program: PathBuf,
    monitor_timeout: Duration,
    machine: MachineConfig,
    host_fingerprint: String,
    templates: PathBuf,
    spares: PathBuf,
    warm_up_disks: WarmUpDisks,
    jail: Jail,
}

impl Clones {
    /// Stops the spares left by a previous node process and starts the pool manager, which prepares
    /// the known template kinds.
    pub async fn open(
        qemu: &QemuOptions,
        machine: MachineConfig,
        version: &str,
        jail: Jail,
        options: ClonesOptions,
    ) -> Result<Arc<Clones>, LaunchError> {
        let ClonesOptions { templates, spares, limits, usual, metrics } = options;
        let warm_up_directory = templates.join("stage");
        for path in [&warm_up_directory, &spares] {
            fs::create_dir_all(path).map_err(LaunchError::io("make", path))?;
        }
        let ended = spare_directory::sweep(&spares);
        if ended > 0 {
            tracing::info!(ended, "stopped the spare VMs of a previous node process");
        }
        let host_fingerprint = template::host_fingerprint(&machine, version, jail.cables.taps);
        let mut kinds = template::survey(&templates, &host_fingerprint);
        kinds.extend(usual);
        let timeout = warm_up::TIMEOUT.max(qemu.deadlines.boot * 2);
        let warm_up_disks =
            WarmUpDisks { directory: warm_up_directory, makers: qemu.disk_tools(), timeout };
        let (program, monitor_timeout) = (qemu.program.clone(), qemu.monitor_timeout());
        let factory = CloneFactory {
            program,
            monitor_timeout,
            machine,
            host_fingerprint,
            templates,
            spares,
            warm_up_disks,
            jail,
        };
        let pools = kinds.into_iter().map(|kind| (kind, KindPool::new())).collect();
        let pools = Mutex::new(pools);
        let (changed, settled) = (Notify::new(), watch::Sender::new(limits.is_none()));
        let clones = Arc::new(Clones {
            factory,
            limits,
            metrics,
            pools,
            changed,
            task_done: Notify::new(),
            starts: StartGuard::default(),
            in_burst: AtomicBool::new(false),
            settled,
            pool_manager_task: Mutex::default(),
        });
        if limits.is_some() {
            let pool_manager_task =
                tokio::spawn(pool_manager::manage_pools(Arc::downgrade(&clones)));
            *clones.pool_manager_task.lock().unwrap_or_else(PoisonError::into_inner) =
                Some(pool_manager_task);
        }
        Ok(clones)
    }

    /// Counts a VM start as in progress, and waits up to `timeout` for the template from which the
    /// VM can be cloned. Waiting pays off because creating a template takes little longer than one
    /// cold boot.
    pub async fn begin_start(&self, plan: &LaunchPlan, timeout: Duration) -> StartGuard {
        self.in_burst.fetch_or(self.starts.others() > 0, Relaxed);
        let guard = self.starts.clone();
        let (Ok(kind), Some(_)) = (TemplateKind::of(plan), self.limits) else { return guard };
        self.lock_pools().entry(kind.clone()).or_insert_with(KindPool::new).request();
        self.settled.send_replace(false);
        self.changed.notify_one();
        let deadline = tokio::time::Instant::now() + timeout;
        loop {
            let done = tokio::time::timeout_at(deadline, self.task_done.notified());
            let should_wait = {
                let pools = self.lock_pools();
                pools.get(&kind).is_some_and(|pool| pool.is_worth_waiting_for(pools.values()))
            };
            if !should_wait || done.await.is_err() {
                return guard;
            }
        }
    }

    /// Starts the VM of `plan` as a clone of a template. `Ok(Err(reason))` means that the VM must
    /// boot cold instead. `Err` is a failure that a cold boot would hit too.
    pub async fn start(
        &self,
        plan: &LaunchPlan,
        binding: Option<&NumaBinding>,
        confinement: &ProcessConfinement,
    ) -> Result<Result<(QemuProcess, Monitor), ColdBootReason>, LaunchError> {
        let cloned = match self.spare_for(plan, binding).await {
            Ok((spare, how)) => match spare.assign_to_run(plan, confinement).await {
                Ok(machine) => Ok((machine, how)),
                Err(error @ LaunchError::DiskInUse(_)) => return Err(error),
                Err(error) => Err(self.report_clone_failure(plan, &error)),
            },
            Err(reason) => Err(reason),
        };
        let (container, epoch) = (plan.container, plan.epoch);
        Ok(match cloned {
            Ok((machine, how)) => {
                tracing::info!(%container, %epoch, boot = how, "VM started as a clone");
                self.metrics.record_boot(how);
                Ok(machine)
            }
            Err(reason) => {
                tracing::info!(%container, %epoch, boot = "cold", reason = reason.name(),
                    "VM is booting cold");
                self.metrics.record_cold_boot(reason.name());
                Err(reason)
            }
        })
    }

    /// Schedules the creation of a template and spare VMs for the VM configuration `kind`. Does
    /// nothing if the node already keeps its maximum number of templates.
    pub fn expect_kind(&self, kind: &MachineKind) {
        let Some(kind) = TemplateKind::expected(kind).filter(|_| self.limits.is_some()) else {
            return;
        };
        let mut pools = self.lock_pools();
        if !pools.contains_key(&kind) && pools.len() < pool_manager::KINDS_MAX {
            tracing::info!(%kind, "preparing a template for the VMs of an unresponsive host");
            pools.insert(kind, KindPool::new());
            drop(pools);
            self.settled.send_replace(false);
            self.changed.notify_one();
        }
    }

    /// Waits until the pool manager has no more templates or spares to create.
    pub async fn stocked(&self) {
        // `wait_for` fails only if the watch channel's sender is dropped, and `self` owns that
        // sender.
        let _ = self.settled.subscribe().wait_for(|settled| *settled).await;
    }

    /// Stops the pool manager and all spares.
    pub async fn close(&self) {
        let pool_manager_task =
            self.pool_manager_task.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(pool_manager_task) = pool_manager_task {
            // Aborting the task also kills any VM that it was creating.
            pool_manager_task.abort();
            let _ = pool_manager_task.await;
        }
        let pools = std::mem::take(&mut *self.lock_pools());
        for spare in pools.into_values().flat_map(|pool| pool.spares) {
            spare.end().await;
        }
    }

    async fn spare_for(
        &self,
        plan: &LaunchPlan,
        binding: Option<&NumaBinding>,
    ) -> Result<(Spare, &'static str), ColdBootReason> {
        let kind = TemplateKind::of(plan)?;
        if self.limits.is_none() {
            return Err(ColdBootReason::Off);
        }
        let (template, spare) = self.take(&kind, binding.is_none());
        if let Some(spare) = spare {
            return Ok((spare, "spare"));
        }
        let template = template.ok_or(ColdBootReason::NoTemplate)?;
        match self.factory.spare(&kind, &template, binding, RestorePurpose::Start).await {
            Ok(spare) => Ok((spare, "restored")),
            Err(error) => Err(self.report_clone_failure(plan, &error)),
        }
    }

    /// Records a VM start for `kind`, and returns the matching template and, if requested, a spare.
    /// A NUMA-bound VM cannot use a spare, because the VM must be created on its NUMA node.
    fn take(&self, kind: &TemplateKind, use_spare: bool) -> (Option<Template>, Option<Spare>) {
        let mut pools = self.lock_pools();
        let pool = pools.entry(kind.clone()).or_insert_with(KindPool::new);
        let taken = pool.take(use_spare);
        drop(pools);
        self.settled.send_replace(false);
        self.changed.notify_one();
        taken
    }

    fn report_clone_failure(&self, plan: &LaunchPlan, error: &LaunchError) -> ColdBootReason {
        let (container, epoch) = (plan.container, plan.epoch);
        tracing::warn!(%container, %epoch, %error, "cannot start a clone; booting the VM cold");
        ColdBootReason::Failed
    }

    fn lock_pools(&self) -> MutexGuard<'_, BTreeMap<TemplateKind, KindPool>> {
        self.pools.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl CloneFactory {
    fn spare_directory(&self) -> Result<SpareDirectory, LaunchError> {
        SpareDirectory::make(&self.spares)
            .map_err(LaunchError::io("create a spare VM in", &self.spares))
    }

    /// Starts QEMU in a spare's directory, passing it `files` as open descriptors.
    async fn spawn(
        &self,
        directory: &Path,
        confinement: ProcessConfinement,
        files: Vec<OwnedFd>,
        arguments: impl FnOnce(ListenerFds) -> Vec<OsString>,
    ) -> Result<(QemuProcess, Monitor), LaunchError> {
        super::start(&self.program, directory, self.monitor_timeout, confinement, files, arguments)
            .await
    }

    fn startup_error(&self, directory: &Path) -> LaunchError {
        LaunchError::NotStarted { last_words: running::output_tail(directory) }
    }
}

/// Returns the QEMU migration capabilities used to save and restore templates: omit file-backed
/// shared guest memory from the saved state, and report progress through QMP events.
fn capabilities() -> serde_json::Value {
    let on = |name: &str| json!({ "capability": name, "state": true });
    json!({ "capabilities": [on("x-ignore-shared"), on("events")] })
}
