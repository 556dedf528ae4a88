//! A client for the QEMU Machine Protocol (QMP): one JSON document per line, over a Unix socket.
//!
//! The generated bindings are not used, because they know a fixed list of events and close the
//! connection on an event from a newer QEMU.
//!
//! Guarantees:
//! - Every command completes or times out, even if QEMU is frozen.
//! - Asynchronous events are recorded, such as the cause of a shutdown, or dropped.
//! - Line length is bounded.
//!
//! The client does not reconnect.

use crate::MonitorError;
use berth_model::Timestamp;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags};
use serde_json::{Value, json};
use std::collections::{BTreeSet, VecDeque};
use std::io::IoSlice;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::time::Duration;
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader, Interest,
};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{mpsc, oneshot, watch};

/// The errors of an open file that a network file system has given up: `EIO` and `ESTALE` after NFS
/// locks expire, `ESHUTDOWN` and `EBADF` after Ceph evicts a client, and `ENOTCONN` without a FUSE server.
const LOST_FILE_ERRORS: [&str; 5] = [
    "Input/output error",
    "Stale file handle",
    "Cannot send after transport endpoint shutdown",
    "Bad file descriptor",
    "Transport endpoint is not connected",
];
/// Maximum length of a QMP line. No command that this client sends has a longer response.
const LINE_MAX: u64 = 1 << 20;
/// Maximum number of characters of QEMU's output quoted in an error.
const QUOTED_MAX: usize = 500;
/// Minimum timeout for a command's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for snapshot commands, long enough to write the qcow2 tables of a large disk on a slow
/// datastore.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of a command.
type QmpResponse = Result<Value, MonitorError>;

/// A QMP command.
#[derive(Debug)]
pub struct QmpCommand {
    name: String,
    arguments: Value,
    /// Descriptor sent along with the command.
    file: Option<OwnedFd>,
}

impl QmpCommand {
    pub fn new(name: &str, arguments: Value) -> QmpCommand {
        QmpCommand { name: name.to_owned(), arguments, file: None }
    }

    /// Returns an `add-fd` command that passes `file` to QEMU as `/dev/fdset/<number>`.
    pub fn add_fd(number: u32, file: impl Into<OwnedFd>) -> QmpCommand {
        let arguments = json!({ "fdset-id": number });
        QmpCommand { name: "add-fd".to_owned(), arguments, file: Some(file.into()) }
    }

    /// Returns a `getfd` command that passes `socket` to QEMU under `name`.
    pub fn getfd(name: &str, socket: impl Into<OwnedFd>) -> QmpCommand {
        let arguments = json!({ "fdname": name });
        QmpCommand { name: "getfd".to_owned(), arguments, file: Some(socket.into()) }
    }

    /// Tags an `add-fd` command with the name of the block node that uses the file, so that
    /// `block_node::release` can close the file once that node is deleted.
    pub fn for_block_node(mut self, node: &str) -> QmpCommand {
        self.arguments["opaque"] = node.into();
        self
    }

    fn limit(&self) -> Duration {
        if self.name.starts_with("blockdev-snapshot-") {
            SNAPSHOT_TIMEOUT
        } else {
            RESPONSE_TIMEOUT
        }
    }
}

/// A queued command and the file descriptor to send with it.
struct QmpRequest {
    document: Value,
    file: Option<OwnedFd>,
    response: oneshot::Sender<QmpResponse>,
}

/// A QMP connection. It ends when the last clone is dropped or QEMU closes it.
#[derive(Clone, Debug)]
pub struct Monitor {
    commands: mpsc::Sender<QmpRequest>,
    shutdown: watch::Receiver<Option<Shutdown>>,
    migration: watch::Receiver<String>,
    halted_at: watch::Receiver<Timestamp>,
    failed_disks: watch::Receiver<BTreeSet<String>>,
    response_timeout: Duration,
    run_state: std::sync::Arc<tokio::sync::Mutex<()>>,
}

/// QEMU's `SHUTDOWN` event, which reports whether the guest initiated the shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shutdown {
    pub by_guest: bool,
}

