//! Golden encodings of the messages between the source and target nodes of a live migration.

use super::*;
use berth_model::Timestamp;
use berth_model::handover::{
    AgentLink, ExecChannelState, Handover, HandoverOffer, MovedExec, VmShape,
};
use berth_model::migration::MigrationCost;
use expect_test::expect;

#[test]
fn handover_message_encoding_is_stable() {
    let shape = VmShape {
        vcpus: 1,
        memory: Bytes(2),
        cpu_model: "c".to_owned(),
        numa_nodes: 3,
        balloon: true,
        image_datastore: DATASTORE,
    };
    let cost = MigrationCost { total_ms: 1, downtime_ms: 2, sent: Bytes(3) };
    let exec_channel = ExecChannelState {
        number: 1,
        exec: None,
        pid: Some(2),
        stdin_sent: 3,
        stdin_upto: 4,
        output_heard: 5,
        output_upto: 6,
    };
    let link = AgentLink {
        channel: vec![4],
        waiting: Vec::new(),
        running: true,
        exited: None,
        health: None,
        stdin_sent: 5,
        stdin_upto: 6,
        stdin_rest: vec![7],
        stdin_ends: false,
        beside: vec![exec_channel],
    };
    let exec = MovedExec {
        exec: berth_model::ExecId::from_bytes([0xee; 32]),
        epoch: berth_model::Epoch(1),
        state: berth_model::ExecState {
            spec: super::streams::spec(),
            standing: berth_model::ExecStatus::Created,
        },
        leg: 2,
        has_client: true,
    };
    let messages = [
        Handover::Offer(Box::new(HandoverOffer { shape, started_at: Timestamp(4), log_credit: 5 })),
        Handover::Ready,
        Handover::State(vec![1, 2]),
        Handover::Took(2),
        Handover::Whole { cost, link: Box::new(link) },
        Handover::WentOn,
        Handover::Cost(cost),
        Handover::GivenUp("g".to_owned()),
        Handover::Exec(Box::new(exec)),
        Handover::Wants { base: true },
        Handover::File { name: "f".to_owned(), offset: 2, bytes: vec![3] },
        Handover::Keep,
        Handover::Kept,
        Handover::Disk { position: 2, bytes: vec![3] },
        Handover::HasAll,
        Handover::Yours,
        Handover::Model(Box::new(berth_model::handover::MachineModel {
            machine_type: "m".to_owned(),
            cpuid: [("r".to_owned(), 2)].into(),
        })),
    ];
    check(
        &messages,
        &expect![[r#"
            Offer 0001020163030110d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d00405
            Ready 01
            State 02020102
            Took 0302
            Whole 040102030104000100000506010700010100010203040506
            WentOn 05
            Cost 06010203
            GivenUp 070167
            Exec 0820eeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeee01010273680103413d62022f77036170700500010105776865656c01000301000100066374726c2d70000201
            Wants 0901
            File 0a0166020103
            Keep 0b
            Kept 0c
            Disk 0d020103
            HasAll 0e
            Yours 0f
            Model 10016d01017202
        "#]],
    );
}
