//! A hypervisor without real VMs, for benchmarks, simulations and the actor's tests. Each container
//! VM runs a script.
//!
//! The script is the container's command. Steps are separated by `;`, and a leading `sh -c` is
//! ignored.
//!
//! | step | effect |
//! |---|---|
//! | `print TEXT`, `warn TEXT` | writes one line to stdout, stderr |
//! | `sleep SECONDS` | waits on the runtime's clock, which tests may pause |
//! | `cat` | copies stdin to stdout until stdin closes |
//! | `exit CODE` | ends the process |
//! | `settle SECONDS` | makes the guest flush its disk for this long after the process exits |
//! | `stubborn` | ignores every signal but SIGKILL from here on |
//! | `immortal` | ignores SIGKILL too |
//! | `vanish` | stops the VM without an exit status |
//! | `fail-launch` | the VM does not start |
//! | `never-ready` | the guest agent never responds |
//! | `fail-setup` | container setup fails |
//! | `missing` | the program is not found |
//! | `mute` | the guest agent becomes unresponsive |
//!
//! Any other command runs until a signal ends it. A paused process receives the signal when it
//! resumes. The guest side of the protocol is the real one.
//!
//! There is no connection to the switch, but a guest reports the NICs that it was given. NUMA nodes
//! and shares are recorded and have no effect. Disks are locked as in QEMU but never created, and
//! operations on an open disk are recorded.
//!
//! The guarantees of [`Hypervisor`] apply within one process. A VM outlives the process only by
//! migration.

mod disks;
mod exec;
mod guest;
mod migration;
mod open_disk;
mod script;

use super::{
    BootSlot, Deadlines, GuestStream, Hypervisor, IncomingVm, LaunchError, LaunchPlan,
    MonitorError, OpenDisk, ProcessEnd, ProcessUsage, RunningVm, VolumeDisk, until_ended,
};
use berth_model::cluster::host::Accelerator;
use berth_model::{Bytes, Shares, VolumeId};
use berth_node_base::syslog::SyslogOptions;
use dashmap::DashMap;
use disks::Disks;
use guest::GuestControl;
use migration::StateTransfer;
use open_disk::SimulatedDisk;
use script::{Script, ScriptStep};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use tokio::io::DuplexStream;
use tokio::sync::{mpsc, watch};

/// Buffer size of the in-memory streams to a simulated VM.
const STREAM_BUFFER: usize = 64 << 10;

#[derive(Debug)]
pub struct Simulated {
    deadlines: Deadlines,
    log_limit: Bytes,
    syslog: SyslogOptions,
    machines: DashMap<PathBuf, Arc<SimulatedVm>>,
    disks: Arc<Disks>,
}

impl Simulated {
    pub fn new(deadlines: Deadlines, log_limit: Bytes) -> Simulated {
        let (syslog, machines) = (SyslogOptions::default(), DashMap::new());
        Simulated { deadlines, log_limit, syslog, machines, disks: Arc::default() }
    }

    pub fn with_syslog(self, syslog: SyslogOptions) -> Simulated {
        Simulated { syslog, ..self }
    }

    /// Returns the launch plan of the last VM launched in `run_directory`.
    pub fn plan_in(&self, run_directory: &Path) -> Option<LaunchPlan> {
        self.machines.get(run_directory).map(|machine| machine.plan.clone())
    }

    /// Returns a receiver for the CPU and memory shares of the last VM launched in `run_directory`.
    pub fn shares_in(&self, run_directory: &Path) -> Option<watch::Receiver<Shares>> {
        self.machines.get(run_directory).map(|machine| machine.shares.subscribe())
    }

    /// Returns the number of running VMs.
    pub fn running(&self) -> usize {
        self.machines.iter().filter(|machine| machine.ended.borrow().is_none()).count()
    }

    /// Starts a simulated VM. If `awaiting` an incoming migration, the VM starts paused and does
    /// not lock its disks yet.
    fn begin(&self, plan: &LaunchPlan, awaiting: bool) -> Result<Arc<SimulatedVm>, LaunchError> {
        let script = Script::of(&plan.spec);
        if script.begins_with(ScriptStep::FailLaunch) {
            return Err(LaunchError::NotStarted { last_words: "simulated failure".to_owned() });
        }
        let (ended_sender, ended) = watch::channel(None);
        if !awaiting {
            self.disks.open(&disks_of(plan), &ended)?;
        }
        let (links, connections) = mpsc::unbounded_channel();
        let (controls, control_receiver) = mpsc::unbounded_channel();
        let (power_sender, power) = watch::channel(true);
        let vm = Arc::new(SimulatedVm {
            plan: plan.clone(),
            links,
            controls,
            transfer: Mutex::default(),
            ended,
            power: power_sender,
            executing: AtomicBool::new(true),
            shares: watch::Sender::new(plan.spec.demand.shares),
            disks: self.disks.clone(),
        });
        self.machines.insert(plan.run_directory.clone(), vm.clone());
        let log = plan.log.clone();
        tokio::spawn(async move {
            let by_guest =
                guest::run(script, &log, connections, control_receiver, power, awaiting).await;
            ended_sender.send_replace(Some(ProcessEnd { by_guest, last_words: String::new() }));
        });
        Ok(vm)
    }
}

