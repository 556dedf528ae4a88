//! Tests of VMs that start from a template: the state that clones share, the state that must be
//! unique, and the cleanup of unused spares.

use super::*;
use berth_metrics::clones::CloneMetrics;
use berth_node_hypervisor::qemu::clones::{NetworkBackend, PoolLimits, TemplateKind};

/// A host with one VM template and two spares ready.
pub async fn host() -> Host {
    host_confined_by(Confiner::without_groups()).await
}

pub async fn host_confined_by(confiner: Confiner) -> Host {
    host_with(NetworkBackend::User, confiner).await
}

pub async fn host_with(network: NetworkBackend, confiner: Confiner) -> Host {
    let mut metrics_registry = None;
    let mut host = Host::with(|options| {
        options.confiner = confiner;
        options.clones.limits = Some(PoolLimits { idle: 2, most: 2 });
        options.clones.usual = Some(TemplateKind {
            vcpus: 1,
            memory: Bytes::mib(128),
            cpu_model: "Nehalem".to_owned(),
            network,
        });
        let registry = berth_metrics::Registry::new();
        options.clones.metrics = CloneMetrics::register(&registry).unwrap();
        metrics_registry = Some(registry);
    })
    .await;
    host.registry = metrics_registry.unwrap();
    wait_for_spares(&host.hypervisor).await;
    host
}

async fn wait_for_spares(hypervisor: &Qemu) {
    tokio::time::timeout(TIMEOUT, hypervisor.stocked())
        .await
        .expect("the spares are ready in time");
}

impl Host {
    pub fn has_metric_line(&self, series: &str) -> bool {
        let text = berth_metrics::exposition::text(&self.registry).unwrap();
        text.lines().any(|line| line == series)
    }

    async fn output_of(&mut self, settings: &VmSettings) -> Vec<String> {
        let handle = self.start(settings);
        self.started().await;
        let exit = self.ended(&handle).await;
        let output = full_output(settings).await;
        assert_eq!(exit.code, 0, "{output}");
        output.lines().map(str::to_owned).collect()
    }
}

fn now() -> u64 {
    rustix::time::clock_gettime(rustix::time::ClockId::Realtime).tv_sec.try_into().unwrap()
}

#[actix_rt::test]
async fn clones_have_own_boot_id_entropy_mac_and_clock() {
    let mut host = host().await;
    let script = "cat /proc/sys/kernel/random/boot_id; head -c 16 /dev/urandom | hexdump -C; \
                  cat /sys/class/net/eth0/address; hostname; date +%s";
    let mut outputs = Vec::new();
    for container in [1, 2] {
        let started = now();
        let settings = host.settings_of(container, 1, &["sh", "-c", script]);
        let mut output = host.output_of(&settings).await;
        let guest_time: u64 = output.pop().unwrap().parse().unwrap();
        assert!(
            (started..=now()).contains(&guest_time),
            "guest time {guest_time} is not between {started} and now"
        );
        assert_eq!(output.pop().unwrap(), "guest");
        outputs.push(output);
    }
    for (one, other) in outputs[0].iter().zip(&outputs[1]).filter(|(one, _)| one.len() > 8) {
        assert_ne!(one, other);
    }
    assert!(host.has_metric_line("berth_node_vm_boots_total{boot=\"spare\"} 2"));
    host.hypervisor.close().await;
}

#[actix_rt::test]
async fn clone_has_own_disk_and_survives_node_restart() {
    let mut host = host().await;
    let script = "echo kept > /file; echo here; read line; echo $line; sync; exit 4";
    let settings = host.settings(1, &["sh", "-c", script]);
    let handle = host.start(&settings);
    host.started().await;
    let mut reader = Reader::open(&settings.directory, Epoch(1), OutputFrom::Start).await.unwrap();
    read_until(&mut reader, OutputStream::Stdout, "here\n").await;
    drop(handle);
    let handle = host.adopt(&settings);
    host.started().await;
    handle.write_stdin("again\n".into()).await.unwrap();
    read_until(&mut reader, OutputStream::Stdout, "again\n").await;
    assert_eq!(host.ended(&handle).await.code, 4);
    let second = host.settings(2, &["cat", "/file"]);
    assert_eq!(
        host.output_of(&second).await,
        ["here", "again", "kept"],
        "expected the output of both runs"
    );
    host.hypervisor.close().await;
}

#[actix_rt::test]
async fn clones_can_mount_volumes() {
    let mut host = host().await;
    volumes::check_persistence_and_locking(&mut host).await;
    assert!(host.has_metric_line("berth_node_vm_boots_total{boot=\"cold\"} 0"));
    host.hypervisor.close().await;
}

#[actix_rt::test]
async fn offline_inspection_of_stopped_container_uses_spare() {
    let mut host = host().await;
    let run = host.settings(1, &["true"]);
    host.output_of(&run).await;
    let inspection = host.settings(0, &["true"]);
    let directory = inspection.run_directory.join("visit");
    let handle = host.start(&VmSettings { visits: Some(run.directory), directory, ..inspection });
    host.started().await;
    assert!(host.has_metric_line("berth_node_vm_boots_total{boot=\"spare\"} 2"));
    handle.stop(StopOrder { signal: 9, grace_seconds: Some(0) });
    host.ended(&handle).await;
    host.hypervisor.close().await;
}