impl Monitor {
    /// Connects to QEMU's monitor and negotiates QMP within `limit`. Later commands get a timeout
    /// of at least half of `limit`, so that a host configured with long timeouts also waits longer
    /// for commands.
    pub async fn connect(run_directory: &Path, limit: Duration) -> Result<Monitor, MonitorError> {
        let greeted = tokio::time::timeout(limit, async {
            let stream = super::sockets::connect(run_directory, super::sockets::MONITOR)
                .await
                .map_err(MonitorError::Io)?;
            let (read, mut write) = stream.into_split();
            let mut lines = QmpLines::new(read);
            let greeting = lines.next().await?;
            if greeting.get("QMP").is_none() {
                return Err(malformed(&greeting.to_string()));
            }
            send(&mut write, &json!({ "execute": "qmp_capabilities" })).await?;
            loop {
                let response = lines.next().await?;
                if response.get("return").is_some() {
                    return Ok((lines, write));
                }
                if let Some(error) = response.get("error") {
                    return Err(malformed(&error.to_string()));
                }
            }
        });
        let (lines, write) = greeted.await.map_err(|_| MonitorError::Silent(limit))??;
        let (commands, requests) = mpsc::channel(16);
        let (inbox, shutdown, migration) = QmpInbox::new();
        let (halted_at, failed_disks) =
            (inbox.halted_at.subscribe(), inbox.failed_disks.subscribe());
        tokio::spawn(serve(lines, write, requests, inbox));
        let response_timeout = RESPONSE_TIMEOUT.max(limit / 2);
        Ok(Monitor {
            commands,
            shutdown,
            migration,
            halted_at,
            failed_disks,
            response_timeout,
            run_state: Default::default(),
        })
    }

    /// Executes one command.
    pub async fn execute(&self, command: &str, arguments: Value) -> QmpResponse {
        let _lock = match command {
            "stop" | "cont" => Some(self.run_state.lock().await),
            _ => None,
        };
        self.execute_command(QmpCommand::new(command, arguments)).await
    }

    /// Makes `stop` and `cont` wait in [`Self::execute`]. The holder sends its own with [`Self::execute_all`].
    pub async fn lock_run_state(&self) -> tokio::sync::OwnedMutexGuard<()> {
        self.run_state.clone().lock_owned().await
    }

    /// Passes `file` to QEMU for the block node `node`, and returns the path by which QEMU opens
    /// it.
    pub async fn pass_file(
        &self,
        node: &str,
        file: impl Into<OwnedFd>,
    ) -> Result<String, MonitorError> {
        let (name, arguments) = ("add-fd".to_owned(), json!({}));
        let command = QmpCommand { name, arguments, file: Some(file.into()) }.for_block_node(node);
        let response = self.execute_command(command).await?;
        match response.get("fdset-id").and_then(Value::as_u64) {
            Some(number) => Ok(format!("/dev/fdset/{number}")),
            None => Err(malformed(&response.to_string())),
        }
    }

    async fn execute_command(&self, command: QmpCommand) -> QmpResponse {
        let limit = command.limit().max(self.response_timeout);
        let QmpCommand { name, arguments, file } = command;
        let mut document = json!({ "execute": name });
        if !arguments.is_null() {
            document["arguments"] = arguments;
        }
        let (response, response_receiver) = oneshot::channel();
        let executed = tokio::time::timeout(limit, async {
            self.commands
                .send(QmpRequest { document, file, response })
                .await
                .map_err(|_| MonitorError::Closed)?;
            response_receiver.await.map_err(|_| MonitorError::Closed)?
        });
        match executed.await {
            Err(_) => Err(MonitorError::Silent(limit)),
            Ok(Err(MonitorError::Refused { reason, .. })) => {
                Err(MonitorError::Refused { command: name, reason })
            }
            Ok(response) => response,
        }
    }

