//! Runs the [`Detector`] inside the dispatcher: feeds it heartbeats, sends watch lists to
//! witnesses, proposes its commands and runs fence commands.

use super::super::clock::{self, Ticker};
use super::super::fence_command;
use super::super::mailbox::Posted;
use super::super::node_session::SetWatchList;
use super::{Dispatcher, TICK};
use crate::options::FenceCommands;
use actix::{AsyncContext, Context, Handler, WrapFuture};
use berth_model::HostId;
use berth_model::availability::witness::LeaseObservation;
use berth_model::availability::{Finding, Proof};
use berth_model::change::Change;
use berth_model::command::{CommandBody, Principal};
use berth_scheduler_core::detection::{Detector, DetectorAction, QUIET_MS};
use berth_scheduler_core::fleet::Fleet;
use std::collections::BTreeSet;
use std::time::Duration;

/// Actor message with a witness host's readings of other hosts' datastore leases.
pub(in crate::actor) struct LeasesObserved {
    pub witness: HostId,
    pub sightings: Vec<LeaseObservation>,
}

/// The dispatcher's state for failure detection.
pub(super) struct DetectionDriver {
    detector: Detector,
    commands: FenceCommands,
    ticker: Ticker,
    /// Hosts without a recent heartbeat, as of the last tick.
    quiet: Vec<HostId>,
    /// Witness hosts that have not been sent the current list of leases to watch.
    stale_watch_lists: BTreeSet<HostId>,
    /// Value of `Fleet::availability_changed` when the host failure detector last ran.
    changed: u64,
    /// Whether a poll of the detector is scheduled, in addition to the one at each tick.
    is_poll_scheduled: bool,
    /// Duration of the detector's latest poll.
    poll_time: Duration,
}

impl DetectionDriver {
    pub fn new(commands: FenceCommands) -> DetectionDriver {
        DetectionDriver {
            detector: Detector::new(commands.keys().cloned().collect()),
            commands,
            ticker: Ticker::new(),
            quiet: Vec::new(),
            stale_watch_lists: BTreeSet::new(),
            changed: 0,
            is_poll_scheduled: false,
            poll_time: Duration::ZERO,
        }
    }

    pub fn reset(&mut self) {
        self.detector.forget();
        self.quiet.clear();
        self.stale_watch_lists.clear();
    }

    /// Marks a host that has opened a new session, so that it is sent its list of leases to watch
    /// again.
    pub fn session_opened(&mut self, host: HostId) {
        if !self.detector.watched_by(host).is_empty() {
            self.stale_watch_lists.insert(host);
        }
    }
}

/// Formats a step of a host failure incident for the log: the command name, the incident, and any
/// diagnosis or evidence of fencing.
fn describe(command: &CommandBody) -> String {
    let name = command.name();
    if let CommandBody::JudgeHost { incident, finding, .. } = command {
        format!("{name} (incident {incident}, {})", finding.name())
    } else if let CommandBody::ConfirmFence { incident, fence, proof } = command {
        format!("{name} (incident {incident}, fence {fence}, {})", proof.name())
    } else if let CommandBody::DeclareDead { incident, proof } = command {
        format!("{name} (incident {incident}, {})", proof.name())
    } else if let CommandBody::FenceHost { incident } = command {
        format!("{name} (incident {incident})")
    } else {
        name.to_owned()
    }
}

impl Dispatcher {
    pub(super) fn detect_on_tick(&mut self, context: &mut Context<Self>) {
        self.detection.quiet = self.liveness.quiet(QUIET_MS / super::millis(TICK));
        self.detect(context);
        self.export_incident_metrics(&self.fleet());
    }

    pub(super) fn detect_on_change(&mut self, context: &mut Context<Self>) {
        if self.fleet().availability_changed() != self.detection.changed {
            self.detect_after(Duration::ZERO, context);
        }
    }

    /// Schedules one poll for all changes that arrive until then.
    fn detect_after(&mut self, delay: Duration, context: &mut Context<Self>) {
        if !std::mem::replace(&mut self.detection.is_poll_scheduled, true) {
            // An overloaded leader suspects many hosts. Polling for them must not add to its load.
            context.run_later(delay.max(self.detection.poll_time * 10), |actor, context| {
                actor.detection.is_poll_scheduled = false;
                actor.detect(context);
            });
        }
    }

