//! Tests of the kernel's links after a plan has been applied.

use super::super::plan::bridge_name;
use super::super::tests::{address, tap};
use super::*;
use berth_model::network::mac_of;
use berth_node_base::tap::Trunk;
use berth_node_base::testing::{DEADLINE, is_alone};
use std::process::Command;

const VXLAN: u16 = 7151;

/// Returns a test plan. Network 7 is a berth network, with VM `a` on this host and other members on
/// remote hosts. Network 9 is external.
fn plan() -> KernelPlan {
    let vm_port = |each, floods| (tap(each), Port::Vm { floods });
    let mac = |last| mac_of(address(last));
    let ours = Bridge {
        number: 7,
        ports: [
            vm_port('a', false),
            ("bg7".to_owned(), Port::Trunk),
            ("bx7".to_owned(), Port::Vxlan { id: 7, port: VXLAN, from: None }),
        ]
        .into(),
        fdb: [
            (mac(2), PortBacking::Port(tap('a'))),
            (mac(3), PortBacking::Port("bg7".to_owned())),
            (mac(4), PortBacking::Vxlan(SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 2), VXLAN))),
            (mac(5), PortBacking::Vxlan(SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 3), 99))),
        ]
        .into(),
        neighbours: [2, 3, 4, 5].map(|last| (address(last), mac(last))).into(),
        ..Bridge::default()
    };
    let external = Bridge {
        number: 9,
        ports: [vm_port('b', true), ("bp9".to_owned(), Port::Uplink { bridge: "br0".to_owned() })]
            .into(),
        fdb: [(mac(20), PortBacking::Port(tap('b')))].into(),
        ..Bridge::default()
    };
    let bridges = [ours, external].map(|bridge| (bridge_name(bridge.number), bridge));
    KernelPlan { bridges: bridges.into(), ..KernelPlan::default() }
}

/// Formats the kernel's links, forwarding databases and neighbour entries for comparison.
async fn snapshot(links: &Links) -> String {
    let ObservedLinks { links, fdb, vxlan_fdb: afar, neighbours } =
        ObservedLinks::read(&links.handle).await.unwrap();
    let links = links.iter().map(|(name, it)| (name, it.index, it.bridge, it.is_up));
    format!("{:?} {fdb:?} {afar:?} {neighbours:?}", links.collect::<Vec<_>>())
}

async fn names(links: &Links) -> Vec<String> {
    let observed = ObservedLinks::read(&links.handle).await.unwrap();
    observed.links.into_keys().collect()
}

#[actix_rt::test]
async fn reapplying_plan_after_restart_changes_nothing() {
    if !is_alone(module_path!(), "reapplying_plan_after_restart_changes_nothing") {
        return;
    }
    let _taps = [tap('a'), tap('b'), "bg7".to_owned()].map(|name| Trunk::open(&name).unwrap());
    let (links, plan) = (Links::open().unwrap(), plan());
    links.ensure_bridge("br0").await.unwrap();
    links.reconcile(&plan).await.unwrap();
    let observed = ObservedLinks::read(&links.handle).await.unwrap();
    for (name, bridge) in &plan.bridges {
        let index = observed.links[name].index;
        for (name, port) in &bridge.ports {
            let link = &observed.links[name];
            assert!(link.is_up && link.bridge == Some(index), "{name}: {link:?}");
            let options = options(port);
            assert!(options.iter().all(|it| link.options.contains(it)), "{name}: {link:?}");
        }
        assert!(
            bridge.fdb.keys().all(|mac| observed.fdb.contains_key(&(index, *mac))),
            "{observed:?}"
        );
    }
    assert_eq!(observed.links["bq9"].bridge, Some(observed.links["br0"].index));
    assert_eq!((observed.vxlan_fdb.len(), observed.neighbours.len()), (2, 4), "{observed:?}");

    let before = snapshot(&links).await;
    drop(links);
    let links = Links::open().unwrap();
    links.reconcile(&plan).await.unwrap();
    assert_eq!(snapshot(&links).await, before);
}