    /// Executes commands in order, without waiting between them. All are executed even if one
    /// fails. Returns the first error.
    pub async fn execute_all(&self, commands: Vec<QmpCommand>) -> Result<(), MonitorError> {
        let all = commands.into_iter().map(|command| self.execute_command(command));
        let responses = futures_util::future::join_all(all).await;
        responses.into_iter().try_for_each(|response| response.map(drop))
    }

    /// Waits for an outgoing or incoming migration to complete. The `events` migration capability
    /// must be enabled before the migration starts.
    pub async fn wait_for_migration(&self, limit: Duration) -> Result<(), MonitorError> {
        self.wait_for_migration_status("completed", limit).await
    }

    /// Like [`Monitor::wait_for_migration`], but waits for the migration to reach the status
    /// `wanted`.
    pub async fn wait_for_migration_status(
        &self,
        wanted: &str,
        limit: Duration,
    ) -> Result<(), MonitorError> {
        let mut migration = self.migration.clone();
        let ends = [wanted, "completed", "failed", "cancelled"];
        let over = migration.wait_for(|status| ends.contains(&status.as_str()));
        match tokio::time::timeout(limit, over).await {
            Err(_) => Err(MonitorError::Silent(limit)),
            Ok(Err(_)) => Err(MonitorError::Closed),
            Ok(Ok(status)) if *status == wanted => Ok(()),
            Ok(Ok(_)) => Err(MonitorError::Refused {
                command: "migrate".to_owned(),
                reason: "the transfer of the VM's state failed".to_owned(),
            }),
        }
    }

    /// Returns the time of the last `STOP` event, by the host's clock.
    pub fn halted_at(&self) -> Timestamp {
        *self.halted_at.borrow()
    }

    /// Returns the block nodes that have reported one of `LOST_FILE_ERRORS` on this connection.
    pub fn failed_disks(&self) -> BTreeSet<String> {
        self.failed_disks.borrow().clone()
    }

    /// Returns QEMU's run state, such as `running`, `paused` or `io-error`.
    pub async fn status(&self) -> Result<String, MonitorError> {
        status(&self.execute("query-status", Value::Null).await?)
    }

    /// Returns the index and thread id of each vCPU.
    pub async fn vcpu_threads(&self) -> Result<Vec<(u64, u64)>, MonitorError> {
        vcpu_threads(&self.execute("query-cpus-fast", Value::Null).await?)
    }

    /// Returns a receiver for the VM's `SHUTDOWN` event.
    pub fn shutdown(&self) -> watch::Receiver<Option<Shutdown>> {
        self.shutdown.clone()
    }

    pub fn is_open(&self) -> bool {
        !self.commands.is_closed()
    }
}

fn status(response: &Value) -> Result<String, MonitorError> {
    match response.get("status").and_then(Value::as_str) {
        Some(status) => Ok(status.to_owned()),
        None => Err(malformed(&response.to_string())),
    }
}

fn vcpu_threads(response: &Value) -> Result<Vec<(u64, u64)>, MonitorError> {
    let number = |of: &Value, name: &str| of.get(name).and_then(Value::as_u64);
    let threads = response.as_array().and_then(|vcpus| {
        let pair = |vcpu| Some((number(vcpu, "cpu-index")?, number(vcpu, "thread-id")?));
        vcpus.iter().map(pair).collect::<Option<Vec<_>>>()
    });
    threads.ok_or_else(|| malformed(&response.to_string()))
}

pub fn malformed(text: &str) -> MonitorError {
    MonitorError::Malformed(quoted(text))
}

fn quoted(text: &str) -> String {
    text.chars().take(QUOTED_MAX).collect()
}

/// The channels through which QMP responses and events are delivered.
struct QmpInbox {
    /// Callers that are waiting for a response, oldest first.
    waiting: VecDeque<oneshot::Sender<QmpResponse>>,
    shutdown: watch::Sender<Option<Shutdown>>,
    migration: watch::Sender<String>,
    halted_at: watch::Sender<Timestamp>,
    failed_disks: watch::Sender<BTreeSet<String>>,
}

