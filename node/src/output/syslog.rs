//! Forwards a run's output lines to a syslog server.
//!
//! ```text
//! <datastore>/containers/<id>/syslog.<epoch>     the log offset sent so far
//! ```
//!
//! Guarantees:
//! - The forwarder reads the log like any other reader, so a slow or unreachable server blocks
//!   nothing. Missed lines are sent when the server returns.
//! - Forwarding resumes at the saved offset after a node restart, even if the run has ended.
//! - Nothing is sent to this host or a link-local address unless the operator allows it.
//!
//! Delivery of datagrams is not confirmed.

use super::file::blocking;
use super::{OutputChunk, Reader, Readers, log_path};
use berth_model::Epoch;
use berth_model::container::log_driver::{Syslog, SyslogFormat, SyslogServer};
use berth_model::stream::OutputStream;
use berth_node_base::address::is_host_or_link_local_address;
pub use berth_node_base::syslog::NearServer;
use berth_node_base::syslog::url;
use chrono::{DateTime, FixedOffset, Local, SecondsFormat};
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpStream, UdpSocket, UnixDatagram, UnixStream};

#[doc(hidden)]
pub use crate::compat::in_output_syslog::*;

/// Delay between attempts to reach a server.
const RETRY: Duration = Duration::from_secs(2);
/// Number of failed send attempts allowed after the container VM's removal.
const RETRIES_AFTER_REMOVAL: u32 = 30;
/// Maximum line length per message. The rest of a longer line starts the next message.
const LINE_MAX: usize = 16 << 10;
const ERROR: u8 = 3;
const INFORMATION: u8 = 6;

/// Returns the path of the file that stores how much of a run's log has been sent.
pub(super) fn offset_path(directory: &Path, epoch: Epoch) -> PathBuf {
    directory.join(format!("syslog.{epoch}"))
}

/// Forwards output until the run has ended and everything is sent, or until `stop` completes. A
/// line that is incomplete at `stop` is split into two messages. `is_allowlisted` means that the
/// node's options list the server.
pub async fn forward(
    directory: PathBuf,
    epoch: Epoch,
    readers: Readers,
    to: Syslog,
    is_allowlisted: bool,
    stop: impl Future<Output = ()>,
) {
    let mut stop = std::pin::pin!(stop);
    let (sent, saved_offset) = SyslogOffset::open(offset_path(&directory, epoch)).await;
    let mut reader = match Reader::open_at(&directory, epoch, saved_offset, &readers).await {
        Ok(reader) => reader,
        Err(error) => {
            tracing::error!(%error, "cannot open the log to forward it to syslog");
            return;
        }
    };
    let log = log_path(&directory, epoch);
    let mut link =
        SyslogLink { to, is_allowlisted, connection: None, log, tries: RETRIES_AFTER_REMOVAL };
    let mut partial_lines = PartialLines::default();
    loop {
        let chunk = tokio::select! {
            biased;
            () = &mut stop => None,
            chunk = reader.next() => chunk,
        };
        let chunk = match chunk {
            None => break,
            Some(Ok(chunk)) => chunk,
            Some(Err(error)) => {
                tracing::error!(%error, "cannot read the log; stopped forwarding to syslog");
                return;
            }
        };
        for (stream, time_ns, line) in partial_lines.lines(chunk) {
            let message = message(&link.to, stream, local(time_ns), &line);
            if !link.send(&message).await {
                return;
            }
        }
        if partial_lines.are_empty() {
            sent.save(reader.offset()).await;
        }
    }
    for (stream, time_ns, line) in partial_lines.rest() {
        let message = message(&link.to, stream, local(time_ns), &line);
        if !link.send(&message).await {
            return;
        }
    }
    sent.save(reader.offset()).await;
}

/// The file that stores how much of the log has been sent to syslog. It is overwritten in place and
/// never synced, so a few lines may be resent after a power loss.
struct SyslogOffset(Option<Arc<File>>);