#[actix_rt::test]
async fn only_links_and_entries_dropped_from_plan_are_removed() {
    if !is_alone(module_path!(), "only_links_and_entries_dropped_from_plan_are_removed") {
        return;
    }
    let _taps = [tap('a'), tap('b'), "bg7".to_owned()].map(|name| Trunk::open(&name).unwrap());
    let (links, mut plan) = (Links::open().unwrap(), plan());
    for other in ["br0", "bnet"] {
        links.ensure_bridge(other).await.unwrap();
    }
    let before = names(&links).await;
    links.reconcile(&plan).await.unwrap();
    // Change the plan: the remote VM 10.0.0.5 has left the network, and 10.0.0.3 has moved to
    // another host.
    let ours = plan.bridges.get_mut("bn7").unwrap();
    let there = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 9), VXLAN);
    ours.fdb.remove(&mac_of(address(5)));
    ours.neighbours.remove(&address(5));
    ours.fdb.insert(mac_of(address(3)), PortBacking::Vxlan(there));
    links.reconcile(&plan).await.unwrap();
    let observed = ObservedLinks::read(&links.handle).await.unwrap();
    let [bridge, vxlan] = ["bn7", "bx7"].map(|name| observed.links[name].index);
    assert!(!observed.fdb.contains_key(&(bridge, mac_of(address(5)))), "{observed:?}");
    assert!(!observed.neighbours.contains_key(&(bridge, address(5))), "{observed:?}");
    assert_eq!(observed.fdb[&(bridge, mac_of(address(3)))], vxlan);
    assert!(observed.has_vxlan_entry(vxlan, mac_of(address(3)), there, VXLAN), "{observed:?}");

    // Both bridges have a VM attached, so a starting switch must keep them.
    links.sweep().await.unwrap();
    assert!(names(&links).await.contains(&"bx7".to_owned()));
    links.reconcile(&KernelPlan::default()).await.unwrap();
    assert_eq!(names(&links).await, before);
    links.ensure_bridge("bn7").await.unwrap();
    links.sweep().await.unwrap();
    assert_eq!(names(&links).await, before);
}

/// Swaps two adjacent fields of `length` bytes each, starting at `at`.
fn swap_fields(frame: &mut [u8], at: usize, length: usize) {
    let (first, second) = frame[at..at + 2 * length].split_at_mut(length);
    first.swap_with_slice(second);
}

#[actix_rt::test]
async fn frames_round_trip_over_vxlan() {
    if !is_alone(module_path!(), "frames_round_trip_over_vxlan") {
        return;
    }
    let [vm, _trunk, wire] =
        [tap('a'), "bg7".to_owned(), "wire".to_owned()].map(|name| Trunk::open(&name).unwrap());
    for args in [
        "addr add 192.0.2.1/24 dev wire",
        "link set wire up",
        "neigh add 192.0.2.2 lladdr 02:00:00:00:00:02 dev wire",
    ] {
        assert!(Command::new("ip").args(args.split(' ')).status().unwrap().success());
    }
    let (links, mut plan) = (Links::open().unwrap(), plan());
    plan.bridges.remove("bn9");
    links.reconcile(&plan).await.unwrap();

    // The VM with 10.0.0.4 is on the other host.
    let [here, there] = [2, 4].map(|last| mac_of(address(last)));
    let mut frame = [&there[..], &here, &[0x88, 0xb5], &[7; 20]].concat();
    vm.write(&frame).unwrap();
    let mut sent = next(&wire, &frame).await;
    let (port, network) = (&sent[36..38], &sent[46..49]);
    assert_eq!((port, network), (&VXLAN.to_be_bytes()[..], &[0, 0, 7][..]));
    // Build the remote host's reply by swapping sources and destinations, which keeps the checksums
    // valid.
    for (at, length) in [(0, 6), (26, 4), (50, 6)] {
        swap_fields(&mut sent, at, length);
    }
    swap_fields(&mut frame, 0, 6);
    wire.write(&sent).unwrap();
    assert_eq!(next(&vm, &frame).await, frame);
}

/// Returns the next frame on `tap` that ends with `suffix`.
async fn next(tap: &Trunk, suffix: &[u8]) -> Vec<u8> {
    let mut buffer = vec![0; 4096];
    let read = async {
        loop {
            let length = tap.read(&mut buffer).await.unwrap();
            if buffer[..length].ends_with(suffix) {
                return buffer[..length].to_vec();
            }
        }
    };
    tokio::time::timeout(DEADLINE, read).await.expect("timed out waiting for the frame")
}
