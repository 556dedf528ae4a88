//! A fake node whose runs migrate repeatedly, each time to the host `to`, while a client streams
//! from them.

use berth_model::HostId;
use berth_model::stream::{FromNode, OutputFrom, OutputStream, StreamRequest, ToNode};
use berth_wire::link::{LinkReceiver, LinkSender};

/// The log output of the simulated container. Each logs request to a fake node returns one byte of
/// it, and then reports that the VM has migrated.
pub const LOG: &[u8] = b"one\ntwo";

/// Serves an attach or logs stream on a fake node. An attach echoes one chunk of stdin, and then
/// reports that the VM has migrated to host `to`.
pub async fn serve(
    to: HostId,
    request: StreamRequest,
    mut sender: LinkSender,
    mut receiver: LinkReceiver,
) {
    let output = |data| FromNode::Output { stream: OutputStream::Stdout, time_ns: 1, data };
    let mut send = async |message: FromNode| sender.send(&message).await.unwrap();
    send(FromNode::Accepted).await;
    if let StreamRequest::Attach { from, .. } = request {
        if let Some(ToNode::Data(data)) = receiver.receive().await.unwrap() {
            let before = if let OutputFrom::Offset(offset) = from { offset } else { 0 };
            let offset = before + data.len() as u64;
            send(output(data)).await;
            send(FromNode::Moved { to, offset }).await;
            while let Some(message) = receiver.receive::<ToNode>().await.unwrap() {
                send(FromNode::Untaken(Box::new(message))).await;
            }
        }
        return send(FromNode::End).await;
    }
    let offset = if let StreamRequest::LogsFrom { offset, .. } = request { offset } else { 0 };
    let Some(byte) = LOG.get(offset as usize) else { return send(FromNode::End).await };
    send(output(vec![*byte])).await;
    send(FromNode::Moved { to, offset: offset + 1 }).await;
}