impl SyslogOffset {
    /// Opens the offset file and returns the offset that a previous node process saved, or 0.
    async fn open(path: PathBuf) -> (SyslogOffset, u64) {
        let opened = blocking(move || {
            let mut options = File::options();
            let file = options.read(true).write(true).create(true).truncate(false).open(path)?;
            let mut text = [0; 32];
            let count = file.read_at(&mut text, 0)?;
            let saved_offset = std::str::from_utf8(&text[..count]).ok();
            Ok((
                Arc::new(file),
                saved_offset.and_then(|text| text.trim().parse().ok()).unwrap_or(0),
            ))
        });
        match opened.await {
            Ok((file, saved_offset)) => (SyslogOffset(Some(file)), saved_offset),
            Err(error) => {
                tracing::warn!(%error, "cannot open the syslog offset file");
                (SyslogOffset(None), 0)
            }
        }
    }

    async fn save(&self, offset: u64) {
        let Some(file) = self.0.clone() else { return };
        // Use a fixed width, so that each write fully overwrites the previous value.
        let text = format!("{offset:020}\n");
        if let Err(error) = blocking(move || file.write_all_at(text.as_bytes(), 0)).await {
            tracing::trace!(%error, "cannot save the syslog offset");
        }
    }
}

type Line = (OutputStream, u64, Vec<u8>);

/// The incomplete last line of each stream.
#[derive(Default)]
struct PartialLines {
    stdout: Vec<u8>,
    stderr: Vec<u8>,
}

impl PartialLines {
    fn are_empty(&self) -> bool {
        self.stdout.is_empty() && self.stderr.is_empty()
    }

    fn lines(&mut self, chunk: OutputChunk) -> Vec<Line> {
        let partial = match chunk.stream {
            OutputStream::Stdout => &mut self.stdout,
            OutputStream::Stderr => &mut self.stderr,
        };
        let mut lines = Vec::new();
        for part in chunk.data.split_inclusive(|byte| *byte == b'\n') {
            partial.extend_from_slice(part);
            let is_complete = partial.last() == Some(&b'\n');
            if is_complete {
                partial.pop();
            }
            if is_complete || partial.len() >= LINE_MAX {
                lines.push((chunk.stream, chunk.time_ns, std::mem::take(partial)));
            }
        }
        lines.retain(|(_, _, line)| !line.is_empty());
        lines
    }

    fn rest(self) -> Vec<Line> {
        let now = berth_node_base::clock::now().0.saturating_mul(1_000_000);
        let both =
            [(OutputStream::Stdout, now, self.stdout), (OutputStream::Stderr, now, self.stderr)];
        both.into_iter().filter(|(_, _, line)| !line.is_empty()).collect()
    }
}

/// Converts a timestamp to the host's local time zone.
fn local(time_ns: u64) -> DateTime<FixedOffset> {
    let time = DateTime::from_timestamp_nanos(i64::try_from(time_ns).unwrap_or(i64::MAX));
    time.with_timezone(&Local).fixed_offset()
}

/// Formats one syslog message, without a trailing newline.
fn message(to: &Syslog, stream: OutputStream, time: DateTime<FixedOffset>, line: &[u8]) -> Vec<u8> {
    let severity = match stream {
        OutputStream::Stdout => INFORMATION,
        OutputStream::Stderr => ERROR,
    };
    let priority = to.facility * 8 + severity;
    let (tag, pid) = (&to.tag, std::process::id());
    let host = rustix::system::uname();
    let host = host.nodename().to_string_lossy();
    let bsd_time = time.format("%b %e %H:%M:%S");
    let head = match to.format {
        SyslogFormat::Plain => format!("<{priority}>{bsd_time} {tag}[{pid}]: "),
        SyslogFormat::Rfc3164 => format!("<{priority}>{bsd_time} {host} {tag}[{pid}]: "),
        SyslogFormat::Rfc5424 => {
            let time = time.to_rfc3339_opts(SecondsFormat::Secs, true);
            format!("<{priority}>1 {time} {host} {tag} {pid} {tag} - ")
        }
        SyslogFormat::Rfc5424Micro => {
            let time = time.to_rfc3339_opts(SecondsFormat::Micros, true);
            format!("<{priority}>1 {time} {host} {tag} {pid} {tag} - ")
        }
    };
    let mut message = head.into_bytes();
    message.extend_from_slice(line);
    message
}

enum Connection {
    Udp(UdpSocket),
    Tcp(TcpStream),
    Datagrams(UnixDatagram),
    Stream(UnixStream),
}

