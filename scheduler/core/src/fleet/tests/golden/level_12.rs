//! Golden tests of the stored formats of feature level 12.

use super::*;
use berth_model::cell_balancing::CellBalancing;
use berth_model::container::disk_limits::DiskLimits;
use berth_model::disk_copy::DiskCopyReport;
use berth_model::migration::{MigrationNumber, Progress};
use berth_model::mobility::{Cause, DiskMove, MigrationReason};
use berth_model::rolling::{HostStep, RollingOptions, RollingStep};
use berth_model::{Admission, Bytes, ChangedPart, Epoch, Incarnation, Record, Setting, Timestamp};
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
    let (container, number) = (vm_id(1), MigrationNumber { incarnation: Incarnation(1), count: 2 });
    let reports = [
        DiskCopyReport::Progress {
            container,
            number,
            progress: Progress { left: Bytes(3), total: Bytes(4) },
        },
        DiskCopyReport::Copied { container, number, sent: Bytes(3) },
        DiskCopyReport::Failed { container, number, why: text() },
        DiskCopyReport::VolumeCopied { id: volume_id(1), since: Timestamp(2), epoch: Epoch(3) },
    ];
    let all = [
        encode(&[CommandBody::DrainHosts { hosts: [host].into() }, change, start]),
        encode(&(steps, host_steps)),
        encode(&Setting::CellBalancing(CellBalancing::DEFAULT)),
        encode(&CommandBody::MigrateDisks {
            moves: Vec::new(),
            reason: MigrationReason::new(Cause::Balance, "a"),
            disks: DiskMove { container: vm_id(1), to: store_id(2), with_volumes: true },
        }),
        encode(&Setting::DiskLimits(DiskLimits::from_rates([Some(1), None, Some(2), Some(3)]))),
        encode(cell.fleet.extension(&Record::Cluster(CLUSTER))),
        encode(&(Admission::DomainFailure { level: text() }, ChangedPart::RollingMaintenance)),
        encode(&reports.map(CommandBody::ReportDiskCopy)),
    ];
    expect![[r#"
        57011001010101010101010101010101010101580110010101010101010101010101010101010101010161010161591001010101010101010101010101010101000110010101010101010101010101010101010afb100e1e0001
        010101010202030161041001010101010101010101010101010101000001020161030161040501016101610607
        09010150
        5a00020161200101010101010101010101010101010101010101010101010101010101010101100202020202020202020202020202020201
        0801010001020103
        01070afb100e1e000000fc45420f00fc45420f0001100101010101010101010101010101010100fc45420f00000000
        05016118
        5b00200101010101010101010101010101010101010101010101010101010101010101010203045b012001010101010101010101010101010101010101010101010101010101010101010102035b02200101010101010101010101010101010101010101010101010101010101010101010201615b0310010101010101010101010101010101010203"#]].assert_eq(&all.map(|bytes| hex(&bytes)).join("\n"));
}
