//! Integration tests of the keeper and the witness, with real files, sockets and processes.

use super::*;
use crate::agent::ListRuns;
use crate::keeper_link::{KeeperClient, run_keeper_client};
use crate::mailbox::Mailbox;
use crate::session::LeaderContact;
use crate::test_host::{Machine, container};
use crate::vm_settings::{self, VmSettings};
use berth_metrics::fencing::FencingMetrics;
use berth_model::availability::witness::{
    FencedRun, HostConnectivity, LeaseObservation, LeaseStatus, LeaseWatch, WatchedLease,
};
use berth_model::availability::{FenceNumber, Promise};
use berth_model::{EndpointId, Epoch, Fact, HostId, Incarnation, RunOrder};
use berth_node_base::control::ControlLink;
use berth_node_base::testing::DEADLINE;
use berth_node_datastore::{DatastoreOptions, Reached, lease};
use berth_node_hypervisor::disk_links::{mirror_begins, mirror_ends};
use futures_util::FutureExt as _;
use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use tokio::sync::oneshot;

const HOST: HostId = HostId::from_bytes([4; 16]);
const NUMBER: FenceNumber = FenceNumber { incarnation: Incarnation(0), count: 1 };

/// A host with three-second leases. It reaches its datastore through a symlink, which a test
/// removes to simulate an outage.
struct Host {
    machine: Machine,
    options: Options,
}

struct Running {
    stop: oneshot::Sender<()>,
    task: tokio::task::JoinHandle<Result<(), KeeperError>>,
}

/// A child process that acts as the hypervisor.
struct Guest(Child);

struct Witness {
    contact: watch::Sender<LeaderContact>,
    sightings: watch::Receiver<Vec<LeaseObservation>>,
}

impl Host {
    fn new() -> Host {
        let machine = Machine::new();
        let run_directory = machine.run_directory();
        fs::create_dir(&run_directory).unwrap();
        name_host(&run_directory, HOST).unwrap();
        let path = machine.directory.path().join("mount");
        let datastore = DatastoreOptions { name: "local".into(), path, ..Default::default() };
        let timers = Timers { slow_after: 2, gone_after: 3, node_silent_after: 2 };
        let datastores = vec![datastore];
        let options = Options { host_id: HOST, run_directory, watchdog: None, datastores, timers };
        let host = Host { machine, options };
        host.mount();
        host
    }

    fn path(&self) -> &Path {
        &self.options.datastores[0].path
    }

    fn mount(&self) {
        std::os::unix::fs::symlink(&self.machine.datastore.path, self.path()).unwrap();
    }

    fn unmount(&self) {
        fs::remove_file(self.path()).unwrap();
    }

    fn keeper(&self) -> Running {
        let (stop, stopped) = oneshot::channel();
        Running { stop, task: actix_rt::spawn(run(self.options.clone(), stopped.map(drop))) }
    }

    fn lease(&self) -> Option<lease::LeaseRecord> {
        lease::read(&self.machine.datastore.lease(HOST)).unwrap()
    }

    fn fence(&self, fence: &Fence) {
        fences::write(&fences::directory(&self.machine.datastore.path, HOST), fence).unwrap();
    }

    /// Creates a run's settings and saves them, as the node does before a launch.
    fn settings(&self, number: u8, promise: &str) -> VmSettings {
        let (container, mut spec) =
            (container(number), berth_node_hypervisor::testing::scripted("forever"));
        spec.labels.insert("berth.ha".to_owned(), promise.to_owned());
        let settings = VmSettings {
            container,
            epoch: Epoch(1),
            order: RunOrder {
                name: "name".into(),
                spec: spec.into(),
                image_datastore: self.machine.datastore.id,
                cpu_model: "Nehalem".into(),
                numa: vec![],
                endpoint: EndpointId::SYSTEM,
                ran: false,
            },
            directory: self.path().join(format!("containers/{container}")),
            visits: None,
            base: self.path().join("base"),
            run_directory: self.options.run_directory.join(format!("{container}/1")),
            volumes: vec![],
        };
        vm_settings::save_settings(&settings).unwrap();
        settings
    }

    fn guest(&self, number: u8, promise: &str) -> Guest {
        let settings = self.settings(number, promise);
        let mut command = Command::new("sh");
        command.args(["-c", "read line", &settings.plan().name()]).stdin(Stdio::piped());
        let child = command.spawn().unwrap();
        let text = format!("{}\n{}", berth_node_base::clock::boot_id().unwrap(), child.id());
        fs::write(settings.run_directory.join("hypervisor.pid"), text).unwrap();
        Guest(child)
    }

