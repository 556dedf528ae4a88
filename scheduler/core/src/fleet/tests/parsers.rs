//! Fuzz tests of command and snapshot decoding. Each input is sealed with a valid checksum. `apply`
//! must handle every decodable command without a panic and preserve the fleet's invariants.

use super::super::Fleet;
use super::super::format::{FormatError, decode_command, encode_command};
use super::super::testing::*;
use berth_fuzz::Fuzz;
use berth_model::command::{CommandBody, NewContainer};
use berth_model::report::{Fact, Report};
use berth_model::session::{self, FromNode};
use berth_model::{Epoch, RuleKind, Scope, Timestamp};
use berth_wire::codec::{self, CodecError};
use berth_wire::envelope::{self, Format};

/// Seals `payload` in an envelope with the same format and version as `sealed`.
fn seal_as(sealed: &[u8], payload: &[u8]) -> Vec<u8> {
    let number = |at: usize| u16::from_le_bytes([sealed[at], sealed[at + 1]]);
    envelope::seal(Format(number(0)), number(2), payload)
}

/// Returns a cell with objects of most kinds.
fn cell() -> Cell {
    let mut cell = Cell::shared(2);
    cell.create(1, 100, demand());
    cell.run(1, 1);
    cell.create(2, 100, demand());
    let apart = RuleKind::Apart { scope: Scope::Host, unless_same: None };
    cell.apply(rule(1, "app=web", apart)).expect("an endpoint can create a rule");
    cell
}

#[test]
fn arbitrary_commands_decode_and_apply_without_panic() {
    let cell = cell();
    let spec = spec(demand());
    let new = NewContainer {
        id: vm_id(3),
        name: "vm-3".to_owned(),
        spec,
        labels: labels("app=web"),
        reservation: None,
    };
    let bodies = [
        CommandBody::CreateContainer(Box::new(new)),
        CommandBody::StartContainer { id: vm_id(2) },
        CommandBody::RemoveContainer { id: vm_id(1), force: true },
        CommandBody::HostSeen { host: host_id(3), facts: Box::new(facts(3, "main", &[100])) },
        CommandBody::SetMaintenance { host: host_id(1), maintenance: true },
        new_image(&["busybox:latest"], 100),
        rule(2, "app=web", RuleKind::Apart { scope: Scope::Cluster, unless_same: None }),
        bootstrap(),
    ];
    let sealed = bodies.map(|body| encode_command(&command(ENDPOINT, body)));
    let seeds = sealed.iter().map(|sealed| sealed[8..].to_vec());
    let fuzz = Fuzz::new(seeds).with_memory(4 << 20, 256);
    fuzz.run(|input| -> Result<(), FormatError> {
        let command = decode_command(&seal_as(&sealed[0], input))?;
        let description = format!("{command:?}");
        let mut fleet = cell.fleet.clone();
        // Either result is acceptable, as long as `apply` does not panic.
        let _ = fleet.apply(cell.index + 1, Timestamp(cell.time + 1), command);
        if let Err(broken) = fleet.check_invariants() {
            panic!("{broken} after {description}");
        }
        Ok(())
    });
}

#[test]
fn arbitrary_snapshots_decode_without_panic() {
    let sealed = cell().fleet.encode();
    let fuzz = Fuzz::new([sealed[8..].to_vec()]).with_memory(4 << 20, 256);
    fuzz.run(|input| Fleet::decode(&seal_as(&sealed, input)));
}

/// A node's certificate proves only the host's identity. The content of its messages is untrusted.
#[test]
fn arbitrary_node_messages_decode_and_apply_without_panic() {
    let cell = cell();
    let epoch = cell.fleet.container(vm_id(1)).map_or(Epoch(0), |vm| vm.epoch);
    let (container, time) = (vm_id(1), Timestamp(1 << 40));
    let facts = vec![
        Fact::VmStarted { container, epoch, started_at: time },
        Fact::VmExited { container, epoch, exit: exit(1), finished_at: time },
        Fact::VmStartFailed { container, epoch, exit: exit(127), finished_at: time },
        Fact::Discarded { container },
        Fact::RollAnswered,
    ];
    let messages = [
        FromNode::Register { facts: Box::new(self::facts(1, "main", &[100])), held: None },
        FromNode::Facts(Box::new(self::facts(2, "main", &[100, 101]))),
        FromNode::Report(Report { last: 300, facts }),
        FromNode::Heartbeat { sequence: 300 },
        FromNode::WholeWanted { reason: "another hash".to_owned() },
    ];
    let fuzz = Fuzz::new(messages.map(|message| codec::encode(&message)));
    fuzz.with_memory(4 << 20, 256).run(|input| -> Result<(), CodecError> {
        let decoded: FromNode = codec::decode(input, session::MESSAGE_MAX)?;
        let description = format!("{decoded:?}");
        let host = host_id(1);
        let body = match decoded {
            FromNode::Register { facts, .. } | FromNode::Facts(facts) => {
                CommandBody::HostSeen { host, facts }
            }
            FromNode::Report(report) => CommandBody::Observe { host, facts: report.facts },
            FromNode::Heartbeat { .. }
            | FromNode::Obeyed { .. }
            | FromNode::WholeWanted { .. }
            | FromNode::Sightings(_)
            | FromNode::Resume(_)
            | FromNode::Usage(_) => return Ok(()),
        };
        let mut fleet = cell.fleet.clone();
        // Either result is acceptable, as long as `apply` does not panic.
        let _ = fleet.apply(cell.index + 1, Timestamp(cell.time + 1), command(ENDPOINT, body));
        if let Err(broken) = fleet.check_invariants() {
            panic!("{broken} after {description}");
        }
        Ok(())
    });
}
