//! Tests for the QEMU command line of a container VM.

use super::super::volumes::disk;
use super::*;
use berth_model::container::NetworkMode;
use berth_model::guest::{BASE_SERIAL, DELTA_SERIAL};
use berth_model::{ContainerId, Epoch};

fn machine(accelerator: Accelerator) -> MachineConfig {
    MachineConfig {
        machine_type: "pc-q35-7.2".to_owned(),
        accelerator,
        kernel: "/assets/vmlinuz".into(),
        unpacked_kernel: "/assets/vmlinux".into(),
        initramfs: "/assets/initramfs.img".into(),
        tsc_khz: Some(2_600_000),
        user_network: UserNetwork::Open,
        clones_give_back: true,
    }
}

fn plan() -> LaunchPlan {
    LaunchPlan {
        container: ContainerId::from_bytes([0xab; 32]),
        epoch: Epoch(3),
        vcpus: 2,
        memory: Bytes::mib(256),
        cpu_model: "Nehalem".to_owned(),
        datastore: "/d".into(),
        base: "/d/images/x/base.squashfs".into(),
        delta: "/d/containers/x/delta.qcow2".into(),
        delta_size: Bytes::gib(1),
        log: "/d/containers/x/log.0000000003".into(),
        run_directory: "/run/x".into(),
        network: NetworkMode::Egress,
        numa: vec![],
        spec: crate::testing::scripted("true").into(),
        volumes: vec![],
    }
}

fn switch_netdev() -> VmNetdev {
    VmNetdev::Switch { machine: "nics/1.vm".to_owned(), switch: "/nics/1.switch".to_owned() }
}

const LISTENERS: ListenerFds = ListenerFds { agent: 5, monitor: 6, debug_monitor: 7 };

fn check(machine: &MachineConfig, plan: &LaunchPlan) -> Vec<String> {
    let written = plan.volumes.iter().filter(|disk| disk.writes);
    let direct: BTreeSet<VolumeId> = written.map(|disk| disk.volume.id).collect();
    let netdev = match NetworkBackend::of(&plan.network) {
        NetworkBackend::None => VmNetdev::None,
        NetworkBackend::User => VmNetdev::User,
        NetworkBackend::Switch => switch_netdev(),
    };
    let args = arguments(machine, plan, &direct, &netdev, LISTENERS);
    args.into_iter().map(|word| word.into_string().unwrap()).collect()
}

/// Returns the argument after each occurrence of `flag`.
fn values<'a>(args: &'a [String], flag: &str) -> Vec<&'a str> {
    args.windows(2).filter(|pair| pair[0] == flag).map(|pair| pair[1].as_str()).collect()
}

#[test]
fn command_line_has_pinned_machine_type_and_planned_resources() {
    let args = check(&machine(Accelerator::Tcg), &plan());
    assert!(values(&args, "-machine")[0].starts_with("pc-q35-7.2,memory-backend=ram"));
    assert_eq!(values(&args, "-cpu"), ["Nehalem"]);
    assert_eq!(values(&args, "-m"), ["size=256M"]);
    assert!(values(&args, "-smp")[0].starts_with("cpus=2,"));
    let name = plan().name();
    assert!(
        values(&args, "-name")[0].contains(&name),
        "a restarted node finds the VM by this name"
    );
}

/// Returns the number of vCPUs on a command line, and the kernel's limit on them.
fn vcpus_and_limit(args: Vec<OsString>) -> (u64, Option<u64>) {
    let args: Vec<String> = args.into_iter().map(|word| word.into_string().unwrap()).collect();
    let number = |flag: &str, key: &str| {
        let mut words = values(&args, flag).into_iter().flat_map(|it| it.split([' ', ',']));
        words.find_map(|word| word.strip_prefix(key)?.parse().ok())
    };
    (number("-smp", "cpus=").unwrap(), number("-append", "nr_cpus="))
}

#[test]
fn tcg_machine_has_at_least_two_vcpus_and_its_guest_uses_the_planned_number() {
    use Accelerator::{Kvm, Tcg};
    for (accelerator, vcpus, expected) in
        [(Tcg, 1, (2, Some(1))), (Tcg, 2, (2, None)), (Tcg, 3, (3, None)), (Kvm, 1, (1, None))]
    {
        let (machine, plan) = (machine(accelerator), LaunchPlan { vcpus, ..plan() });
        let booted = arguments(&machine, &plan, &BTreeSet::new(), &VmNetdev::None, LISTENERS);
        assert_eq!(vcpus_and_limit(booted), expected, "{accelerator:?}");

        let LaunchPlan { memory, cpu_model, .. } = plan;
        let kind = TemplateKind { vcpus, memory, cpu_model, network: NetworkBackend::None };
        let with = |memory| {
            let args = template_arguments(&machine, &kind, "t", memory, &VmNetdev::None, LISTENERS);
            vcpus_and_limit(args)
        };
        assert_eq!(with(MemoryBacking::Saved), expected, "{accelerator:?}");
        assert_eq!(with(MemoryBacking::Loaded(None)), (expected.0, None), "{accelerator:?}");
    }
    assert_eq!(vcpus_and_limit(probe_arguments(&machine(Tcg), LISTENERS)), (2, Some(1)));
}

