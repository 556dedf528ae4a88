//! A hijacked connection: reads stdin from it and writes output to it.
//!
//! Guarantees: bytes that the client sent early become its first stdin. [`AtEof`] defines the
//! effect of closing the client's sending side. All output is flushed before the connection closes.

use crate::docker::answer::BodySender;
use crate::docker::call::Call;
use crate::docker::peer::Peer;
use crate::docker::takeover::{RawConnection, Reader, Writer};
use crate::listener::stopped;
use crate::streams::StreamSender;
use crate::translate::container::detach::DetachKeys;
use berth_wire::presence::unless_gone;
use bytes::{Bytes, BytesMut};
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{Mutex, mpsc};

/// Maximum number of stdin chunks buffered for the node.
const STDIN_CHUNKS: usize = 8;
const STDIN_CHUNK_MAX: usize = 64 << 10;

/// Input events from the client of a hijacked connection.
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

impl AtEof {
    /// Chooses what to do at the client's EOF. `stdin` is true if the client sends stdin.
    /// `closes_stdin` is true if the client's EOF closes the process's stdin.
    pub fn of(upgraded: bool, stdin: bool, closes_stdin: bool) -> Self {
        match (stdin, closes_stdin) {
            (true, true) => AtEof::CloseStdin,
            (true, false) => AtEof::Leave,
            (false, _) if upgraded => AtEof::GoOn,
            // Plain HTTP and websocket clients do not half-close, so EOF means that the client has
            // disconnected.
            (false, _) => AtEof::Leave,
        }
    }
}

/// How a client's session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionEnd {
    /// The process ended, or the client disconnected.
    Over,
    Detached,
}

/// Serves one attached client until its session ends. `session` receives a sender for output and a
/// receiver for the client's input. `keys` is the detach key sequence.
pub async fn hijack<S: Future<Output = ()>>(
    call: &Call,
    connection: RawConnection,
    keys: Option<DetachKeys>,
    session: impl FnOnce(BodySender, mpsc::Receiver<Stdin>) -> S,
) {
    let docker = &call.docker;
    docker.metrics.hijacked.inc();
    let (reader, writer) = connection.split();
    let (output, chunks) = mpsc::channel(STDIN_CHUNKS);
    let (stdin_sender, stdin) = mpsc::channel(STDIN_CHUNKS);
    let reading = tokio::spawn(read_client(reader, keys, stdin_sender, call.peer.clone()));
    let writing = write_client(writer, chunks);
    let both = async { tokio::join!(session(output, stdin), writing) };
    tokio::select! {
        ((), written) = both => {
            if let Err(error) = written {
                tracing::debug!(%error, "attached client disconnected");
            }
        }
        () = cut_off(call) => {}
    }
    reading.abort();
    docker.metrics.hijacked.dec();
}

/// Resolves when the client must be disconnected regardless of pending output: the server is
/// stopping, or the client's credential has become invalid.
pub async fn cut_off(call: &Call) {
    tokio::select! {
        () = stopped(call.docker.stop.clone()) => {}
        () = call.credential_invalidated() => {}
    }
}

/// Resolves when a client that sends no stdin has disconnected or detached.
pub async fn client_gone(stdin: &mut mpsc::Receiver<Stdin>, at_eof: AtEof) {
    while let Some(input) = stdin.recv().await {
        match input {
            Stdin::Detached | Stdin::Gone => return,
            Stdin::Eof if at_eof == AtEof::Leave => return,
            Stdin::Eof | Stdin::Data(_) => {}
        }
    }
    std::future::pending().await
}

