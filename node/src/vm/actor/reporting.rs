//! Records and reports a run's start and end, each once and in order.

use super::VmActor;
use crate::vm::lifecycle::{self, LifecycleEvent, LifecycleState, RunOutcome, TaskEvent};
use crate::vm::records::{self, RecordedExit, off_thread};
use actix::prelude::*;
use berth_model::service::TASK_ID_LABEL;
use berth_model::{Fact, Health, HealthReport, Timestamp};
use std::io;
use std::time::Duration;

/// Timeout for each datastore operation, so that a run's end is reported even if its datastore
/// hangs.
const DATASTORE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for a guest to flush its disks and report its exit, before it loses its healthy status.
const EXIT_WAIT: Duration = Duration::from_secs(2);

async fn with_datastore_timeout<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(DATASTORE_TIMEOUT, work).await?
}

impl VmActor {
    pub(super) fn seek_end(&mut self, context: &mut Context<Self>) {
        let search = self.logged_exit(DATASTORE_TIMEOUT);
        self.spawn_event(context, async move { LifecycleEvent::Sought(search.await) });
    }

    pub(super) fn record(&mut self, outcome: RunOutcome, context: &mut Context<Self>) {
        let exit = RecordedExit {
            container: self.settings.container,
            epoch: self.settings.epoch,
            started_at: self.started_at,
            verdict: outcome,
        };
        let (directory, buffer) = (self.settings.directory.clone(), self.buffer.clone());
        // Do not sync the exit record of an auto-removed container, because it is never needed
        // after a power loss.
        let durable = !self.settings.order.spec.auto_remove;
        let readers = self.readers.clone();
        self.spawn_event(context, async move {
            let (container, mut is_stored) = (exit.container, false);
            let record = move || records::record_exit(&directory, &exit, durable);
            // Readers take the exit file as the end of the log.
            let store = async {
                match buffer.flush().await {
                    Ok(()) => is_stored = true,
                    Err(error) => {
                        readers.mark_truncated();
                        tracing::warn!(%container, %error, "cannot store the end of a run's output; will retry");
                    }
                }
                off_thread(record).await
            };
            if let Err(error) = with_datastore_timeout(store).await {
                // The exit is reported to the cell even though it was not saved on disk. If the
                // container's process exited by itself, a later node process can still find the
                // exit in the container's log.
                tracing::error!(%container, %error, "cannot record a run's exit status");
            }
            if !is_stored {
                readers.mark_truncated();
            }
            LifecycleEvent::Chore(TaskEvent::Recorded)
        });
    }

    pub(super) fn report_started(&mut self, at: Timestamp, context: &mut Context<Self>) {
        if !self.adopted {
            self.record_start_phase("setup");
            if let Some(started_at) = self.timestamps.started_at {
                self.metrics.phase_took("total", started_at.elapsed().as_secs_f64());
            }
            self.metrics.record_start("started");
            self.await_late_readers(context);
        }
        self.forward_output();
        self.grow_volumes(context);
        self.follow_networks(context);
        if self.started_at.is_none() {
            self.started_at = Some(at);
            if let Err(error) = records::save_started(&self.settings.run_directory, at) {
                let container = self.settings.container;
                tracing::warn!(%container, %error, "cannot record the process start time");
            }
        }
        let (container, epoch) = (self.settings.container, self.settings.epoch);
        self.queue_report(Fact::VmStarted { container, epoch, started_at: at }, context);
    }

    /// Stores a health check result on this node, and reports a fact only if the health status
    /// changed.
    pub(super) fn report_health(&mut self, report: HealthReport, context: &mut Context<Self>) {
        let spec = &self.settings.order.spec;
        let is_unchecked = spec.health.is_none();
        if is_unchecked && !spec.labels.contains_key(TASK_ID_LABEL) {
            return;
        }
        // The guest reports this change only when the process has exited.
        let was_ready = is_unchecked || self.reported_health == Some(Health::Healthy);
        if report.health == Health::Starting && was_ready {
            context.run_later(EXIT_WAIT, |actor, context| actor.publish_health(report, context));
        } else {
            self.publish_health(report, context);
        }
    }

