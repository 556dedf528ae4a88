//! Golden encodings of the commands of services, secrets and configs, and of the enums in their records.

use super::networks::NETWORK;
use super::{CONTAINER, IMAGE, check, order};
use berth_model::placement::rule::HostSelector;
use berth_model::secret::{Content, Sealed, SecretCommand, SecretMount};
use berth_model::service::{
    Constraint, FailureAction, NewTask, NewTasks, RestartCondition, RolloutState, ServiceCommand,
    ServiceNetwork, ServiceSpec, ServiceStep, TaskPhase, TaskPlacement, TaskRestart, Template,
    UpdateOrder, UpdatePolicy,
};
use berth_model::{ContainerSpec, Extension, Permille, Scope, SecretId, ServiceId};
use expect_test::expect;

const SERVICE: ServiceId = ServiceId::from_bytes([0x50; 32]);
const SECRET: SecretId = SecretId::from_bytes([0x60; 32]);

fn text() -> String {
    "t".to_owned()
}

fn spec() -> ServiceSpec {
    let template = Template {
        id: 1,
        image: IMAGE,
        image_reference: "i".to_owned(),
        request: "r".to_owned(),
        networks: vec![ServiceNetwork { network: NETWORK, aliases: vec![text()] }],
        secrets: vec![SecretMount {
            secret: SECRET,
            path: "/s".to_owned(),
            uid: 2,
            gid: 3,
            mode: 4,
        }],
        placement: TaskPlacement {
            constraints: vec![Constraint { hosts: HostSelector::default(), not: true }],
            spread: vec![Scope::Cluster],
            max_per_host: Some(5),
        },
        restart: TaskRestart {
            condition: RestartCondition::OnFailure,
            delay_ms: 6,
            max_attempts: Some(7),
            window_ms: Some(8),
        },
    };
    let update = UpdatePolicy {
        parallelism: 9,
        delay_ms: 10,
        monitor_ms: 11,
        max_failure_ratio: Permille(12),
        on_failure: FailureAction::RollBack,
        order: UpdateOrder::StartFirst,
    };
    ServiceSpec {
        name: "n".to_owned(),
        labels: [(text(), text())].into(),
        replicas: 13,
        min_ready: Some(14),
        drain_ms: 15,
        template: template.into(),
        update,
        rollback: UpdatePolicy { parallelism: 16, ..update },
        ports: Vec::new(),
        has_virtual_ip: true,
        document: "d".to_owned(),
    }
}

