//! Tests container VMs on this machine with real QEMU, guest kernel and guest agent.
//!
//! Needs `BERTH_ASSETS` (kernel and initramfs) and `BERTH_IMAGES` (busybox.tar), both set by
//! `cargo xtask test`. Guests run under TCG, so that the tests behave the same on every machine.
//! Set `BERTH_ACCELERATOR=kvm` to use KVM instead.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod clones;
mod hijack;
mod memory;
mod migration;
mod networks;
mod open_disks;
mod volumes;

use berth_metrics::vm::VmMetrics;
use berth_model::cluster::host::Accelerator;
use berth_model::container::{NetworkMode, StopOrder};
use berth_model::stream::{OutputFrom, OutputStream};
use berth_model::{
    Bytes, ContainerId, ContainerSpec, DatastoreId, Demand, EndpointId, Epoch, Exit, Fact, HostId,
    ImageId, MilliCpus, RunOrder,
};
use berth_node::networks::Networks;
use berth_node::output::{Logs, LogsRequest, Reader};
use berth_node::vm::{self, VmFacts, VmHandle};
use berth_node::vm_settings::VmSettings;
use berth_node_hypervisor::Hypervisor;
use berth_node_hypervisor::qemu::confinement::{Cgroups, CgroupsOptions, Confiner};
use berth_node_hypervisor::qemu::{AcceleratorChoice, Qemu, QemuOptions};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// Timeout for any guest operation. It is many times longer than the operation takes on a busy
/// host.
const TIMEOUT: Duration = Duration::from_secs(120);

fn from_environment(name: &str) -> PathBuf {
    match std::env::var_os(name) {
        Some(value) => value.into(),
        None => panic!("{name} is not set: run `cargo xtask test`, which prepares and sets it"),
    }
}

fn accelerator() -> (AcceleratorChoice, Accelerator) {
    let requested = std::env::var("BERTH_ACCELERATOR").unwrap_or_else(|_| "tcg".to_owned());
    match requested.as_str() {
        "kvm" => (AcceleratorChoice::Kvm, Accelerator::Kvm),
        "tcg" => (AcceleratorChoice::Tcg, Accelerator::Tcg),
        other => panic!("BERTH_ACCELERATOR is `{other}`; it may be `kvm` or `tcg`"),
    }
}

/// One host with one datastore and one image.
struct Host {
    root: tempfile::TempDir,
    hypervisor: Arc<Qemu>,
    networks: Networks,
    metrics: VmMetrics,
    registry: berth_metrics::Registry,
    fact_sender: VmFacts,
    facts: mpsc::Receiver<Fact>,
}

impl Host {
    async fn new() -> Host {
        Host::confined_by(Confiner::without_groups()).await
    }

    async fn confined_by(confiner: Confiner) -> Host {
        Host::with(|options| options.confiner = confiner).await
    }

    async fn with(change: impl FnOnce(&mut QemuOptions)) -> Host {
        let root = tempfile::tempdir().unwrap();
        base_disk(&root.path().join("base.squashfs"));
        let mut options = QemuOptions::new(from_environment("BERTH_ASSETS"), root.path().into());
        let (choice, accelerator) = accelerator();
        options.accelerator = choice;
        change(&mut options);
        // As in a node, open the networks before spares are created. Opening them later would
        // remove the spares' NIC sockets.
        let networks = Networks::open(&root.path().join("run"), true);
        let hypervisor = Qemu::open(options).await.unwrap();
        assert_eq!(hypervisor.accelerator(), accelerator);
        let registry = berth_metrics::Registry::new();
        let (fact_sender, facts) = mpsc::channel(8);
        let metrics = VmMetrics::register(&registry).unwrap();
        Host { root, hypervisor, networks, metrics, registry, fact_sender, facts }
    }

    fn settings(&self, epoch: u64, command: &[&str]) -> VmSettings {
        self.settings_of(7, epoch, command)
    }

