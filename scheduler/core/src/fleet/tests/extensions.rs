//! Tests of the typed settings of records, and of the conversion to them at feature level 11.

use super::super::Fleet;
use super::super::testing::*;
use crate::assignment::assignment_for;
use berth_model::builder::{CPU_LABEL, IMAGE_LABEL, MEMORY_LABEL};
use berth_model::command::NewContainer;
use berth_model::container::BOOT_LABEL;
use berth_model::container::device::DEVICES_LABEL;
use berth_model::endpoint::{PLACEMENT_LABELS, PRIVILEGED_LABEL};
use berth_model::files::FILES_LABEL;
use berth_model::migration::Copies;
use berth_model::volume::{DEFAULT_STORE, KNOWN};
use berth_model::{
    Bytes, Change, CommandBody, Extension, FeatureLevel, MilliCpus, Quota, Record, Rejection,
    RuleId, RuleKind, RuleSpec, Scope, Setting, SettingKind, VolumeSchedule,
};

const LEVEL_10: FeatureLevel = FeatureLevel(10);
const RULE: RuleId = RuleId::from_bytes([1; 16]);

pub fn container(n: u8) -> NewContainer {
    let CommandBody::CreateContainer(new) = new_container(n, spec(demand())) else {
        panic!("a container")
    };
    *new
}

pub fn set(record: Record, settings: impl Into<Extension>) -> CommandBody {
    CommandBody::ChangeSettings { record, set: settings.into(), remove: Vec::new() }
}

fn remove(record: Record, kind: SettingKind) -> CommandBody {
    CommandBody::ChangeSettings { record, set: Extension::EMPTY, remove: vec![kind] }
}

pub fn endpoint_settings() -> Extension {
    Extension::from(vec![
        Setting::Privileged,
        Setting::BuilderImage("dind".to_owned()),
        Setting::BuilderCpu(MilliCpus(2500)),
        Setting::BuilderMemory(Bytes(1024)),
        Setting::ColdBoot,
        Setting::HiddenPlacementLabels,
    ])
}

fn set_labels(labels: &[(&str, Option<&str>)]) -> CommandBody {
    let labels = labels.iter().map(|(name, value)| ((*name).to_owned(), value.map(str::to_owned)));
    CommandBody::SetEndpointLabels { endpoint: ENDPOINT, labels: labels.collect() }
}

/// Sets the labels that stand for [`endpoint_settings`].
fn set_all_labels() -> CommandBody {
    set_labels(&[
        (PRIVILEGED_LABEL, Some("true")),
        (IMAGE_LABEL, Some("dind")),
        (CPU_LABEL, Some("2500")),
        (MEMORY_LABEL, Some("1024")),
        (BOOT_LABEL, Some("cold")),
        (PLACEMENT_LABELS, Some("false")),
    ])
}

fn set_schedule(keep: Option<u16>) -> CommandBody {
    let schedule = keep.map(|keep| {
        Box::new(VolumeSchedule { selector: selector("a=b"), every_minutes: 60, keep, store: None })
    });
    CommandBody::SetVolumeSchedule { endpoint: ENDPOINT, name: "hourly".to_owned(), schedule }
}

/// One record of each kind.
pub fn records() -> [Record; 7] {
    [
        Record::Cluster(OTHER_CLUSTER),
        Record::Endpoint(ENDPOINT),
        Record::ContainerVm(vm_id(1)),
        Record::Rule(RULE),
        Record::Network(network_id(1)),
        Record::VolumeStore(ENDPOINT, DEFAULT_STORE.to_owned()),
        Record::VolumeSchedule(ENDPOINT, "hourly".to_owned()),
    ]
}

/// A cell with one host that can run privileged containers.
fn cell_at(level: FeatureLevel) -> Cell {
    let mut cell = Cell::with_volumes(1);
    let mut facts = storing(1, &[100, 101]);
    facts.labels.extend([DEVICES_LABEL, FILES_LABEL].map(|it| (it.to_owned(), KNOWN.to_owned())));
    cell.host(1, facts);
    cell.raise_level(level);
    cell
}

/// A cell in which all [`records`] have the setting `Applied`.
pub fn marked_cell() -> Cell {
    let mut cell = cell_at(FeatureLevel::EXTENSIONS);
    cell.apply(new_container(1, spec(demand()))).unwrap();
    cell.apply(rule(1, "a=b", RuleKind::Together { scope: Scope::Host })).unwrap();
    cell.create_network(new_network(1)).unwrap();
    cell.apply_as_system(set_schedule(Some(1))).unwrap();
    for record in records() {
        let answer = cell.apply_as_system(set(record, Setting::Applied));
        assert_eq!(answer, Ok(Change::SettingsChanged));
    }
    cell
}

fn is_invalid(answer: Result<Change, Rejection>) -> bool {
    matches!(answer, Err(Rejection::Invalid { .. }))
}

