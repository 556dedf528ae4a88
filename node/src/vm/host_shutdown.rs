//! Flushes and powers off the VMs that still run when their host shuts down, for example because no
//! scheduler could stop them.
//!
//! The nodes must have stopped, because a guest agent serves one connection. The switches must still
//! run, because they carry NFS. No exit is recorded, so HA treats these runs as lost with their host.

use super::lifecycle::{RunOutcome, RunOutcomeKind};
use super::records::{self, RecordedExit, off_thread, saved_settings};
use crate::vm_settings::VmSettings;
use berth_model::guest::{
    FLUSH_SECONDS, FLUSH_SINCE, GuestStatus, GuestToHost, HostToGuest, PROTOCOL_MAX, PROTOCOL_MIN,
};
use berth_model::{Exit, Timestamp};
use berth_wire::channel::{Endpoint, TO_HOST_MESSAGE_MAX};
use berth_wire::codec;
use futures_util::future::join_all;
use std::io;
use std::path::PathBuf;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, timeout_at};

/// Timeout for the guest agent's first response. A frozen or stalled VM never responds.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(FLUSH_SECONDS + 10);

/// Flushes and powers off the VMs in these run directories, exporters of volumes last. Returns a warning
/// for each VM that may have lost writes. Such a VM may still be running.
pub async fn flush_and_power_off(run_directories: &[PathBuf]) -> io::Result<Vec<String>> {
    let mut runs = Vec::new();
    for directory in run_directories {
        runs.extend(saved_settings(directory).await?);
    }
    // A container that exports a file disk may also mount a shared volume.
    let turn = |run: &VmSettings| match run.order.spec.exported_volumes().next() {
        None => 0,
        Some(_) if run.order.spec.is_file_server() => 2,
        Some(_) => 1,
    };
    let mut warnings = Vec::new();
    for current in 0..3 {
        let group = runs.iter().filter(|run| turn(run) == current);
        let flushes = group.map(|run| async move {
            let (name, flushed) = (&run.order.name, flush(run).await);
            let buffer = crate::output::OutputBuffer::of(&run.plan());
            let stored = tokio::time::timeout(ANSWER_TIMEOUT, buffer.flush()).await;
            match (flushed, stored.unwrap_or_else(|elapsed| Err(elapsed.into()))) {
                (Err(error), _) => Some(format!(
                    "container VM {name} was not flushed, and may lose writes: {error}"
                )),
                (Ok(()), Err(error)) => {
                    Some(format!("container VM {name} loses its buffered output: {error}"))
                }
                (Ok(()), Ok(())) => None,
            }
        });
        warnings.extend(join_all(flushes).await.into_iter().flatten());
    }
    Ok(warnings)
}

/// Returns once the VM has powered itself off.
async fn flush(run: &VmSettings) -> io::Result<()> {
    let Ok(mut stream) = berth_node_hypervisor::qemu::connect_to_agent(&run.run_directory).await
    else {
        // The guest agent's socket accepts no connection, so the VM has already stopped.
        return Ok(());
    };
    let mut endpoint = Endpoint::host(PROTOCOL_MIN..=PROTOCOL_MAX);
    endpoint.reconnected(rand::random());
    let (mut buffer, started_at) = (vec![0; 64 << 10], Instant::now());
    let mut deadline = started_at + ANSWER_TIMEOUT;
    let mut result = Ok(());
    loop {
        while let outgoing @ [_, ..] = endpoint.outgoing() {
            let length = outgoing.len();
            if timeout_at(deadline, stream.write_all(outgoing)).await?.is_err() {
                return result;
            }
            endpoint.written(length);
        }
        let Ok(count @ 1..) = timeout_at(deadline, stream.read(&mut buffer)).await? else {
            return result;
        };
        endpoint.receive(&buffer[..count]).map_err(io::Error::other)?;
        while let Some(message) = endpoint.pop() {
            match codec::decode(&message, TO_HOST_MESSAGE_MAX) {
                Ok(GuestToHost::Ready { standing: status, .. }) => {
                    let is_new = endpoint.protocol() >= Some(FLUSH_SINCE);
                    if !is_new && !matches!(status, GuestStatus::Exited(_)) {
                        record_as_lost(run).await;
                    }
                    let order =
                        if is_new { HostToGuest::HostShutdown } else { HostToGuest::PowerOff };
                    endpoint.send_owned(codec::encode(&order)).map_err(io::Error::other)?;
                    deadline = started_at + ANSWER_TIMEOUT + FLUSH_TIMEOUT;
                }
                Ok(GuestToHost::FlushFailed { text }) => {
                    result = Err(io::Error::other(text.escape_debug().to_string()));
                }
                Ok(_) | Err(_) => {}
            }
        }
    }
}

/// Writes an exit record that marks the run as lost with its host, so that HA restarts the
/// container. The record overrides the run's log, in which a guest agent of an earlier release
/// reports the power-off as a normal exit.
async fn record_as_lost(run: &VmSettings) {
    let finished_at: Timestamp = crate::clock::now();
    let exit = RecordedExit {
        container: run.container,
        epoch: run.epoch,
        started_at: records::started_at(&run.run_directory),
        verdict: RunOutcome {
            kind: RunOutcomeKind::Exited,
            exit: Exit::lost_with_host(),
            finished_at,
        },
    };
    let directory = run.directory.clone();
    let record = off_thread(move || records::record_exit(&directory, &exit, true));
    if !matches!(tokio::time::timeout(ANSWER_TIMEOUT, record).await, Ok(Ok(()))) {
        tracing::warn!(container = %run.container, "cannot record that the run ends with its host");
    }
}