#[test]
fn migration_target_has_exactly_the_vcpus_of_the_source() {
    let (machine, source) = (machine(Accelerator::Tcg), BootSource::Arrival { balloon: true });
    for vcpus in [1, 2] {
        let (plan, direct) = (LaunchPlan { vcpus, ..plan() }, BTreeSet::new());
        let args = arguments_from(source, &machine, &plan, &direct, &VmNetdev::None, LISTENERS);
        assert_eq!(vcpus_and_limit(args), (vcpus, None));
    }
}

#[test]
fn single_numa_node_gives_one_bound_memory_backend() {
    let plan = LaunchPlan { numa: vec![3], ..plan() };
    let args = check(&machine(Accelerator::Tcg), &plan);
    assert!(values(&args, "-machine")[0].contains("memory-backend=ram,"));
    let backend = "{\"host-nodes\":[3],\"id\":\"ram\",\"policy\":\"bind\",\
                   \"qom-type\":\"memory-backend-ram\",\"size\":268435456}";
    assert_eq!(values(&args, "-object"), [backend]);
    assert_eq!(values(&args, "-numa"), Vec::<&str>::new());
    assert_eq!(values(&args, "-smp"), ["cpus=2,maxcpus=2,sockets=1,cores=2,threads=1"]);
}

#[test]
fn two_host_numa_nodes_give_two_guest_numa_nodes() {
    let plan = LaunchPlan { numa: vec![1, 4], vcpus: 3, memory: Bytes::mib(257), ..plan() };
    let args = check(&machine(Accelerator::Tcg), &plan);
    assert!(!values(&args, "-machine")[0].contains("memory-backend"));
    let backend = |id: &str, node: u16, mib: u64| {
        format!(
            "{{\"host-nodes\":[{node}],\"id\":\"{id}\",\"policy\":\"bind\",\
             \"qom-type\":\"memory-backend-ram\",\"size\":{}}}",
            mib << 20
        )
    };
    assert_eq!(values(&args, "-object"), [backend("ram0", 1, 128), backend("ram1", 4, 129)]);
    let nodes = ["node,nodeid=0,memdev=ram0,cpus=0-1", "node,nodeid=1,memdev=ram1,cpus=2-2"];
    assert_eq!(values(&args, "-numa"), nodes);
    assert_eq!(values(&args, "-smp"), ["cpus=3,maxcpus=3,sockets=3,cores=1,threads=1"]);
}

#[test]
fn vcpus_are_spread_evenly_over_numa_nodes() {
    assert_eq!(processors_of_nodes(4, 2), [0..2, 2..4]);
    assert_eq!(processors_of_nodes(5, 2), [0..3, 3..5]);
    assert_eq!(processors_of_nodes(1, 2), [0..1, 1..1]);
}

#[test]
fn log_is_opened_for_append_and_disks_are_locked() {
    let args = check(&machine(Accelerator::Tcg), &plan());
    let chardevs = values(&args, "-chardev");
    let log = "file,id=log,append=on,path=/d/containers/x/log.0000000003";
    assert!(chardevs.contains(&log), "{chardevs:?}");
    for disk in values(&args, "-blockdev") {
        assert!(disk.contains("\"locking\":\"on\""), "{disk}");
    }
    let devices = values(&args, "-device").join("\n");
    for serial in [BASE_SERIAL, DELTA_SERIAL] {
        assert!(devices.contains(&format!("\"serial\":\"{serial}\"")), "{devices}");
    }
}

#[test]
fn backing_files_are_explicit_and_never_read_from_image_headers() {
    let volumes = vec![disk(Path::new("/d"), 1, Bytes::gib(1))];
    let args = check(&machine(Accelerator::Tcg), &LaunchPlan { volumes, ..plan() });
    let disks = values(&args, "-blockdev");
    let disks: Vec<Value> = disks.iter().map(|disk| serde_json::from_str(disk).unwrap()).collect();
    let [_base, delta, volume] = disks.as_slice() else { panic!("{disks:?}") };
    assert_eq!(delta["backing"]["file"]["filename"], "/d/blanks/ext4-1073741824.qcow2");
    for last in [&delta["backing"], volume] {
        // An explicit null disables the backing file. Without the `backing` key, QEMU would open
        // the backing file named in the qcow2 header.
        assert_eq!(last.get("backing"), Some(&Value::Null));
    }
}