#[actix_rt::test]
async fn clone_is_bound_to_its_numa_node() {
    let mut host = host().await;
    check_numa_binding(&mut host).await;
    // The VM is restored from the template instead of taking a spare, because it must be created on
    // its assigned NUMA node.
    assert!(host.has_metric_line("berth_node_vm_boots_total{boot=\"restored\"} 1"));
    host.hypervisor.close().await;
}

#[actix_rt::test]
async fn burst_of_large_vms_waits_for_template_instead_of_cold_booting() {
    let mut host = host().await;
    let script = "awk '/MemTotal/ { print int($2 / 1048576) }' /proc/meminfo; \
                  cat /proc/sys/kernel/random/boot_id; read line";
    let runs = [1, 2, 3].map(|container| {
        let mut settings = host.settings_of(container, 1, &["sh", "-c", script]);
        Arc::make_mut(&mut settings.order.spec).demand.memory = Bytes::gib(4);
        (host.start(&settings), settings)
    });
    for _ in &runs {
        host.started().await;
    }
    let mut outputs = std::collections::BTreeSet::new();
    for (handle, settings) in &runs {
        handle.write_stdin("\n".into()).await.unwrap();
        assert_eq!(host.ended(handle).await.code, 0);
        outputs.insert(full_output(settings).await);
    }
    assert!(outputs.len() == 3 && outputs.iter().all(|it| it.starts_with("4\n")), "{outputs:?}");
    assert!(host.has_metric_line("berth_node_vm_boots_total{boot=\"cold\"} 0"));
    host.hypervisor.close().await;
}

#[actix_rt::test]
async fn vm_with_other_cpu_model_starts_from_template_when_spare_pool_is_full() {
    let mut host = host().await;
    for container in [1, 2] {
        let mut settings = host.settings_of(container, 1, &["true"]);
        settings.order.cpu_model = "Westmere".to_owned();
        host.output_of(&settings).await;
        wait_for_spares(&host.hypervisor).await;
    }
    assert!(
        host.has_metric_line("berth_node_vm_boots_total{boot=\"cold\"} 0"),
        "the first VM must wait for its template instead of cold booting"
    );
    assert_eq!(spares(host.root.path()).len(), 2);
    host.hypervisor.close().await;
}

#[actix_rt::test]
async fn cold_boot_label_bypasses_templates() {
    let mut host = host().await;
    let mut settings = host.settings(1, &["true"]);
    let labels = [("berth.boot".to_owned(), "cold".to_owned())].into();
    Arc::make_mut(&mut settings.order.spec).labels = labels;
    host.output_of(&settings).await;
    assert!(host.has_metric_line("berth_node_vm_cold_boots_total{reason=\"asked\"} 1"));
    host.hypervisor.close().await;
}

#[actix_rt::test]
async fn failed_clone_falls_back_to_cold_boot() {
    let mut host = host().await;
    // Delete each spare's guest agent socket, so that using the spare fails as late as possible:
    // after the container's disks are attached.
    for spare in std::fs::read_dir(host.root.path().join("run/spares")).unwrap() {
        std::fs::remove_file(spare.unwrap().path().join("agent.sock")).unwrap();
    }
    let settings = host.settings(1, &["echo", "booted"]);
    assert_eq!(host.output_of(&settings).await, ["booted"]);
    assert!(host.has_metric_line("berth_node_vm_cold_boots_total{reason=\"failed\"} 1"));
    host.hypervisor.close().await;
}

/// PIDs of the spares' hypervisors.
fn spares(root: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(root.join("run/spares")).unwrap();
    let pids = entries.map(|entry| entry.unwrap().path().join("hypervisor.pid"));
    pids.map(|pid| std::fs::read_to_string(pid).unwrap().lines().nth(1).unwrap().to_owned())
        .collect()
}

fn is_alive(pid: &String) -> bool {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&line).contains("berth-spare-")
}

/// Whether the process has normal priority: all of its threads and its autogroup have a nice value
/// of 0.
fn has_normal_priority(pid: &String) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let mut threads = threads.map(|thread| {
        // The `stat` file is missing if the thread has exited. In that file, the nice value is the
        // 17th field after the thread's name, which may contain spaces.
        let stat = std::fs::read_to_string(thread.unwrap().path().join("stat")).unwrap_or_default();
        let fields = stat.rsplit(')').next().unwrap_or_default();
        fields.split_whitespace().nth(16).is_none_or(|nice| nice == "0")
    });
    // The `autogroup` file is missing if the kernel was built without scheduler autogroups.
    let session = std::fs::read_to_string(format!("/proc/{pid}/autogroup")).unwrap_or_default();
    threads.all(|has_normal_priority| has_normal_priority)
        && (session.is_empty() || session.ends_with(" nice 0\n"))
}

#[actix_rt::test]
async fn spares_of_killed_node_are_stopped_on_restart() {
    let host = host().await;
    let left = spares(host.root.path());
    assert!(left.len() == 2 && left.iter().all(is_alive), "{left:?}");
    assert!(left.iter().all(has_normal_priority), "idle spares must have normal priority");
    // Leak the hypervisor without closing or dropping it, as if the node had been killed.
    std::mem::forget(host.hypervisor.clone());
    let options = QemuOptions::new(from_environment("BERTH_ASSETS"), host.root.path().into());
    let next = Qemu::open(options).await.unwrap();
    assert!(!left.iter().any(is_alive), "{left:?}");
    assert_eq!(spares(host.root.path()), Vec::<String>::new());
    next.close().await;
    host.hypervisor.close().await;
}
