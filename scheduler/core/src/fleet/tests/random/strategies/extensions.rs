//! Proptest strategies for the settings of records.

use super::*;
use berth_model::builder::CPU_LABEL;
use berth_model::container::disk_limits::DiskLimits;
use berth_model::volume::DEFAULT_STORE;
use berth_model::{Extension, Record, Setting};

fn extension() -> impl Strategy<Value = Extension> {
    let setting = prop_oneof![
            6 => Just(Setting::Applied),
            2 => Just(Setting::Privileged),
            1 => Just(Setting::ColdBoot),
    1 => Just(Setting::DiskLimits(DiskLimits { writes: Some(500), ..Default::default() })),
            1 => (1..3_u64).prop_map(|cpus| Setting::BuilderCpu(MilliCpus::whole(cpus))),
        ];
    prop::collection::vec(setting, 0..3).prop_map(Extension::from)
}

pub fn extension_commands() -> impl Strategy<Value = CommandBody> {
    let record = prop_oneof![
        prop_oneof![Just(CLUSTER), Just(OTHER_CLUSTER)].prop_map(Record::Cluster),
        prop_oneof![Just(ENDPOINT), Just(OTHER_ENDPOINT)].prop_map(Record::Endpoint),
        vm().prop_map(|n| Record::ContainerVm(vm_id(n))),
        (0..4_u8).prop_map(|n| Record::Rule(RuleId::from_bytes([n; 16]))),
        (0..4_u8).prop_map(|n| Record::Network(network_id(n))),
        Just(Record::VolumeStore(ENDPOINT, DEFAULT_STORE.to_owned())),
    ];
    prop_oneof![
        6 => (record, extension(), extension()).prop_map(|(record, set, remove)| {
            CommandBody::ChangeSettings { record, set, remove: remove.kinds().collect() }
        }),
        2 => (vm(), extension()).prop_map(|(n, extension)| {
            let new = Box::new(super::super::super::extensions::container(n));
            CommandBody::CreateExtendedContainer { new, extension }
        }),
        1 => prop::option::of("[01x]{1,2}").prop_map(|value| {
            let labels = vec![(CPU_LABEL.to_owned(), value)];
            CommandBody::SetEndpointLabels { endpoint: ENDPOINT, labels }
        }),
    ]
}
