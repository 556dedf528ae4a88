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

fn cable() -> VmNetdev {
    VmNetdev::Switch { machine: "nics/1.vm".to_owned(), switch: "/nics/1.switch".to_owned() }
}

const LISTENERS: ListenerFds = ListenerFds { agent: 5, monitor: 6, debug_monitor: 7 };

fn check(machine: &MachineConfig, plan: &LaunchPlan) -> Vec<String> {
    let written = plan.volumes.iter().filter(|disk| disk.writes);
    let direct: BTreeSet<VolumeId> = written.map(|disk| disk.volume.id).collect();
    let wire = match NetworkBackend::of(&plan.network) {
        NetworkBackend::None => VmNetdev::None,
        NetworkBackend::User => VmNetdev::User,
        NetworkBackend::Switch => cable(),
    };
    let words = arguments(machine, plan, &direct, &wire, LISTENERS);
    words.into_iter().map(|word| word.into_string().unwrap()).collect()
}

/// Returns the argument after each occurrence of `flag`.
fn values<'a>(words: &'a [String], flag: &str) -> Vec<&'a str> {
    words.windows(2).filter(|pair| pair[0] == flag).map(|pair| pair[1].as_str()).collect()
}

#[test]
fn the_machine_is_the_pinned_one_with_what_the_plan_says() {
    let words = check(&machine(Accelerator::Tcg), &plan());
    assert!(values(&words, "-machine")[0].starts_with("pc-q35-7.2,memory-backend=ram"));
    assert_eq!(values(&words, "-cpu"), ["Nehalem"]);
    assert_eq!(values(&words, "-m"), ["size=256M"]);
    assert!(values(&words, "-smp")[0].starts_with("cpus=2,"));
    let name = plan().name();
    assert!(values(&words, "-name")[0].contains(&name), "a restarted node looks for it");
}

#[test]
fn memory_of_one_numa_node_is_one_bound_backend() {
    let plan = LaunchPlan { numa: vec![3], ..plan() };
    let words = check(&machine(Accelerator::Tcg), &plan);
    assert!(values(&words, "-machine")[0].contains("memory-backend=ram,"));
    let backend = "{\"host-nodes\":[3],\"id\":\"ram\",\"policy\":\"bind\",\
                   \"qom-type\":\"memory-backend-ram\",\"size\":268435456}";
    assert_eq!(values(&words, "-object"), [backend]);
    assert_eq!(values(&words, "-numa"), Vec::<&str>::new());
    assert_eq!(values(&words, "-smp"), ["cpus=2,maxcpus=2,sockets=1,cores=2,threads=1"]);
}

#[test]
fn two_numa_nodes_are_two_nodes_of_the_guest() {
    let plan = LaunchPlan { numa: vec![1, 4], vcpus: 3, memory: Bytes::mib(257), ..plan() };
    let words = check(&machine(Accelerator::Tcg), &plan);
    assert!(!values(&words, "-machine")[0].contains("memory-backend"));
    let backend = |id: &str, node: u16, mib: u64| {
        format!(
            "{{\"host-nodes\":[{node}],\"id\":\"{id}\",\"policy\":\"bind\",\
             \"qom-type\":\"memory-backend-ram\",\"size\":{}}}",
            mib << 20
        )
    };
    assert_eq!(values(&words, "-object"), [backend("ram0", 1, 128), backend("ram1", 4, 129)]);
    let nodes = ["node,nodeid=0,memdev=ram0,cpus=0-1", "node,nodeid=1,memdev=ram1,cpus=2-2"];
    assert_eq!(values(&words, "-numa"), nodes);
    assert_eq!(values(&words, "-smp"), ["cpus=3,maxcpus=3,sockets=3,cores=1,threads=1"]);
}

#[test]
fn virtual_cpus_are_dealt_evenly_over_nodes() {
    assert_eq!(processors_of_nodes(4, 2), [0..2, 2..4]);
    assert_eq!(processors_of_nodes(5, 2), [0..3, 3..5]);
    assert_eq!(processors_of_nodes(1, 2), [0..1, 1..1]);
}

