//! Golden tests of the stored formats of feature level 14. The model's golden tests have every variant
//! of the commands.

use super::*;
use crate::fleet::testing::services::*;
use berth_model::mobility::MigrationBlocker;
use berth_model::rejection::NameKind;
use berth_model::secret::Content;
use berth_model::service::{NewTask, ServiceCommand, ServiceSpec, ServiceStep, Task, TaskPhase};
use berth_model::{Change, Record, Rejection, Setting};
use berth_wire::codec::encode;

#[test]
fn level_14_encodings_are_stable() {
    let text = || "a".to_owned();
    let commands = [
        service_command(ServiceCommand::Remove { id: WEB }),
        new_secret(1, "a", Content::Secret(sealed(2))),
    ];
    let task = Task {
        service: WEB,
        slot: 1,
        template: 2,
        attempt: 3,
        phase: TaskPhase::Retired,
        ready_at: Some(Timestamp(4)),
        drains_until: Some(Timestamp(5)),
    };
    let refused = Some(Box::new(Rejection::ServiceConflict(text())));
    let all = [
        encode(&commands),
        encode(&(Setting::Task(task), Record::Service(WEB))),
        encode(&[
            Change::ServiceChanged,
            Change::ServiceAdvanced { refused },
            Change::SecretChanged,
        ]),
        encode(&Rejection::NoSuchService(text())),
        encode(&Rejection::NoSuchSecret { kind: NameKind::Config, name: text() }),
        encode(&[NameKind::Service, NameKind::Secret]),
        encode(&MigrationBlocker::MinimumReady { service: text(), minimum: 1, replicas: 2 }),
    ];
    expect![[r#"
        5c0520c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c85d00200101010101010101010101010101010101010101010101010101010101010101016100010202020202020202010101010101010101010101140202020202020202020202020202020202020202
        0a20c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c801020301010401050720c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8c8
        25260130016127
        2e0161
        2f0d0161
        0b0c
        1701610102"#]].assert_eq(&all.map(|bytes| hex(&bytes)).join("\n"));
}

#[test]
fn snapshot_encoding_version_9_is_stable() {
    let mut cell = Cell::with_networks(1);
    cell.raise_level(FeatureLevel::SERVICES);
    cell.apply(new_secret(1, "a", Content::Secret(sealed(2)))).unwrap();
    cell.apply(new_secret(2, "a", Content::Config(vec![3]))).unwrap();
    cell.apply(create_web(service_spec(1, template(1, "")))).unwrap();
    let spec = ServiceSpec { ports: vec![port(0, 0)], ..service_spec(2, template(2, "")) };
    let add = add_tasks(&spec.template, vec![NewTask { id: vm_id(1), slot: 1, attempt: 0 }]);
    cell.apply(service_command(ServiceCommand::Update { id: WEB, version: None, spec })).unwrap();
    let steps = vec![add, ServiceStep::Fail { slot: 2 }, ServiceStep::Report(Some("a".to_owned()))];
    let advance = ServiceCommand::Advance { id: WEB, version: cell.index, steps };
    let answer = cell.apply(service_command(advance));
    assert_eq!(answer, Ok(Change::ServiceAdvanced { refused: None }));
    let (bytes, hash) = (cell.fleet.encode(), cell.fleet.state_hash());
    assert_eq!(bytes[2..4], [9, 0]);
    let digest: [u8; 32] = <sha2::Sha256 as sha2::Digest>::digest(&bytes).into();
    expect!["sha256 1eb726f3718cc51a9d420d34437e2fdb17429e3646b5090de5a29d3e0cbbb69b, state hash 8f4e7cc6857a365d"].assert_eq(&format!("sha256 {}, state hash {hash:016x}", hex(&digest)));
    let decoded = Fleet::decode(&bytes).unwrap();
    assert!(decoded.services().eq(cell.fleet.services()));
    assert!(decoded.tasks_of(WEB).eq(cell.fleet.tasks_of(WEB)));
    assert_eq!((decoded.encode(), decoded.state_hash()), (bytes, hash));
}