    fn witness(&self) -> Witness {
        let datastore = self.machine.datastore.clone();
        let (_, datastores) = watch::channel(Arc::new(Reached::from([(datastore.id, datastore)])));
        let (contact, seen) = watch::channel(LeaderContact::default());
        let (sender, sightings) = watch::channel(Vec::new());
        let metrics = FencingMetrics::register(&berth_metrics::Registry::new()).unwrap();
        let report = move |sightings| sender.send(sightings).is_ok();
        actix_rt::spawn(crate::witness::run(seen, datastores, metrics, report));
        let witness = Witness { contact, sightings };
        witness.watch(self, None);
        witness
    }
}

impl Running {
    async fn end(self) {
        self.stop.send(()).unwrap();
        tokio::time::timeout(DEADLINE, self.task).await.unwrap().unwrap().unwrap();
    }

    async fn crash(self) {
        self.task.abort();
        self.task.await.unwrap_err();
    }
}

impl Guest {
    /// Returns whether SIGSTOP is pending, which means that the process has not been scheduled
    /// since the signal.
    fn has_pending_sigstop(&self) -> bool {
        let status = fs::read_to_string(format!("/proc/{}/status", self.0.id())).unwrap();
        let pending = status.lines().find_map(|line| line.strip_prefix("ShdPnd:")).unwrap();
        u64::from_str_radix(pending.trim(), 16).unwrap() & (1 << (libc::SIGSTOP - 1)) != 0
    }

