//! The actor's output handling: drains the buffer, trims the log, forwards it and waits for its final record.

use super::VmActor;
use crate::output::{self, LogExtent};
use crate::vm::lifecycle::{HypervisorEvent, LifecycleEvent};
use crate::vm::migration::RunOwner;
use crate::vm::records::{self, off_thread};
use actix::prelude::*;
use berth_model::guest::{HostToGuest, LOG_RESERVE};
use berth_model::{Exit, LogDriver, Timestamp};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

/// Size at which a guest's console file is truncated.
const CONSOLE_MAX: u64 = 1 << 20;
/// Bytes by which the log may grow past the limit granted to the guest agent (its log credit)
/// before the guest is treated as hostile.
const LOG_SLACK: u64 = 1 << 20;
/// Like [`LOG_SLACK`], for the space of the buffer, which may be allocated in huge pages.
const BUFFER_SLACK: u64 = 8 << 20;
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
    /// Limits the files in the run directory that a guest can grow. Needs no datastore.
    pub(super) fn check_local_files(&mut self, context: &mut Context<Self>) {
        let console = self.plan.run_directory.join(berth_node_hypervisor::CONSOLE_FILE);
        if std::fs::metadata(&console).is_ok_and(|it| it.len() > CONSOLE_MAX)
            && let Err(error) = std::fs::File::create(&console)
        {
            tracing::warn!(path = %console.display(), %error, "cannot truncate a console file");
        }
        // The guest agent of an earlier release, or of a run that was handed over, may have the whole
        // credit of its log.
        let limit = match self.adopted || self.migrated.is_some() {
            true => self.hypervisor.log_limit(),
            false => self.hypervisor.output_buffer_limit(),
        };
        if self.buffer.bytes() > limit.0 + BUFFER_SLACK {
            self.event(LifecycleEvent::Machine(HypervisorEvent::LogOverflow), context);
        }
    }

    /// Copies buffered output to the log for as long as this actor exists.
    pub(super) fn drain_buffer(&mut self, context: &mut Context<Self>) {
        if self.buffer.find_released().is_ok() {
            self.await_release(self.buffer.released(), context);
            context.spawn(self.buffer.clone().follow().into_actor(self));
            if !self.is_log_credit_known {
                self.trim(context);
            }
        }
    }

    /// Raises the guest's credit whenever a quarter of the buffer has been freed.
    fn await_release(&mut self, mut released: watch::Receiver<u64>, context: &mut Context<Self>) {
        let next = async move { released.changed().await.map(|()| released) };
        context.spawn(next.into_actor(self).map(|released, actor, context| {
            let Ok(released) = released else { return };
            let step = actor.hypervisor.output_buffer_limit().0 / 4;
            if actor.credit_of_buffer() >= actor.granted_credit + step {
                actor.grant_credit(context);
            }
            actor.await_release(released, context);
        }));
    }

    /// Sends the guest its current credit, if that has changed.
    pub(super) fn grant_credit(&mut self, context: &mut Context<Self>) {
        let upto = self.current_credit();
        if self.is_log_credit_known
            && !self.is_handing_over.load(Ordering::Relaxed)
            && std::mem::replace(&mut self.granted_credit, upto) != upto
        {
            self.send_to_guest(HostToGuest::LogCredit { upto }, context);
        }
    }

    /// Returns the offset up to which the guest may write output now.
    pub(super) fn current_credit(&self) -> u64 {
        self.log_credit.min(self.credit_of_buffer())
    }

    fn credit_of_buffer(&self) -> u64 {
        match self.buffer.path() {
            Some(_) => *self.buffer.released().borrow() + self.hypervisor.output_buffer_limit().0,
            None => u64::MAX,
        }
    }

    pub(super) fn owns_run(&self) -> bool {
        matches!(*self.owner.borrow(), RunOwner::Here)
    }

    /// Trims the log, and updates the guest's credit.
    pub(super) fn trim(&mut self, context: &mut Context<Self>) {
        // Another host may take over the log during a migration. On a stalled datastore, each trim
        // would block another thread.
        if !self.owns_run() || std::mem::replace(&mut self.is_trimming, true) {
            return;
        }
        let log = self.plan.log.clone();
        let (max_bytes, max_lag, readers) =
            (self.log_bytes_max(), self.reader_lag_max(), self.readers.clone());
        let freed = self.log_credit.saturating_sub(self.hypervisor.log_limit().0);
        let work =
            off_thread(move || output::trim_after(&log, freed, max_bytes, max_lag, &readers));
        context.spawn(work.into_actor(self).map(|log, actor, context| {
            actor.is_trimming = false;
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
        self.log_credit = self.log_credit.max(upto);
        self.is_log_credit_known |= self.adopted;
        self.grant_credit(context);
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
        if self.forwarding.is_some() {
            return;
        }
        let (stop, stopped) = oneshot::channel();
        // Syslog forwarding must outlive this actor, so stop it only on an explicit signal and
        // not when the `stop` sender is dropped.
        let stopped = async {
            if stopped.await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        if let Some(forward) = self.forwarder(stopped) {
            (self.forwarding, self.forwarding_stop) = (Some(tokio::spawn(forward)), Some(stop));
        }
    }

    /// Returns a future that forwards the output from the saved offset, if syslog is configured.
    pub(super) fn forwarder<F: Future<Output = ()> + Send + 'static>(
        &self,
        stopped: F,
    ) -> Option<impl Future<Output = ()> + Send + use<F>> {
        let settings = &self.settings;
        let LogDriver::Syslog(to) = &settings.order.spec.log else { return None };
        let (directory, readers) = (settings.directory.clone(), self.readers.clone());
        let (epoch, is_allowlisted) = (settings.epoch, self.hypervisor.syslog().names(&to.server));
        let to = (**to).clone();
        Some(output::syslog::forward(directory, epoch, readers, to, is_allowlisted, stopped))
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
        let search = self.logged_exit(EXIT_CHECK_TIMEOUT);
        self.spawn_event(context, async move {
            LifecycleEvent::Machine(HypervisorEvent::EndLogged(search.await.is_some()))
        });
    }

    /// Reads the exit record from the log, or from the buffer if the datastore fails or exceeds `limit`.
    pub(super) fn logged_exit(
        &self,
        limit: Duration,
    ) -> impl Future<Output = Option<(Exit, Timestamp)>> + use<> {
        let (log, buffer) = (self.plan.log.clone(), self.buffer.clone());
        let read = |path: PathBuf| off_thread(move || Ok(records::end_in_log(&path)));
        async move {
            let stored = async {
                buffer.flush().await?;
                read(log).await
            };
            match tokio::time::timeout(limit, stored).await {
                Ok(Ok(exit)) => exit,
                Ok(Err(_)) | Err(_) => read(buffer.path()?.to_owned()).await.ok()?,
            }
        }
    }

    /// Waits until the log contains all output that the guest has sent, because powering off loses
    /// whatever the hypervisor has not yet written. Returns `false` on timeout.
    pub(super) fn await_log(&self) -> impl Future<Output = bool> + use<> {
        let (log, status, buffer) = (self.plan.log.clone(), self.exited, self.buffer.clone());
        let deadline = Instant::now() + self.hypervisor.deadlines().end;
        let readers = self.readers.clone();
        async move {
            let Some(status) = status else { return true };
            loop {
                let log = log.clone();
                // After an error, the log is incomplete.
                let _ = buffer.flush().await;
                let is_complete =
                    off_thread(move || Ok(records::is_log_complete(&log, &status))).await;
                if matches!(is_complete, Ok(true)) {
                    return true;
                }
                if Instant::now() >= deadline {
                    readers.mark_truncated();
                    return false;
                }
                tokio::time::sleep(LOG_RETRY).await;
            }
        }
    }
}