    fn settings_of(&self, container: u8, epoch: u64, command: &[&str]) -> VmSettings {
        let container = ContainerId::from_bytes([container; 32]);
        let directory = self.root.path().join("datastore/containers").join(container.to_string());
        let run = self.root.path().join("run").join(container.to_string());
        VmSettings {
            container,
            epoch: Epoch(epoch),
            visits: None,
            order: RunOrder {
                name: "web".to_owned(),
                spec: spec(command).into(),
                image_datastore: DatastoreId::from_bytes([2; 16]),
                cpu_model: "Nehalem".to_owned(),
                numa: vec![],
                endpoint: EndpointId::SYSTEM,
                ran: false,
            },
            directory,
            base: self.root.path().join("base.squashfs"),
            run_directory: run.join(Epoch(epoch).to_string()),
            volumes: vec![],
        }
    }

    fn start(&self, settings: &VmSettings) -> VmHandle {
        let (hypervisor, networks) = (self.hypervisor.clone(), self.networks.clone());
        vm::start(
            settings.clone(),
            hypervisor,
            networks,
            self.fact_sender.clone(),
            self.metrics.clone(),
        )
    }

    fn adopt(&self, settings: &VmSettings) -> VmHandle {
        let (hypervisor, networks) = (self.hypervisor.clone(), self.networks.clone());
        vm::adopt(
            settings.clone(),
            hypervisor,
            networks,
            self.fact_sender.clone(),
            self.metrics.clone(),
        )
    }

    async fn fact(&mut self) -> Fact {
        loop {
            let received = tokio::time::timeout(TIMEOUT, self.facts.recv()).await;
            // Skip migration progress reports, whose number depends on the host's load.
            if let Some(fact) = received.expect("a fact arrives in time")
                && !matches!(fact, Fact::VmMoving { .. })
            {
                return fact;
            }
        }
    }

    async fn started(&mut self) {
        let fact = self.fact().await;
        assert!(matches!(fact, Fact::VmStarted { .. }), "{fact:?}");
    }

    async fn ended(&mut self, handle: &VmHandle) -> Exit {
        let exit = match self.fact().await {
            Fact::VmExited { exit, .. } | Fact::VmStartFailed { exit, .. } => exit,
            fact @ (Fact::VmStarted { .. }
            | Fact::Discarded { .. }
            | Fact::VmFound(_)
            | Fact::VmChecked { .. }
            | Fact::ExecEnded { .. }
            | Fact::NicLeased { .. }
            | Fact::VmMoved { .. }
            | Fact::VmStayed { .. }
            | Fact::VmMoving { .. }
            | Fact::RollAnswered) => panic!("{fact:?}"),
        };
        let mut phase = handle.phase();
        let ended = phase.wait_for(|phase| *phase == vm::VmPhase::Ended);
        tokio::time::timeout(TIMEOUT, ended).await.expect("the VM ends in time").unwrap();
        let run_directory = &handle.settings().run_directory;
        assert!(!run_directory.exists(), "the run directory was not removed");
        exit
    }
}

/// Converts the single layer of the busybox image into a squashfs.
fn base_disk(path: &Path) {
    let image = from_environment("BERTH_IMAGES").join("busybox.tar");
    let file = std::fs::File::open(&image).expect("an image; run `cargo xtask test`");
    let mut archive = tar::Archive::new(file);
    let mut entries = archive.entries().unwrap().map(|entry| entry.unwrap());
    let mut layer = entries
        .find(|entry| entry.path().unwrap().extension().is_some_and(|name| name == "tar"))
        .expect("a layer");
    let mut bytes = Vec::new();
    layer.read_to_end(&mut bytes).unwrap();
    let mut sqfstar = Command::new("sqfstar")
        .args(["-quiet", "-comp", "lz4"])
        .arg(path)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .expect("sqfstar, from the package squashfs-tools");
    std::io::Write::write_all(&mut sqfstar.stdin.take().unwrap(), &bytes).unwrap();
    assert!(sqfstar.wait().unwrap().success());
}

