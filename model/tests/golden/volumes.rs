//! Golden encodings of the volume types that nodes report and guests receive. A guest may run an
//! older release than its node.

use super::{DATASTORE, ENDPOINT, VOLUME, check};
use berth_model::volume::{Mount, NfsExport};
use berth_model::{
    Bytes, Epoch, JobReport, JobState, Meta, Timestamp, Volume, VolumeJob, VolumeMount,
    VolumePlace, VolumeSnapshot, VolumeState, VolumeWork,
};
use berth_wire::codec;
use expect_test::expect;
use std::net::Ipv4Addr;

pub fn places() -> [VolumePlace; 2] {
    let export = NfsExport {
        server: Ipv4Addr::new(10, 0, 0, 5),
        path: "/srv".to_owned(),
        uid: 1,
        gid: 2,
        minor: 2,
    };
    [
        VolumePlace::Disk { datastore: DATASTORE, folder: "main".to_owned() },
        VolumePlace::Nfs { export, directory: "data".to_owned() },
    ]
}

fn snapshot() -> VolumeSnapshot {
    VolumeSnapshot { name: "s".to_owned(), taken_at: Timestamp(6) }
}

pub fn volume(place: VolumePlace) -> Volume {
    Volume {
        id: VOLUME,
        name: "data".to_owned(),
        store: "default".to_owned(),
        place,
        size: Bytes(1),
        options: [("a".to_owned(), "b".to_owned())].into(),
        anonymous: true,
        state: VolumeState::Ready,
        epoch: Epoch(2),
        snapshots: vec![snapshot()],
        backups: [("v/n".to_owned(), Timestamp(7))].into(),
        job: Some(VolumeJob {
            work: VolumeWork::Revert { snapshot: "s".to_owned() },
            since: Timestamp(8),
            state: JobState::Cancelled,
        }),
        meta: Meta {
            endpoint: ENDPOINT,
            created: 3,
            modified: 4,
            created_at: Timestamp(5),
            labels: [].into(),
        },
    }
}

#[test]
fn volume_record_encoding_is_stable() {
    check(
        &places(),
        &expect![[r#"
            Disk 0010d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0046d61696e
            Nfs 010a000005042f7372760102020464617461
        "#]],
    );
    check(
        &[VolumeState::Planned, VolumeState::Ready, VolumeState::Removing],
        &expect![[r#"
            Planned 00
            Ready 01
            Removing 02
        "#]],
    );
    let [disk, _] = places();
    expect![[r#"107070707070707070707070707070707004646174610764656661756c740010d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0046d61696e010101610162010102010173060103762f6e0701030173080110e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0e003040500"#]].assert_eq(&hex::encode(codec::encode(&volume(disk))));
}

#[test]
fn volume_job_and_report_encodings_are_stable() {
    let states = [
        JobState::Going { permille: 9 },
        JobState::Cancelled,
        JobState::Done { note: "n".to_owned() },
        JobState::Failed { why: "w".to_owned() },
    ];
    check(
        &states,
        &expect![[r#"
            Going 0009
            Cancelled 01
            Done 02016e
            Failed 030177
        "#]],
    );
    let (name, store, backup) = ("n".to_owned(), "s".to_owned(), "b".to_owned());
    let works = [
        VolumeWork::Snapshot { name: name.clone(), keep: 2 },
        VolumeWork::DropSnapshot { name: name.clone() },
        VolumeWork::BackUp { store: store.clone(), name: name.clone(), keep: 3 },
        VolumeWork::Revert { snapshot: name },
        VolumeWork::Restore { store: store.clone(), backup: backup.clone() },
        VolumeWork::Verify { store: store.clone(), backup: backup.clone() },
        VolumeWork::Move { to: DATASTORE },
        VolumeWork::Clear { datastore: DATASTORE, end: JobState::Cancelled },
        VolumeWork::DropBackup { store, backup },
        VolumeWork::BringBack { replaced_at: berth_model::Timestamp(8) },
    ];
    check(
        &works,
        &expect![[r#"
            Snapshot 00016e02
            DropSnapshot 01016e
            BackUp 020173016e03
            Revert 03016e
            Restore 0401730162
            Verify 0501730162
            Move 0610d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0
            Clear 0710d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d001
            DropBackup 0801730162
            BringBack 0908
        "#]],
    );
    let report = JobReport { state: JobState::Cancelled, snapshots: Some(vec![snapshot()]) };
    expect!["010101017306"].assert_eq(&hex::encode(codec::encode(&report)));
}

#[test]
fn volume_mount_json_for_guests_is_stable() {
    let texts = places().map(|place| {
        let mount = VolumeMount {
            alias: None,
            volume: VOLUME,
            path: "/data".to_owned(),
            read_only: false,
            copy: true,
            keep: false,
            link: None,
            subpath: String::new(),
            found: Some(Box::new(volume(place))),
        };
        Mount::Volume(mount).text()
    });
    expect![[r#"
        {"volume":"volume-70707070707070707070707070707070","path":"/data","read_only":false,"copy":true,"found":{"id":"volume-70707070707070707070707070707070","name":"data","store":"default","place":{"Disk":{"datastore":"datastore-d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0","folder":"main"}},"size":1,"options":{"a":"b"},"anonymous":true,"state":"Ready","epoch":2,"snapshots":[{"name":"s","taken_at":6}],"backups":{"v/n":7},"job":{"work":{"Revert":{"snapshot":"s"}},"since":8,"state":"Cancelled"},"meta":{"endpoint":"endpoint-e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0","created":3,"modified":4,"created_at":5,"labels":{}}}}
        {"volume":"volume-70707070707070707070707070707070","path":"/data","read_only":false,"copy":true,"found":{"id":"volume-70707070707070707070707070707070","name":"data","store":"default","place":{"Nfs":{"export":{"server":"10.0.0.5","path":"/srv","uid":1,"gid":2,"minor":2},"directory":"data"}},"size":1,"options":{"a":"b"},"anonymous":true,"state":"Ready","epoch":2,"snapshots":[{"name":"s","taken_at":6}],"backups":{"v/n":7},"job":{"work":{"Revert":{"snapshot":"s"}},"since":8,"state":"Cancelled"},"meta":{"endpoint":"endpoint-e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0","created":3,"modified":4,"created_at":5,"labels":{}}}}"#]]
    .assert_eq(&texts.join("\n"));
}
