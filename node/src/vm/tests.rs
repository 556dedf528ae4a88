//! Tests of the actor on the simulated hypervisor, in virtual time.

mod adoption;
mod networks;
mod output;

use super::*;
use crate::output::Reader;
use berth_model::container::{NetworkMode, StopOrder};
use berth_model::stream::OutputFrom;
use berth_model::{
    Bytes, ContainerId, ContainerSpec, DatastoreId, EndpointId, Epoch, Fact, Health, HealthCheck,
    RunOrder,
};
use berth_node_hypervisor::Deadlines;
use berth_node_hypervisor::simulated::Simulated;
use berth_node_hypervisor::testing::scripted;
use std::path::Path;
use std::time::Duration;
use tokio::sync::mpsc;

/// Returns the network state of a host without a switch.
fn networks() -> Networks {
    Networks::open(Path::new("/nowhere"), true)
}

const TIMEOUT: Duration = Duration::from_secs(600);
const GRACE: StopOrder = StopOrder { signal: 15, grace_seconds: Some(10) };

/// A test host with one datastore and one run.
struct Fixture {
    root: tempfile::TempDir,
    /// The run directories are on another file system than the datastore, as on a real host.
    run: tempfile::TempDir,
    hypervisor: Arc<Simulated>,
    metrics: VmMetrics,
    registry: berth_metrics::Registry,
    facts: mpsc::Receiver<Fact>,
    fact_sender: VmFacts,
    script: String,
}

impl Drop for Fixture {
    fn drop(&mut self) {
        // Resume the clock, so that the next fixture in the same test can pause it again.
        tokio::time::resume();
    }
}

impl Fixture {
    fn new(script: &str) -> Fixture {
        // Pause the clock, so that timeouts expire immediately. Files and sockets are real.
        tokio::time::pause();
        let registry = berth_metrics::Registry::new();
        let (fact_sender, facts) = mpsc::channel(8);
        Fixture {
            root: tempfile::tempdir().unwrap(),
            run: tempfile::tempdir_in("/dev/shm").unwrap(),
            hypervisor: Arc::new(Simulated::new(Deadlines::default(), Bytes::mib(1))),
            metrics: VmMetrics::register(&registry).unwrap(),
            registry,
            facts,
            fact_sender,
            script: script.to_owned(),
        }
    }

    fn settings(&self) -> VmSettings {
        let container = ContainerId::from_bytes([9; 32]);
        VmSettings {
            container,
            epoch: Epoch(1),
            visits: None,
            order: RunOrder {
                name: "web".to_owned(),
                spec: scripted(&self.script).into(),
                image_datastore: DatastoreId::from_bytes([2; 16]),
                cpu_model: "Nehalem".to_owned(),
                numa: vec![],
                endpoint: EndpointId::SYSTEM,
                ran: false,
            },
            directory: self.root.path().join("datastore/containers").join(container.to_string()),
            base: self.root.path().join("base.squashfs"),
            run_directory: self.run.path().join("run").join(container.to_string()).join("1"),
            volumes: vec![],
        }
    }

    fn start(&self) -> VmHandle {
        start(
            self.settings(),
            self.hypervisor.clone(),
            networks(),
            self.fact_sender.clone(),
            self.metrics.clone(),
        )
    }

    fn adopt(&self) -> VmHandle {
        adopt(
            self.settings(),
            self.hypervisor.clone(),
            networks(),
            self.fact_sender.clone(),
            self.metrics.clone(),
        )
    }

    async fn fact(&mut self) -> Fact {
        tokio::time::timeout(TIMEOUT, self.facts.recv()).await.expect("a fact in time").unwrap()
    }

    async fn started(&mut self) {
        let fact = self.fact().await;
        assert!(matches!(fact, Fact::VmStarted { .. }), "{fact:?}");
    }

    async fn exited(&mut self) -> berth_model::Exit {
        match self.fact().await {
            Fact::VmExited { exit, .. } => exit,
            fact @ (Fact::VmStarted { .. }
            | Fact::VmStartFailed { .. }
            | Fact::Discarded { .. }
            | Fact::VmFound(_)
            | Fact::VmChecked { .. }
            | Fact::ExecEnded { .. }
            | Fact::NicLeased { .. }
            | Fact::VmMoved { .. }
            | Fact::VmStayed { .. }
            | Fact::VmMoving { .. }
            | Fact::RollAnswered) => panic!("{fact:?}"),
        }
    }

    async fn start_failed(&mut self) -> berth_model::Exit {
        match self.fact().await {
            Fact::VmStartFailed { exit, .. } => exit,
            fact @ (Fact::VmStarted { .. }
            | Fact::VmExited { .. }
            | Fact::Discarded { .. }
            | Fact::VmFound(_)
            | Fact::VmChecked { .. }
            | Fact::ExecEnded { .. }
            | Fact::NicLeased { .. }
            | Fact::VmMoved { .. }
            | Fact::VmStayed { .. }
            | Fact::VmMoving { .. }
            | Fact::RollAnswered) => {
                panic!("{fact:?}")
            }
        }
    }

