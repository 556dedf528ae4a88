//! Tests of volume jobs, including jobs that are interrupted after each step and then retried.

use super::*;
use crate::streams::volume_jobs::execute;
use crate::test_host::{mount, write_disk};
use crate::volumes::job_client;
use crate::volumes::{claim, describe, find};
use berth_model::stream::VolumeStreamRequest;
use berth_model::volume::{JobReport, JobState, VolumeJob, VolumeWork};
use berth_model::{Bytes, Timestamp, Volume};
use berth_node_base::qcow2;
use berth_node_hypervisor::VolumeDisk;
use serde::de::DeserializeOwned;
use std::fs;
use std::process::Command;
use std::slice::from_ref;

const RUNNING: JobState = JobState::Going { permille: 0 };
const SIZE: Bytes = Bytes::mib(16);

fn planned_volume(host: &Host, number: u8) -> VolumeDisk {
    let mut disk = host.machine.volume(number, 1);
    disk.volume.size = SIZE;
    disk
}

/// Creates a volume whose disk exists.
fn created_volume(host: &Host, number: u8) -> VolumeDisk {
    let disk = planned_volume(host, number);
    describe(from_ref(&disk)).unwrap();
    write_disk(&disk, SIZE, 0);
    disk
}

/// Adds a second datastore to the datastores that the node reaches.
fn add_datastore(host: &Host) -> Machine {
    let other = Machine::new();
    let reached = [&host.machine.datastore, &other.datastore].map(|one| (one.id, one.clone()));
    host.node.datastores.send_replace(Arc::new(reached.into()));
    other
}

fn with_job(disk: &VolumeDisk, work: VolumeWork, state: JobState) -> Volume {
    let job = VolumeJob { work, since: Timestamp(1), state };
    Volume { job: Some(job), ..disk.volume.clone() }
}

async fn ask(host: &Host, disk: &VolumeDisk, work: VolumeWork, state: JobState) -> JobReport {
    let volume = with_job(disk, work, state);
    let report =
        execute(&host.context, volume, None, &job_client::JobClient::always_connected()).await;
    report.expect("the job finishes")
}

/// Runs a volume job that must succeed, and returns the job's message for the user.
async fn done(host: &Host, disk: &VolumeDisk, work: VolumeWork) -> String {
    let report = ask(host, disk, work, RUNNING).await;
    let JobState::Done { note } = report.state else { panic!("{report:?}") };
    note
}

async fn failed(host: &Host, disk: &VolumeDisk, work: VolumeWork, state: JobState) -> String {
    let report = ask(host, disk, work, state).await;
    let JobState::Failed { why: reason } = report.state else { panic!("{report:?}") };
    reason
}

fn nightly(day: u8) -> String {
    format!("nightly-2026121{day}T084123Z")
}

fn back_up(day: u8) -> VolumeWork {
    VolumeWork::BackUp { store: "vault".to_owned(), name: nightly(day), keep: 0 }
}

fn names(report: &JobReport) -> Vec<&str> {
    report.snapshots.iter().flatten().map(|snapshot| snapshot.name.as_str()).collect()
}

async fn answer<T: DeserializeOwned>(client: Client) -> T {
    answer_with_progress(client).await.0
}

/// Returns the decoded response and the last progress report, as `(current, total)`.
async fn answer_with_progress<T: DeserializeOwned>(
    mut client: Client,
) -> (T, Option<(Bytes, Bytes)>) {
    client.accepted().await;
    let (mut all, mut progress) = (Vec::new(), None);
    loop {
        match client.next().await {
            Some(FromNode::Progress { current, total, .. }) => progress = Some((current, total)),
            Some(FromNode::Output { data, .. }) => all.extend(data),
            end => {
                assert_eq!(end, Some(FromNode::End));
                return (berth_wire::codec::decode(&all, all.len()).unwrap(), progress);
            }
        }
    }
}