fn spec(command: &[&str]) -> ContainerSpec {
    ContainerSpec {
        image: ImageId::from_bytes([1; 32]),
        image_reference: "busybox:latest".to_owned(),
        entrypoint: vec![],
        command: command.iter().map(|word| (*word).to_owned()).collect(),
        environment: vec![],
        working_directory: String::new(),
        user: String::new(),
        hostname: "guest".to_owned(),
        domain_name: String::new(),
        tty: false,
        open_stdin: true,
        stdin_once: false,
        stop_signal: 15,
        stop_timeout_seconds: None,
        demand: Demand {
            cpu: MilliCpus(1000),
            memory: Bytes::mib(64),
            disk: Bytes::gib(1),
            ..Demand::default()
        },
        network: NetworkMode::Egress,
        auto_remove: false,
        volumes: vec![],
        exposed_ports: vec![],
        extra_hosts: vec![],
        dns: vec![],
        dns_search: vec![],
        shm_size: Bytes::mib(64),
        labels: Default::default(),
        confinement: None,
        restart: Default::default(),
        health: None,
        log: Default::default(),
        docker_request: String::new(),
    }
}

/// Creates control groups that no other test uses.
fn groups() -> Arc<Cgroups> {
    let options = CgroupsOptions {
        parent: "/".into(),
        host_name: "guest-test".to_owned(),
        host: HostId::from_bytes(rand::random()),
        memory: Bytes::gib(4),
    };
    Arc::new(Cgroups::open(&options).expect("control groups; run it as root"))
}

/// Reads until the output of `stream` contains `wanted`.
async fn read_until(reader: &mut Reader, stream: OutputStream, wanted: &str) {
    let reading = async {
        let mut text = String::new();
        while !text.contains(wanted) {
            let piece = reader.next().await.expect("the output stream is still open").unwrap();
            if piece.stream == stream {
                text.push_str(&String::from_utf8_lossy(&piece.data));
            }
        }
    };
    let wait = tokio::time::timeout(TIMEOUT, reading).await;
    wait.unwrap_or_else(|_| panic!("`{wanted}` did not appear on {stream:?}"));
}

async fn full_output(settings: &VmSettings) -> String {
    let request =
        LogsRequest { epoch: settings.epoch, follow: true, since: None, until: None, tail: None };
    let mut logs = Logs::open(&settings.directory, request).await.unwrap();
    let mut text = Vec::new();
    while let Some(piece) =
        tokio::time::timeout(TIMEOUT, logs.next()).await.expect("the log ends in time")
    {
        text.extend(piece.unwrap().data);
    }
    String::from_utf8(text).unwrap()
}

fn host_kernel() -> String {
    std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap().trim().to_owned()
}

#[actix_rt::test]
async fn container_vm_serves_streams_and_survives_node_restart() {
    let mut host = Host::new().await;
    let script = "trap 'echo stopped; exit 9' TERM; echo out; echo err >&2; echo kernel $(uname -r); \
                  while read line; do echo got $line; done; echo eof; while true; do sleep 1; done";
    let settings = host.settings(1, &["sh", "-c", script]);
    let handle = host.start(&settings);
    host.started().await;
    let mut reader = Reader::open(&settings.directory, Epoch(1), OutputFrom::Start).await.unwrap();
    read_until(&mut reader, OutputStream::Stderr, "err\n").await;
    handle.write_stdin("before\n".into()).await.unwrap();
    read_until(&mut reader, OutputStream::Stdout, "got before\n").await;
    let sample = handle.sample().await.unwrap();
    assert!(sample.processes > 0 && sample.memory > Bytes(0), "{sample:?}");
    assert!(handle.usage().unwrap().resident > Bytes::mib(16));

    // Simulate a node restart, which must not affect the VM.
    drop(handle);
    let saved = vm::saved_settings(&host.root.path().join("run")).await.unwrap();
    assert_eq!(saved.as_slice(), std::slice::from_ref(&settings));
    let handle = host.adopt(&settings);
    host.started().await;
    handle.write_stdin("after\n".into()).await.unwrap();
    read_until(&mut reader, OutputStream::Stdout, "got after\n").await;
    handle.close_stdin().await.unwrap();
    read_until(&mut reader, OutputStream::Stdout, "eof\n").await;
    handle.stop(StopOrder { signal: 15, grace_seconds: Some(60) });
    assert_eq!(host.ended(&handle).await.code, 9);

    let output = full_output(&settings).await;
    let kernel = output.lines().find_map(|line| line.strip_prefix("kernel ")).unwrap();
    assert_ne!(kernel, host_kernel(), "the guest must run its own kernel");
    assert!(output.ends_with("got before\ngot after\neof\nstopped\n"), "{output}");
    let metrics = berth_metrics::exposition::text(&host.registry).unwrap();
    assert!(metrics.contains("berth_node_vm_start_seconds_count{phase=\"total\"} 1"), "{metrics}");
}