#[test]
fn extension_keeps_last_setting_of_each_kind_in_order() {
    let cpu = |millis| Setting::BuilderCpu(MilliCpus(millis));
    let mut extension = Extension::from(vec![Setting::Applied, cpu(2), cpu(1)]);
    assert!(extension.iter().eq(&[cpu(1), Setting::Applied]));
    extension.remove(SettingKind::Applied);
    extension.remove(SettingKind::BuilderCpu);
    assert_eq!(extension, Extension::EMPTY);
}

#[test]
fn level_rise_converts_labels_and_device_entries_without_visible_change() {
    let mut cell = cell_at(LEVEL_10);
    cell.apply(set_all_labels()).unwrap();
    cell.create_volume(new_volume(1, 100)).unwrap();
    let mut privileged = mounting(&[(1, true)]);
    privileged.add_privileged_entry();
    cell.create_spec(1, 100, privileged);
    cell.run(1, 1);
    cell.run(2, 1);
    let visible = |fleet: &Fleet| {
        let (it, vm) = (fleet.endpoint(ENDPOINT).unwrap(), fleet.container(vm_id(1)).unwrap());
        let flags = [it.allows_privileged(), it.boots_cold(), it.shows_placement_labels()];
        (
            (it.labels(), it.builder(), flags, it.meta.modified),
            (vm.is_privileged(), vm.meta.modified, vm.spec.demand.clone()),
            (assignment_for(fleet, host_id(1)).vms, fleet.spec_for_target(vm, &Copies::default())),
            (fleet.events.hash(), fleet.docker_events.hash()),
        )
    };
    let before = visible(&cell.fleet);
    assert_eq!((cell.fleet.extensions().count(), cell.fleet.snapshot_version()), (0, 7));
    cell.raise_level(FeatureLevel::EXTENSIONS);
    assert_eq!(visible(&cell.fleet), before);
    assert_eq!(cell.fleet.hash, cell.fleet.fresh_hash());
    assert!(cell.fleet.extensions().eq([
        (Record::Endpoint(ENDPOINT), &endpoint_settings()),
        (Record::ContainerVm(vm_id(1)), &Setting::Privileged.into()),
    ]));
    assert!(cell.fleet.endpoint(ENDPOINT).unwrap().meta.labels.is_empty());
    assert_eq!(cell.fleet.container(vm_id(1)).unwrap().spec.volumes.len(), 1);
    assert_eq!(visible(&Fleet::decode(&cell.fleet.encode()).unwrap()), before);
}

#[test]
fn older_commands_store_typed_settings() {
    let mut cell = cell_at(FeatureLevel::EXTENSIONS);
    let record = Record::Endpoint(ENDPOINT);
    cell.apply(set_all_labels()).unwrap();
    assert_eq!(cell.fleet.extension(&record), &endpoint_settings());
    assert_eq!(cell.apply(set_all_labels()), Ok(Change::Nothing));
    cell.apply(set_labels(&[(IMAGE_LABEL, None), (MEMORY_LABEL, None), (CPU_LABEL, Some("x"))]))
        .unwrap();
    for on in [false, true] {
        let (defaults, quota) = (Default::default(), Quota::default());
        cell.apply(CommandBody::SetUpEndpoint { id: ENDPOINT, defaults, quota, cold_boot: on })
            .unwrap();
        cell.apply(CommandBody::SetPlacementLabels { endpoint: ENDPOINT, shown: !on }).unwrap();
        let extension = cell.fleet.extension(&record);
        assert_eq!((extension.cold_boot(), extension.hidden_placement_labels()), (on, on));
        assert_eq!((extension.builder_image(), extension.builder_cpu()), (None, None));
    }
    let stored = |cell: &Cell| cell.fleet.endpoint(ENDPOINT).unwrap().meta.labels.len();
    assert_eq!(stored(&cell), 1, "a value that is not a number stays a label");
    cell.apply_as_system(remove(record, SettingKind::BuilderCpu)).unwrap();
    assert_eq!(stored(&cell), 0);
}

#[test]
fn privileged_container_has_equal_node_spec_at_every_level() {
    let create = |level, command_level| {
        let mut cell = cell_at(level);
        let settings = Setting::Privileged.into();
        cell.apply(CommandBody::create_container(container(1), settings, command_level)).unwrap();
        let vm = cell.fleet.container(vm_id(1)).unwrap();
        assert!(vm.is_privileged());
        let is_typed = level == FeatureLevel::EXTENSIONS;
        assert_eq!((vm.extension.privileged(), vm.spec.volumes.is_empty()), (is_typed, is_typed));
        cell.fleet.spec_for_node(vm)
    };
    let old = create(LEVEL_10, LEVEL_10);
    assert!(old.demand.host_labels.keys().eq([DEVICES_LABEL, FILES_LABEL]));
    assert_eq!(create(FeatureLevel::EXTENSIONS, LEVEL_10), old);
    assert_eq!(create(FeatureLevel::EXTENSIONS, FeatureLevel::EXTENSIONS), old);
    let plain = CommandBody::create_container(container(1), Extension::EMPTY, FeatureLevel::NEWEST);
    assert_eq!(plain, new_container(1, spec(demand())));
}