#[actix_rt::test]
async fn snapshot_fails_if_disk_has_older_snapshot_of_that_name() {
    let host = Host::new().await;
    let disk = created_volume(&host, 1);
    let work = VolumeWork::Snapshot { name: "first".to_owned(), keep: 0 };
    done(&host, &disk, work.clone()).await;
    let since = Timestamp(berth_node_base::clock::now().0 + 60_000);
    let volume = Volume { job: Some(VolumeJob { work, since, state: RUNNING }), ..disk.volume };
    let client = job_client::JobClient::always_connected();
    let report = execute(&host.context, volume, None, &client).await.unwrap();
    assert!(
        matches!(&report.state, JobState::Failed { why } if why.contains("older")),
        "{report:?}"
    );
    assert_eq!(names(&report), ["first"]);
}

#[actix_rt::test]
async fn snapshot_retention_prunes_only_snapshots_with_same_name_prefix() {
    let host = Host::new().await;
    let disk = created_volume(&host, 1);
    let snapshot = |name: &str| VolumeWork::Snapshot { name: name.to_owned(), keep: 2 };
    done(&host, &disk, snapshot("first")).await;
    for day in [1, 2, 3, 3] {
        done(&host, &disk, snapshot(&nightly(day))).await;
    }
    let left = ["first".to_owned(), nightly(2), nightly(3)];
    // This snapshot already exists, so cancelling its job has no effect.
    let report = ask(&host, &disk, snapshot(&nightly(3)), JobState::Cancelled).await;
    assert_eq!(report.state, JobState::Done { note: String::new() });
    assert_eq!(names(&report), left);
    let reason = failed(&host, &disk, snapshot(&nightly(4)), JobState::Cancelled).await;
    assert_eq!(reason, "the job was cancelled");

    let drop = VolumeWork::DropSnapshot { name: "first".to_owned() };
    assert_eq!(names(&ask(&host, &disk, drop.clone(), JobState::Cancelled).await), left);
    for _ in 0..2 {
        assert_eq!(names(&ask(&host, &disk, drop.clone(), RUNNING).await), left[1..]);
    }
}

#[actix_rt::test]
async fn unreadable_previous_backup_causes_full_backup_and_pruning_warning() {
    let host = Host::new().await;
    let disk = created_volume(&host, 1);
    done(&host, &disk, back_up(1)).await;
    let list = format!("vault/{}/volume-1/{}.json", EndpointId::SYSTEM, nightly(1));
    fs::write(host.machine.directory.path().join(list), "junk").unwrap();
    let work = VolumeWork::BackUp { store: "vault".to_owned(), name: nightly(2), keep: 1 };
    let note = done(&host, &disk, work).await;
    let full = format!("a full backup, because {} cannot be read", nightly(1));
    assert!(note.starts_with(&full) && note.contains("; old backups were not deleted"), "{note}");
}

