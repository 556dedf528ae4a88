//! Tests that a datastore drain chooses valid destinations and reports every object that stays.

use super::*;
use berth_docker_notation::container::spec::{self, ContainerOptions, PlacementScope};
use berth_model::change::Change;
use berth_model::cluster::host::{Accelerator, DatastoreFacts};
use berth_model::command::{
    Bootstrap, Command, Decision, NewContainer, NewImage, NewVolume, PlaceItem, Planned, Principal,
};
use berth_model::volume::{KNOWN, Mount, VOLUMES_LABEL};
use berth_model::{
    CellId, ClusterId, ContainerId, FeatureLevel, HostFacts, HostId, ImageId, JobReport, MilliCpus,
    RequestId, Resources, Supply, Timestamp, VolumeMount, VolumeSnapshot, VolumeStore,
};
use std::net::SocketAddr;

const OWNER: EndpointId = EndpointId::from_bytes([1; 16]);
const IMAGE: ImageId = ImageId::from_bytes([1; 32]);

/// Derives a datastore id from the first letter of `name`, which must be unique.
fn store(name: &str) -> DatastoreId {
    DatastoreId::from_bytes([name.as_bytes()[0]; 16])
}

fn volume_id(n: u8) -> VolumeId {
    VolumeId::from_bytes([n; 16])
}

fn facts(n: u8, datastores: &str) -> HostFacts {
    let of = |name: &str| DatastoreFacts {
        name: name.to_owned(),
        capacity: Bytes::gib(if name == "near" { 2000 } else { 1000 }),
        free: Bytes::gib(900),
        class: if name == "slow" { "archive" } else { "ssd" }.to_owned(),
        labels: BTreeMap::new(),
    };
    HostFacts {
        name: format!("host-{n}"),
        cluster: "main".to_owned(),
        capacity: Resources { cpu: MilliCpus::whole(4), memory: Bytes::gib(4) },
        accelerator: Accelerator::Simulated,
        vm_overhead: Bytes::ZERO,
        datastores: datastores.split(' ').map(|name| (store(name), of(name))).collect(),
        stream_address: "127.0.0.1:1".to_owned(),
        boot_id: "boot".to_owned(),
        kernel: "linux".to_owned(),
        hypervisor: "simulated".to_owned(),
        build: "0".to_owned(),
        labels: [(VOLUMES_LABEL.to_owned(), KNOWN.to_owned())].into(),
        supply: Supply::default(),
    }
}

struct Cell(Fleet);

impl Cell {
    /// Creates a cell in which two hosts reach datastore `old` and a third host reaches only `far`.
    fn new() -> Cell {
        let mut cell = Cell(Fleet::default());
        let bootstrap = Bootstrap {
            cell: CellId::from_bytes([2; 16]),
            clusters: vec![(ClusterId::from_bytes([3; 16]), "main".to_owned(), Default::default())],
            endpoints: vec![(OWNER, "default".to_owned(), Default::default())],
        };
        cell.apply(EndpointId::SYSTEM, CommandBody::Bootstrap(bootstrap));
        let (replica, newest, certified_at) = (1, FeatureLevel::VOLUMES, Timestamp(1));
        let nodes = SocketAddr::from(([192, 0, 2, 1], 1));
        let announce = CommandBody::ReplicaSpeaks { replica, newest, nodes, certified_at };
        cell.apply(EndpointId::SYSTEM, announce);
        let raise = CommandBody::RaiseLevel { to: newest, replicas: vec![replica] };
        cell.apply(EndpointId::SYSTEM, raise);
        for (n, datastores) in [(1, "old wide near slow"), (2, "old wide slow local"), (3, "far")] {
            let (host, facts) = (HostId::from_bytes([n; 16]), Box::new(facts(n, datastores)));
            cell.apply(EndpointId::SYSTEM, CommandBody::HostSeen { host, facts });
        }
        let place = StorePlace::Class { class: "ssd".to_owned(), folder: "main".to_owned() };
        let store = Some(Box::new(VolumeStore { place, capacity: Bytes::gib(1), quota: None }));
        let (endpoint, label) = (OWNER, "default".to_owned());
        let set = CommandBody::SetVolumeStore { endpoint, label, store };
        cell.apply(EndpointId::SYSTEM, set);
        cell
    }

    fn apply(&mut self, endpoint: EndpointId, body: CommandBody) -> Change {
        let command =
            Command::new(Principal::Local, endpoint, RequestId::from_bytes([4; 16]), body);
        let index = self.0.index() + 1;
        self.0.apply(index, Timestamp(index), command).unwrap()
    }

    /// Creates the 10 GiB volume `data-<n>` on `old`.
    fn volume(&mut self, n: u8, snapshots: &[&str]) {
        let taken =
            |name: &&str| VolumeSnapshot { name: (*name).to_owned(), taken_at: Timestamp(1) };
        let new = NewVolume {
            id: volume_id(n),
            name: format!("data-{n}"),
            store: "default".to_owned(),
            place: VolumePlace::Disk { datastore: store("old"), folder: "main".to_owned() },
            size: Bytes::gib(10),
            options: BTreeMap::new(),
            labels: BTreeMap::new(),
            anonymous: false,
            epoch: None,
            snapshots: snapshots.iter().map(taken).collect(),
        };
        self.apply(OWNER, CommandBody::CreateVolume(Box::new(new)));
    }