    fn is_frozen(&self) -> bool {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.0.id())).unwrap();
        stat.rsplit_once(") ").unwrap().1.starts_with('T')
    }

    fn has_exited(&mut self) -> bool {
        self.0.try_wait().unwrap().is_some()
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Witness {
    fn watch(&self, host: &Host, fence: Option<Fence>) {
        let watched =
            vec![WatchedLease { host: HOST, datastore: host.machine.datastore.id, fence }];
        let watch = Some(Arc::new(LeaseWatch { watched, ..LeaseWatch::default() }));
        self.contact.send_modify(|contact| contact.watch = watch);
    }

    async fn wait_for(&mut self, wanted: impl Fn(&LeaseObservation) -> bool) -> LeaseObservation {
        let seen = self.sightings.wait_for(|sightings| sightings.iter().any(&wanted));
        tokio::time::timeout(DEADLINE, seen)
            .await
            .expect("the witness reports the observation in time")
            .unwrap()[0]
    }
}

fn fence(number: u8, grace_seconds: u32) -> Fence {
    let run = FencedRun { container: container(number), epoch: Epoch(1), grace_seconds };
    Fence { number: NUMBER, runs: vec![run] }
}

pub(super) async fn until(mut condition: impl FnMut() -> bool) {
    let waiting = async {
        let mut clock = tokio::time::interval(Duration::from_millis(10));
        while !condition() {
            clock.tick().await;
        }
    };
    tokio::time::timeout(DEADLINE, waiting).await.expect("the condition holds before the deadline");
}

#[actix_rt::test]
async fn run_is_frozen_before_lease_expires_and_killed_on_fence() {
    let host = Host::new();
    let (mut exactly_one, mut other) =
        (host.guest(1, "exactly-one"), host.guest(2, "at-least-one"));
    let (keeper, mut witness) = (host.keeper(), host.witness());
    witness.wait_for(|seen| matches!(seen.lease, LeaseStatus::Renewed(_))).await;
    until(|| !exactly_one.is_frozen()).await;

    host.unmount();
    witness.wait_for(|seen| seen.lease == LeaseStatus::Ended).await;
    assert!((exactly_one.has_pending_sigstop() || exactly_one.is_frozen()) && !other.is_frozen());
    witness.watch(&host, Some(fence(1, 600)));
    let seen = witness.wait_for(|seen| seen.fence == Some(NUMBER)).await;
    assert_eq!(
        (seen.lease, seen.obeyed),
        (LeaseStatus::Ended, false),
        "the witness keeps its earlier lease observation"
    );

    host.mount();
    witness.wait_for(|seen| seen.obeyed).await;
    assert!(exactly_one.has_exited() && !other.has_exited());
    keeper.end().await;
}

#[actix_rt::test]
async fn restarted_keeper_thaws_runs_and_clean_shutdown_withdraws_lease() {
    let mut host = Host::new();
    host.options.timers.gone_after = 600;
    let mut guest = host.guest(1, "exactly-one");
    host.unmount();
    let keeper = host.keeper();
    until(|| guest.is_frozen()).await;
    keeper.crash().await;
    // Remove the keeper's socket file, because the simulated crash, unlike a real one, does not
    // close the listening socket.
    fs::remove_file(socket(&host.options.run_directory)).unwrap();
    host.mount();
    let keeper = host.keeper();
    until(|| !guest.is_frozen()).await;
    assert!(host.lease().is_some());
    keeper.end().await;
    assert_eq!(host.lease(), None);
    assert!(!guest.has_exited() && !guest.is_frozen());
}

#[actix_rt::test]
async fn empty_mount_point_fails_renewal_and_shutdown_kills_frozen_runs() {
    let host = Host::new();
    let mut guest = host.guest(1, "exactly-one");
    let keeper = host.keeper();
    until(|| host.lease().is_some()).await;
    host.unmount();
    fs::create_dir_all(host.path().join("leases")).unwrap();
    until(|| guest.is_frozen()).await;
    keeper.end().await;
    until(|| guest.has_exited()).await;
}

#[actix_rt::test]
async fn lock_file_follows_the_lease() {
    let host = Host::new();
    let _guest = host.guest(1, "exactly-one");
    let keeper = host.keeper();
    let path = host.machine.datastore.lease(HOST).with_extension("lock");
    let counter = || lease::read(&path).unwrap().map(|copy| copy.counter);
    until(|| counter().is_some()).await;
    let first = counter();
    until(|| counter() != first).await;
    keeper.end().await;
}

#[actix_rt::test]
async fn full_datastore_does_not_freeze_runs() {
    let mut host = Host::new();
    host.options.timers.gone_after = 600;
    let mut guest = host.guest(1, "exactly-one");
    let filler = FullTmpfs::over(&host.machine.datastore.path.join("leases"));
    let keeper = host.keeper();
    until(|| socket(&host.options.run_directory).exists()).await;
    let path = socket(&host.options.run_directory);
    let mut link = ControlLink::connect(&path, &control::hello()).await.unwrap();
    let kept = async {
        let mut clock = tokio::time::interval(Duration::from_millis(10));
        while !matches!(link.ask(&ToKeeper::Beat).await.unwrap(), FromKeeper::Judged(judgement)
            if judgement.leases.get("local") == Some(&LeaseState::Kept))
        {
            clock.tick().await;
        }
    };
    tokio::time::timeout(DEADLINE, kept)
        .await
        .expect("the keeper reports the lease as kept without a lease file");
    assert_eq!(host.lease(), None);
    until(|| !guest.is_frozen()).await;
    fs::remove_file(filler.0.join("filler")).unwrap();
    until(|| host.lease().is_some()).await;
    keeper.end().await;
    assert!(!guest.has_exited());
}

/// A full one-page tmpfs mounted over a directory.
struct FullTmpfs(PathBuf);

impl FullTmpfs {
    fn over(directory: &Path) -> FullTmpfs {
        let flags = rustix::mount::MountFlags::empty();
        let mounted = rustix::mount::mount("tmpfs", directory, "tmpfs", flags, Some(c"size=4k"));
        mounted.expect("this test needs permission to mount");
        fs::write(directory.join("filler"), [1; 4096]).unwrap();
        FullTmpfs(directory.to_owned())
    }
}

impl Drop for FullTmpfs {
    fn drop(&mut self) {
        let _ = rustix::mount::unmount(&self.0, rustix::mount::UnmountFlags::DETACH);
    }
}

#[actix_rt::test]
async fn lease_records_node_connectivity_and_keeps_its_duration_after_keeper_restart() {
    let mut host = Host::new();
    let (keeper, stage) = (host.keeper(), host.machine.node().await);
    let heartbeat = NodeHeartbeat { standing: HostConnectivity::Isolated, lease_seconds: Some(77) };
    let client = actix_rt::spawn(run_keeper_client(KeeperClient {
        run_directory: host.options.run_directory.clone(),
        word: watch::channel(heartbeat).1,
        is_strong: watch::Sender::new(false),
        late: watch::Sender::default(),
        leases: watch::Sender::default(),
        agent: Mailbox::<ListRuns>::new(&stage.agent, stage.metrics.mailbox("agent")),
        metrics: stage.metrics.clone(),
    }));
    let lease_reports = |host: &Host, standing| {
        host.lease().is_some_and(|lease| (lease.standing, lease.lease_ms) == (standing, 77_000))
    };
    until(|| {
        lease_reports(&host, HostConnectivity::Isolated)
            && stage.metrics.keeper_connected.get() == 1
    })
    .await;
    client.abort();
    until(|| lease_reports(&host, HostConnectivity::AgentDown)).await;
    keeper.end().await;
    host.options.timers.node_silent_after = 600;
    let keeper = host.keeper();
    until(|| lease_reports(&host, HostConnectivity::Connected)).await;
    keeper.end().await;
}

#[actix_rt::test]
async fn node_stops_fenced_run_gracefully_and_refuses_fenced_launch() {
    let mut host = Host::new();
    host.options.datastores[0].path.clone_from(&host.machine.datastore.path);
    host.options.timers.gone_after = 600;
    let (keeper, mut stage) = (host.keeper(), host.machine.node().await);
    actix_rt::spawn(run_keeper_client(KeeperClient {
        run_directory: host.options.run_directory.clone(),
        word: watch::channel(NodeHeartbeat::default()).1,
        is_strong: watch::Sender::new(false),
        late: watch::Sender::default(),
        leases: watch::Sender::default(),
        agent: Mailbox::<ListRuns>::new(&stage.agent, stage.metrics.mailbox("agent")),
        metrics: stage.metrics.clone(),
    }));
    let want = stage.run("forever");
    stage.assign(true, &[(container(1), 1, want.clone())]).await;
    assert!(matches!(stage.fact().await, Fact::VmStarted { .. }));
    // Wait for the second lease renewal before writing the fence. The lease counts as lapsed until
    // the first renewal completes, so a fence found by that renewal would get no grace period.
    until(|| host.lease().is_some()).await;
    let first = host.lease().map(|lease| lease.counter);
    until(|| host.lease().is_some_and(|lease| Some(lease.counter) != first)).await;
    let runs = [fence(1, 600).runs, fence(2, 600).runs].concat();
    host.fence(&Fence { number: NUMBER, runs });
    let fact = stage.fact().await;
    assert!(matches!(&fact, Fact::VmExited { exit, .. } if exit.code == 143), "{fact:?}");

    keeper.end().await;
    stage.assign(false, &[(container(2), 1, want)]).await;
    let fact = stage.fact().await;
    let is_refused =
        matches!(&fact, Fact::VmStartFailed { exit, .. } if exit.error.contains("fenced"));
    assert!(is_refused, "{fact:?}");
}

#[actix_rt::test]
async fn run_with_launch_permit_counts_as_launching_and_fenced_run_gets_no_permit() {
    let host = Host::new();
    let settings = host.settings(1, "at-least-one");
    let mut surveyor = survey::Surveyor::new(&host.options);
    let mut activity = || surveyor.survey().unwrap().survey.runs[0].activity;
    let admission = admit(&settings).await.unwrap();
    assert_eq!(activity(), Activity::Launching);
    drop(admission);
    until(|| activity() == Activity::Absent).await;
    let copies = fences::copies(&host.options.run_directory).join("elsewhere");
    fences::copy(&copies, &[fence(1, 0)]).unwrap();
    assert!(admit(&settings).await.unwrap_err().to_string().contains("fenced"));
    drop(admit(&host.settings(2, "at-least-one")).await.unwrap());

    let third = host.settings(3, "at-least-one");
    host.fence(&fence(3, 0));
    assert!(admit(&third).await.is_err(), "a fence applies even before a keeper has seen it");
}

#[test]
fn run_survey_sees_change_to_exactly_one_guarantee_and_moved_volumes() {
    let mut host = Host::new();
    let mut settings = host.settings(1, "at-least-one");
    let promise = || survey::Surveyor::new(&host.options).survey().unwrap().survey.runs[0].promise;
    assert_eq!(promise(), Promise::AtLeastOne);
    mark_exactly_one(&settings.run_directory).unwrap();
    assert_eq!(promise(), Promise::ExactlyOne);
    settings.volumes.push(host.machine.volume(7, 1));
    vm_settings::save_settings(&settings).unwrap();
    for path in [host.machine.datastore.path.clone(), "/other".into()] {
        host.options.datastores.push(DatastoreOptions { path, ..DatastoreOptions::default() });
    }
    let mut surveyor = survey::Surveyor::new(&host.options);
    let mut datastores = || surveyor.survey().unwrap().survey.runs.remove(0).datastores;
    let (directory, serial) = (&settings.run_directory, settings.volumes[0].volume.id.serial());
    for (with_copy, after) in [(false, [0, 1]), (true, [0, 2])] {
        mirror_begins(directory, &serial, Path::new("/other/volumes/disk")).unwrap();
        assert_eq!(datastores(), [0, 2, 1]);
        mirror_ends(directory, &serial, with_copy);
        assert_eq!(datastores(), after);
    }
}

#[test]
fn invalid_timers_are_rejected() {
    let mut options = Host::new().options;
    options.validate().unwrap();
    options.watchdog = Some("/dev/watchdog".into());
    assert!(options.validate().unwrap_err().to_string().contains("with a watchdog"));
    options.timers.gone_after = 2;
    assert!(options.validate().unwrap_err().to_string().contains("timers.gone_after"));
}