    /// Waits for the run to end, and checks that nothing of it is left on the host.
    async fn wait_for_end(&mut self, handle: &VmHandle) {
        let mut phase = handle.phase();
        let ended = phase.wait_for(|phase| *phase == VmPhase::Ended);
        tokio::time::timeout(TIMEOUT, ended).await.expect("the run ends in time").unwrap();
        // The run directory stays until the container's last output line has been forwarded.
        let directory = self.settings().run_directory;
        let removed = async {
            while directory.exists() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, removed).await.expect("the run directory is removed in time");
        assert_eq!(self.hypervisor.running(), 0);
        assert!(self.facts.try_recv().is_err(), "expected only one terminal fact");
        assert!(handle.readers().has_ended());
    }

    async fn output(&self) -> String {
        let settings = self.settings();
        let mut reader =
            Reader::open(&settings.directory, settings.epoch, OutputFrom::Start).await.unwrap();
        let mut text = Vec::new();
        while let Some(chunk) = reader.next().await {
            text.extend(chunk.unwrap().data);
        }
        String::from_utf8(text).unwrap()
    }

    fn metric(&self, series: &str) -> bool {
        berth_metrics::exposition::text(&self.registry).unwrap().contains(series)
    }
}

#[actix_rt::test]
async fn run_reports_start_output_and_exit() {
    let mut fixture = Fixture::new("print hello; warn trouble; exit 7");
    let handle = fixture.start();
    fixture.started().await;
    assert_eq!(fixture.exited().await.code, 7);
    fixture.wait_for_end(&handle).await;
    assert_eq!(fixture.output().await, "hello\ntrouble\n");
    let recorded = recorded_exit(&fixture.settings().directory, Epoch(1)).await.unwrap().unwrap();
    assert_eq!(recorded.verdict.exit.code, 7);
    assert!(recorded.started_at.is_some());
    assert!(fixture.metric("berth_node_vm_starts_total{outcome=\"started\"} 1"));
    assert!(fixture.metric("berth_node_vm_start_seconds_count{phase=\"total\"} 1"));
    assert!(fixture.metric("berth_node_hypervisor_processes 0"));
}

#[actix_rt::test]
async fn health_change_is_reported_as_fact() {
    let mut fixture = Fixture::new("forever");
    let mut settings = fixture.settings();
    let check = HealthCheck {
        command: vec!["exit 3".to_owned()],
        interval_ms: 1000,
        timeout_ms: 1000,
        start_period_ms: 0,
        start_interval_ms: 1000,
        retries: 1,
    };
    let health = Some(Box::new(check));
    settings.order.spec = ContainerSpec { health, ..scripted("forever") }.into();
    let handle = start(
        settings,
        fixture.hypervisor.clone(),
        networks(),
        fixture.fact_sender.clone(),
        fixture.metrics.clone(),
    );
    fixture.started().await;
    let fact = fixture.fact().await;
    assert!(matches!(fact, Fact::VmChecked { health: Health::Unhealthy, .. }), "{fact:?}");
    assert_eq!(handle.health().log[0].code, 3);
    handle.kill();
    assert_eq!(fixture.exited().await.code, 137);
}

#[actix_rt::test]
async fn stdin_continues_beyond_initial_flow_control_window() {
    let mut fixture = Fixture::new("cat; exit 0");
    let handle = fixture.start();
    fixture.started().await;
    let line = "0123456789abcde\n".repeat(1 << 10);
    for _ in 0..64 {
        handle.write_stdin(line.clone().into()).await.unwrap();
    }
    handle.close_stdin().await.unwrap();
    assert_eq!(fixture.exited().await.code, 0);
    assert_eq!(fixture.output().await, line.repeat(64));
}

#[actix_rt::test]
async fn stop_ends_process_even_if_signals_are_ignored() {
    for (script, code) in [("forever", 143), ("stubborn; forever", 137), ("immortal; forever", 137)]
    {
        let mut fixture = Fixture::new(script);
        let handle = fixture.start();
        fixture.started().await;
        handle.stop(GRACE);
        handle.stop(GRACE);
        assert_eq!(fixture.exited().await.code, code, "{script}");
        fixture.wait_for_end(&handle).await;
    }
}

#[actix_rt::test]
async fn slow_flush_after_sigkill_is_awaited() {
    let mut fixture = Fixture::new("settle 40; forever");
    let handle = fixture.start();
    fixture.started().await;
    handle.stop(StopOrder { signal: 9, grace_seconds: None });
    let exit = fixture.exited().await;
    assert_eq!((exit.code, exit.error.as_str()), (137, ""));
    fixture.wait_for_end(&handle).await;
}

