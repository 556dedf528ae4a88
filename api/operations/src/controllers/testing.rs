//! A test fixture: a fleet with volumes, and container VMs that mount them.

use berth_docker_notation::container::spec::{self, ContainerOptions, PlacementScope};
use berth_model::cluster::host::{Accelerator, DatastoreFacts, Supply};
use berth_model::command::{
    Bootstrap, Command, CommandBody, Decision, NewContainer, NewImage, NewVolume, PlaceItem,
    Planned, Principal,
};
use berth_model::endpoint::EndpointDefaults;
use berth_model::image::ImageConfig;
use berth_model::volume::{BACKUPS_LABEL, DEFAULT_STORE, KNOWN, Mount, StorePlace, VOLUMES_LABEL};
use berth_model::{
    Bytes, CellId, Change, ClusterId, ContainerId, DatastoreId, EndpointId, Fact, FeatureLevel,
    HostFacts, HostId, ImageId, JobReport, JobState, MilliCpus, RequestId, Resources, Timestamp,
    Volume, VolumeId, VolumeMount, VolumePlace, VolumeStore, VolumeWork,
};
use berth_scheduler::Fleet;
use std::collections::BTreeMap;

pub const ENDPOINT: EndpointId = EndpointId::from_bytes([1; 16]);
const IMAGE: ImageId = ImageId::from_bytes([1; 32]);

pub fn host_id(n: u8) -> HostId {
    HostId::from_bytes([n; 16])
}

pub fn store_id(n: u8) -> DatastoreId {
    DatastoreId::from_bytes([n; 16])
}

pub fn vm_id(n: u8) -> ContainerId {
    ContainerId::from_bytes([n; 32])
}

pub fn volume_id(n: u8) -> VolumeId {
    VolumeId::from_bytes([n; 16])
}

pub struct Cell {
    pub fleet: Fleet,
    pub time: u64,
}

impl Cell {
    /// Creates a test cell with `hosts` hosts. Host n reaches the shared datastore 100 and its own
    /// datastore 100 + n. The last host has the backup store `vault`. Volume 1 is on datastore 100.
    pub fn new(hosts: u8) -> Cell {
        let mut cell = Cell { fleet: Fleet::default(), time: 0 };
        let bootstrap = Bootstrap {
            cell: CellId::from_bytes([2; 16]),
            clusters: vec![(ClusterId::from_bytes([1; 16]), "main".to_owned(), Default::default())],
            endpoints: vec![(ENDPOINT, "default".to_owned(), Default::default())],
        };
        cell.apply(CommandBody::FoundCell { bootstrap, level: FeatureLevel::NEWEST });
        for n in 1..=hosts {
            let mut facts = facts(n);
            if n == hosts {
                facts.labels.insert(format!("{BACKUPS_LABEL}vault"), KNOWN.to_owned());
            }
            cell.apply(CommandBody::HostSeen { host: host_id(n), facts: Box::new(facts) });
        }
        cell.apply(CommandBody::RecordImage(Box::new(NewImage {
            id: IMAGE,
            layers: Vec::new(),
            references: Vec::new(),
            config: ImageConfig::default(),
            document: "{}".to_owned(),
            size: Bytes::mib(4),
            datastore: store_id(100),
        })));
        let place = StorePlace::Datastore { datastore: store_id(100), folder: "main".to_owned() };
        let store = VolumeStore { place, capacity: Bytes::gib(1), quota: None };
        let (label, store) = (DEFAULT_STORE.to_owned(), Some(Box::new(store)));
        cell.apply(CommandBody::SetVolumeStore { endpoint: ENDPOINT, label, store });
        cell.create_volume(1);
        cell
    }

    pub fn create_volume(&mut self, n: u8) {
        let place = VolumePlace::Disk { datastore: store_id(100), folder: "main".to_owned() };
        self.apply(CommandBody::CreateVolume(Box::new(NewVolume {
            id: volume_id(n),
            name: format!("data-{n}"),
            store: DEFAULT_STORE.to_owned(),
            place,
            size: Bytes::gib(1),
            options: BTreeMap::new(),
            labels: BTreeMap::from([("app".to_owned(), "db".to_owned())]),
            anonymous: false,
            epoch: None,
            snapshots: Vec::new(),
        })));
    }

