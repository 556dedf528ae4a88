//! The actor's output handling: trims the log, forwards it and waits for its final record.

use super::VmActor;
use crate::output::{self, LogExtent};
use crate::vm::lifecycle::{HypervisorEvent, LifecycleEvent};
use crate::vm::records::{self, off_thread};
use actix::prelude::*;
use berth_model::LogDriver;
use berth_model::guest::{HostToGuest, LOG_RESERVE};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Size at which a guest's console file is truncated.
const CONSOLE_MAX: u64 = 1 << 20;
/// Bytes by which the log may grow past the limit granted to the guest agent (its log credit)
/// before the guest is treated as hostile.
const LOG_SLACK: u64 = 1 << 20;
/// Bytes of output kept for attached clients when logging is disabled.
const ATTACHED_ONLY: u64 = 1 << 20;
/// How long after a run's start its first output is protected from trimming. A client may attach
/// late if its scheduler learns of the start late.
const LATE_READER_GRACE: Duration = Duration::from_secs(30);
/// Polling interval for the log's final record, which appears within moments unless the datastore
/// is full.
const LOG_RETRY: Duration = Duration::from_millis(5);
/// Timeout for checking the log for an exit record. On timeout, the record counts as absent.
const EXIT_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for which a stalled syslog server can delay a migration. After a timeout, the
/// server may get some lines twice.
const FORWARDING_STOP_TIMEOUT: Duration = Duration::from_secs(2);

impl VmActor {
    /// Trims the files that a guest can grow: its console file and its log.
    pub(super) fn trim(&mut self, context: &mut Context<Self>) {
        let log = self.plan.log.clone();
        let (max_bytes, max_lag, readers) =
            (self.log_bytes_max(), self.reader_lag_max(), self.readers.clone());
        let console = self.plan.run_directory.join(berth_node_hypervisor::CONSOLE_FILE);
        let freed = self.log_credit.saturating_sub(self.hypervisor.log_limit().0);
        let work = off_thread(move || {
            let length = |path| std::fs::metadata(path).map_or(0, |metadata| metadata.len());
            if length(&console) > CONSOLE_MAX {
                std::fs::File::options().write(true).open(&console)?.set_len(0)?;
            }
            output::trim_after(&log, freed, max_bytes, max_lag, &readers)
        });
        context.spawn(work.into_actor(self).map(|log, actor, context| {
            if let Ok(extent) = log {
                actor.update_log_credit(extent, context);
            }
        }));
    }

    /// Lets the guest write as many more bytes of output as were trimmed from the log. Reports an
    /// overflow if the guest has written more than it was allowed.
    fn update_log_credit(&mut self, extent: LogExtent, context: &mut Context<Self>) {
        let LogExtent { begins, length } = extent;
        let name = &self.settings.order.name;
        self.metrics.log_size(&self.container, name, length - begins);
        let upto = begins + self.hypervisor.log_limit().0;
        if length > self.log_credit.max(upto) + LOG_RESERVE + LOG_SLACK {
            return self.event(LifecycleEvent::Machine(HypervisorEvent::LogOverflow), context);
        }
        if upto > self.log_credit {
            self.log_credit = upto;
            self.send_to_guest(HostToGuest::LogCredit { upto }, context);
        }
    }

    /// Returns the number of output bytes to keep. The limit applies to this run and, separately,
    /// to all earlier runs together.
    pub(super) fn log_bytes_max(&self) -> u64 {
        let max_bytes = self.reader_lag_max();
        match &self.settings.order.spec.log {
            LogDriver::Kept { most: Some(requested) } => requested.0.min(max_bytes),
            LogDriver::Kept { most: None } | LogDriver::Syslog(_) => max_bytes,
            LogDriver::None => max_bytes.min(ATTACHED_ONLY),
        }
    }

    /// Returns how many bytes an attached client that has stopped reading may lag behind before the
    /// log is trimmed past it.
    fn reader_lag_max(&self) -> u64 {
        // Stay below the guest's log credit (its limit on untrimmed output), or a process with much
        // output would block until each trim.
        self.hypervisor.log_limit().0 / 4 * 3
    }

    /// Keeps the beginning of the output for clients that are about to attach.
    pub(super) fn await_late_readers(&mut self, context: &mut Context<Self>) {
        let position = self.readers.attach();
        context.run_later(LATE_READER_GRACE, move |_, _| drop(position));
    }

    /// Starts forwarding output to a syslog server, if that is configured and not already running.
    pub(super) fn forward_output(&mut self) {
        let settings = &self.settings;
        if let (LogDriver::Syslog(to), None) = (&settings.order.spec.log, &self.forwarding) {
            let (directory, readers) = (settings.directory.clone(), self.readers.clone());
            let (epoch, is_allowlisted) =
                (settings.epoch, self.hypervisor.syslog().names(&to.server));
            let (stop, stopped) = oneshot::channel();
            // Syslog forwarding must outlive this actor, so stop it only on an explicit signal and
            // not when the `stop` sender is dropped.
            let stopped = async {
                if stopped.await.is_err() {
                    std::future::pending::<()>().await;
                }
            };
            let to = (**to).clone();
            let forward =
                output::syslog::forward(directory, epoch, readers, to, is_allowlisted, stopped);
            (self.forwarding, self.forwarding_stop) = (Some(tokio::spawn(forward)), Some(stop));
        }
    }

    /// Stops syslog forwarding. The future completes once forwarding has ended and its offset is
    /// saved.
    pub(super) fn stop_forwarding(&mut self) -> impl Future<Output = ()> + use<> {
        let (forwarding, stop) = (self.forwarding.take(), self.forwarding_stop.take());
        // The forwarder may already have finished.
        let _ = stop.map(|stop| stop.send(()));
        async move {
            if let Some(mut forwarding) = forwarding
                && tokio::time::timeout(FORWARDING_STOP_TIMEOUT, &mut forwarding).await.is_err()
            {
                forwarding.abort();
            }
        }
    }

    /// Checks whether the log contains the process's exit record while the VM is still running.
    pub(super) fn check_for_exit_record(&mut self, context: &mut Context<Self>) {
        let log = self.plan.log.clone();
        self.spawn_event(context, async move {
            let work = off_thread(move || Ok(records::end_in_log(&log).is_some()));
            let found = tokio::time::timeout(EXIT_CHECK_TIMEOUT, work).await;
            LifecycleEvent::Machine(HypervisorEvent::EndLogged(matches!(found, Ok(Ok(true)))))
        });
    }

    /// Waits until the log contains all output that the guest has sent, because powering off loses
    /// whatever the hypervisor has not yet written. Returns `false` on timeout.
    pub(super) fn await_log(&self) -> impl Future<Output = bool> + use<> {
        let (log, status) = (self.plan.log.clone(), self.exited);
        let deadline = Instant::now() + self.hypervisor.deadlines().end;
        async move {
            let Some(status) = status else { return true };
            loop {
                let log = log.clone();
                let is_complete =
                    off_thread(move || Ok(records::is_log_complete(&log, &status))).await;
                if matches!(is_complete, Ok(true)) {
                    return true;
                }
                if Instant::now() >= deadline {
                    return false;
                }
                tokio::time::sleep(LOG_RETRY).await;
            }
        }
    }
}