impl QmpInbox {
    fn new() -> (QmpInbox, watch::Receiver<Option<Shutdown>>, watch::Receiver<String>) {
        let (shutdown, ended) = watch::channel(None);
        let (migration, moved) = watch::channel(String::new());
        let halted_at = watch::Sender::new(Timestamp(0));
        let (waiting, failed_disks) = Default::default();
        (QmpInbox { waiting, shutdown, migration, halted_at, failed_disks }, ended, moved)
    }

    fn dispatch(&mut self, mut line: Value) {
        if let Some(value) = line.get_mut("return") {
            if let Some(response) = self.waiting.pop_front() {
                // Ignore a send error, which means that the caller has already timed out waiting
                // for this response.
                let _ = response.send(Ok(value.take()));
            }
        } else if let Some(error) = line.get("error") {
            let reason = error.get("desc").and_then(Value::as_str).unwrap_or("no reason");
            if let Some(response) = self.waiting.pop_front() {
                let (command, reason) = (String::new(), quoted(reason));
                let _ = response.send(Err(MonitorError::Refused { command, reason }));
            }
        } else if let Some(name) = line.get("event").and_then(Value::as_str) {
            self.event(name, &line);
        }
    }

    fn event(&self, name: &str, event: &Value) {
        if name == "SHUTDOWN" {
            let by_guest = event.pointer("/data/guest").and_then(Value::as_bool);
            self.shutdown.send_replace(Some(Shutdown { by_guest: by_guest == Some(true) }));
        } else if name == "BLOCK_IO_ERROR" {
            let reason = event["data"]["reason"].as_str();
            if reason.is_some_and(|it| LOST_FILE_ERRORS.contains(&it)) {
                let node = event["data"]["node-name"].as_str().unwrap_or_default();
                self.failed_disks.send_modify(|all| all.extend([node.to_owned()]));
            }
        } else if name == "STOP" {
            let part = |name: &str| event["timestamp"][name].as_u64().unwrap_or(0);
            let at =
                part("seconds").saturating_mul(1000).saturating_add(part("microseconds") / 1000);
            self.halted_at.send_replace(Timestamp(at));
        } else if name == "MIGRATION"
            && let Some(status) = event.pointer("/data/status").and_then(Value::as_str)
        {
            self.migration.send_replace(status.to_owned());
        }
    }
}

/// Task that owns the connection. QEMU responds in the order of the commands.
async fn serve(
    mut lines: QmpLines<OwnedReadHalf>,
    mut write: OwnedWriteHalf,
    mut requests: mpsc::Receiver<QmpRequest>,
    mut inbox: QmpInbox,
) {
    loop {
        tokio::select! {
            request = requests.recv() => {
                let Some(QmpRequest { document, file, response }) = request else { return };
                inbox.waiting.push_back(response);
                let sent = match file {
                    Some(file) => send_with(&write, &document, file).await,
                    None => send(&mut write, &document).await,
                };
                if sent.is_err() {
                    return;
                }
            }
            line = lines.next() => {
                let Ok(line) = line else { return };
                inbox.dispatch(line);
            }
        }
    }
}

async fn send(write: &mut OwnedWriteHalf, document: &Value) -> Result<(), MonitorError> {
    let mut line = document.to_string();
    line.push('\n');
    write.write_all(line.as_bytes()).await.map_err(MonitorError::Io)
}

/// Sends a command with `file` attached to its first byte as `SCM_RIGHTS`.
async fn send_with(
    write: &OwnedWriteHalf,
    document: &Value,
    file: OwnedFd,
) -> Result<(), MonitorError> {
    let line = format!("{document}\n");
    let stream: &UnixStream = write.as_ref();
    let sent = stream.async_io(Interest::WRITABLE, || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        let files = [file.as_fd()];
        control.push(SendAncillaryMessage::ScmRights(&files));
        let parts = [IoSlice::new(line.as_bytes())];
        Ok(rustix::net::sendmsg(stream, &parts, &mut control, SendFlags::empty())?)
    });
    match sent.await {
        Ok(count) if count == line.len() => Ok(()),
        // A working socket never splits a line this short, so treat a partial write as a closed
        // connection.
        Ok(_) => Err(MonitorError::Closed),
        Err(error) => Err(MonitorError::Io(error)),
    }
}