/// Returns the path of each disk in `plan`, and whether the disk is writable.
fn disks_of(plan: &LaunchPlan) -> Vec<(PathBuf, bool)> {
    let volumes = plan.volumes.iter().map(|disk| (disk.path(), disk.writes));
    volumes.chain([(plan.delta.clone(), true)]).collect()
}

impl Default for Simulated {
    fn default() -> Self {
        Simulated::new(Deadlines::default(), Bytes::gib(1))
    }
}

#[async_trait::async_trait]
impl Hypervisor for Simulated {
    fn description(&self) -> String {
        "simulated".to_owned()
    }

    fn accelerator(&self) -> Accelerator {
        Accelerator::Simulated
    }

    fn deadlines(&self) -> Deadlines {
        self.deadlines
    }

    fn log_limit(&self) -> Bytes {
        self.log_limit
    }

    fn syslog(&self) -> &SyslogOptions {
        &self.syslog
    }

    /// CPU and memory shares are accepted and recorded, but have no effect. See
    /// [`Simulated::plan_in`].
    fn weighs(&self) -> bool {
        true
    }

    async fn prepare(&self, _plan: &LaunchPlan) -> Result<(), LaunchError> {
        Ok(())
    }

    async fn boot_slot(&self) -> BootSlot {
        BootSlot::default()
    }

    async fn launch(&self, plan: &LaunchPlan) -> Result<Arc<dyn RunningVm>, LaunchError> {
        Ok(self.begin(plan, false)?)
    }

    fn compatibility(&self) -> String {
        "simulated".to_owned()
    }

    async fn receive(&self, plan: &LaunchPlan, _balloon: bool) -> Result<IncomingVm, LaunchError> {
        let machine = self.begin(plan, true)?;
        Ok(IncomingVm { state: machine.listen(), machine })
    }

    async fn adopt(
        &self,
        run_directory: &Path,
        _name: &str,
    ) -> Result<Option<Arc<dyn RunningVm>>, LaunchError> {
        let known = self.machines.get(run_directory).map(|machine| machine.value().clone());
        let living = known.filter(|machine| machine.ended.borrow().is_none());
        Ok(living.map(|machine| machine as Arc<dyn RunningVm>))
    }

    async fn weigh(&self, plan: &LaunchPlan, shares: Shares) {
        if let Some(machine) = self.machines.get(&plan.run_directory) {
            machine.shares.send_replace(shares);
        }
    }

    /// Does nothing, because the simulator has no templates.
    fn expect_kind(&self, _: &berth_model::availability::witness::MachineKind) {}

    async fn close(&self) {}

    async fn open(&self, disk: &VolumeDisk) -> Result<Box<dyn OpenDisk>, LaunchError> {
        let (closed, ended) = watch::channel(None);
        self.disks.open(&[(disk.path(), disk.writes)], &ended)?;
        Ok(Box::new(SimulatedDisk::new(disk, self.disks.clone(), ended, Some(closed))))
    }
}

#[derive(Debug)]
struct SimulatedVm {
    plan: LaunchPlan,
    links: mpsc::UnboundedSender<DuplexStream>,
    controls: mpsc::UnboundedSender<GuestControl>,
    transfer: Mutex<Option<StateTransfer>>,
    ended: watch::Receiver<Option<ProcessEnd>>,
    power: watch::Sender<bool>,
    executing: AtomicBool,
    shares: watch::Sender<Shares>,
    disks: Arc<Disks>,
}

#[async_trait::async_trait]
impl RunningVm for SimulatedVm {
    async fn guest_link(&self) -> io::Result<Box<dyn GuestStream>> {
        let (ours, theirs) = tokio::io::duplex(STREAM_BUFFER);
        self.links.send(theirs).map_err(|_| io::Error::from(io::ErrorKind::ConnectionRefused))?;
        Ok(Box::new(ours))
    }

    async fn ended(&self) -> ProcessEnd {
        until_ended(self.ended.clone()).await
    }

    async fn power_off(&self) {
        self.power.send_replace(false);
    }

    async fn executing(&self) -> Result<bool, MonitorError> {
        Ok(self.executing.load(Ordering::Relaxed))
    }

    async fn unstall(&self) -> Result<bool, MonitorError> {
        Ok(false)
    }

    /// Only changes the result of [`Self::executing`]. The script keeps running.
    async fn pause(&self) -> Result<(), MonitorError> {
        self.executing.store(false, Ordering::Relaxed);
        Ok(())
    }

    async fn resume(&self) -> Result<(), MonitorError> {
        self.executing.store(true, Ordering::Relaxed);
        Ok(())
    }

    async fn grow(&self, _disk: &VolumeDisk) -> Result<(), MonitorError> {
        Ok(())
    }

    fn cable(&self) -> Option<String> {
        None
    }

    fn usage(&self) -> Option<ProcessUsage> {
        None
    }

    async fn disk(&self, volume: VolumeId) -> Result<Option<Box<dyn OpenDisk>>, MonitorError> {
        if self.ended.borrow().is_some() {
            return Err(MonitorError::Closed);
        }
        let Some(disk) = self.plan.volumes.iter().find(|disk| disk.volume.id == volume) else {
            return Ok(None);
        };
        let (disks, ended) = (self.disks.clone(), self.ended.clone());
        Ok(Some(Box::new(SimulatedDisk::new(disk, disks, ended, None))))
    }
}
