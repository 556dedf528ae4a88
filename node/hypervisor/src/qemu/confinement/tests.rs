//! Tests that create real control groups on this host. They need permission to do so, and otherwise
//! fail with the reason.

use super::super::{process, volumes};
use super::*;
use crate::VolumeDisk;
use berth_model::{ContainerId, Demand, Epoch, HostId};
use rustix::process::Signal;
use std::os::fd::AsRawFd as _;

/// Test fixture with its own parent control group, which is removed on drop.
struct Fixture {
    groups: Arc<Cgroups>,
    confiner: Confiner,
    gauges: Gauges,
    run_directory: tempfile::TempDir,
    options: CgroupsOptions,
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.groups.close();
    }
}

impl Fixture {
    fn new() -> Fixture {
        let options = CgroupsOptions {
            parent: "/".into(),
            host_name: "test".to_owned(),
            host: HostId::from_bytes(rand::random()),
            memory: Bytes::gib(1),
        };
        let groups = Arc::new(Cgroups::open(&options).unwrap());
        let gauge = |name| IntGauge::new(name, name).unwrap();
        let gauges = Gauges { bound: gauge("bound"), grouped: gauge("grouped") };
        let confiner = Confiner::new(Ok(groups.clone()), Some(gauges.clone()));
        let run_directory = tempfile::tempdir().unwrap();
        Fixture { groups, confiner, gauges, run_directory, options }
    }

    fn plan(&self, number: u8, demand: Demand) -> LaunchPlan {
        let mut spec = crate::testing::scripted("true");
        let memory = demand.memory_class();
        spec.demand = demand;
        let run_directory = self.run_directory.path().join(number.to_string());
        fs::create_dir_all(&run_directory).unwrap();
        LaunchPlan {
            container: ContainerId::from_bytes([number; 32]),
            epoch: Epoch(1),
            vcpus: 1,
            memory,
            cpu_model: String::new(),
            datastore: PathBuf::new(),
            base: PathBuf::new(),
            delta: PathBuf::new(),
            delta_size: Bytes::ZERO,
            log: PathBuf::new(),
            run_directory,
            network: spec.network.kind(),
            numa: vec![],
            spec: spec.into(),
            volumes: vec![],
        }
    }

    async fn confine(&self, plan: &LaunchPlan) -> (ProcessConfinement, ConfinementGuard) {
        self.confiner.confine(plan, Bytes::ZERO, None).await.unwrap()
    }

    /// Returns the contents of the first file with one of `names` in the control group of `plan`.
    fn value(&self, plan: &LaunchPlan, names: [&str; 2]) -> String {
        let directories = self.groups.directories(&plan.name());
        let files = directories
            .iter()
            .flat_map(|directory| names.map(|name| fs::read_to_string(directory.join(name))));
        files.flatten().next().expect("the cgroup v1 or v2 file exists").trim().to_owned()
    }

    fn exists(&self, plan: &LaunchPlan) -> bool {
        self.groups.directories(&plan.name()).iter().any(|directory| directory.exists())
    }
}

const CPU: [&str; 2] = ["cpu.weight", "cpu.shares"];
const MEMORY: [&str; 2] = ["memory.low", "memory.soft_limit_in_bytes"];

fn demand(memory: Bytes, cpu: Option<u16>, weight: Option<u16>) -> Demand {
    let shares = Shares { cpu, memory: weight };
    Demand { memory, machine_memory: Some(memory), shares, ..Demand::default() }
}

#[tokio::test]
async fn process_joins_weighted_cgroup_that_is_removed_after_exit() {
    let fixture = Fixture::new();
    let plan = fixture.plan(1, demand(Bytes::mib(256), Some(250), None));
    let (confinement, guard) = fixture.confine(&plan).await;
    // The process blocks on this pipe, so it exits when the test ends, even after a panic.
    let (reader, _writer) = rustix::pipe::pipe().unwrap();
    let script = format!("read line </proc/self/fd/{}", reader.as_raw_fd());
    let arguments = ["-c".into(), script.into(), plan.name().into()];
    let shell = Path::new("/bin/sh");
    let process =
        process::spawn(shell, &arguments, &plan.run_directory, &[reader], confinement).unwrap();
    let groups = fs::read_to_string(format!("/proc/{}/cgroup", process.pid())).unwrap();
    assert!(groups.contains(&plan.name()), "{groups}");
    let weight = fixture.value(&plan, CPU);
    assert!(weight == "250" || weight == "2560", "{weight}");
    let has_full_entitlement = fixture.value(&plan, MEMORY) == (256_u64 << 20).to_string();
    assert_eq!(
        has_full_entitlement,
        fixture.groups.enforces_memory_entitlements(),
        "the full entitlement is set exactly if the kernel enforces it"
    );
    let bound = |names| fixture.value(&plan, names).parse::<u64>().unwrap();
    let memory_limit = bound(["memory.max", "memory.limit_in_bytes"]);
    assert!((768 << 20..1 << 50).contains(&memory_limit), "{memory_limit}");
    assert_eq!(bound(["pids.max"; 2]), 257);
    let processors = fixture.value(&plan, ["cpu.max", "cpu.cfs_quota_us"]);
    assert!(processors.starts_with("300000"), "{processors}");
    assert_eq!(fixture.gauges.grouped.get(), 1);

    // Simulate a node restart. The new node must adopt the running process's control group instead
    // of removing it as a leftover.
    let second = Arc::new(Cgroups::open(&fixture.options).unwrap());
    assert!(fixture.exists(&plan));
    let confiner = Confiner::new(Ok(second), None);
    let resumed = confiner.resume(&plan.run_directory, &plan.name()).await;
    assert!(resumed.group.is_some());
    process.signal(Signal::KILL).unwrap();
    process.ended().await;
    guard.release().await;
    assert!(!fixture.exists(&plan));
    assert_eq!(fixture.gauges.grouped.get(), 0);
    resumed.release().await;
}