/// Forwards the client's stdin to the node if `forward_stdin` is set. Resolves only when the client
/// disconnects or detaches. A disconnect is detected even while forwarding is blocked because the
/// container's process does not read stdin.
pub async fn feed(
    sender: &Mutex<StreamSender>,
    stdin: &mut mpsc::Receiver<Stdin>,
    forward_stdin: bool,
    at_eof: AtEof,
    peer: &Peer,
) -> SessionEnd {
    loop {
        let sent = match stdin.recv().await {
            Some(Stdin::Detached) => return SessionEnd::Detached,
            Some(Stdin::Data(data)) if forward_stdin => {
                unless_gone(async { sender.lock().await.data(&data).await }, peer.lost()).await
            }
            Some(Stdin::Data(_)) => Some(Ok(())),
            Some(Stdin::Eof) => match at_eof {
                AtEof::GoOn => Some(Ok(())),
                AtEof::CloseStdin => {
                    unless_gone(async { sender.lock().await.eof().await }, peer.lost()).await
                }
                AtEof::Leave => {
                    // Before ending the session, wait for the sender's lock. After a migration, the
                    // lock is held until the client's earlier stdin has been resent to the target
                    // host.
                    drop(unless_gone(sender.lock(), peer.lost()).await);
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

/// Reads the client's input and sends it to `stdin`. Keeps reading until EOF even if the input is
/// discarded, because closing a socket with unread data would reset the connection.
async fn read_client(
    mut reader: Reader,
    mut keys: Option<DetachKeys>,
    stdin: mpsc::Sender<Stdin>,
    peer: Arc<Peer>,
) {
    let mut forward_stdin = true;
    loop {
        let mut buffer = BytesMut::with_capacity(STDIN_CHUNK_MAX);
        let read = reader.read_buf(&mut buffer).await;
        if !matches!(read, Ok(1..)) {
            if stdin.send(Stdin::Eof).await.is_err() {
                tracing::trace!("stdin closed after the container exited");
                return;
            }
            // A half-closed client can still receive output, so wait until the connection is lost.
            peer.lost().await;
            // Ignore the send error: if the receiver of `stdin` was dropped, the session has
            // already ended.
            let _ = stdin.send(Stdin::Gone).await;
            return;
        }
        if !forward_stdin {
            continue;
        }
        let (data, detached) = match &mut keys {
            Some(keys) => keys.filter(&buffer),
            None => (buffer.to_vec(), false),
        };
        if !data.is_empty() {
            forward_stdin = stdin.send(Stdin::Data(data.into())).await.is_ok();
        }
        if detached {
            forward_stdin = stdin.send(Stdin::Detached).await.is_ok() && forward_stdin;
        }
    }
}

async fn write_client(
    mut writer: Writer,
    mut chunks: mpsc::Receiver<Result<Bytes, io::Error>>,
) -> io::Result<()> {
    while let Some(chunk) = chunks.recv().await {
        // If the chunk is an error, its message was already sent to the client as output, so just
        // close the connection.
        let Ok(chunk) = chunk else { break };
        writer.write_all(&chunk).await?;
        if chunks.is_empty() {
            writer.flush().await?;
        }
    }
    writer.shutdown().await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Connection;
    use berth_wire::pki::Authority;
    use berth_wire::tls::{Identity, Role, Tls};
    use std::time::Duration;
    use tokio::net::{TcpListener, TcpStream};

    #[tokio::test]
    async fn lost_client_ends_session_while_stdin_is_blocked() {
        let directory = tempfile::tempdir().unwrap();
        let authority = Authority::create("cell", directory.path()).unwrap();
        let tls = |role, id: &str| {
            let identity = Identity::new("cell", role, id);
            let files = authority.issue_files(&identity, &[], directory.path(), id).unwrap();
            Tls::load(&files).unwrap()
        };
        let (scheduler, node) = (tls(Role::Scheduler, "1"), tls(Role::Node, "2"));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let accepting = async {
            let (tcp, _) = listener.accept().await.unwrap();
            node.accept(tcp, &[Role::Scheduler]).await.unwrap()
        };
        let (dialled, _node) = tokio::join!(scheduler.connect(address, Role::Node), accepting);
        let (sender, _receiver) = dialled.unwrap().0.split();

        let client = TcpStream::connect(address).await.unwrap();
        let (socket, _) = listener.accept().await.unwrap();
        let peer = Peer::new(Connection::Local, &socket, None, None);
        client.set_zero_linger().unwrap();
        drop(client);
        let (client, mut stdin) = mpsc::channel(1);
        // Send more data than the socket buffers can hold, so that the write blocks.
        client.send(Stdin::Data(vec![0; 64 << 20].into())).await.unwrap();
        // Pause Tokio's clock, so that timers fire without a real wait.
        tokio::time::pause();
        let sender = Mutex::new(StreamSender::to("host-2", sender));
        let feeding = feed(&sender, &mut stdin, true, AtEof::CloseStdin, &peer);
        let session_end = tokio::time::timeout(Duration::from_secs(100), feeding).await;
        assert_eq!(session_end.expect("the session ends before the timeout"), SessionEnd::Over);
    }
}