#[test]
fn the_log_is_appended_to_and_disks_are_locked() {
    let words = check(&machine(Accelerator::Tcg), &plan());
    let chardevs = values(&words, "-chardev");
    let log = "file,id=log,append=on,path=/d/containers/x/log.0000000003";
    assert!(chardevs.contains(&log), "{chardevs:?}");
    for disk in values(&words, "-blockdev") {
        assert!(disk.contains("\"locking\":\"on\""), "{disk}");
    }
    let devices = values(&words, "-device").join("\n");
    for serial in [BASE_SERIAL, DELTA_SERIAL] {
        assert!(devices.contains(&format!("\"serial\":\"{serial}\"")), "{devices}");
    }
}

#[test]
fn what_disks_stand_on_is_not_left_to_their_files() {
    let volumes = vec![disk(Path::new("/d"), 1, Bytes::gib(1))];
    let words = check(&machine(Accelerator::Tcg), &LaunchPlan { volumes, ..plan() });
    let disks = values(&words, "-blockdev");
    let disks: Vec<Value> = disks.iter().map(|disk| serde_json::from_str(disk).unwrap()).collect();
    let [_base, delta, volume] = disks.as_slice() else { panic!("{disks:?}") };
    assert_eq!(delta["backing"]["file"]["filename"], "/d/blanks/ext4-1073741824.qcow2");
    for last in [&delta["backing"], volume] {
        // An explicit null disables the backing file, whereas a missing key would make QEMU use the
        // image header.
        assert_eq!(last.get("backing"), Some(&Value::Null));
    }
}