    /// Applies a command to the fleet on behalf of the test endpoint, or of the system endpoint if
    /// only operators may send the command.
    pub fn apply(&mut self, body: CommandBody) -> Change {
        let for_operators = matches!(
            body,
            CommandBody::SetVolumeStore { .. } | CommandBody::SetVolumeSchedule { .. }
        );
        self.time += 1;
        let command = Command::new(
            Principal::Local,
            if for_operators { EndpointId::SYSTEM } else { ENDPOINT },
            RequestId::from_bytes([3; 16]),
            body,
        );
        self.fleet.apply(self.fleet.index() + 1, Timestamp(self.time), command).unwrap()
    }

    pub fn volume(&self) -> &Volume {
        self.fleet.volume(volume_id(1)).unwrap()
    }

    pub fn start_job(&mut self, work: VolumeWork) {
        let (id, work) = (volume_id(1), Box::new(work));
        self.apply(CommandBody::StartVolumeJob { id, work });
    }

    pub fn report_job(&mut self, state: JobState) {
        let since = self.volume().job.as_ref().unwrap().since;
        let report = Box::new(JobReport { state, snapshots: None });
        self.apply(CommandBody::TellVolumeJob { id: volume_id(1), since, report });
    }

    pub fn done(&mut self) {
        self.report_job(JobState::Done { note: String::new() });
    }

    /// Adds a container VM that mounts volume 1 and waits for a host.
    pub fn wait_with_volume(&mut self, n: u8, writes: bool) {
        let (image, defaults) = (self.fleet.image(ENDPOINT, IMAGE), EndpointDefaults::default());
        let options =
            ContainerOptions { command: vec!["true".to_owned()], ..ContainerOptions::default() };
        let within = PlacementScope::default();
        let merged =
            spec::merge(vm_id(n), options, image.unwrap(), "busybox", &defaults, within, "".into());
        let mut spec = merged.unwrap().spec;
        let (volume, path) = (volume_id(1), "/data".to_owned());
        let mount = VolumeMount {
            alias: None,
            volume,
            path,
            read_only: !writes,
            copy: false,
            keep: false,
            link: None,
            subpath: String::new(),
            found: None,
        };
        spec.volumes = vec![Mount::Volume(mount).text()];
        self.apply(CommandBody::CreateContainer(Box::new(NewContainer {
            id: vm_id(n),
            name: format!("vm-{n}"),
            spec,
            labels: BTreeMap::new(),
            reservation: None,
        })));
        self.place(n, Decision::Datastore(store_id(100)));
        self.apply(CommandBody::StartContainer { id: vm_id(n) });
    }

    pub fn run(&mut self, n: u8, host: u8) {
        let current_epoch = self.fleet.container(vm_id(n)).unwrap().epoch;
        let (host, epoch) = (host_id(host), self.fleet.incarnation().epoch_after(current_epoch));
        self.place(n, Decision::Host { host, epoch });
        let (container, started_at) = (vm_id(n), Timestamp(self.time));
        let facts = vec![Fact::VmStarted { container, epoch, started_at }];
        self.apply(CommandBody::Observe { host, facts });
    }

    fn place(&mut self, n: u8, decision: Decision) {
        let planned = Planned { at: self.fleet.index(), by: 0 };
        let items = vec![PlaceItem { container: vm_id(n), decision }];
        let Change::Placed { items } = self.apply(CommandBody::Place { planned, items }) else {
            panic!("a place")
        };
        items[0].as_ref().unwrap();
    }
}

fn facts(n: u8) -> HostFacts {
    let datastore = |n: u8| {
        let facts = DatastoreFacts {
            name: format!("store-{n}"),
            capacity: Bytes::gib(100),
            free: Bytes::gib(90),
            class: String::new(),
            labels: BTreeMap::new(),
        };
        (store_id(n), facts)
    };
    HostFacts {
        name: format!("host-{n}"),
        cluster: "main".to_owned(),
        capacity: Resources { cpu: MilliCpus::whole(8), memory: Bytes::gib(32) },
        accelerator: Accelerator::Simulated,
        vm_overhead: Bytes::ZERO,
        datastores: [100, 100 + n].map(datastore).into(),
        stream_address: "127.0.0.1:1".to_owned(),
        boot_id: "boot".to_owned(),
        kernel: "linux".to_owned(),
        hypervisor: "simulated".to_owned(),
        build: "0".to_owned(),
        labels: BTreeMap::from([(VOLUMES_LABEL.to_owned(), KNOWN.to_owned())]),
        supply: Supply::default(),
    }
}