/// A reader of JSON lines. `next` is cancellation-safe, because partial input stays in `line`.
struct QmpLines<R> {
    read: BufReader<R>,
    line: Vec<u8>,
}

impl<R: AsyncRead + Unpin> QmpLines<R> {
    fn new(read: R) -> QmpLines<R> {
        QmpLines { read: BufReader::new(read), line: Vec::new() }
    }

    async fn next(&mut self) -> Result<Value, MonitorError> {
        while self.line.last() != Some(&b'\n') {
            let room = LINE_MAX.saturating_sub(self.line.len() as u64);
            if room == 0 {
                return Err(malformed("unterminated line"));
            }
            let mut limited = (&mut self.read).take(room);
            let count =
                limited.read_until(b'\n', &mut self.line).await.map_err(MonitorError::Io)?;
            if count == 0 {
                return Err(MonitorError::Closed);
            }
        }
        let line = std::mem::take(&mut self.line);
        serde_json::from_slice(&line).map_err(|_| malformed(&String::from_utf8_lossy(&line)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::UnixListener;

    /// Starts a fake QEMU monitor that replies to each received line with the next of `responses`.
    fn fake_monitor(directory: &Path, responses: &'static [&'static str]) {
        let listener = UnixListener::bind(directory.join(super::super::sockets::MONITOR)).unwrap();
        tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let (read, mut write) = stream.into_split();
            let mut read = BufReader::new(read).lines();
            write.write_all(b"{\"QMP\": {\"version\": {}}}\n").await.unwrap();
            for response in responses {
                if read.next_line().await.unwrap().is_none() {
                    return;
                }
                write.write_all(response.as_bytes()).await.unwrap();
            }
            std::future::pending::<()>().await;
        });
    }

    async fn connected(directory: &Path) -> Monitor {
        Monitor::connect(directory, Duration::from_secs(10)).await.unwrap()
    }

    #[tokio::test]
    async fn events_are_separated_from_responses() {
        let directory = tempfile::tempdir().unwrap();
        fake_monitor(
            directory.path(),
            &[
                "{\"event\": \"NEW_IN_QEMU_99\"}\n{\"return\": {}}\n",
                "{\"event\": \"SHUTDOWN\", \"data\": {\"guest\": true}}\n{\"return\": \
                 {\"status\": \"running\"}}\n",
                "{\"error\": {\"class\": \"GenericError\", \"desc\": \"not now\"}}\n",
                "{\"return\": [{\"cpu-index\": 0, \"thread-id\": 70, \"target\": \"x86_64\"}, \
                 {\"cpu-index\": 1, \"thread-id\": 71}]}\n",
                "{\"return\": [{\"cpu-index\": 0}]}\n",
            ],
        );
        let monitor = connected(directory.path()).await;
        assert_eq!(monitor.status().await.unwrap(), "running");
        assert_eq!(*monitor.shutdown().borrow(), Some(Shutdown { by_guest: true }));
        let refused = monitor.execute("stop", Value::Null).await.unwrap_err();
        assert_eq!(refused.to_string(), "the hypervisor refused `stop`: not now");
        assert_eq!(monitor.vcpu_threads().await.unwrap(), [(0, 70), (1, 71)]);
        let malformed = monitor.vcpu_threads().await.unwrap_err();
        assert!(matches!(malformed, MonitorError::Malformed(_)), "{malformed}");
    }