#[test]
fn volumes_have_addresses_of_their_own_and_change_no_other() {
    let devices = |count: u8| {
        let volumes = (0..count).map(|number| disk(Path::new("/d"), number, Bytes::gib(1)));
        let plan = LaunchPlan { volumes: volumes.collect(), ..plan() };
        let words = check(&machine(Accelerator::Tcg), &plan);
        let devices = values(&words, "-device").into_iter().map(str::to_owned);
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
    assert_eq!(addresses, expected, "the first function of each port comes last");
}

#[test]
fn a_volume_is_written_through_also_by_a_container_that_is_removed() {
    let mut plan = plan();
    std::sync::Arc::make_mut(&mut plan.spec).auto_remove = true;
    plan.volumes = [1, 2].map(|number| disk(Path::new("/d"), number, Bytes::gib(1))).into();
    plan.volumes[1].writes = false;
    let words = check(&machine(Accelerator::Tcg), &plan);
    let disks = values(&words, "-blockdev");
    let disks: Vec<Value> = disks.iter().map(|disk| serde_json::from_str(disk).unwrap()).collect();
    let [_base, delta, written, read] = disks.as_slice() else { panic!("{disks:?}") };
    assert_eq!(delta["file"]["cache"]["no-flush"], true);
    assert_eq!(written["file"]["cache"], json!({ "direct": true }));
    assert_eq!(read["file"]["cache"], json!({ "direct": false }));
    assert_eq!((&written["read-only"], &read["read-only"]), (&json!(false), &json!(true)));
}

#[test]
fn machines_have_a_balloon_unless_they_are_clones_that_cannot_give_back() {
    let balloons = |words: Vec<OsString>| {
        words.iter().filter(|word| word.to_string_lossy().contains("virtio-balloon")).count()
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
        let words = template_arguments(&machine, &kind, "x", memory, &VmNetdev::User, LISTENERS);
        assert_eq!(balloons(words), 1);
        let blind = MachineConfig { clones_give_back: false, ..machine.clone() };
        assert_eq!(
            balloons(template_arguments(&blind, &kind, "x", memory, &VmNetdev::User, LISTENERS)),
            0
        );
    }
}

#[test]
fn a_path_with_commas_and_quotes_is_only_a_path() {
    let mut plan = plan();
    plan.log = "/d/a,server=on/\"log".into();
    plan.delta = "/d/a\",\"driver\":\"null-co/delta".into();
    let words = check(&machine(Accelerator::Tcg), &plan);
    let chardevs = values(&words, "-chardev");
    assert!(chardevs.contains(&"file,id=log,append=on,path=/d/a,,server=on/\"log"), "{chardevs:?}");
    let delta: serde_json::Value = serde_json::from_str(values(&words, "-blockdev")[1]).unwrap();
    assert_eq!(delta["file"]["filename"], "/d/a\",\"driver\":\"null-co/delta");
    assert_eq!(delta["driver"], "qcow2");
}

#[test]
fn without_a_network_there_is_no_device() {
    let plan = LaunchPlan { network: NetworkMode::None, ..plan() };
    let words = check(&machine(Accelerator::Tcg), &plan);
    assert_eq!(values(&words, "-netdev"), Vec::<&str>::new());
    assert!(!words.iter().any(|word| word.contains("virtio-net")));
}

#[test]
fn the_device_of_a_cable_is_that_of_the_user_mode_network_and_nobodys() {
    let attached = NetworkMode::Attached(Box::default());
    let plans = [plan(), LaunchPlan { network: attached, ..plan() }];
    let [user, switch] = plans.map(|plan| check(&machine(Accelerator::Tcg), &plan));
    let netdev: Value = serde_json::from_str(values(&switch, "-netdev")[0]).unwrap();
    let socket = |path: &str| json!({ "type": "unix", "path": path });
    let (local, remote) = (socket("nics/1.vm"), socket("/nics/1.switch"));
    let cable = json!({ "type": "dgram", "id": "nic", "local": local, "remote": remote });
    assert_eq!(netdev, cable);
    let device = |words: &[String]| {
        let devices = values(words, "-device");
        let device = devices.iter().find(|device| device.contains("virtio-net")).unwrap();
        serde_json::from_str::<Value>(device).unwrap()
    };
    let (user, mut switch) = (device(&user), device(&switch));
    assert_eq!(switch["mac"], mac_text(UNASSIGNED_MAC));
    switch["mac"] = user["mac"].clone();
    assert_eq!(switch, user);
}

#[test]
fn a_tap_is_inherited_and_everything_else_stays() {
    let attached = LaunchPlan { network: NetworkMode::Attached(Box::default()), ..plan() };
    let machine = machine(Accelerator::Tcg);
    for (tap, vhost) in [(VmNetdev::Tap { file: 9 }, false), (VmNetdev::VhostTap { file: 9 }, true)]
    {
        let words = arguments(&machine, &attached, &BTreeSet::new(), &tap, LISTENERS);
        let words: Vec<String> =
            words.into_iter().map(|word| word.into_string().unwrap()).collect();
        let netdev: Value = serde_json::from_str(values(&words, "-netdev")[0]).unwrap();
        assert_eq!(netdev, json!({ "type": "tap", "id": "nic", "fd": "9", "vhost": vhost }));
        let cabled = check(&machine, &attached);
        assert_eq!(values(&words, "-device"), values(&cabled, "-device"));
    }
}

#[test]
fn a_restricted_network_is_one_for_qemu_too() {
    let machine =
        MachineConfig { user_network: UserNetwork::Restricted, ..machine(Accelerator::Tcg) };
    let words = check(&machine, &plan());
    assert!(values(&words, "-netdev")[0].contains("\"restrict\":true"));
}

#[test]
fn only_a_translated_guest_is_told_the_hosts_counter() {
    let tcg = kernel_command_line(Accelerator::Tcg, Some(2_600_000));
    assert!(tcg.ends_with("tsc=reliable tsc_early_khz=2600000 lpj=10400000"), "{tcg}");
    assert!(!kernel_command_line(Accelerator::Tcg, None).contains("tsc"));
    let kvm = kernel_command_line(Accelerator::Kvm, Some(2_600_000));
    assert!(!kvm.contains("tsc") && !kvm.contains("no_timer_check"), "{kvm}");
}

#[test]
fn a_probe_has_an_agent_and_no_disk() {
    let words: Vec<String> = probe_arguments(&machine(Accelerator::Kvm), LISTENERS)
        .into_iter()
        .map(|word| word.into_string().unwrap())
        .collect();
    assert_eq!(values(&words, "-accel"), ["kvm"]);
    assert_eq!(values(&words, "-blockdev"), Vec::<&str>::new());
    assert!(values(&words, "-device").iter().any(|device| device.contains(AGENT_PORT)));
}

#[test]
fn a_machine_too_small_to_unpack_its_kernel_gets_it_unpacked() {
    let kernel = |mib| {
        let plan = LaunchPlan { memory: Bytes::mib(mib), ..plan() };
        let all =
            arguments(&machine(Accelerator::Kvm), &plan, &BTreeSet::new(), &cable(), LISTENERS);
        all.into_iter().skip_while(|word| word != "-kernel").nth(1).unwrap()
    };
    assert_eq!([kernel(64), kernel(128)], ["/assets/vmlinux", "/assets/vmlinuz"]);
}