#[actix_rt::test]
async fn backup_reports_whether_it_is_incremental_and_restores_to_another_volume() {
    let host = Host::new().await;
    let disk = created_volume(&host, 1);
    let first = done(&host, &disk, back_up(1)).await;
    assert_eq!(first, "a full backup, because vault has no backup to base it on");
    let second = done(&host, &disk, back_up(2)).await;
    assert_eq!(second, format!("16 MiB changed since {}", nightly(1)));
    let open = host.context.hypervisor.open(&disk).await.unwrap();
    let bitmaps: Vec<String> = open.marks().await.unwrap().into_keys().collect();
    assert_eq!(bitmaps, [format!("vault/{}", nightly(2))]);
    open.hide(&bitmaps).await.unwrap();
    open.close().await;
    let third = done(&host, &disk, back_up(3)).await;
    assert!(third.starts_with("a full backup, because the previous backup was"), "{third}");
    // A completed backup is not repeated.
    assert_eq!(done(&host, &disk, back_up(3)).await, "");

    let (store, endpoint) = ("vault".to_owned(), EndpointId::SYSTEM);
    let list = host.ask(StreamRequest::Backups { store: store.clone(), endpoint }).await;
    let expected = [1, 2, 3].map(|day| format!("volume-1/{}", nightly(day)));
    assert_eq!(answer::<Vec<String>>(list).await, expected);
    let [backup, ..] = expected;
    let verify = VolumeWork::Verify { store: store.clone(), backup: backup.clone() };
    assert_eq!(done(&host, &disk, verify).await, "");

    let restore = VolumeWork::Restore { store: store.clone(), backup: backup.clone() };
    let new = planned_volume(&host, 2);
    for has_disk in [false, true] {
        // Leave a temporary file behind, as an interrupted restore would.
        fs::create_dir_all(&new.directory).unwrap();
        fs::write(new.directory.join("..restore.qcow2.boot.1.2"), "half").unwrap();
        let report = ask(&host, &new, restore.clone(), RUNNING).await;
        let JobState::Done { note } = &report.state else { panic!("{report:?}") };
        assert_eq!(note.contains("the previous disk is kept"), has_disk, "{note}");
        assert_eq!(report.snapshots, Some(Vec::new()));
        assert_eq!(qcow2::header(&new.path()).unwrap().size, SIZE);
        assert_eq!(fs::read_dir(&new.directory).unwrap().count(), 2, "no temporary file remains");
    }

    // Delete the backup through a job on the restored volume. Any volume of the endpoint will do
    // for that job.
    let drop = VolumeWork::DropBackup { store, backup: backup.clone() };
    let reason = failed(&host, &new, drop.clone(), JobState::Cancelled).await;
    assert!(reason.starts_with("the job was cancelled"), "{reason}");
    assert_eq!(done(&host, &new, drop.clone()).await, "");
    assert_eq!(failed(&host, &new, drop, RUNNING).await, format!("no backup {backup} in vault"));
}

/// Creates a real qcow2 disk with one snapshot, named `first`.
fn make_with_snapshot(disk: &VolumeDisk) {
    describe(from_ref(disk)).unwrap();
    for arguments in [&["create", "-q", "-f", "qcow2"][..], &["snapshot", "-c", "first"]] {
        let size = (arguments[0] == "create").then_some("16M");
        let status = Command::new("qemu-img").args(arguments).arg(disk.path()).args(size).status();
        assert!(status.unwrap().success());
    }
}

/// Makes the node run `script` instead of `qemu-img`.
fn replace_tool(host: &mut Host, script: &str) {
    let [text, tool] = ["text", "tool"].map(|name| host.machine.directory.path().join(name));
    fs::write(&text, script).unwrap();
    // Let another process write the file: executing a file that this process has open for writing
    // fails with `ETXTBSY`.
    assert!(Command::new("install").args([&text, &tool]).status().unwrap().success());
    host.context.image_tool = tool;
}