    #[tokio::test(start_paused = true)]
    async fn command_to_unresponsive_qemu_times_out() {
        let directory = tempfile::tempdir().unwrap();
        fake_monitor(directory.path(), &["{\"return\": {}}\n"]);
        let monitor = connected(directory.path()).await;
        assert!(matches!(monitor.status().await, Err(MonitorError::Silent(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn longer_connect_timeout_extends_command_timeout() {
        let directory = tempfile::tempdir().unwrap();
        fake_monitor(directory.path(), &["{\"return\": {}}\n"]);
        let monitor = Monitor::connect(directory.path(), Duration::from_secs(100)).await.unwrap();
        let status = monitor.status().await;
        assert!(matches!(status, Err(MonitorError::Silent(after)) if after.as_secs() == 50));
    }

    #[tokio::test]
    async fn connect_fails_without_listener() {
        let directory = tempfile::tempdir().unwrap();
        let refused = Monitor::connect(directory.path(), Duration::from_secs(1)).await;
        assert!(matches!(refused, Err(MonitorError::Io(_))));
    }
}

/// Monitor output is untrusted, because a guest may have compromised its hypervisor.
#[cfg(test)]
mod parsers {
    use super::super::block_node::BlockNode;
    use super::*;
    use berth_fuzz::Fuzz;
    use futures_util::FutureExt as _;

    const SAMPLE_OUTPUT: &str = r#"{"QMP": {"version": {"qemu": {"major": 7}}, "capabilities": []}}
{"return": {"status": "running", "running": true}}
{"timestamp": {"seconds": 1, "microseconds": 2}, "event": "SHUTDOWN", "data": {"guest": true}}
{"return": [{"cpu-index": 0, "thread-id": 70, "props": {"core-id": 0}}]}
{"return": [{"node-name": "disk", "ro": false, "image": {"virtual-size": 67108864}}]}
{"return": [{"node-name": "disk", "ro": true, "dirty-bitmaps": [{"name": "a", "recording": true}], "image": {"virtual-size": 1, "snapshots": [{"name": "a", "date-sec": 5, "date-nsec": 9}]}}]}
{"event": "MIGRATION", "data": {"status": "completed"}}
{"error": {"class": "GenericError", "desc": "not now"}}
"#;

    #[test]
    fn arbitrary_qmp_output_gives_only_short_error_messages() {
        let words = ["\n", "null", "-1", "1e999", "[[[[", "{\"\":", "\"return\"", "\"event\""];
        Fuzz::new([SAMPLE_OUTPUT.into()]).with_words(&words).run(|input| {
            let (mut lines, (mut inbox, _ended, _moved)) = (QmpLines::new(input), QmpInbox::new());
            loop {
                let (response, mut response_receiver) = oneshot::channel();
                inbox.waiting.push_back(response);
                match lines.next().now_or_never().expect("the whole input is in memory") {
                    Ok(line) => inbox.dispatch(line),
                    Err(MonitorError::Closed) => return Ok(()),
                    Err(error) => return Err(error),
                }
                // Pass the fuzzed QMP response to the parsers of several commands, because QEMU
                // could send it in reply to any of them.
                let errors = match response_receiver.try_recv() {
                    Ok(Ok(value)) => {
                        let disks = BlockNode::read(&value, "disk").err();
                        [status(&value).err(), vcpu_threads(&value).err(), disks]
                    }
                    Ok(Err(refused)) => [Some(refused), None, None],
                    Err(_) => [None, None, None],
                };
                for error in errors.into_iter().flatten() {
                    assert!(error.to_string().chars().count() < QUOTED_MAX + 100);
                }
            }
        });
    }

    #[test]
    fn no_space_error_does_not_mark_disk_as_failed() {
        let failed = |reason: &str| {
            let (mut inbox, ..) = QmpInbox::new();
            inbox.dispatch(
                json!({"event": "BLOCK_IO_ERROR", "data": {"reason": reason, "node-name": "v1"}}),
            );
            inbox.failed_disks.borrow().contains("v1")
        };
        let text = |code| std::io::Error::from_raw_os_error(code).to_string();
        let failed = |code| failed(text(code).split(" (os error").next().unwrap());
        assert_eq!([libc::ENOSPC, libc::EDQUOT].map(failed), [false; 2]);
        let lost = [libc::EIO, libc::ESTALE, libc::ESHUTDOWN, libc::EBADF, libc::ENOTCONN];
        assert_eq!(lost.map(failed), [true; 5]);
    }
}