#[actix_rt::test]
async fn delta_disk_persists_and_process_ignoring_sigterm_is_killed() {
    let mut host = Host::new().await;
    let first = host.settings(1, &["sh", "-c", "echo kept > /file; exec sleep 1000"]);
    let handle = host.start(&first);
    host.started().await;
    // The process is PID 1 of its namespace and has no handler, so SIGTERM has no effect and
    // SIGKILL must follow.
    handle.stop(StopOrder { signal: 15, grace_seconds: Some(2) });
    assert_eq!(host.ended(&handle).await.code, 137);

    let second = host.settings(2, &["sh", "-c", "cat /file; exit 5"]);
    let handle = host.start(&second);
    host.started().await;
    assert_eq!(host.ended(&handle).await.code, 5);
    assert_eq!(full_output(&second).await, "kept\n");
}

#[actix_rt::test]
async fn signal_sent_before_handler_is_installed_is_delivered() {
    let mut host = Host::new().await;
    let script = "read line; trap 'exit 3' TERM; while true; do sleep 0.1; done";
    let handle = host.start(&host.settings(1, &["sh", "-c", script]));
    host.started().await;
    handle.signal(15).await.unwrap();
    // Wait for two resource usage samples from the guest agent. The first may answer a request made
    // before the signal, but the second proves that the agent has received the signal.
    for _ in 0..2 {
        handle.sample().await.unwrap();
    }
    handle.write_stdin("on\n".into()).await.unwrap();
    assert_eq!(host.ended(&handle).await.code, 3);
}

#[actix_rt::test]
async fn exit_during_node_downtime_is_reported_after_restart() {
    let mut host = Host::new().await;
    let settings = host.settings(1, &["sh", "-c", "echo here; read line; exit 5"]);
    let handle = host.start(&settings);
    host.started().await;
    let mut reader = Reader::open(&settings.directory, Epoch(1), OutputFrom::Start).await.unwrap();
    read_until(&mut reader, OutputStream::Stdout, "here\n").await;
    handle.write_stdin("go\n".into()).await.unwrap();
    drop(handle);
    // The exit record is written to the log even though no node is running.
    assert!(tokio::time::timeout(TIMEOUT, reader.next()).await.unwrap().is_none());
    let handle = host.adopt(&settings);
    host.started().await;
    assert_eq!(host.ended(&handle).await.code, 5);
}

#[actix_rt::test]
async fn killed_hypervisor_is_reported_as_exit_code_255() {
    let mut host = Host::new().await;
    let settings = host.settings(1, &["sleep", "1000"]);
    let handle = host.start(&settings);
    host.started().await;
    let pid = std::fs::read_to_string(settings.run_directory.join("hypervisor.pid")).unwrap();
    let pid = pid.lines().nth(1).unwrap();
    assert!(Command::new("kill").args(["-9", pid]).status().unwrap().success());
    let exit = host.ended(&handle).await;
    assert_eq!(exit.code, 255);
    assert!(exit.error.starts_with("the VM stopped without an exit status"), "{}", exit.error);
}

#[actix_rt::test]
async fn missing_executable_gives_docker_error_message() {
    let mut host = Host::new().await;
    let handle = host.start(&host.settings(1, &["no-such-program"]));
    let exit = host.ended(&handle).await;
    assert_eq!(exit.code, 127);
    let message = "exec: \"no-such-program\": executable file not found in $PATH";
    assert!(exit.error.contains(message), "{}", exit.error);
}

/// The CPU list of NUMA node 0. Any kernel built with NUMA support exposes it.
fn processors_of_node_0() -> String {
    let path = "/sys/devices/system/node/node0/cpulist";
    let list = std::fs::read_to_string(path);
    list.unwrap_or_else(|error| panic!("{path}: {error}; run it on a kernel with NUMA"))
        .trim()
        .into()
}

fn hypervisor_of(settings: &VmSettings) -> u32 {
    let file = settings.run_directory.join("hypervisor.pid");
    let text = std::fs::read_to_string(file).unwrap();
    text.lines().nth(1).unwrap().parse().unwrap()
}

