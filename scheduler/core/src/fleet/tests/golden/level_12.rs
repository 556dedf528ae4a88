//! Golden tests of the stored formats of feature level 12.

use super::*;
use berth_model::container::disk_limits::DiskLimits;
use berth_model::rolling::{HostStep, RollingOptions, RollingStep};
use berth_model::{Admission, ChangedPart, Record, Setting};
use berth_wire::codec::encode;

#[test]
fn level_12_encodings_are_stable() {
    let (host, text) = (host_id(1), || "a".to_owned());
    let host_steps = [
        HostStep::Drain,
        HostStep::Offer,
        HostStep::Claim { worker: text() },
        HostStep::Finish { worker: text() },
        HostStep::Release,
        HostStep::Fail { worker: Some(text()), reason: text() },
        HostStep::Retry,
        HostStep::Skip,
    ];
    let start = RollingStep::Start {
        hosts: vec![host],
        options: RollingOptions::DEFAULT,
        reopens_first: true,
    };
    let steps = [
        RollingStep::Change { paused: Some(true), parallel: Some(2) },
        RollingStep::Cancel,
        RollingStep::Stop { reason: text() },
        RollingStep::Host { host, step: HostStep::Drain },
    ];
    let start = CommandBody::RollMaintenance { cluster: CLUSTER, step: start };
    let labels = [(text(), Some(text()))].into();
    let change = CommandBody::ChangeHosts { hosts: [host].into(), maintenance: Some(true), labels };
    let mut cell = Cell::mobile(1);
    cell.time = 1000;
    cell.apply_as_system(start.clone()).unwrap();
    let all = [
        encode(&[CommandBody::DrainHosts { hosts: [host].into() }, change, start]),
        encode(&(steps, host_steps)),
        encode(&Setting::DiskLimits(DiskLimits::from_rates([Some(1), None, Some(2), Some(3)]))),
        encode(cell.fleet.extension(&Record::Cluster(CLUSTER))),
        encode(&(Admission::DomainFailure { level: text() }, ChangedPart::RollingMaintenance)),
    ];
    expect![[r#""#]].assert_eq(&all.map(|bytes| hex(&bytes)).join("\n"));
}