#[test]
fn memory_limit_includes_writable_disks_on_tmpfs() {
    let mut plan = Fixture::new().plan(1, demand(Bytes::mib(256), None, None));
    plan.delta_size = Bytes::gib(2);
    let memory_limit = |datastore: &str| {
        bounds(plan.memory, &LaunchPlan { datastore: datastore.into(), ..plan.clone() }).memory
    };
    assert_eq!(memory_limit("/dev/shm"), memory_limit("/proc") + plan.delta_size);
    let without = memory_limit("/proc");
    let volume = |gib, writes| {
        let disk = volumes::disk(Path::new("/"), 1, Bytes::gib(gib));
        VolumeDisk { directory: "/dev/shm".into(), writes, ..disk }
    };
    plan.volumes = vec![volume(3, true), volume(5, false)];
    assert_eq!(
        bounds(plan.memory, &plan).memory,
        without + Bytes::gib(3),
        "only writable volumes add to the limit"
    );
}

#[tokio::test]
async fn memory_weights_divide_scarce_memory_or_are_refused_if_kernel_lacks_support() {
    let fixture = Fixture::new();
    let light = fixture.plan(1, demand(Bytes::gib(1), None, None));
    let heavy = fixture.plan(2, demand(Bytes::gib(1), None, Some(300)));
    if !fixture.groups.enforces_memory_entitlements() {
        let refused = fixture.confiner.confine(&heavy, Bytes::ZERO, None).await.unwrap_err();
        return assert!(refused.to_string().contains("cgroup v2"), "{refused}");
    }
    let (_, first) = fixture.confine(&light).await;
    assert_eq!(fixture.value(&light, MEMORY), (1_u64 << 30).to_string());
    let (_, second) = fixture.confine(&heavy).await;
    let mib = |plan: &LaunchPlan| fixture.value(plan, MEMORY).parse::<u64>().unwrap() >> 20;
    assert!((255..=256).contains(&mib(&light)), "{}", mib(&light));
    assert!((767..=768).contains(&mib(&heavy)), "{}", mib(&heavy));
    second.release().await;
    assert_eq!(mib(&light), 1024);
    first.release().await;
}

#[tokio::test]
async fn updated_weight_survives_node_restart() {
    let fixture = Fixture::new();
    let plan = fixture.plan(1, demand(Bytes::mib(64), Some(250), None));
    let (_, guard) = fixture.confine(&plan).await;
    let shares = Shares { cpu: Some(50), memory: None };
    fixture.confiner.set_shares(&plan.run_directory, &plan.name(), shares).await;
    let weight = fixture.value(&plan, CPU);
    assert!(weight == "50" || weight == "512", "{weight}");
    let resumed = fixture.confiner.resume(&plan.run_directory, &plan.name()).await;
    assert_eq!(fixture.value(&plan, CPU), weight);
    guard.release().await;
    resumed.release().await;
}

#[tokio::test]
async fn unused_cgroup_is_removed_at_next_node_start() {
    let fixture = Fixture::new();
    let plan = fixture.plan(1, demand(Bytes::mib(64), None, None));
    let (_, guard) = fixture.confine(&plan).await;
    drop(guard);
    assert!(fixture.exists(&plan));
    let _next = Cgroups::open(&fixture.options).unwrap();
    assert!(!fixture.exists(&plan));
    forget(&plan.run_directory).await;
}

#[tokio::test]
async fn cgroup_is_removed_using_record_in_run_directory() {
    let fixture = Fixture::new();
    let plan = fixture.plan(1, demand(Bytes::mib(64), None, None));
    let (_, _hold) = fixture.confine(&plan).await;
    forget(&plan.run_directory).await;
    assert!(!fixture.exists(&plan));
}

#[tokio::test]
async fn without_cgroups_only_vms_requesting_resource_weights_are_refused() {
    let fixture = Fixture::new();
    let confiner = Confiner::without_groups();
    assert!(!confiner.supports_weights() && fixture.confiner.supports_weights());
    let plain = fixture.plan(1, demand(Bytes::mib(64), None, None));
    let (confinement, _) = confiner.confine(&plain, Bytes::ZERO, None).await.unwrap();
    assert!(confinement.doors.is_empty());
    let with_shares = fixture.plan(2, demand(Bytes::mib(64), Some(1), None));
    let refused = confiner.confine(&with_shares, Bytes::ZERO, None).await.unwrap_err();
    assert!(matches!(refused, LaunchError::NoShares { .. }), "{refused}");
    assert!(refused.to_string().contains("another host"), "{refused}");
}

#[test]
fn invalid_parent_cgroup_is_named_in_error() {
    let options = CgroupsOptions {
        parent: "/cgroup.procs/below".into(),
        host_name: "test".to_owned(),
        host: HostId::from_bytes([1; 16]),
        memory: Bytes::gib(1),
    };
    let error = Cgroups::open(&options).unwrap_err();
    assert!(error.to_string().contains("cgroup.procs/below"), "{error}");
}
