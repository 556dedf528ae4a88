//! Forwards a client's input to a process's stdin.

use crate::streams::StreamSender;
use berth_wire::presence::unless_gone;
use bytes::Bytes;
use tokio::sync::{Mutex, mpsc};

/// Input events from an attached client.
pub enum Stdin {
    Data(Bytes),
    Eof,
    /// The client typed the detach key sequence.
    Detached,
    /// The client has disconnected and can receive no more output.
    Gone,
}

/// The action to take when the client closes its sending side.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AtEof {
    /// Continue the session after the client's EOF. The Docker CLI closes its sending side
    /// immediately when it has no stdin.
    GoOn,
    /// Close the process's stdin too.
    CloseStdin,
    /// End the session and leave the process's stdin open.
    Leave,
}

/// How a client's session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionEnd {
    /// The process ended, or the client disconnected.
    Over,
    Detached,
}

/// Forwards the client's stdin to the node if `forward_stdin` is set. Resolves only when the client
/// disconnects or detaches. A disconnect is detected even while forwarding is blocked because the
/// container's process does not read stdin, through the future that `lost` returns.
pub async fn feed<L: Future<Output = ()>>(
    sender: &Mutex<StreamSender>,
    stdin: &mut mpsc::Receiver<Stdin>,
    forward_stdin: bool,
    at_eof: AtEof,
    lost: impl Fn() -> L,
) -> SessionEnd {
    loop {
        let sent = match stdin.recv().await {
            Some(Stdin::Detached) => return SessionEnd::Detached,
            Some(Stdin::Data(data)) if forward_stdin => {
                unless_gone(async { sender.lock().await.data(&data).await }, lost()).await
            }
            Some(Stdin::Data(_)) => Some(Ok(())),
            Some(Stdin::Eof) => match at_eof {
                AtEof::GoOn => Some(Ok(())),
                AtEof::CloseStdin => {
                    unless_gone(async { sender.lock().await.eof().await }, lost()).await
                }
                AtEof::Leave => {
                    // Before ending the session, wait for the sender's lock. After a migration, the
                    // lock is held until the client's earlier stdin has been resent to the target
                    // host.
                    drop(unless_gone(sender.lock(), lost()).await);
                    return SessionEnd::Over;
                }
            },
            Some(Stdin::Gone) => return SessionEnd::Over,
            None => break,
        };
        match sent {
            Some(Ok(())) => {}
            // Stop forwarding stdin. The receiving half of the node stream reports the send error.
            Some(Err(_)) => break,
            None => return SessionEnd::Over,
        }
    }
    std::future::pending().await
}
