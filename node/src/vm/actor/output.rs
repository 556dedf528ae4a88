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

/// What the console of a guest may grow to before it is emptied.
const CONSOLE_MAX: u64 = 1 << 20;
/// The log may be so much larger than the agent's credit before its guest is held for hostile.
const LOG_SLACK: u64 = 1 << 20;
/// What is kept of output that is only for those who are attached.
const ATTACHED_ONLY: u64 = 1 << 20;
/// So long after a start those come who want all of its output, from schedulers that hear of it late.
const LATE_READER_GRACE: Duration = Duration::from_secs(30);
/// Between looks for the end of a log, which is there within moments unless its datastore is full.
const LOG_RETRY: Duration = Duration::from_millis(5);
/// A datastore that does not answer within this is not asked whether a process has ended.
const LOOK_LIMIT: Duration = Duration::from_secs(5);
/// A syslog server that takes nothing for so long holds up no migration, and may get some lines twice.
const FORWARDING_LIMIT: Duration = Duration::from_secs(2);

impl VmActor {
    /// Looks at files that a guest can make grow.
    pub(super) fn trim(&mut self, context: &mut Context<Self>) {
        let log = self.plan.log.clone();
        let (most, patience, readers) =
            (self.log_most(), self.reader_lag_max(), self.readers.clone());
        let console = self.plan.run_directory.join(berth_node_hypervisor::CONSOLE_FILE);
        let look = off_thread(move || {
            let length = |path| std::fs::metadata(path).map_or(0, |metadata| metadata.len());
            if length(&console) > CONSOLE_MAX {
                std::fs::File::options().write(true).open(&console)?.set_len(0)?;
            }
            output::trim(&log, most, patience, &readers)
        });
        context.spawn(look.into_actor(self).map(|log, actor, context| {
            if let Ok(extent) = log {
                actor.log_is(extent, context);
            }
        }));
    }

    /// What was trimmed away may be written again, and no more than that.
    fn log_is(&mut self, extent: LogExtent, context: &mut Context<Self>) {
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

    /// How much output is kept, of a run and of those before it.
    pub(super) fn log_most(&self) -> u64 {
        let most = self.reader_lag_max();
        match &self.settings.order.spec.log {
            LogDriver::Kept { most: Some(asked) } => asked.0.min(most),
            LogDriver::Kept { most: None } | LogDriver::Syslog(_) => most,
            LogDriver::None => most.min(ATTACHED_ONLY),
        }
    }

    /// How far behind one who is attached may stop reading and still be waited for.
    fn reader_lag_max(&self) -> u64 {
        // Less than the credit, or a chatty process would wait for each look.
        self.hypervisor.log_limit().0 / 4 * 3
    }

    /// Keeps the beginning for those who are about to be attached.
    pub(super) fn await_late_readers(&mut self, context: &mut Context<Self>) {
        let place = self.readers.attach();
        context.run_later(LATE_READER_GRACE, move |_, _| drop(place));
    }

    /// To a syslog server, if that was asked for and is not done already.
    pub(super) fn forward_output(&mut self) {
        let settings = &self.settings;
        if let (LogDriver::Syslog(to), None) = (&settings.order.spec.log, &self.forwarding) {
            let (directory, readers) = (settings.directory.clone(), self.readers.clone());
            let (epoch, named) = (settings.epoch, self.hypervisor.syslog().names(&to.server));
            let (stop, stopped) = oneshot::channel();
            // It outlives this actor, and is not stopped by its end.
            let stopped = async {
                if stopped.await.is_err() {
                    std::future::pending::<()>().await;
                }
            };
            let to = (**to).clone();
            let forward = output::syslog::forward(directory, epoch, readers, to, named, stopped);
            (self.forwarding, self.forwarding_stop) = (Some(tokio::spawn(forward)), Some(stop));
        }
    }

    /// Until no more output goes to a syslog server from here, and it is written down how far it did.
    pub(super) fn stop_forwarding(&mut self) -> impl Future<Output = ()> + use<> {
        let (forwarding, stop) = (self.forwarding.take(), self.forwarding_stop.take());
        // It may have ended by itself.
        let _ = stop.map(|stop| stop.send(()));
        async move {
            if let Some(mut forwarding) = forwarding
                && tokio::time::timeout(FORWARDING_LIMIT, &mut forwarding).await.is_err()
            {
                forwarding.abort();
            }
        }
    }

    /// Whether the log has the process's end, though its machine still runs.
    pub(super) fn look_for_end(&mut self, context: &mut Context<Self>) {
        let log = self.plan.log.clone();
        self.then(context, async move {
            let look = off_thread(move || Ok(records::end_in_log(&log).is_some()));
            let found = tokio::time::timeout(LOOK_LIMIT, look).await;
            LifecycleEvent::Machine(HypervisorEvent::EndLogged(matches!(found, Ok(Ok(true)))))
        });
    }

    /// Of a guest that has given all of it out: what the hypervisor could not write yet goes with its power.
    pub(super) fn await_log(&self) -> impl Future<Output = bool> + use<> {
        let (log, status) = (self.plan.log.clone(), self.exited);
        let until = Instant::now() + self.hypervisor.deadlines().end;
        async move {
            let Some(status) = status else { return true };
            loop {
                let log = log.clone();
                let whole = off_thread(move || Ok(records::is_whole(&log, &status))).await;
                if matches!(whole, Ok(true)) {
                    return true;
                }
                if Instant::now() >= until {
                    return false;
                }
                tokio::time::sleep(LOG_RETRY).await;
            }
        }
    }
}
