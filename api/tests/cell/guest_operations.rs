//! The results of guest operations on a fake node.

use berth_model::Bytes;
use berth_model::container::guest_operation::{
    ChangeKind, FileChange, GuestOperation, PathInfo, ProcessInfo,
};
use berth_model::guest::StartFailure;
use berth_model::stream::{FromNode, OutputStream};
use berth_wire::codec;

/// Returns canned output for a request to the guest agent. A process list has one process, a file
/// system diff has one added file, and any path is a directory. Every user but `absent` exists.
pub fn canned_output(operation: &GuestOperation) -> Vec<FromNode> {
    let data = match operation {
        GuestOperation::Processes => codec::encode(&vec![ProcessInfo {
            pid: 1,
            parent: 0,
            uid: 0,
            user: "root".into(),
            cpu_ns: 0,
            age_ns: 1,
            terminal: String::new(),
            state: 'S',
            nice: 0,
            resident: Bytes::mib(1),
            size: Bytes::mib(1),
            name: "sleep".into(),
            command: "sleep 9".into(),
        }]),
        GuestOperation::Changes => {
            codec::encode(&vec![FileChange { path: "/new".into(), kind: ChangeKind::Added }])
        }
        GuestOperation::Look { path } => codec::encode(&PathInfo {
            name: path.rsplit('/').next().unwrap_or_default().to_owned(),
            size: 0,
            mode: 0o040755,
            modified: (0, 0),
            link_target: String::new(),
        }),
        GuestOperation::Unpack { owner: Some(user), .. } if user == "absent" => {
            let text = format!("unable to find user {user}: no matching entries in passwd file");
            return vec![FromNode::NotStarted(StartFailure { code: 126, text })];
        }
        GuestOperation::Pack { .. }
        | GuestOperation::Unpack { .. }
        | GuestOperation::Export
        | GuestOperation::Files(_)
        | GuestOperation::Connect { .. }
        | GuestOperation::Accept { .. }
        | GuestOperation::UnpackOffline { .. }
        | GuestOperation::PackChanges => {
            return Vec::new();
        }
    };
    vec![FromNode::Output { stream: OutputStream::Stdout, time_ns: 0, data }]
}
