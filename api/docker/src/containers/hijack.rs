//! A hijacked connection: reads stdin from it and writes output to it.
//!
//! Guarantees: bytes that the client sent early become its first stdin. [`AtEof`] defines the
//! effect of closing the client's sending side. All output is flushed before the connection closes.

use crate::answer::BodySender;
use crate::call::Call;
use crate::peer::Peer;
use crate::takeover::{RawConnection, Reader, Writer};
use berth_api_operations::containers::input::{AtEof, Stdin};
use berth_docker_notation::container::detach::DetachKeys;
use bytes::{Bytes, BytesMut};
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;

/// Maximum number of stdin chunks buffered for the node.
const STDIN_CHUNKS: usize = 8;
const STDIN_CHUNK_MAX: usize = 64 << 10;

/// Chooses what to do at the client's EOF. `stdin` is true if the client sends stdin.
/// `closes_stdin` is true if the client's EOF closes the process's stdin.
pub fn at_eof(upgraded: bool, stdin: bool, closes_stdin: bool) -> AtEof {
    match (stdin, closes_stdin) {
        (true, true) => AtEof::CloseStdin,
        (true, false) => AtEof::Leave,
        (false, _) if upgraded => AtEof::GoOn,
        // Plain HTTP and websocket clients do not half-close, so EOF means that the client has
        // disconnected.
        (false, _) => AtEof::Leave,
    }
}

/// Serves one attached client until its session ends. `session` receives a sender for output and a
/// receiver for the client's input. `keys` is the detach key sequence.
pub async fn hijack<S: Future<Output = ()>>(
    call: &Call,
    connection: RawConnection,
    keys: Option<DetachKeys>,
    session: impl FnOnce(BodySender, mpsc::Receiver<Stdin>) -> S,
) {
    let metrics = &call.operations.metrics;
    metrics.hijacked.inc();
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
        _ = call.cut_off() => {}
    }
    reading.abort();
    metrics.hijacked.dec();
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
    use berth_api_operations::access::Connection;
    use berth_api_operations::containers::input::{SessionEnd, feed};
    use berth_api_operations::streams::StreamSender;
    use berth_wire::pki::Authority;
    use berth_wire::tls::{Identity, Role, Tls};
    use std::time::Duration;
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::Mutex;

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
        let feeding = feed(&sender, &mut stdin, true, AtEof::CloseStdin, || peer.lost());
        let session_end = tokio::time::timeout(Duration::from_secs(100), feeding).await;
        assert_eq!(session_end.expect("the session ends before the timeout"), SessionEnd::Over);
    }
}
