//! Tests of VMs that start from a template: the state that clones share, the state that must be
//! unique, and the cleanup of unused spares.

use super::*;
use berth_metrics::clones::CloneMetrics;
use berth_node_hypervisor::qemu::clones::{NetworkBackend, PoolLimits, TemplateKind};

/// A host with one template kind and two spares ready.
pub async fn host() -> Host {
    host_confined_by(Confiner::without_groups()).await
}

pub async fn host_confined_by(confiner: Confiner) -> Host {
    host_with(NetworkBackend::User, confiner).await
}

pub async fn host_with(network: NetworkBackend, confiner: Confiner) -> Host {
    let mut counted = None;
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
        counted = Some(registry);
    })
    .await;
    host.registry = counted.unwrap();
    stocked(&host.hypervisor).await;
    host
}

async fn stocked(hypervisor: &Qemu) {
    tokio::time::timeout(LIMIT, hypervisor.stocked()).await.expect("spares in time");
}

impl Host {
    pub fn counted(&self, series: &str) -> bool {
        let text = berth_metrics::exposition::text(&self.registry).unwrap();
        text.lines().any(|line| line == series)
    }

    async fn output_of(&mut self, settings: &VmSettings) -> Vec<String> {
        let handle = self.start(settings);
        self.started().await;
        let exit = self.ended(&handle).await;
        let output = whole_output(settings).await;
        assert_eq!(exit.code, 0, "{output}");
        output.lines().map(str::to_owned).collect()
    }
}

fn now() -> u64 {
    rustix::time::clock_gettime(rustix::time::ClockId::Realtime).tv_sec.try_into().unwrap()
}

#[actix_rt::test]
async fn clones_differ_in_all_that_must_be_their_own() {
    let mut host = host().await;
    let script = "cat /proc/sys/kernel/random/boot_id; head -c 16 /dev/urandom | hexdump -C; \
                  cat /sys/class/net/eth0/address; hostname; date +%s";
    let mut outputs = Vec::new();
    for container in [1, 2] {
        let begun = now();
        let settings = host.settings_of(container, 1, &["sh", "-c", script]);
        let mut output = host.output_of(&settings).await;
        let told: u64 = output.pop().unwrap().parse().unwrap();
        assert!((begun..=now()).contains(&told), "its clock says {told} between {begun} and now");
        assert_eq!(output.pop().unwrap(), "guest");
        outputs.push(output);
    }
    for (one, other) in outputs[0].iter().zip(&outputs[1]).filter(|(one, _)| one.len() > 8) {
        assert_ne!(one, other);
    }
    assert!(host.counted("berth_node_vm_boots_total{boot=\"spare\"} 2"));
    host.hypervisor.close().await;
}

#[actix_rt::test]
async fn a_clone_has_its_own_disk_and_outlives_its_node() {
    let mut host = host().await;
    let script = "echo kept > /file; echo here; read line; echo $line; sync; exit 4";
    let settings = host.settings(1, &["sh", "-c", script]);
    let handle = host.start(&settings);
    host.started().await;
    let mut reader = Reader::open(&settings.directory, Epoch(1), OutputFrom::Start).await.unwrap();
    hear(&mut reader, OutputStream::Stdout, "here\n").await;
    drop(handle);
    let handle = host.adopt(&settings);
    host.started().await;
    handle.write_stdin("again\n".into()).await.unwrap();
    hear(&mut reader, OutputStream::Stdout, "again\n").await;
    assert_eq!(host.ended(&handle).await.code, 4);
    let second = host.settings(2, &["cat", "/file"]);
    assert_eq!(host.output_of(&second).await, ["here", "again", "kept"], "what both runs said");
    host.hypervisor.close().await;
}

#[actix_rt::test]
async fn clones_have_volumes_too() {
    let mut host = host().await;
    volumes::check_that_they_outlive_their_containers(&mut host).await;
    assert!(host.counted("berth_node_vm_boots_total{boot=\"cold\"} 0"));
    host.hypervisor.close().await;
}

#[actix_rt::test]
async fn a_look_into_the_files_of_what_does_not_run_takes_a_spare() {
    let mut host = host().await;
    let run = host.settings(1, &["true"]);
    host.output_of(&run).await;
    let visit = host.settings(0, &["true"]);
    let directory = visit.run_directory.join("visit");
    let handle = host.start(&VmSettings { visits: Some(run.directory), directory, ..visit });
    host.started().await;
    assert!(host.counted("berth_node_vm_boots_total{boot=\"spare\"} 2"));
    handle.stop(StopOrder { signal: 9, grace_seconds: Some(0) });
    host.ended(&handle).await;
    host.hypervisor.close().await;
}