#[actix_rt::test]
async fn container_vm_is_bound_to_its_numa_node() {
    check_numa_binding(&mut Host::new().await).await;
}

/// Asserts that the VM's memory and vCPUs are bound to the NUMA node in its run order.
async fn check_numa_binding(host: &mut Host) {
    let mut settings = host.settings(1, &["sleep", "1000"]);
    settings.order.numa = vec![0];
    let handle = host.start(&settings);
    host.started().await;
    let pid = hypervisor_of(&settings);
    for thread in std::fs::read_dir(format!("/proc/{pid}/task")).unwrap() {
        let status = std::fs::read_to_string(thread.unwrap().path().join("status")).unwrap();
        let allowed = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
        assert_eq!(allowed.unwrap().trim(), processors_of_node_0());
    }
    // Only guest memory has an explicit NUMA policy, so a mapping bound to node 0 must be the
    // guest's.
    let maps = std::fs::read_to_string(format!("/proc/{pid}/numa_maps")).unwrap();
    assert!(maps.lines().any(|line| line.contains(" bind:0 ")), "{maps}");
    handle.stop(StopOrder { signal: 9, grace_seconds: None });
    assert_eq!(host.ended(&handle).await.code, 137);
}

#[actix_rt::test]
async fn guest_sees_both_assigned_numa_nodes() {
    let mut host = Host::new().await;
    let script = "cat /sys/devices/system/node/online /sys/devices/system/node/node*/cpulist";
    let mut settings = host.settings(1, &["sh", "-c", script]);
    // Back both guest NUMA nodes with host node 0: test hosts rarely have two NUMA nodes, and the
    // guest sees no difference.
    settings.order.numa = vec![0, 0];
    Arc::make_mut(&mut settings.order.spec).demand.cpu = MilliCpus(2000);
    let handle = host.start(&settings);
    host.started().await;
    assert_eq!(host.ended(&handle).await.code, 0);
    assert_eq!(full_output(&settings).await, "0-1\n0\n1\n");
}

#[actix_rt::test]
async fn missing_numa_node_fails_start_and_error_suggests_retry() {
    let mut host = Host::new().await;
    let mut settings = host.settings(1, &["true"]);
    settings.order.numa = vec![64_000];
    let handle = host.start(&settings);
    let exit = host.ended(&handle).await;
    assert_eq!(exit.code, 128);
    assert!(exit.error.contains("no NUMA node 64000"), "{}", exit.error);
    assert!(exit.error.contains("start the container again"), "{}", exit.error);
}

#[actix_rt::test]
async fn cpu_shares_set_cgroup_weight_and_cgroup_is_removed_with_vm() {
    let groups = groups();
    let mut host = Host::confined_by(Confiner::new(Ok(groups.clone()), None)).await;
    let mut settings = host.settings(1, &["sleep", "1000"]);
    Arc::make_mut(&mut settings.order.spec).demand.shares.cpu = Some(300);
    let handle = host.start(&settings);
    host.started().await;
    let name = settings.plan().name();
    let directories = groups.directories(&name);
    let membership =
        std::fs::read_to_string(format!("/proc/{}/cgroup", hypervisor_of(&settings))).unwrap();
    assert_eq!(membership.matches(&name).count(), directories.len(), "{membership}");
    let read = |file: &str| {
        let mut texts = directories.iter().map(|group| std::fs::read_to_string(group.join(file)));
        texts.find_map(Result::ok)
    };
    let weight = read("cpu.weight").or_else(|| read("cpu.shares")).unwrap();
    assert!(["300", "3072"].contains(&weight.trim()), "{weight}");

    // A restarted node finds the VM through its run directory, and removes the cgroup when the VM
    // ends.
    drop(handle);
    let handle = host.adopt(&settings);
    host.started().await;
    handle.stop(StopOrder { signal: 9, grace_seconds: None });
    assert_eq!(host.ended(&handle).await.code, 137);
    assert!(directories.iter().all(|group| !group.exists()), "{directories:?}");
    groups.close();

    let mut host = Host::new().await;
    let handle = host.start(&settings);
    let exit = host.ended(&handle).await;
    assert!(exit.error.contains("cannot enforce CPU or memory shares"), "{}", exit.error);
}
