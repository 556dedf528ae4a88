//! Starts a mirror job on a disk that a guest writes.
//!
//! Some QEMU versions neither copy nor track writes until the job has scanned the disk. There, the
//! guest is paused until the job reports its total or is ready, which happens only after the scan.

use super::{MIRROR, MonitorError};
use crate::qemu::block_node::{MirrorJob, MirrorState};
use crate::qemu::known_bugs::{MIRROR_ABORTS, MIRROR_MISSES_WRITES};
use crate::qemu::qmp::{Monitor, QmpCommand};
use serde_json::{Value, json};
use std::time::Duration;

/// The longest pause of a guest. The job fails if its scan takes longer.
const PAUSE_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Starts `job`, which copies the disk's own clusters and mirrors all writes. `arguments` has the
/// other arguments of `blockdev-mirror`.
pub async fn start(monitor: &Monitor, job: &str, mut arguments: Value) -> Result<(), MonitorError> {
    arguments["job-id"] = job.into();
    arguments["sync"] = "top".into();
    arguments["copy-mode"] = "write-blocking".into();
    arguments["auto-dismiss"] = false.into();
    if !needs_pause(monitor).await? {
        return monitor.execute(MIRROR, arguments).await.map(drop);
    }
    let (lock, monitor, job) = (monitor.lock_run_state().await, monitor.clone(), job.to_owned());
    // A task of its own resumes the guest even if the caller is cancelled.
    let task = tokio::spawn(async move {
        let _lock = lock;
        start_paused(&monitor, &job, arguments).await
    });
    task.await.unwrap_or(Err(MonitorError::Closed))
}

/// Asks the process, because a VM keeps its QEMU when the package is upgraded. Fails if a pause is
/// not enough.
pub(super) async fn needs_pause(monitor: &Monitor) -> Result<bool, MonitorError> {
    let response = monitor.execute("query-version", Value::Null).await?;
    let parts = ["major", "minor", "micro"].map(|part| response["qemu"][part].as_u64());
    let [Some(major), Some(minor), Some(micro)] = parts else { return Ok(true) };
    if MIRROR_ABORTS.affects((major, minor, micro)) {
        return Err(refused(&format!(
            "QEMU {major}.{minor}.{micro} can crash during a live disk copy"
        )));
    }
    Ok(MIRROR_MISSES_WRITES.affects((major, minor, micro)))
}

async fn start_paused(monitor: &Monitor, job: &str, arguments: Value) -> Result<(), MonitorError> {
    let set_run_state = |command| monitor.execute_all(vec![QmpCommand::new(command, Value::Null)]);
    let was_running = monitor.status().await? == "running";
    let scan = async {
        if was_running {
            // This also completes the writes in flight.
            set_run_state("stop").await?;
        }
        monitor.execute(MIRROR, arguments).await?;
        let is_scanning = |it: MirrorJob| it.state == MirrorState::Copying && it.all.0 == 0;
        while MirrorJob::find(monitor, job).await?.is_some_and(is_scanning) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    let scanned = tokio::time::timeout(PAUSE_MAX, scan).await;
    let scanned =
        scanned.unwrap_or_else(|_| Err(refused("the guest would have to pause for too long")));
    if scanned.is_err() {
        // This fails if the job never started.
        let _ = monitor.execute("block-job-cancel", json!({ "device": job, "force": true })).await;
    }
    if was_running {
        set_run_state("cont").await?;
    }
    scanned
}

fn refused(why: &str) -> MonitorError {
    let reason =
        format!("{why}; stop the container first, or upgrade QEMU as `berth doctor` advises");
    MonitorError::Refused { command: MIRROR.to_owned(), reason }
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_node_base::testing::DEADLINE;
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

    /// Plays a QEMU whose scan ends at the third query, and returns the commands that it received.
    async fn qemu(
        listener: tokio::net::UnixListener,
        minor: u8,
        micro: u8,
        status: &str,
    ) -> String {
        let (read, mut write) = listener.accept().await.unwrap().0.into_split();
        write.write_all(b"{\"QMP\": {}}\n").await.unwrap();
        let (mut lines, mut seen) = (BufReader::new(read).lines(), Vec::<String>::new());
        while let Some(line) = lines.next_line().await.unwrap() {
            let request: Value = serde_json::from_str(&line).unwrap();
            let command = request["execute"].as_str().unwrap();
            let total = seen.iter().filter(|it| *it == "query-jobs").count() / 2;
            let response = match command {
                "query-version" => json!({"qemu": {"major": 10, "minor": minor, "micro": micro}}),
                "query-status" => json!({"status": status}),
                "qmp_capabilities" => json!({}),
                _ => {
                    seen.push(command.to_owned());
                    json!([{"id": "job", "status": "running", "total-progress": total}])
                }
            };
            write.write_all(format!("{}\n", json!({"return": response})).as_bytes()).await.unwrap();
        }
        seen.join(" ")
    }

    async fn check(minor: u8, micro: u8, status: &str, resumes: bool) -> (bool, String) {
        let directory = tempfile::tempdir().unwrap();
        let listener =
            tokio::net::UnixListener::bind(directory.path().join("monitor.sock")).unwrap();
        let client = async {
            let monitor = Monitor::connect(directory.path(), DEADLINE).await.unwrap();
            let other_job = async {
                if resumes {
                    // Two round trips, so that the start has its version and the lock.
                    monitor.status().await.unwrap();
                    monitor.status().await.unwrap();
                    monitor.execute("cont", Value::Null).await.unwrap();
                }
            };
            tokio::join!(start(&monitor, "job", json!({})), other_job).0.is_ok()
        };
        tokio::join!(client, qemu(listener, minor, micro, status))
    }

    const SCAN: &str = "blockdev-mirror query-jobs query-jobs query-jobs";

    #[actix_rt::test]
    async fn guest_is_paused_during_the_scan_only_on_affected_versions() {
        assert_eq!(check(0, 2, "running", false).await, (true, format!("stop {SCAN} cont")));
        assert_eq!(check(0, 2, "io-error", false).await, (true, SCAN.to_owned()));
        assert_eq!(check(0, 9, "running", false).await, (true, MIRROR.to_owned()));
        assert_eq!(check(1, 4, "running", false).await, (false, String::new()));
    }

    #[actix_rt::test]
    async fn another_job_cannot_resume_the_guest_during_the_scan() {
        assert_eq!(check(0, 2, "running", true).await, (true, format!("stop {SCAN} cont cont")));
    }
}
