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

/// Pieces of stdin that may wait for the node.
const STDIN_PIECES: usize = 8;
const STDIN_PIECE_MAX: usize = 64 << 10;

/// What the client's side of a hijacked connection says.
pub enum Stdin {
    Data(Bytes),
    Eof,
    /// The keys that detach.
    Detached,
    /// Nothing reaches the client any more.
    Gone,
}

/// What the end of the client's sending side means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AtEof {
    /// Nothing: the stock client closes it at once where it has no stdin.
    GoOn,
    /// The end of the process's stdin, too.
    CloseStdin,
    /// The client leaves, and its process keeps its stdin.
    Leave,
}

impl AtEof {
    /// `stdin`: the client sends it; `closes_stdin`: with it ends that of the process.
    pub fn of(upgraded: bool, stdin: bool, closes_stdin: bool) -> Self {
        match (stdin, closes_stdin) {
            (true, true) => AtEof::CloseStdin,
            (true, false) => AtEof::Leave,
            (false, _) if upgraded => AtEof::GoOn,
            // Who speaks plain HTTP or over a websocket closes nothing before it goes.
            (false, _) => AtEof::Leave,
        }
    }
}

/// How a client's session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionEnd {
    /// The process ended, or the client went.
    Over,
    Detached,
}

/// Serves one attached client to its end. `session` writes what the client is to see and is told what
/// it says; `keys` detach it.
pub async fn hijack<S: Future<Output = ()>>(
    call: &Call,
    taken: RawConnection,
    keys: Option<DetachKeys>,
    session: impl FnOnce(BodySender, mpsc::Receiver<Stdin>) -> S,
) {
    let docker = &call.docker;
    docker.metrics.hijacked.inc();
    let (reader, writer) = taken.split();
    let (output, pieces) = mpsc::channel(STDIN_PIECES);
    let (stdin_sender, stdin) = mpsc::channel(STDIN_PIECES);
    let reading = tokio::spawn(read_client(reader, keys, stdin_sender, call.peer.clone()));
    let writing = write_client(writer, pieces);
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

/// Resolves once a client has to go, whatever there is to tell it yet.
pub async fn cut_off(call: &Call) {
    tokio::select! {
        () = stopped(call.docker.stop.clone()) => {}
        () = call.dismissed() => {}
    }
}

/// Resolves once a client has left that sends no stdin.
pub async fn gone(stdin: &mut mpsc::Receiver<Stdin>, at_eof: AtEof) {
    while let Some(said) = stdin.recv().await {
        match said {
            Stdin::Detached | Stdin::Gone => return,
            Stdin::Eof if at_eof == AtEof::Leave => return,
            Stdin::Eof | Stdin::Data(_) => {}
        }
    }
    std::future::pending().await
}

/// Sends stdin to the node, if it is `wanted`; resolves only when the client leaves. One that is lost
/// does not wait for a process that takes none.
pub async fn feed(
    sender: &Mutex<StreamSender>,
    stdin: &mut mpsc::Receiver<Stdin>,
    wanted: bool,
    at_eof: AtEof,
    peer: &Peer,
) -> SessionEnd {
    loop {
        let sent = match stdin.recv().await {
            Some(Stdin::Detached) => return SessionEnd::Detached,
            Some(Stdin::Data(data)) if wanted => {
                unless_gone(async { sender.lock().await.data(&data).await }, peer.lost()).await
            }
            Some(Stdin::Data(_)) => Some(Ok(())),
            Some(Stdin::Eof) => match at_eof {
                AtEof::GoOn => Some(Ok(())),
                AtEof::CloseStdin => {
                    unless_gone(async { sender.lock().await.eof().await }, peer.lost()).await
                }
                AtEof::Leave => {
                    // What it has sent may be on its way after a run that moved.
                    drop(unless_gone(sender.lock(), peer.lost()).await);
                    return SessionEnd::Over;
                }
            },
            Some(Stdin::Gone) => return SessionEnd::Over,
            None => break,
        };
        match sent {
            Some(Ok(())) => {}
            // The other half hears why.
            Some(Err(_)) => break,
            None => return SessionEnd::Over,
        }
    }
    std::future::pending().await
}

/// Reads the client to its end, so that nothing it sent is left to reset the connection.
async fn read_client(
    mut reader: Reader,
    mut keys: Option<DetachKeys>,
    stdin: mpsc::Sender<Stdin>,
    peer: Arc<Peer>,
) {
    let mut wanted = true;
    loop {
        let mut buffer = BytesMut::with_capacity(STDIN_PIECE_MAX);
        let read = reader.read_buf(&mut buffer).await;
        if !matches!(read, Ok(1..)) {
            if stdin.send(Stdin::Eof).await.is_err() {
                tracing::trace!("stdin closed after the container exited");
                return;
            }
            // It may hear output yet, for as long as it is there.
            peer.lost().await;
            // Where nobody takes that, the session is over.
            let _ = stdin.send(Stdin::Gone).await;
            return;
        }
        if !wanted {
            continue;
        }
        let (data, detached) = match &mut keys {
            Some(keys) => keys.filter(&buffer),
            None => (buffer.to_vec(), false),
        };
        if !data.is_empty() {
            wanted = stdin.send(Stdin::Data(data.into())).await.is_ok();
        }
        if detached {
            wanted = stdin.send(Stdin::Detached).await.is_ok() && wanted;
        }
    }
}

async fn write_client(
    mut writer: Writer,
    mut pieces: mpsc::Receiver<Result<Bytes, io::Error>>,
) -> io::Result<()> {
    while let Some(piece) = pieces.recv().await {
        // An error has been told in the stream already; the connection ends after it.
        let Ok(piece) = piece else { break };
        writer.write_all(&piece).await?;
        if pieces.is_empty() {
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
    async fn who_is_lost_waits_for_no_process_that_takes_no_stdin() {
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
        // More than a connection holds.
        client.send(Stdin::Data(vec![0; 64 << 20].into())).await.unwrap();
        // From here on time jumps to whatever is waited for.
        tokio::time::pause();
        let sender = Mutex::new(StreamSender::to("host-2", sender));
        let feeding = feed(&sender, &mut stdin, true, AtEof::CloseStdin, &peer);
        let left = tokio::time::timeout(Duration::from_secs(100), feeding).await;
        assert_eq!(left.expect("it is let go"), SessionEnd::Over);
    }
}