#[test]
fn volumes_get_distinct_pci_addresses_without_moving_other_devices() {
    let devices = |count: u8| {
        let volumes = (0..count).map(|number| disk(Path::new("/d"), number, Bytes::gib(1)));
        let plan = LaunchPlan { volumes: volumes.collect(), ..plan() };
        let args = check(&machine(Accelerator::Tcg), &plan);
        let devices = values(&args, "-device").into_iter().map(str::to_owned);
        let (volumes, others): (Vec<String>, Vec<String>) =
            devices.partition(|device| device.contains("\"serial\":\"v"));
        let address = |device: &String| {
            let device: Value = serde_json::from_str(device).unwrap();
            format!("{} {}", device["bus"], device["addr"]).replace('"', "")
        };
        (volumes.iter().map(address).collect::<Vec<String>>(), others)
    };
    let (none, others) = devices(0);
    assert!(none.is_empty(), "{none:?}");
    assert_eq!(devices(1), (vec!["rp3 0.0".to_owned()], others.clone()));
    let (addresses, same) = devices(9);
    assert_eq!(same, others);
    let first_port = (0..8).rev().map(|function| format!("rp3 0.{function}"));
    let expected: Vec<String> = ["rp4 0.0".to_owned()].into_iter().chain(first_port).collect();
    assert_eq!(addresses, expected, "function 0 of each port is listed last");
}

#[test]
fn volumes_honour_flushes_even_for_auto_remove_containers() {
    let mut plan = plan();
    std::sync::Arc::make_mut(&mut plan.spec).auto_remove = true;
    plan.volumes = [1, 2].map(|number| disk(Path::new("/d"), number, Bytes::gib(1))).into();
    plan.volumes[1].writes = false;
    let args = check(&machine(Accelerator::Tcg), &plan);
    let disks = values(&args, "-blockdev");
    let disks: Vec<Value> = disks.iter().map(|disk| serde_json::from_str(disk).unwrap()).collect();
    let [_base, delta, written, read] = disks.as_slice() else { panic!("{disks:?}") };
    assert_eq!(delta["file"]["cache"]["no-flush"], true);
    assert_eq!(written["file"]["cache"], json!({ "direct": true }));
    assert_eq!(read["file"]["cache"], json!({ "direct": false }));
    assert_eq!((&written["read-only"], &read["read-only"]), (&json!(false), &json!(true)));
}

#[test]
fn vms_have_balloon_unless_clone_memory_release_is_disabled() {
    let balloons = |args: Vec<OsString>| {
        args.iter().filter(|word| word.to_string_lossy().contains("virtio-balloon")).count()
    };
    let machine = machine(Accelerator::Tcg);
    assert_eq!(
        balloons(arguments(&machine, &plan(), &BTreeSet::new(), &VmNetdev::User, LISTENERS)),
        1
    );
    let kind = TemplateKind::of(&plan()).unwrap();
    for memory in
        [MemoryBacking::Written(Path::new("/t")), MemoryBacking::Read(Path::new("/t"), None)]
    {
        let args = template_arguments(&machine, &kind, "x", memory, &VmNetdev::User, LISTENERS);
        assert_eq!(balloons(args), 1);
        let without_release = MachineConfig { clones_give_back: false, ..machine.clone() };
        assert_eq!(
            balloons(template_arguments(
                &without_release,
                &kind,
                "x",
                memory,
                &VmNetdev::User,
                LISTENERS
            )),
            0
        );
    }
}

#[test]
fn commas_and_quotes_in_paths_are_escaped() {
    let mut plan = plan();
    plan.log = "/d/a,server=on/\"log".into();
    plan.delta = "/d/a\",\"driver\":\"null-co/delta".into();
    let args = check(&machine(Accelerator::Tcg), &plan);
    let chardevs = values(&args, "-chardev");
    assert!(chardevs.contains(&"file,id=log,append=on,path=/d/a,,server=on/\"log"), "{chardevs:?}");
    let delta: serde_json::Value = serde_json::from_str(values(&args, "-blockdev")[1]).unwrap();
    assert_eq!(delta["file"]["filename"], "/d/a\",\"driver\":\"null-co/delta");
    assert_eq!(delta["driver"], "qcow2");
}