#[test]
fn settings_require_feature_level_11() {
    let mut cell = cell_at(LEVEL_10);
    let needed = FeatureLevel::EXTENSIONS;
    for body in [
        set(Record::Endpoint(ENDPOINT), Extension::EMPTY),
        CommandBody::create_container(container(1), Setting::Applied.into(), needed),
    ] {
        let too_low = Rejection::LevelTooLow { needed, level: LEVEL_10 };
        assert_eq!(cell.apply_as_system(body), Err(too_low));
    }
}

#[test]
fn missing_record_and_record_of_another_endpoint_are_rejected() {
    let (mut marked, mut empty) = (marked_cell(), Cell::new());
    empty.raise_level(FeatureLevel::EXTENSIONS);
    empty.apply_as_system(CommandBody::RemoveCluster { cluster: OTHER_CLUSTER }).unwrap();
    empty.apply_as_system(CommandBody::RemoveEndpoint { id: ENDPOINT }).unwrap();
    for record in records() {
        let body = remove(record, SettingKind::Applied);
        let missing = empty.apply_as_system(body.clone()).unwrap_err();
        assert_eq!(marked.apply_command(command(OTHER_ENDPOINT, body)), Err(missing));
    }
    let own = set(Record::Endpoint(ENDPOINT), Setting::Privileged);
    assert_eq!(marked.apply(own), Err(Rejection::NoSuchEndpoint));
    let own = remove(Record::Rule(RULE), SettingKind::Applied);
    assert_eq!(marked.apply(own), Ok(Change::SettingsChanged));
}

#[test]
fn setting_that_does_not_fit_is_rejected() {
    let mut cell = marked_cell();
    let (record, unfit) = (Record::Rule(RULE), Extension::from(Setting::ColdBoot));
    for body in [
        remove(record.clone(), SettingKind::Privileged),
        CommandBody::ChangeSettings {
            record,
            set: unfit.clone(),
            remove: vec![SettingKind::Applied],
        },
        CommandBody::create_container(container(2), unfit, FeatureLevel::EXTENSIONS),
        set(Record::ContainerVm(vm_id(1)), Setting::Privileged),
    ] {
        assert!(is_invalid(cell.apply(body)));
    }
    assert!(cell.fleet.extension(&Record::Rule(RULE)).applied());
}

#[test]
fn repeated_change_of_settings_changes_nothing() {
    let mut cell = marked_cell();
    for record in records() {
        let again = set(record.clone(), Setting::Applied);
        assert_eq!(cell.apply_as_system(again), Ok(Change::Nothing));
        let body = remove(record, SettingKind::Applied);
        assert_eq!(cell.apply_as_system(body.clone()), Ok(Change::SettingsChanged));
        assert_eq!(cell.apply_as_system(body), Ok(Change::Nothing));
    }
    assert_eq!(cell.fleet.extensions().count(), 0);
}

#[test]
fn extension_survives_replacement_of_other_fields() {
    let mut cell = marked_cell();
    let spec =
        RuleSpec { selector: selector("c=d"), ..cell.fleet.rule(RULE).unwrap().spec.clone() };
    let place = berth_model::volume::StorePlace::Class { class: "a".into(), folder: "b".into() };
    for body in [
        CommandBody::SetPolicy { cluster: OTHER_CLUSTER, policy: Default::default() },
        set_all_labels(),
        CommandBody::RenameContainer { id: vm_id(1), name: "other".to_owned() },
        CommandBody::ReplaceRule { id: RULE, spec },
        set_store(DEFAULT_STORE, Some(place)),
        set_schedule(Some(2)),
    ] {
        assert_ne!(cell.apply_as_system(body).unwrap(), Change::Nothing);
    }
    assert!(records().iter().all(|record| cell.fleet.extension(record).applied()));
}

#[test]
fn extension_is_removed_with_its_record() {
    let mut cell = marked_cell();
    for (left, body) in (1..7).rev().zip([
        CommandBody::RemoveCluster { cluster: OTHER_CLUSTER },
        CommandBody::RemoveContainer { id: vm_id(1), force: true },
        CommandBody::RemoveRule { id: RULE },
        CommandBody::RemoveNetwork { id: network_id(1) },
        set_store(DEFAULT_STORE, None),
        set_schedule(None),
    ]) {
        cell.apply_as_system(body).unwrap();
        assert_eq!(cell.fleet.extensions().count(), left);
    }
}

#[test]
fn forced_deletion_of_endpoint_removes_extensions_of_its_records() {
    let mut cell = marked_cell();
    let purge = CommandBody::PurgeEndpoint { id: ENDPOINT, remove_volumes: true };
    assert_eq!(cell.apply_as_system(purge), Ok(Change::EndpointRemoved { endpoint: ENDPOINT }));
    let left = cell.fleet.extensions().map(|(record, _)| record);
    assert!(left.eq([Record::Cluster(OTHER_CLUSTER)]));
}

#[test]
fn extension_without_record_fails_invariants_and_decoding() {
    let mut fleet = marked_cell().fleet;
    fleet.extensions.insert(Record::Network(network_id(9)), Setting::Applied.into());
    assert!(fleet.check_invariants().unwrap_err().contains("has settings"));
    assert!(Fleet::decode(&fleet.encode()).is_err());
}