/// A reconnecting sender to one syslog server.
struct SyslogLink {
    to: Syslog,
    is_allowlisted: bool,
    connection: Option<Connection>,
    log: PathBuf,
    /// Failed send attempts still allowed. Counts down only after the container's log has been
    /// deleted.
    tries: u32,
}

impl SyslogLink {
    /// Retries until the message is sent. Returns `false` if it gives up because the container was
    /// removed.
    async fn send(&mut self, message: &[u8]) -> bool {
        let mut warned = false;
        loop {
            let Err(error) = self.try_send(message).await else { return true };
            self.connection = None;
            let server = url(&self.to.server);
            if !std::mem::replace(&mut warned, true) {
                tracing::warn!(server, %error, "syslog server is unreachable; will retry");
            }
            let log = self.log.clone();
            if matches!(blocking(move || log.try_exists()).await, Ok(false)) {
                self.tries = self.tries.saturating_sub(1);
            }
            if self.tries == 0 {
                tracing::warn!(server, "gave up forwarding a removed container's output to syslog");
                return false;
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    async fn try_send(&mut self, message: &[u8]) -> io::Result<()> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            None => self.connection.insert(connect(&self.to.server, self.is_allowlisted).await?),
        };
        match connection {
            Connection::Udp(socket) => socket.send(message).await.map(drop),
            Connection::Datagrams(socket) => socket.send(message).await.map(drop),
            Connection::Tcp(stream) => stream.write_all(&[message, b"\n"].concat()).await,
            Connection::Stream(stream) => stream.write_all(&[message, b"\n"].concat()).await,
        }
    }
}

async fn connect(server: &SyslogServer, is_allowlisted: bool) -> io::Result<Connection> {
    let refused = || io::Error::other(NearServer(url(server)));
    match server {
        SyslogServer::Udp(address) => {
            let to = *resolve(address, is_allowlisted).await?.first().ok_or_else(refused)?;
            // Bind the UDP socket to a local address of the same family (IPv4 or IPv6) as the
            // server's.
            let own = match to {
                SocketAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
                SocketAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
            };
            let socket = UdpSocket::bind((own, 0)).await?;
            socket.connect(to).await?;
            Ok(Connection::Udp(socket))
        }
        SyslogServer::Tcp(address) => {
            let to = resolve(address, is_allowlisted).await?;
            if to.is_empty() {
                return Err(refused());
            }
            TcpStream::connect(to.as_slice()).await.map(Connection::Tcp)
        }
        SyslogServer::Unix(_) if !is_allowlisted => Err(refused()),
        SyslogServer::Unix(path) => {
            let socket = UnixDatagram::unbound()?;
            match socket.connect(path) {
                Ok(()) => Ok(Connection::Datagrams(socket)),
                Err(_) => UnixStream::connect(path).await.map(Connection::Stream),
            }
        }
    }
}

/// Resolves `address`. Drops this host's addresses and link-local addresses, unless the node's
/// options list the server.
async fn resolve(address: &str, is_allowlisted: bool) -> io::Result<Vec<SocketAddr>> {
    let found = tokio::net::lookup_host(address).await?;
    Ok(found.filter(|found| is_allowlisted || !is_host_or_link_local_address(found.ip())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_node_base::syslog::SyslogOptions;

    fn syslog(server: SyslogServer, format: SyslogFormat) -> Syslog {
        Syslog { server, facility: 3, format, tag: "web".to_owned() }
    }

    #[test]
    fn message_starts_with_priority_and_tag() {
        let to = |format| syslog(SyslogServer::Udp(String::new()), format);
        let time = DateTime::parse_from_rfc3339("2023-11-14T22:13:20+02:00").unwrap();
        let render =
            |to: &Syslog, stream| String::from_utf8(message(to, stream, time, b"hello")).unwrap();
        let plain = render(&to(SyslogFormat::Plain), OutputStream::Stdout);
        assert!(plain.starts_with("<30>Nov 14 22:13:20 web["), "{plain}");
        assert!(plain.ends_with("]: hello"), "{plain}");
        let new = render(&to(SyslogFormat::Rfc5424), OutputStream::Stderr);
        assert!(new.starts_with("<27>1 2023-11-14T22:13:20+02:00 "), "{new}");
    }

    #[test]
    fn host_local_server_is_refused_unless_allowlisted() {
        let servers = ["unix:///dev/log", "udp://127.0.0.1:514"].map(str::to_owned).into();
        let options = SyslogOptions { servers };
        assert_eq!(options.first_malformed_server(), None);
        let check = |kind: fn(String) -> SyslogServer, at: &str| {
            options.check(&kind(at.to_owned())).map_err(|error| error.to_string())
        };
        for (kind, at) in [
            (SyslogServer::Udp as fn(String) -> SyslogServer, "127.0.0.1:514"),
            (SyslogServer::Udp, "logs.example:514"),
            (SyslogServer::Tcp, "10.0.0.1:514"),
            (SyslogServer::Tcp, "[fd00::1]:514"),
            (SyslogServer::Unix, "/dev/log"),
        ] {
            assert_eq!(check(kind, at), Ok(()), "{at}");
        }
        for (kind, at) in [
            (SyslogServer::Udp as fn(String) -> SyslogServer, "127.0.0.1:7101"),
            (SyslogServer::Tcp, "127.0.0.1:514"),
            (SyslogServer::Tcp, "localhost:514"),
            (SyslogServer::Udp, "[::1]:514"),
            (SyslogServer::Udp, "169.254.169.254:514"),
            (SyslogServer::Unix, "/run/other.sock"),
        ] {
            let error = check(kind, at).unwrap_err();
            assert!(error.contains(at) && error.contains("`syslog.servers`"), "{error}");
        }
    }

    #[tokio::test]
    async fn name_resolving_to_loopback_is_refused() {
        // `127.1` does not parse as an IP address, but the system resolver turns it into 127.0.0.1.
        for server in ["localhost:514", "127.1:514"].map(str::to_owned) {
            for server in [SyslogServer::Udp(server.clone()), SyslogServer::Tcp(server)] {
                let error = connect(&server, false).await.err().unwrap().to_string();
                assert!(error.contains("`syslog.servers`"), "{error}");
            }
        }
    }

    #[tokio::test]
    async fn ipv6_server_is_reachable() {
        let server = UdpSocket::bind("[::1]:0").await.unwrap();
        let to = SyslogServer::Udp(server.local_addr().unwrap().to_string());
        let Connection::Udp(socket) = connect(&to, true).await.unwrap() else { panic!("{to:?}") };
        socket.send(b"a word").await.unwrap();
        assert_eq!(receive(&server, 1).await, ["word"]);
    }

    async fn receive(server: &UdpSocket, count: usize) -> Vec<String> {
        let mut received = Vec::new();
        let mut buffer = [0; 1000];
        for _ in 0..count {
            let count = server.recv(&mut buffer).await.unwrap();
            let text = String::from_utf8_lossy(&buffer[..count]).into_owned();
            received.push(text.rsplit(' ').next().unwrap().to_owned());
        }
        received
    }

    #[tokio::test]
    async fn complete_lines_are_sent_once_and_partial_line_at_exit() {
        use super::super::tests::Writer;
        use berth_wire::record::Stream;
        let directory = tempfile::tempdir().unwrap();
        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = server.local_addr().unwrap().to_string();
        let mut writer = Writer::new(directory.path(), 1);
        writer.write_record(Stream::Stdout, 1, "one\ntw");
        writer.write_record(Stream::Stdout, 2, "o\nrest");
        let to = syslog(SyslogServer::Udp(address), SyslogFormat::Plain);
        let run_forwarder = |readers| {
            let never = std::future::pending();
            forward(directory.path().to_owned(), Epoch(1), readers, to.clone(), true, never)
        };
        run_forwarder(Readers::of_ended_run()).await;
        assert_eq!(receive(&server, 3).await, ["one", "two", "rest"]);
        // Simulate a restarted node that finds the run already ended.
        run_forwarder(Readers::of_ended_run()).await;
        writer.write_record(Stream::Stdout, 3, "more\n");
        run_forwarder(Readers::of_ended_run()).await;
        assert_eq!(receive(&server, 1).await, ["more"]);
    }
}