    /// Creates container `db-<n>`, which mounts `data-<n>`, has its delta disk on `datastore` and
    /// is waiting for a host.
    fn container(&mut self, n: u8, datastore: &str) {
        let image = NewImage {
            id: IMAGE,
            references: vec!["busybox:latest".to_owned()],
            config: Default::default(),
            document: "{}".to_owned(),
            size: Bytes::mib(4),
            layers: Vec::new(),
            datastore: store("old"),
        };
        self.apply(OWNER, CommandBody::RecordImage(Box::new(image)));
        let image = self.0.image(OWNER, IMAGE).unwrap().clone();
        let mount = VolumeMount {
            alias: None,
            volume: volume_id(n),
            path: "/data".to_owned(),
            read_only: false,
            copy: true,
            keep: false,
            link: None,
            subpath: String::new(),
            found: None,
        };
        let options = ContainerOptions {
            command: vec!["true".to_owned()],
            volumes: vec![Mount::Volume(mount).text()],
            ..ContainerOptions::default()
        };
        let (id, scope) = (ContainerId::from_bytes([n; 32]), PlacementScope::default());
        let merged =
            spec::merge(id, options, &image, "busybox", &Default::default(), scope, String::new());
        let new = NewContainer {
            id,
            name: format!("db-{n}"),
            spec: merged.unwrap().spec,
            labels: BTreeMap::new(),
            reservation: None,
        };
        self.apply(OWNER, CommandBody::CreateContainer(Box::new(new)));
        let item = PlaceItem { container: id, decision: Decision::Datastore(store(datastore)) };
        let planned = Planned { at: self.0.index(), by: 0 };
        let placed = self.apply(OWNER, CommandBody::Place { planned, items: vec![item] });
        assert_eq!(placed, Change::Placed { items: vec![Ok(id)] });
        self.apply(OWNER, CommandBody::StartContainer { id });
    }

    /// Reports the state of the job on volume `data-<n>`.
    fn report_job(&mut self, n: u8, state: JobState) {
        let id = volume_id(n);
        let since = self.0.volume(id).unwrap().job.as_ref().unwrap().since;
        let report = Box::new(JobReport { state, snapshots: None });
        self.apply(OWNER, CommandBody::TellVolumeJob { id, since, report });
    }

    fn destination(&self, n: u8, requested: Option<&str>) -> Result<DatastoreId, String> {
        destination(&self.0, self.0.volume(volume_id(n)).unwrap(), requested.map(store))
    }

    fn left(&self, datastore: &str) -> DrainView {
        left(&self.0, store(datastore), &BTreeMap::new(), Vec::new())
    }
}

#[test]
fn default_destination_is_reachable_from_all_source_hosts() {
    let mut cell = Cell::new();
    cell.volume(1, &[]);
    // `near` has more free space, but one of the hosts cannot reach it.
    assert_eq!(cell.destination(1, None), Ok(store("wide")));
    assert_eq!(cell.destination(1, Some("near")), Ok(store("near")));
    let (datastore, maintenance) = (store("wide"), true);
    let set_maintenance = CommandBody::SetDatastoreMaintenance { datastore, maintenance };
    cell.apply(EndpointId::SYSTEM, set_maintenance);
    let nowhere = "no other datastore of class ssd has enough free capacity and is reachable from \
                   the same hosts; choose one with --to";
    assert_eq!(cell.destination(1, None), Err(nowhere.to_owned()));
}

#[test]
fn volume_move_is_refused_unless_one_host_reaches_all_required_datastores() {
    let mut cell = Cell::new();
    cell.volume(1, &[]);
    let apart = "no host reaches both old and far; back up volume data-1 and restore it there";
    assert_eq!(cell.destination(1, Some("far")), Err(apart.to_owned()));
    cell.container(1, "local");
    let without = "container db-1 also needs its own disk on local, and no host reaches both that \
                   datastore and near; move the container with `berth migrate --datastore`";
    assert_eq!(cell.destination(1, Some("near")), Err(without.to_owned()));
    assert_eq!(cell.destination(1, Some("wide")), Ok(store("wide")));
}

#[test]
fn drain_lists_remaining_volumes_containers_and_images() {
    let mut cell = Cell::new();
    cell.volume(1, &["a", "b"]);
    cell.volume(2, &[]);
    cell.volume(3, &[]);
    cell.container(1, "old");
    let to = store("wide");
    let start = |n| {
        let work = Box::new(VolumeWork::Move { to });
        CommandBody::StartVolumeJob { id: volume_id(n), work }
    };
    cell.apply(OWNER, start(2));
    let stays =
        "its snapshots a, b can move only while no container uses it; stop db-1 and drain again";
    let line = |n: u8, to: Option<&str>, stays: Option<&str>| DrainedVolumeView {
        volume: format!("default/data-{n}"),
        to: to.map(str::to_owned),
        stays: stays.map(str::to_owned),
    };
    let view = cell.left("old");
    let volumes = [line(1, None, Some(stays)), line(2, Some("wide"), None), line(3, None, None)];
    assert_eq!(view.volumes, volumes);
    assert_eq!(view.container_vms, ["default/db-1"]);
    assert_eq!(view.images, ["busybox:latest"]);

    // The move of `data-3` fails. `data-2` has moved, but is listed until its old files are
    // deleted.
    cell.apply(OWNER, start(3));
    cell.report_job(2, JobState::Done { note: String::new() });
    cell.report_job(3, JobState::Failed { why: "the disk is full".to_owned() });
    assert_eq!(cell.left("old").volumes[1], line(2, Some("wide"), None));
    cell.report_job(2, JobState::Done { note: String::new() });
    cell.report_job(3, JobState::Done { note: String::new() });
    let volumes = [line(1, None, Some(stays)), line(3, None, Some("the disk is full"))];
    assert_eq!(cell.left("old").volumes, volumes);
    assert_eq!(cell.left("wide").volumes, [line(2, None, None)]);
}