    fn publish_health(&mut self, report: HealthReport, context: &mut Context<Self>) {
        let health = report.health;
        self.health.send_replace(report);
        // The exit of a run that is ending may still wait for its datastore.
        let is_ending = matches!(
            self.state,
            LifecycleState::Ending { .. }
                | LifecycleState::Seeking { .. }
                | LifecycleState::Recording { .. }
        );
        let is_relevant = matches!(self.state, LifecycleState::Running { .. })
            || is_ending && health == Health::Starting;
        if self.reported_health == Some(health) || !is_relevant {
            return;
        }
        self.reported_health = Some(health);
        let (container, epoch) = (self.settings.container, self.settings.epoch);
        tracing::info!(%container, health = health.name(), "health status changed");
        self.queue_report(Fact::VmChecked { container, epoch, health }, context);
    }

    pub(super) fn report_ended(&mut self, verdict: &RunOutcome, context: &mut Context<Self>) {
        match verdict.kind {
            lifecycle::RunOutcomeKind::Exited => self.metrics.exited(verdict.exit.code == 0),
            lifecycle::RunOutcomeKind::StartFailed => self.metrics.record_start("failed"),
        }
        let exit = RecordedExit {
            container: self.settings.container,
            epoch: self.settings.epoch,
            started_at: self.started_at,
            verdict: verdict.clone(),
        };
        self.record_stop_phase("record");
        // Disconnect the VM from the switch before reporting its exit, because the report frees the
        // run's IP addresses for reuse.
        self.networks.unplug(&self.settings.run_directory);
        // Notify the log readers directly, so that they stop even if the exit file could not be
        // written.
        self.readers.end();
        // Start syslog forwarding if it is not running, because the run may have produced output
        // and ended while no node process was running.
        self.forward_output();
        let kind = match verdict.kind {
            lifecycle::RunOutcomeKind::Exited => "exited",
            lifecycle::RunOutcomeKind::StartFailed => "start-failed",
        };
        let error = Some(verdict.exit.error.as_str()).filter(|error| !error.is_empty());
        tracing::info!(container = %exit.container, epoch = exit.epoch.0, verdict = kind,
            code = verdict.exit.code, oom_killed = verdict.exit.oom_killed, error, "run ended");
        self.queue_report(exit.fact(), context);
    }

    /// Queues a fact. Facts are sent one at a time, in order.
    pub(super) fn queue_report(&mut self, fact: Fact, context: &mut Context<Self>) {
        self.outbox.push_back(fact);
        if !self.is_reporting {
            self.send_next_report(context);
        }
    }

    fn send_next_report(&mut self, context: &mut Context<Self>) {
        let Some(fact) = self.outbox.pop_front() else {
            self.is_reporting = false;
            if matches!(self.state, LifecycleState::Telling { .. } | LifecycleState::Leaving) {
                self.event(LifecycleEvent::Chore(TaskEvent::Told), context);
            }
            return;
        };
        self.is_reporting = true;
        let facts = self.facts.clone();
        // The send fails only while the node shuts down. The next node process then reports the
        // fact from the run's record on disk.
        let send = async move { drop(facts.send(fact).await) };
        context
            .spawn(send.into_actor(self).map(|(), actor, context| actor.send_next_report(context)));
    }

    pub(super) fn clean(&mut self, context: &mut Context<Self>) {
        self.record_stop_phase("tell");
        let run_directory = self.settings.run_directory.clone();
        let clean = async move {
            let directory = run_directory.display().to_string();
            if let Err(error) = off_thread(move || records::clean(&run_directory)).await {
                tracing::warn!(directory = %directory, %error, "cannot remove a run directory");
            }
        };
        let forwarding = self.forwarding.take().filter(|task| !task.is_finished());
        let buffer = (self.owns_run() && !self.buffer.is_empty()).then(|| self.buffer.clone());
        let forward_rest = self.forwarder(std::future::pending());
        self.spawn_event(context, async move {
            if forwarding.is_none() && buffer.is_none() {
                clean.await;
            } else {
                // Delete the run directory only after the output has been stored and forwarded. If
                // the node stops first, the next node process then still finds the run.
                tokio::spawn(async move {
                    if let Some(forwarding) = forwarding {
                        // The syslog forwarding task never panics and is never aborted.
                        let _ = forwarding.await;
                    }
                    if let Some(buffer) = buffer {
                        buffer.finish().await;
                        if let Some(forward_rest) = forward_rest {
                            forward_rest.await;
                        }
                    }
                    clean.await;
                });
            }
            LifecycleEvent::Chore(TaskEvent::Cleaned)
        });
    }
}
