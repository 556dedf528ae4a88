//! Multiplexes the disk traffic between two hypervisors onto the migration's connection, without
//! interpreting it.
//!
//! Guarantees:
//! - The run receives all other messages unchanged and in order.
//! - Dropping the run's channel end closes the disk streams, so no guest write waits for an aborted
//!   migration.

use super::ChannelEnd;
use berth_model::handover::Handover;
use berth_model::stream::DATA_MAX;
use berth_node_hypervisor::GuestStream;
use futures_util::future::join_all;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf};
use tokio::sync::mpsc;

impl ChannelEnd {
    /// Starts relaying these disk streams. Each is connected to the stream at the same index on the
    /// other host.
    pub(super) fn relay_disks(&mut self, disks: Vec<Box<dyn GuestStream>>) {
        let (to_run, ours) = mpsc::channel(self.sender.max_capacity());
        let mut incoming = std::mem::replace(&mut self.receiver, ours);
        let sender = self.sender.clone();
        let (readers, mut writers): (Vec<_>, Vec<_>) =
            disks.into_iter().map(tokio::io::split).unzip();
        tokio::spawn(async move {
            let outbound = async {
                let each = readers.into_iter().zip(0..=u8::MAX);
                join_all(each.map(|(reader, position)| forward_to_peer(reader, position, &sender)))
                    .await;
                to_run.closed().await;
            };
            let inbound = async {
                while let Some(message) = incoming.recv().await {
                    let Handover::Disk { position, bytes } = message else {
                        drop(to_run.send(message).await);
                        continue;
                    };
                    let Some(writer) = writers.get_mut(usize::from(position)) else { return };
                    // Ignore write errors: the task that reads from the same disk stream detects
                    // its end and reports that.
                    let _ = match bytes.is_empty() {
                        true => writer.shutdown().await,
                        false => writer.write_all(&bytes).await,
                    };
                }
            };
            tokio::select! {
                () = to_run.closed() => {}
                () = inbound => {}
                () = outbound => {}
            }
        });
    }
}

async fn forward_to_peer(
    mut reader: ReadHalf<Box<dyn GuestStream>>,
    position: u8,
    sender: &mpsc::Sender<Handover>,
) {
    let mut buffer = vec![0; DATA_MAX];
    loop {
        let count = reader.read(&mut buffer).await.unwrap_or(0);
        let message = Handover::Disk { position, bytes: buffer[..count].to_vec() };
        if sender.send(message).await.is_err() || count == 0 {
            return;
        }
    }
}