#[test]
fn network_mode_none_has_no_nic() {
    let plan = LaunchPlan { network: NetworkMode::None, ..plan() };
    let args = check(&machine(Accelerator::Tcg), &plan);
    assert_eq!(values(&args, "-netdev"), Vec::<&str>::new());
    assert!(!args.iter().any(|word| word.contains("virtio-net")));
}

#[test]
fn nic_device_differs_only_in_mac_between_switch_and_user_mode_backends() {
    let attached = NetworkMode::Attached(Box::default());
    let plans = [plan(), LaunchPlan { network: attached, ..plan() }];
    let [user, switch] = plans.map(|plan| check(&machine(Accelerator::Tcg), &plan));
    let netdev: Value = serde_json::from_str(values(&switch, "-netdev")[0]).unwrap();
    let socket = |path: &str| json!({ "type": "unix", "path": path });
    let (local, remote) = (socket("nics/1.vm"), socket("/nics/1.switch"));
    let expected = json!({ "type": "dgram", "id": "nic", "local": local, "remote": remote });
    assert_eq!(netdev, expected);
    let device = |args: &[String]| {
        let devices = values(args, "-device");
        let device = devices.iter().find(|device| device.contains("virtio-net")).unwrap();
        serde_json::from_str::<Value>(device).unwrap()
    };
    let (user, mut switch) = (device(&user), device(&switch));
    assert_eq!(switch["mac"], mac_text(UNASSIGNED_MAC));
    switch["mac"] = user["mac"].clone();
    assert_eq!(switch, user);
}

#[test]
fn tap_backend_uses_inherited_fd_and_same_devices_as_switch_backend() {
    let attached = LaunchPlan { network: NetworkMode::Attached(Box::default()), ..plan() };
    let machine = machine(Accelerator::Tcg);
    for (tap, vhost) in [(VmNetdev::Tap { file: 9 }, false), (VmNetdev::VhostTap { file: 9 }, true)]
    {
        let args = arguments(&machine, &attached, &BTreeSet::new(), &tap, LISTENERS);
        let args: Vec<String> = args.into_iter().map(|word| word.into_string().unwrap()).collect();
        let netdev: Value = serde_json::from_str(values(&args, "-netdev")[0]).unwrap();
        assert_eq!(netdev, json!({ "type": "tap", "id": "nic", "fd": "9", "vhost": vhost }));
        let switch_args = check(&machine, &attached);
        assert_eq!(values(&args, "-device"), values(&switch_args, "-device"));
    }
}

#[test]
fn restricted_user_network_sets_qemu_restrict_option() {
    let machine =
        MachineConfig { user_network: UserNetwork::Restricted, ..machine(Accelerator::Tcg) };
    let args = check(&machine, &plan());
    assert!(values(&args, "-netdev")[0].contains("\"restrict\":true"));
}

#[test]
fn only_tcg_guest_receives_host_tsc_frequency() {
    let tcg = kernel_command_line(Accelerator::Tcg, Some(2_600_000));
    assert!(tcg.ends_with("tsc=reliable tsc_early_khz=2600000 lpj=10400000"), "{tcg}");
    assert!(!kernel_command_line(Accelerator::Tcg, None).contains("tsc"));
    let kvm = kernel_command_line(Accelerator::Kvm, Some(2_600_000));
    assert!(!kvm.contains("tsc") && !kvm.contains("no_timer_check"), "{kvm}");
}

#[test]
fn kvm_probe_vm_has_guest_agent_port_and_no_disks() {
    let args: Vec<String> = probe_arguments(&machine(Accelerator::Kvm), LISTENERS)
        .into_iter()
        .map(|word| word.into_string().unwrap())
        .collect();
    assert_eq!(values(&args, "-accel"), ["kvm"]);
    assert_eq!(values(&args, "-blockdev"), Vec::<&str>::new());
    assert!(values(&args, "-device").iter().any(|device| device.contains(AGENT_PORT)));
}

#[test]
fn small_vm_boots_uncompressed_kernel() {
    let kernel = |mib| {
        let plan = LaunchPlan { memory: Bytes::mib(mib), ..plan() };
        let all = arguments(
            &machine(Accelerator::Kvm),
            &plan,
            &BTreeSet::new(),
            &switch_netdev(),
            LISTENERS,
        );
        all.into_iter().skip_while(|word| word != "-kernel").nth(1).unwrap()
    };
    assert_eq!([kernel(64), kernel(128)], ["/assets/vmlinux", "/assets/vmlinuz"]);
}