    fn detect(&mut self, context: &mut Context<Self>) {
        let fleet = self.fleet();
        let DetectionDriver {
            detector, ticker, quiet, stale_watch_lists, changed, poll_time, ..
        } = &mut self.detection;
        *changed = fleet.availability_changed();
        if !self.leadership.is_ours() {
            return;
        }
        let (sessions, mailbox) = (&self.sessions, &self.mailbox);
        let started = clock::now();
        let steps = detector.poll(&fleet, ticker.ms(), quiet, |host| sessions.contains_key(&host));
        *poll_time = started.elapsed();
        stale_watch_lists.extend(detector.take_changed_witnesses());
        stale_watch_lists.retain(|host| {
            let send_watch_list =
                |address| mailbox.post(address, SetWatchList(detector.watched_by(*host)));
            sessions.get(host).is_some_and(|session| !send_watch_list(&session.address))
        });
        for step in steps {
            match step {
                DetectorAction::Propose(command) => {
                    context.spawn(self.record(command).into_actor(self));
                }
                DetectorAction::SwitchOff { incident, host_name } => {
                    self.run_fence_command(incident, host_name, context)
                }
                DetectorAction::Stalled { ms } => {
                    tracing::warn!(
                        ms,
                        "this leader stalled; restarting the timers of unresponsive hosts"
                    );
                    self.metrics.availability.stalls.inc();
                }
            }
        }
    }

    /// Proposes a command from the host failure detector to the Raft log. If the command is not
    /// committed, the detector issues it again.
    fn record(&self, command: CommandBody) -> impl Future<Output = ()> + use<> {
        let (proposer, principal) = (self.proposer.clone(), Principal::Scheduler(self.id));
        let metrics = self.metrics.availability.clone();
        async move {
            match proposer.propose_urgent(principal, command.clone()).await.map(|done| done.change)
            {
                Ok(Change::HostChanged { host }) => {
                    tracing::warn!(%host, command = %describe(&command), "incident step recorded");
                    metrics.step_taken(command.name());
                }
                Ok(_) => {}
                Err(error) => {
                    let command = describe(&command);
                    tracing::warn!(%command, %error, "cannot record an incident step")
                }
            }
        }
    }

    fn run_fence_command(&self, incident: u64, host: String, context: &mut Context<Self>) {
        let Some(argv) = self.detection.commands.get(&host).cloned() else { return };
        let declare = self.record(CommandBody::DeclareDead { incident, proof: Proof::Command });
        let metrics = self.metrics.availability.clone();
        let fencing = async move {
            tracing::warn!(host, incident, "running the host's fence command");
            match fence_command::run(&argv, &host).await {
                Ok(()) => declare.await,
                Err(error) => {
                    tracing::error!(
                        host, incident, %error,
                        "the fence command failed to power off the host"
                    );
                    metrics.fence_commands_failed.inc();
                }
            }
        };
        context.spawn(fencing.into_actor(self));
    }

    fn export_incident_metrics(&self, fleet: &Fleet) {
        let metrics = &self.metrics.availability;
        for finding in Finding::ALL {
            let incidents = fleet.silences().chain(fleet.datastore_losses());
            let count = incidents.filter(|incident| incident.finding == finding).count();
            metrics.hosts_found(finding.name(), count);
        }
        metrics.set_brakes_and_recovering(fleet.brakes(), fleet.recovering_count());
    }
}

impl Handler<Posted<LeasesObserved>> for Dispatcher {
    type Result = ();

    /// Records a witness host's lease readings, and schedules a single run of the failure detector
    /// for all readings that arrive close together.
    fn handle(&mut self, posted: Posted<LeasesObserved>, context: &mut Self::Context) {
        let LeasesObserved { witness, sightings } = &posted.message;
        self.detection.detector.record_observations(
            *witness,
            sightings,
            self.detection.ticker.ms(),
        );
        self.detect_after(TICK / 10, context);
    }
}