#[test]
fn service_command_encodings_are_stable() {
    let (id, version) = (SERVICE, Some(1));
    let commands = [
        ServiceCommand::EnableSwarm { document: text() },
        ServiceCommand::DisableSwarm,
        ServiceCommand::Create { id, spec: spec() },
        ServiceCommand::Update { id, version, spec: spec() },
        ServiceCommand::RollBack { id, version },
        ServiceCommand::Remove { id },
        ServiceCommand::Advance { id, version: 1, steps: vec![ServiceStep::Complete] },
    ];
    check(
        &commands,
        &expect![[r#"
        EnableSwarm 000174
        DisableSwarm 01
        Create 02205050505050505050505050505050505050505050505050505050505050505050016e01017401740d010e0f01201010101010101010101010101010101010101010101010101010101010101010016901720120303030303030303030303030303030303030303030303030303030303030303001017401206060606060606060606060606060606060606060606060606060606060606060022f73020304010000000101020105010601070108090a0b0c0201100a0b0c020100010164
        Update 032050505050505050505050505050505050505050505050505050505050505050500101016e01017401740d010e0f01201010101010101010101010101010101010101010101010101010101010101010016901720120303030303030303030303030303030303030303030303030303030303030303001017401206060606060606060606060606060606060606060606060606060606060606060022f73020304010000000101020105010601070108090a0b0c0201100a0b0c020100010164
        RollBack 042050505050505050505050505050505050505050505050505050505050505050500101
        Remove 05205050505050505050505050505050505050505050505050505050505050505050
        Advance 06205050505050505050505050505050505050505050505050505050505050505050010108
    "#]],
    );
    let new = NewTasks {
        template: 1,
        spec: ContainerSpec::clone(&order().spec),
        extension: Extension::EMPTY,
        tasks: vec![NewTask { id: CONTAINER, slot: 2, attempt: 3 }],
    };
    let steps = [
        ServiceStep::Add(Box::new(new)),
        ServiceStep::Start(CONTAINER),
        ServiceStep::Stop(CONTAINER),
        ServiceStep::Retire(CONTAINER),
        ServiceStep::Remove(CONTAINER),
        ServiceStep::Fail { slot: 1 },
        ServiceStep::Pause { reason: text() },
        ServiceStep::RollBack { reason: text() },
        ServiceStep::Complete,
        ServiceStep::Report(Some(text())),
    ];
    check(
        &steps,
        &expect![[r#"
        Add 00012010101010101010101010101010101010101010101010101010101010101010100762757379626f7800010273680000000168000001000f00fbf4010700000000000000000000000000000001010000000000090000020001027b7d000120c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c00203
        Start 0120c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0
        Stop 0220c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0
        Retire 0320c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0
        Remove 0420c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0
        Fail 0501
        Pause 060174
        RollBack 070174
        Complete 08
        Report 09010174
    "#]],
    );
}

#[test]
fn secret_command_encodings_are_stable() {
    let sealed = || Sealed { key: [1; 8], nonce: [2; 12], ciphertext: vec![3] };
    let (id, labels) = (SECRET, || [(text(), text())].into());
    let content = Content::Config(vec![4]);
    check(
        &[content.clone(), Content::Secret(sealed())],
        &expect![[r#"
        Config 000104
        Secret 0101010101010101010202020202020202020202020103
    "#]],
    );
    let commands = [
        SecretCommand::Create { id, name: "n".to_owned(), labels: labels(), content },
        SecretCommand::Label { id, version: Some(5), labels: labels() },
        SecretCommand::Reseal { id, sealed: sealed() },
        SecretCommand::Remove { id },
    ];
    check(
        &commands,
        &expect![[r#"
        Create 00206060606060606060606060606060606060606060606060606060606060606060016e0101740174000104
        Label 0120606060606060606060606060606060606060606060606060606060606060606001050101740174
        Reseal 0220606060606060606060606060606060606060606060606060606060606060606001010101010101010202020202020202020202020103
        Remove 03206060606060606060606060606060606060606060606060606060606060606060
    "#]],
    );
}

#[test]
fn service_enum_encodings_are_stable() {
    check(
        &[RestartCondition::Never, RestartCondition::OnFailure, RestartCondition::Always],
        &expect![[r#"
        Never 00
        OnFailure 01
        Always 02
    "#]],
    );
    check(
        &[FailureAction::Pause, FailureAction::Continue, FailureAction::RollBack],
        &expect![[r#"
        Pause 00
        Continue 01
        RollBack 02
    "#]],
    );
    check(
        &[UpdateOrder::StopFirst, UpdateOrder::StartFirst],
        &expect![[r#"
        StopFirst 00
        StartFirst 01
    "#]],
    );
    check(
        &[TaskPhase::Active, TaskPhase::Retired, TaskPhase::Failed],
        &expect![[r#"
        Active 00
        Retired 01
        Failed 02
    "#]],
    );
    let states = [
        RolloutState::Updating,
        RolloutState::Paused,
        RolloutState::Completed,
        RolloutState::RollbackStarted,
        RolloutState::RollbackPaused,
        RolloutState::RollbackCompleted,
    ];
    check(
        &states,
        &expect![[r#"
        Updating 00
        Paused 01
        Completed 02
        RollbackStarted 03
        RollbackPaused 04
        RollbackCompleted 05
    "#]],
    );
}