#[actix_rt::test]
async fn signal_reaches_process_and_usage_sample_is_returned() {
    let mut fixture = Fixture::new("forever");
    let handle = fixture.start();
    assert_eq!(handle.signal(9).await, Err(VmError::NotRunning));
    fixture.started().await;
    assert_eq!(handle.sample().await.unwrap().processes, 1);
    while !fixture.metric("berth_node_vm_processes{container=\"0909") {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    handle.signal(9).await.unwrap();
    assert_eq!(fixture.exited().await.code, 137);
    fixture.wait_for_end(&handle).await;
    assert_eq!(handle.signal(9).await, Err(VmError::Ended));
    assert!(!fixture.metric("berth_node_vm_processes{container=\"0909"));
}

/// Fakes a guest agent that needs `time` to flush a volume before it is frozen.
fn slow_flush_agent(time: Duration) -> mpsc::Sender<guest_link::GuestLinkRequest> {
    let (requests, mut received) = mpsc::channel(1);
    actix_rt::spawn(async move {
        let (started_at, mut waiting) = (tokio::time::Instant::now(), Vec::new());
        while let Some(guest_link::GuestLinkRequest::FreezeVolume { seconds, answer, .. }) =
            received.recv().await
        {
            if seconds > 0 && started_at.elapsed() < time {
                waiting.push(answer);
            } else {
                // The requester may have dropped its receiver.
                let _ = answer.send(seconds > 0);
            }
        }
    });
    requests
}

#[actix_rt::test]
async fn volume_freeze_waits_for_slow_flush_until_timeout() {
    let volume = berth_model::VolumeId::from_bytes([1; 16]);
    for (seconds, done) in [(0, Ok(7)), (40, Ok(7)), (400, Err(VmError::StillWrites))] {
        let mut fixture = Fixture::new("forever");
        let mut handle = fixture.start();
        fixture.started().await;
        handle.requests = slow_flush_agent(Duration::from_secs(seconds));
        assert_eq!(handle.with_frozen(volume, async { 7 }).await, done, "{seconds} s");
        handle.kill();
        fixture.exited().await;
        fixture.wait_for_end(&handle).await;
    }
}

#[actix_rt::test]
async fn start_failures_are_reported_and_cleaned_up() {
    for (script, code, message) in [
        ("missing", 127, "executable file not found in $PATH"),
        ("fail-setup", 128, "cannot mount the delta disk"),
        ("fail-launch", 128, "the hypervisor did not start: simulated failure"),
        ("never-ready", 128, "did not respond within 60 s"),
    ] {
        let mut fixture = Fixture::new(script);
        let handle = fixture.start();
        let exit = fixture.start_failed().await;
        assert_eq!(exit.code, code, "{script}");
        assert!(exit.error.contains(message), "{script}: {}", exit.error);
        fixture.wait_for_end(&handle).await;
    }
}

#[actix_rt::test]
async fn vanished_vm_or_unresponsive_agent_gives_exit_code_255() {
    for (script, message) in [
        ("sleep 1; vanish", "without an exit status"),
        ("sleep 1; mute", "unresponsive for 120 s while the VM was running"),
    ] {
        let mut fixture = Fixture::new(script);
        let handle = fixture.start();
        fixture.started().await;
        let exit = fixture.exited().await;
        assert_eq!(exit.code, 255, "{script}");
        assert!(exit.error.contains(message), "{script}: {}", exit.error);
        fixture.wait_for_end(&handle).await;
    }
}

#[actix_rt::test]
async fn paused_vm_is_not_mistaken_for_dead() {
    let mut fixture = Fixture::new("sleep 1; mute");
    let handle = fixture.start();
    fixture.started().await;
    handle.machine().unwrap().pause().await.unwrap();
    tokio::time::sleep(Duration::from_secs(500)).await;
    assert!(matches!(*handle.phase().borrow(), VmPhase::Running { .. }));
    handle.machine().unwrap().resume().await.unwrap();
    assert_eq!(fixture.exited().await.code, 255);
}

#[actix_rt::test]
async fn kill_ends_run_in_any_phase() {
    for script in ["forever", "never-ready", "immortal; forever"] {
        let mut fixture = Fixture::new(script);
        let handle = fixture.start();
        if script != "never-ready" {
            fixture.started().await;
        }
        handle.kill();
        let fact = fixture.fact().await;
        let (Fact::VmExited { exit, .. } | Fact::VmStartFailed { exit, .. }) = fact else {
            panic!("{fact:?}")
        };
        assert_eq!(exit.code, 137);
        fixture.wait_for_end(&handle).await;
    }
}

#[actix_rt::test]
async fn run_survives_dropped_actor_and_is_adopted() {
    let mut fixture = Fixture::new("print before; cat; exit 3");
    let handle = fixture.start();
    fixture.started().await;
    drop(handle);
    let saved = saved_settings(&fixture.run.path().join("run")).await.unwrap();
    assert_eq!(saved, [fixture.settings()]);

    let handle = fixture.adopt();
    fixture.started().await;
    handle.write_stdin("after\n".into()).await.unwrap();
    handle.close_stdin().await.unwrap();
    assert_eq!(fixture.exited().await.code, 3);
    fixture.wait_for_end(&handle).await;
    assert_eq!(fixture.output().await, "before\nafter\n");
}

#[actix_rt::test]
async fn exit_while_node_was_down_is_reported_on_adoption() {
    let mut fixture = Fixture::new("sleep 5; exit 9");
    let handle = fixture.start();
    fixture.started().await;
    let machine = handle.machine().unwrap();
    drop(handle);
    tokio::time::sleep(Duration::from_secs(6)).await;

    // The process exited while no node was connected, but the guest agent still has its exit status
    // for the adopting node.
    let handle = fixture.adopt();
    fixture.started().await;
    assert_eq!(fixture.exited().await.code, 9);
    fixture.wait_for_end(&handle).await;
    drop(machine);
}

#[actix_rt::test]
async fn exit_of_stopped_vm_is_recovered_from_log() {
    let mut fixture = Fixture::new("sleep 5; exit 9");
    let handle = fixture.start();
    fixture.started().await;
    let machine = handle.machine().unwrap();
    drop(handle);
    tokio::time::sleep(Duration::from_secs(6)).await;
    machine.power_off().await;
    machine.ended().await;

    let handle = fixture.adopt();
    assert_eq!(fixture.exited().await.code, 9);
    fixture.wait_for_end(&handle).await;

    // Every adoption of the run reports its recorded exit again.
    let handle = fixture.adopt();
    assert_eq!(fixture.exited().await.code, 9);
    fixture.wait_for_end(&handle).await;
}

#[actix_rt::test]
async fn run_lost_with_host_exits_with_255() {
    let mut fixture = Fixture::new("forever");
    let settings = fixture.settings();
    std::fs::create_dir_all(&settings.directory).unwrap();
    std::fs::write(crate::output::log_path(&settings.directory, Epoch(1)), "").unwrap();
    let handle = fixture.adopt();
    assert_eq!(fixture.exited().await.code, 255);
    fixture.wait_for_end(&handle).await;
}

#[actix_rt::test]
async fn numa_nodes_and_cpu_shares_reach_hypervisor() {
    let mut fixture = Fixture::new("sleep 1; exit 0");
    let mut settings = fixture.settings();
    settings.order.numa = vec![0, 2];
    Arc::make_mut(&mut settings.order.spec).demand.shares.cpu = Some(300);
    let run_directory = settings.run_directory.clone();
    let (hypervisor, fact_sender) = (fixture.hypervisor.clone(), fixture.fact_sender.clone());
    let _handle = start(settings, hypervisor, networks(), fact_sender, fixture.metrics.clone());
    assert!(matches!(fixture.fact().await, Fact::VmStarted { .. }));
    let plan = fixture.hypervisor.plan_in(&run_directory).unwrap();
    assert_eq!(plan.numa, [0, 2]);
    assert_eq!(plan.spec.demand.shares.cpu, Some(300));
    assert!(matches!(fixture.fact().await, Fact::VmExited { .. }));
}

#[test]
fn enospc_is_reported_as_full_datastore() {
    let source = std::io::Error::from(std::io::ErrorKind::StorageFull);
    let path = std::path::Path::new("/d/containers/x/delta.qcow2");
    let error = berth_node_hypervisor::LaunchError::io("make", path)(source).to_string();
    assert!(error.starts_with("datastore is full: no space left for /d/containers"), "{error}");
}

#[actix_rt::test]
async fn processes_stay_frozen_until_last_file_read_finishes_or_signal_is_sent() {
    let mut fixture = Fixture::new("stubborn; sleep 100000");
    let handle = fixture.start();
    fixture.started().await;
    let halted = || *handle.frozen.borrow();
    let read = async {
        handle.halted(async { assert!(halted()) }).await.unwrap();
        // Request a usage sample as a round trip, to ensure that the guest agent has processed all
        // earlier messages.
        handle.sample().await.unwrap();
        assert!(halted(), "another reader is still active");
        handle.signal(15).await.unwrap();
        handle.await_frozen(false).await.unwrap();
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert!(!halted(), "the processes must not be frozen again");
    };
    handle.halted(read).await.unwrap();
    handle.halted(async { assert!(halted()) }).await.unwrap();
    handle.await_frozen(false).await.unwrap();
}