#[actix_rt::test]
async fn disk_reverts_only_to_existing_snapshot() {
    let host = Host::new().await;
    let disk = planned_volume(&host, 1);
    let revert = |name: &str| VolumeWork::Revert { snapshot: name.to_owned() };
    let reason = failed(&host, &disk, revert("first"), RUNNING).await;
    assert_eq!(reason, "the volume has no disk yet; start a container with it first");
    make_with_snapshot(&disk);
    for _ in 0..2 {
        assert_eq!(done(&host, &disk, revert("first")).await, "");
    }
    failed(&host, &disk, revert("second"), RUNNING).await;
    let reason = failed(&host, &disk, revert("first"), JobState::Cancelled).await;
    assert_eq!(reason, "the job was cancelled");
    // Write the marker of an interrupted revert, as after a power loss. The disk may then be
    // partially reverted, so even a cancelled revert must complete.
    let revert_marker = disk.directory.join("reverting.json");
    fs::write(&revert_marker, r#"{"format":1,"snapshot":"first"}"#).unwrap();
    let report = ask(&host, &disk, revert("first"), JobState::Cancelled).await;
    assert_eq!(report.state, JobState::Done { note: String::new() });
    assert!(!revert_marker.exists());
}

#[actix_rt::test]
async fn partially_reverted_volume_is_unusable_until_repaired() {
    let mut host = Host::new().await;
    let tool = host.context.image_tool.clone();
    let revert = VolumeWork::Revert { snapshot: "first".to_owned() };
    let source = created_volume(&host, 1);
    done(&host, &source, back_up(1)).await;
    let backup = format!("volume-1/{}", nightly(1));
    let restore = VolumeWork::Restore { store: "vault".to_owned(), backup };
    for (number, repair) in [(2, revert.clone()), (3, restore)] {
        let disk = planned_volume(&host, number);
        make_with_snapshot(&disk);
        let dies = "#!/bin/sh\n[ \"$1\" != snapshot ] || kill -9 $$\nexec qemu-img \"$@\"\n";
        replace_tool(&mut host, dies);
        let incomplete_message =
            "the revert to snapshot first is incomplete; restore the volume again";
        let reason = failed(&host, &disk, revert.clone(), RUNNING).await;
        assert!(reason.contains(incomplete_message), "{reason}");
        host.context.image_tool = tool.clone();
        let reason = failed(&host, &disk, back_up(2), RUNNING).await;
        assert!(reason.contains(incomplete_message), "{reason}");
        let start = || claim(from_ref(&disk), container(1), Epoch(1));
        assert!(start().unwrap_err().contains(incomplete_message));
        done(&host, &disk, repair).await;
        start().unwrap();
    }
}

#[actix_rt::test]
async fn revert_waiting_for_disk_lock_can_be_cancelled() {
    let mut host = Host::new().await;
    let disk = created_volume(&host, 1);
    replace_tool(&mut host, "#!/bin/sh\necho 'Failed to get \"write\" lock' >&2\nexit 1\n");
    let revert = VolumeWork::Revert { snapshot: "first".to_owned() };
    let volume = with_job(&disk, revert.clone(), RUNNING);
    assert_eq!(
        execute(&host.context, volume, None, &job_client::JobClient::always_connected()).await,
        None
    );
    let reason = failed(&host, &disk, revert, JobState::Cancelled).await;
    assert_eq!(reason, "the job was cancelled");
}

#[actix_rt::test]
async fn job_waits_for_volume_lock_held_by_earlier_job() {
    let host = Host::new().await;
    let (disk, datastore) = (created_volume(&host, 1), &host.machine.datastore);
    let snapshot = VolumeWork::Snapshot { name: "first".to_owned(), keep: 0 };
    let lock = datastore.volumes("main").join(format!("{}.lock", disk.volume.id));
    let earlier = fs::File::create(lock).unwrap();
    rustix::fs::flock(&earlier, rustix::fs::FlockOperation::LockExclusive).unwrap();
    let (client, _progress, leave) = job_client::JobClient::new();
    // Mark the job's client as disconnected, so that the job gives up waiting for the volume's job
    // lock quickly.
    leave.send_replace(true);
    let volume = with_job(&disk, snapshot.clone(), RUNNING);
    assert_eq!(execute(&host.context, volume, None, &client).await, None);
    assert!(crate::volumes::remove(datastore, "main", disk.volume.id, Epoch(9)).is_err());
    drop(earlier);
    assert_eq!(names(&ask(&host, &disk, snapshot, RUNNING).await), ["first"]);
}

#[actix_rt::test]
async fn interrupted_move_resumes_or_rolls_back_after_any_step() {
    let host = Host::new().await;
    let other = add_datastore(&host);
    let (from, to) = (host.machine.datastore.id, other.datastore.id);
    for (number, (steps, state)) in
        (0..5).flat_map(|steps| [(steps, RUNNING), (steps, JobState::Cancelled)]).enumerate()
    {
        let disk = created_volume(&host, u8::try_from(number).unwrap() + 1);
        let (old, new) = (&disk.directory, other.datastore.volume("main", disk.volume.id));
        let content = fs::read(disk.path()).unwrap();
        if steps > 0 {
            fs::create_dir_all(&new).unwrap();
            fs::write(new.join("volume.qcow2"), "half").unwrap();
        }
        if steps > 1 {
            fs::copy(disk.path(), new.join("volume.qcow2")).unwrap();
        }
        if steps > 2 {
            let moved = serde_json::json!({ "format": 1, "to": to });
            fs::write(old.join("moved.json"), moved.to_string()).unwrap();
        }
        if steps > 3 {
            fs::copy(old.join("volume.json"), new.join("volume.json")).unwrap();
        }
        let cancelled = state == JobState::Cancelled;
        let moves = !cancelled || steps > 2;
        let report = ask(&host, &disk, VolumeWork::Move { to }, state).await;
        let (volume, left) = if moves {
            assert_eq!(report.state, JobState::Done { note: String::new() }, "after {steps}");
            let error = claim(from_ref(&disk), container(1), Epoch(1)).unwrap_err();
            assert_eq!(
                error,
                format!("volume {} was just moved; start the container again", disk.volume.name)
            );
            (&new, old)
        } else {
            let reason = "the job was cancelled".to_owned();
            assert_eq!(report.state, JobState::Failed { why: reason }, "after {steps}");
            (old, &new)
        };
        let found = [&host.machine.datastore, &other.datastore].map(|datastore| {
            let found = find(datastore, "main").unwrap();
            found.iter().any(|volume| volume.id == disk.volume.id)
        });
        assert_eq!(found, [!moves, moves], "after {steps}");
        let clear = |datastore| VolumeWork::Clear { datastore, end: RUNNING };
        // Run `Clear`, which deletes the copy that a move left behind, on both datastores. It must
        // never delete the volume itself.
        for datastore in [from, to, from] {
            done(&host, &disk, clear(datastore)).await;
        }
        assert!(!left.exists(), "after {steps}");
        assert_eq!(fs::read(volume.join("volume.qcow2")).unwrap(), content);
    }
    assert_eq!(fs::read_dir(other.datastore.trash()).unwrap().count(), 0);
}

#[actix_rt::test]
async fn move_refuses_occupied_target_and_stale_epoch() {
    let host = Host::new().await;
    let other = add_datastore(&host);
    let (disk, to) = (created_volume(&host, 1), other.datastore.id);
    let new = other.datastore.volume("main", disk.volume.id);
    fs::create_dir_all(&new).unwrap();
    fs::copy(disk.directory.join("volume.json"), new.join("volume.json")).unwrap();
    let reason = failed(&host, &disk, VolumeWork::Move { to }, RUNNING).await;
    let expected = format!("{} already holds a volume; adopt or delete it", new.display());
    assert_eq!(reason, expected);

    let mut later = disk.clone();
    later.volume.epoch = Epoch(9);
    claim(from_ref(&later), container(1), Epoch(1)).unwrap();
    let reason = failed(&host, &disk, VolumeWork::Move { to }, RUNNING).await;
    assert!(reason.contains("written under the later epoch"), "{reason}");
}

#[actix_rt::test]
async fn job_can_be_cancelled_when_target_datastore_or_backup_store_is_missing() {
    let host = Host::new().await;
    let disk = created_volume(&host, 1);
    let missing_store = VolumeWork::BackUp { store: "gone".to_owned(), name: nightly(1), keep: 0 };
    for work in [VolumeWork::Move { to: DatastoreId::from_bytes([9; 16]) }, missing_store] {
        assert_eq!(failed(&host, &disk, work, JobState::Cancelled).await, "the job was cancelled");
    }
}

/// A volume that was never used has no disk, so a move copies no data.
#[actix_rt::test]
async fn volume_without_disk_moves_immediately() {
    let host = Host::new().await;
    let other = add_datastore(&host);
    let disk = planned_volume(&host, 1);
    assert_eq!(done(&host, &disk, VolumeWork::Move { to: other.datastore.id }).await, "");
    assert!(claim(from_ref(&disk), container(1), Epoch(1)).is_err());
}

#[actix_rt::test]
async fn client_disconnect_at_any_point_releases_disk() {
    let host = Host::new().await;
    let other = add_datastore(&host);
    let disk = created_volume(&host, 1);
    for work in [back_up(1), VolumeWork::Move { to: other.datastore.id }] {
        for polls in 0.. {
            let (client, _progress, leave) = job_client::JobClient::new();
            let volume = with_job(&disk, work.clone(), RUNNING);
            let job = execute(&host.context, volume, None, &client);
            tokio::pin!(job);
            let mut polled = 0;
            let job = std::future::poll_fn(|context| {
                if polled == polls {
                    leave.send_replace(true);
                }
                polled += 1;
                job.as_mut().poll(context)
            });
            let report = job.await;
            host.context.hypervisor.open(&disk).await.unwrap().close().await;
            if let Some(report) = report {
                assert!(matches!(report.state, JobState::Done { .. }), "{report:?}");
                break;
            }
        }
    }
}

async fn start_with(host: &mut Host, disk: &VolumeDisk) {
    let mut order = host.node.order("sleep 1000");
    Arc::make_mut(&mut order.spec).volumes = vec![mount(disk)];
    host.node.assign(true, &[(container(1), 1, Want::Run(Box::new(order)))]).await;
    host.started().await;
}

#[actix_rt::test]
async fn vm_keeps_original_volume_when_move_target_is_in_use() {
    let mut host = Host::new().await;
    let other = add_datastore(&host);
    let disk = created_volume(&host, 1);
    start_with(&mut host, &disk).await;
    let directory = other.datastore.volume("main", disk.volume.id);
    let copy = VolumeDisk { directory, ..disk.clone() };
    let held = host.context.hypervisor.open(&copy).await.unwrap();
    let volume = with_job(&disk, VolumeWork::Move { to: other.datastore.id }, RUNNING);
    let (holder, client) =
        (Some((container(1), Epoch(1))), job_client::JobClient::always_connected());
    let report = execute(&host.context, volume, holder, &client).await.unwrap();
    let JobState::Failed { why: reason } = report.state else { panic!("{report:?}") };
    assert!(reason.contains("is in use"), "{reason}");
    assert_eq!(find(&host.machine.datastore, "main").unwrap().len(), 1);
    let clear = VolumeWork::Clear { datastore: other.datastore.id, end: RUNNING };
    done(&host, &disk, clear).await;
    assert!(!copy.directory.exists());
    drop(held);
}

#[actix_rt::test]
async fn snapshot_and_move_work_on_volume_of_running_container() {
    let mut host = Host::new().await;
    let other = add_datastore(&host);
    let disk = created_volume(&host, 1);
    start_with(&mut host, &disk).await;
    let begin = async |work, epoch| {
        let volume = Box::new(with_job(&disk, work, RUNNING));
        let ask = VolumeStreamRequest::Work { volume, holder: Some((container(1), Epoch(epoch))) };
        let (datastore, folder) = (host.machine.datastore.id, "main".to_owned());
        host.ask(StreamRequest::Volumes { datastore, folder, ask }).await
    };
    let snapshot = VolumeWork::Snapshot { name: "first".to_owned(), keep: 0 };
    let report: JobReport = answer(begin(snapshot.clone(), 1).await).await;
    assert_eq!(names(&report), ["first"]);

    let moving = VolumeWork::Move { to: other.datastore.id };
    let (report, progress) = answer_with_progress::<JobReport>(begin(moving, 1).await).await;
    assert!(progress.is_some_and(|(done, total)| done == total), "{progress:?}");
    assert_eq!(names(&report), ["first"]);
    assert_eq!(report.state, JobState::Done { note: String::new() });
    let new = other.datastore.volume("main", disk.volume.id);
    assert!(new.join("volume.json").is_file() && new.join("volume.qcow2").is_file());

    // If the run that had the volume attached has ended, the stream fails without a final job
    // report.
    let mut early = begin(snapshot, 0).await;
    early.accepted().await;
    let end = early.next().await;
    assert!(matches!(end, Some(FromNode::Failed(_))), "{end:?}");
}