#[actix_rt::test]
async fn a_clone_is_bound_to_its_numa_node() {
    let mut host = host().await;
    check_that_it_is_bound(&mut host).await;
    // No spare is used, because the VM must be created on its NUMA node.
    assert!(host.counted("berth_node_vm_boots_total{boot=\"restored\"} 1"));
    host.hypervisor.close().await;
}

#[actix_rt::test]
async fn a_burst_of_large_vms_waits_for_its_template() {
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
        outputs.insert(whole_output(settings).await);
    }
    assert!(outputs.len() == 3 && outputs.iter().all(|it| it.starts_with("4\n")), "{outputs:?}");
    assert!(host.counted("berth_node_vm_boots_total{boot=\"cold\"} 0"));
    host.hypervisor.close().await;
}

#[actix_rt::test]
async fn a_second_kind_has_clones_though_the_spares_of_the_first_take_all_places() {
    let mut host = host().await;
    for container in [1, 2] {
        let mut settings = host.settings_of(container, 1, &["true"]);
        settings.order.cpu_model = "Westmere".to_owned();
        host.output_of(&settings).await;
        stocked(&host.hypervisor).await;
    }
    assert!(host.counted("berth_node_vm_boots_total{boot=\"cold\"} 0"), "the first waited");
    assert_eq!(spares(host.root.path()).len(), 2);
    host.hypervisor.close().await;
}

#[actix_rt::test]
async fn a_container_that_wants_a_machine_of_its_own_boots_it() {
    let mut host = host().await;
    let mut settings = host.settings(1, &["true"]);
    let labels = [("berth.boot".to_owned(), "cold".to_owned())].into();
    Arc::make_mut(&mut settings.order.spec).labels = labels;
    host.output_of(&settings).await;
    assert!(host.counted("berth_node_vm_cold_boots_total{reason=\"asked\"} 1"));
    host.hypervisor.close().await;
}

#[actix_rt::test]
async fn a_machine_boots_where_a_clone_came_to_nothing() {
    let mut host = host().await;
    // Without its agent socket, a spare fails as late as possible: after the container's disks are
    // attached.
    for spare in std::fs::read_dir(host.root.path().join("run/spares")).unwrap() {
        std::fs::remove_file(spare.unwrap().path().join("agent.sock")).unwrap();
    }
    let settings = host.settings(1, &["echo", "booted"]);
    assert_eq!(host.output_of(&settings).await, ["booted"]);
    assert!(host.counted("berth_node_vm_cold_boots_total{reason=\"failed\"} 1"));
    host.hypervisor.close().await;
}

/// PIDs of the spares' hypervisors.
fn spares(root: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(root.join("run/spares")).unwrap();
    let pids = entries.map(|entry| entry.unwrap().path().join("hypervisor.pid"));
    pids.map(|pid| std::fs::read_to_string(pid).unwrap().lines().nth(1).unwrap().to_owned())
        .collect()
}

fn lives(pid: &String) -> bool {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&line).contains("berth-spare-")
}

/// Whether the process has normal priority: all of its threads and its autogroup have a nice value
/// of 0.
fn matters(pid: &String) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let mut threads = threads.map(|thread| {
        // The thread may have exited. The nice value is the 17th field after the name, which may
        // contain spaces.
        let stat = std::fs::read_to_string(thread.unwrap().path().join("stat")).unwrap_or_default();
        let fields = stat.rsplit(')').next().unwrap_or_default();
        fields.split_whitespace().nth(16).is_none_or(|nice| nice == "0")
    });
    // The kernel may be built without autogroups.
    let session = std::fs::read_to_string(format!("/proc/{pid}/autogroup")).unwrap_or_default();
    threads.all(|matters| matters) && (session.is_empty() || session.ends_with(" nice 0\n"))
}

#[actix_rt::test]
async fn what_a_killed_node_made_ahead_is_ended_by_the_next() {
    let host = host().await;
    let left = spares(host.root.path());
    assert!(left.len() == 2 && left.iter().all(lives), "{left:?}");
    assert!(left.iter().all(matters), "they waited for no one to make way for");
    // Leak the hypervisor without closing or dropping it, as if the node had been killed.
    std::mem::forget(host.hypervisor.clone());
    let options = QemuOptions::new(from_environment("BERTH_ASSETS"), host.root.path().into());
    let next = Qemu::open(options).await.unwrap();
    assert!(!left.iter().any(lives), "{left:?}");
    assert_eq!(spares(host.root.path()), Vec::<String>::new());
    next.close().await;
    host.hypervisor.close().await;
}
