//! The results of guest operations on a fake node.

use berth_model::Bytes;
use berth_model::container::guest_operation::{
    ChangeKind, FileChange, GuestOperation, PathInfo, ProcessInfo,
};
use berth_model::guest::StartFailure;
use berth_model::stream::{FromNode, OutputStream, ToNode};
use berth_wire::codec;
use berth_wire::link::{LinkReceiver, LinkSender};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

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

/// Relays one connection, as the guest agent does.
pub async fn relay_one(socket: &TcpListener, mut sender: LinkSender, mut receiver: LinkReceiver) {
    let _ = sender.send(&FromNode::Accepted).await;
    let (mut reader, mut writer) = tokio::select! {
        biased;
        _ = receiver.receive::<ToNode>() => return,
        accepted = socket.accept() => accepted.unwrap().0.into_split(),
    };
    let up = async {
        let mut buffer = vec![0];
        while reader.read_buf(&mut buffer).await.is_ok_and(|length| length > 0) {
            let data = buffer.split_off(0);
            let _ = sender
                .send(&FromNode::Output { stream: OutputStream::Stdout, time_ns: 0, data })
                .await;
        }
    };
    let down = async {
        while let Ok(Some(ToNode::Data(data))) = receiver.receive().await {
            let _ = writer.write_all(&data).await;
        }
    };
    tokio::select! {
        () = up => {}
        () = down => {}
    }
}
