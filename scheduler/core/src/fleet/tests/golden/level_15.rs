//! The encodings that feature level 15 adds.

use super::*;
use berth_model::protection::{Admitted, ProtectionCommand};
use berth_model::recovery::{FoundDisk, Hold, RecoveryCommand, UnknownFiles};
use berth_model::replaced_disk::DeltaHistory;
use berth_model::{Epoch, Record, Setting, Timestamp, VolumeWork};
use berth_wire::codec::encode;

#[test]
fn level_15_encodings_are_stable() {
    let (container, datastore, volume) = (vm_id(1), store_id(2), volume_id(3));
    let disks = vec![
        FoundDisk::Delta(container, Epoch(4)),
        FoundDisk::Image(IMAGE),
        FoundDisk::Unreadable(volume),
    ];
    let records =
        vec![Record::Host(host_id(5)), Record::Datastore(datastore), Record::Volume(volume)];
    let commands = [
        RecoveryCommand::WithoutBackup,
        RecoveryCommand::Found { datastore, disks },
        RecoveryCommand::Missing { datastore, records },
        RecoveryCommand::Scanned(datastore),
        RecoveryCommand::Release { record: Record::Cell, datastore: None },
        RecoveryCommand::UseDelta { container, datastore },
    ];
    let unknown =
        Hold::Unknown(UnknownFiles { volumes: [volume].into(), ..Default::default() }.into());
    let holds = [
        Hold::Stopped,
        Hold::DiskMissing,
        Hold::OtherCopy(datastore),
        Hold::Unclaimed,
        Hold::Tasks,
        Hold::Drain,
        Hold::Retention,
        Hold::Moves,
        unknown,
    ];
    let history = DeltaHistory { is_blank: true, found: Some(Epoch(6)), is_chosen: false };
    let settings = [
        Setting::RecoveredFrom(Timestamp(7)),
        Setting::Scanned,
        Setting::Unconfirmed,
        Setting::DeltaHistory(history.into()),
        Setting::KeptDeltas(std::sync::Arc::new([container].into())),
    ];
    let all = [
        encode(&commands.map(|it| CommandBody::Recovery(Box::new(it)))),
        encode(&holds.map(Setting::Held)),
        encode(&settings),
        encode(&VolumeWork::BringBack { replaced_at: Timestamp(8) }),
        encode(&Setting::DiskNotFound),
    ];
    expect![[r#"
        5e005e011002020202020202020202020202020202030020010101010101010101010101010101010101010101010101010101010101010104022001010101010101010101010101010101010101010101010101010101010101010310030303030303030303030303030303035e021002020202020202020202020202020202030910050505050505050505050505050505050a10020202020202020202020202020202020b10030303030303030303030303030303035e0310020202020202020202020202020202025e0408005e052001010101010101010101010101010101010101010101010101010101010101011002020202020202020202020202020202
        0e000e010e0210020202020202020202020202020202020e030e040e050e060e070e080001100303030303030303030303030303030300
        0b070c0d0f010106001001200101010101010101010101010101010101010101010101010101010101010101
        0908
        11"#]].assert_eq(&all.map(|bytes| hex(&bytes)).join("\n"));
}

#[test]
fn encodings_for_protection_are_stable() {
    let commands = [
        ProtectionCommand::MoveReservation { id: reservation_id(1), to: on(2) },
        ProtectionCommand::AcceptRisk { id: "quorum".to_owned(), accepted: true },
    ];
    let settings = [
        Setting::Admitted(Admitted::of(&demand()).into()),
        Setting::AdmittedSlots(std::sync::Arc::new([(3, Admitted::of(&demand()))].into())),
        Setting::AcceptedRisks(std::sync::Arc::new(["quorum".to_owned()].into())),
    ];
    let all = (commands.map(|it| CommandBody::Protection(Box::new(it))), settings);
    expect!["5f00100101010101010101010101010101010110020202020202020202020202020202020000005f010671756f72756d0112fbe803fc0000004000130103fbe803fc000000400014010671756f72756d"].assert_eq(&hex(&encode(&all)));
}

#[test]
fn encodings_for_reports_and_claims_are_stable() {
    use berth_model::self_check::{SchedulerProblem::*, SchedulerReport};
    let text = || "a".to_owned();
    let problems = [
        DiskLow,
        BackupStale,
        CertificateExpiring,
        ClockWrong,
        KeyUnusable(text()),
        PlannerDisagreement,
        HostRejected { name: text(), reason: String::new() },
        DatastoreFilling(store_id(1)),
    ];
    let report = SchedulerReport {
        takes_backups: true,
        fenced_hosts: [text()].into(),
        problems: problems.into(),
    };
    let commands = [
        ProtectionCommand::EvictTask { id: vm_id(1) },
        ProtectionCommand::ReportScheduler { replica: 2, report },
    ];
    let settings = [
        Setting::QuotaClaim(demand().charge(berth_model::Bytes(1))),
        Setting::SchedulerReports(std::sync::Arc::new([(2, SchedulerReport::default())].into())),
        Setting::KnownBackups(std::sync::Arc::new(
            [((text(), String::new()), Timestamp(3))].into(),
        )),
    ];
    expect!["022001010101010101010101010101010101010101010101010101010101010101010302010101610800010203040161050601610007100101010101010101010101010101010115fbe803fc01000040160102000000170101610003"].assert_eq(&hex(&encode(&(commands, settings))));
}

#[test]
fn encodings_for_credentials_are_stable() {
    use berth_model::auth::certificate::{Certificate, CertificateSubject};
    use berth_model::auth::credentials::{CertificateRecord, CredentialCommand::*, Signing};
    use berth_model::self_check::SchedulerProblem::*;
    let (text, holder) = (|| "a".to_owned(), CertificateSubject::of_user("b"));
    let record = CertificateRecord { creator: Some(text()), expires_at: Timestamp(2) };
    let signing = Signing { shares_key: true, dns_name: Some(text()) };
    let listed = std::sync::Arc::new([((holder.clone(), Timestamp(1)), record.clone())].into());
    let settings = [
        Setting::Certificates(listed),
        Setting::Signing(signing.clone()),
        Setting::ClockJump(berth_model::self_check::ClockJump {
            from: Timestamp(3),
            to: Timestamp(4),
            reached: Timestamp(5),
        }),
    ];
    let commands = [
        super::super::users::token_of("c", 1, None),
        RecordCertificate { certificate: Certificate { holder, issued_at: Timestamp(1) }, record },
        RemoveUser(text()),
        SetSigning(signing),
    ];
    let all = (
        commands.map(|it| CommandBody::Credential(Box::new(it))),
        settings,
        [AuthorityExpiring, NoAuthorityKey, BackupsLocal],
    );
    expect!["60001001010101010101010101010101010101016310000000000000000000000000000000000002010101010101010101010101010101010101010101010101010101010101010100016303626f62600106636c69656e740162010101610260020161600301010161180106636c69656e740162010101610219010101611a03040508090a"].assert_eq(&hex(&encode(&all)));
}

#[test]
fn encodings_for_labels_sets_and_panics_are_stable() {
    let labels = [("a".to_owned(), Some("b".to_owned())), ("c".to_owned(), None)].into();
    let all = (
        CommandBody::LabelContainer { id: vm_id(1), labels, in_spec: true },
        Setting::AppliedSets(std::sync::Arc::new(["d".to_owned()].into())),
        berth_model::self_check::SchedulerProblem::ControllerPanicked("e".to_owned()),
    );
    expect!["61200101010101010101010101010101010101010101010101010101010101010101020161010162016300011b0101640b0165"].assert_eq(&hex(&encode(&all)));
}

#[test]
fn encoding_of_unserved_sockets_is_stable() {
    let host = berth_model::HostId::from_bytes([1; 16]);
    let problem = berth_model::self_check::SchedulerProblem::SocketsUnserved(host);
    expect!["0c1001010101010101010101010101010101"].assert_eq(&hex(&encode(&problem)));
}

#[test]
fn encodings_of_service_settings_and_events_are_stable() {
    use berth_model::{DockerEventSubject, SecretId, ServiceId};
    let all = (
        Setting::SkippedSlots(vec![1].into()),
        Setting::OldFrontends(std::sync::Arc::new([(2, Default::default())].into())),
        Setting::SlotRestarts(vec![berth_model::Timestamp(3)].into()),
        Setting::OutsideQuota,
        Setting::DockerSocket,
        Setting::LastAddress([4; 4].into()),
        DockerEventSubject::Service {
            id: ServiceId::from_bytes([5; 32]).of_template(6),
            attributes: labels("a=b"),
        },
        DockerEventSubject::Secret {
            id: SecretId::from_bytes([7; 32]),
            name: "c".to_owned(),
            is_config: true,
        },
    );
    expect!["1c01011d01020000001e01031f21200404040404200505050505050505050505050505050500000000746d706c0000000000000006010161016205200707070707070707070707070707070707070707070707070707070707070707016301"].assert_eq(&hex(&encode(&all)));
}

#[test]
fn encodings_for_the_data_on_volumes_are_stable() {
    use berth_model::volume_data::{
        Contents, DataCommand::*, DataUse, RestoreSource, RestoreTarget::*,
    };
    let text = || "a".to_owned();
    let used = DataUse { project: Some(text()), checkout: None, path: Some("/b".to_owned()) };
    let commands = [
        StartJobs {
            volumes: [volume_id(1)].into(),
            work: VolumeWork::DropSnapshot { name: text() },
        }
        .into(),
        super::super::volume_data::restore([
            Existing(volume_id(1)),
            Relocated(volume_id(2), store_id(3)),
        ]),
        MovePath { from: text(), to: String::new() }.into(),
        ForgetPaths(vec![text()]).into(),
    ];
    let contents = Contents {
        uses: vec![(used.clone(), Timestamp(4))],
        restored: [(text(), Some(Timestamp(5)))].into(),
    };
    let source = RestoreSource {
        endpoint: ENDPOINT,
        skips_damaged: true,
        directories: vec![text()],
        uses: vec![used],
        labels: labels("c=d"),
    };
    let settings =
        [Setting::Contents(contents.into()), Setting::Restoring((Timestamp(6), source).into())];
    expect!["5f04000110010101010101010101010101010101010101615f040102001001010101010101010101010101010101057661756c7403612f62fd0000008002000000100101010101010101010101010101010100000001036170700264620210020202020202020202020202020202021003030303030303030303030303030303057661756c7403612f62fd0000008002000000100101010101010101010101010101010100000001036170700264625f04020161005f040301016122010101610001022f620401016101052306100101010101010101010101010101010101010161010101610001022f620101630164"].assert_eq(&hex(&encode(&(commands, settings))));
}

#[test]
fn encodings_for_image_copies_are_stable() {
    let datastore = store_id(2);
    let copy = berth_model::protection::ImageCopy { endpoint: ENDPOINT, image: IMAGE, datastore };
    let all = (
        ProtectionCommand::RecordImageCopy(copy),
        ProtectionCommand::DropImageCopy(copy),
        RecoveryCommand::ImagesMissing { datastore, images: vec![IMAGE] },
    );
    expect!["0510010101010101010101010101010101012001010101010101010101010101010101010101010101010101010101010101011002020202020202020202020202020202061001010101010101010101010101010101200101010101010101010101010101010101010101010101010101010101010101100202020202020202020202020202020206100202020202020202020202020202020201200101010101010101010101010101010101010101010101010101010101010101"].assert_eq(&hex(&encode(&all)));
}

#[test]
fn encodings_for_incomplete_restores_are_stable() {
    let command = berth_model::volume_data::DataCommand::GiveUpRestore(volume_id(2));
    expect!["04100202020202020202020202020202020224"]
        .assert_eq(&hex(&encode(&(command, Setting::Unrestored))));
}

#[test]
fn encodings_for_sign_in_are_stable() {
    use super::super::users::{provider, session};
    use berth_model::auth::credentials::CredentialCommand::*;
    use berth_model::auth::{certificate::CertificateSubject, sign_in::Accounts};
    let text = || "a".to_owned();
    let commands = [
        SetSignIn(Some(provider())),
        SignIn { new: session(1), subject: text(), name: "b".to_owned() },
        AllowUser(text()),
        OpenSession { new: session(2), subject: CertificateSubject::of_user("c") },
    ];
    let accounts = Accounts {
        issuer: text(),
        names: [(text(), "b".to_owned())].into(),
        removed: [text()].into(),
    };
    let settings = [Setting::SignIn(provider().into()), Setting::Accounts(accounts.into())];
    let problem = berth_model::self_check::SchedulerProblem::PublicCertificate(text());
    expect!["0401016101620163010101640001650901016601016700100000000000000000000000000000000005100101010101010101010101010101010102743110000000000000000000000000000000000002010101010101010101010101010101010101010101010101010101010101010101fd002cb157070000000161016206016107100202020202020202020202020202020202743210000000000000000000000000000000000002020202020202020202020202020202020202020202020202020202020202020201fd002cb1570700000006636c69656e74016325016101620163010101640001650901016601016700100000000000000000000000000000000026016101016101620101610d0161"].assert_eq(&hex(&encode(&(commands, settings, problem))));
}

#[test]
fn encodings_for_damaged_backups_and_unlisted_images_are_stable() {
    let problem = berth_model::self_check::SchedulerProblem::ImagesUnlisted(store_id(1));
    expect!["2701610e1001010101010101010101010101010101"]
        .assert_eq(&hex(&encode(&(Setting::DamagedBackup("a".to_owned()), problem))));
}

#[test]
fn encoding_of_a_reported_key_is_stable() {
    let problem = berth_model::self_check::SchedulerProblem::HasKey([7; 8]);
    expect!["0f0707070707070707"].assert_eq(&hex(&encode(&problem)));
}

#[test]
fn encoding_of_a_flushing_task_is_stable() {
    expect!["2807"].assert_eq(&hex(&encode(&Setting::Flushing(berth_model::Epoch(7)))));
}
