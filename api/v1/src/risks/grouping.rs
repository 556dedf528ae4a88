//! Groups the unprotected workloads by cause, and adds the risks of volumes, clusters and the cell.

use super::texts::{self, Finding};
use crate::machines::{self, Schedulers};
use crate::show;
use berth_api_operations::clock;
use berth_api_operations::inventory::Inventory;
use berth_metrics::fleet::Gauges;
use berth_model::files::FILES_VOLUME;
use berth_model::self_check::SchedulerProblem;
use berth_model::view::RiskView;
use berth_model::{
    Cluster, EndpointId, Record, Scope, Timestamp, Volume, VolumeState, service::Service,
};
use berth_scheduler::Fleet;

use berth_scheduler_core::placement::failover_capacity;
use berth_scheduler_core::whatif::protection::{Cause, Loss, Outcome, Outcomes, Protection, Wait};
use berth_scheduler_core::whatif::{Preview, Stage};
use std::collections::{BTreeMap, BTreeSet};

const AFFECTED_MAX: usize = 100;
/// The age at which a backup counts as old if no schedule renews it.
const BACKUP_MINUTES_MAX: u64 = 7 * 24 * 60;

/// Risks by their ID.
#[derive(Clone, Default)]
pub struct Risks(BTreeMap<String, Risk>);

#[derive(Clone, Default)]
struct Risk {
    cause: &'static str,
    /// Empty unless the cluster has the cause.
    cluster: String,
    loss: Option<String>,
    summary: String,
    remedy: String,
    affected: BTreeSet<(EndpointId, String)>,
}

impl Risks {
    pub fn of(fleet: &Fleet, protection: &Protection) -> Risks {
        let mut risks = Risks::default();
        risks.add_workloads(fleet, protection, true);
        fleet.clusters().for_each(|cluster| risks.add_cluster(fleet, cluster));
        for endpoint in BTreeSet::from_iter(
            fleet.volumes().map(Volume::endpoint).chain(fleet.volume_schedules().map(|it| it.0)),
        ) {
            risks.add_data(fleet, endpoint, clock::now());
        }
        risks
    }

    fn add_data(&mut self, fleet: &Fleet, endpoint: EndpointId, now: Timestamp) {
        let (inventory, name) =
            (Inventory::of(fleet, endpoint), show::endpoint_name(fleet, endpoint));
        let remedy =
            format!("run `berth volume backup endpoint:{name} --to STORE`, or schedule backups");
        for disk in inventory.with_data().filter(|it| is_valuable(fleet, it.volume)) {
            let schedules =
                inventory.schedules_of(disk).into_iter().filter(|it| it.1.store.is_some());
            let minutes = schedules
                .map(|it| 2 * u64::from(it.1.every_minutes))
                .min()
                .unwrap_or(BACKUP_MINUTES_MAX);
            let (cause, summary) = match fleet.newest_backup(disk.volume) {
                None => (
                    "no-volume-backup",
                    "these volumes have no backup, and would be lost with their datastore",
                ),
                Some(at) if now.0.saturating_sub(at.0) > minutes * 60_000 => (
                    "old-volume-backup",
                    "the newest backup of these volumes is older than two of their schedule's intervals, or than a week without a schedule",
                ),
                Some(_) => continue,
            };
            self.add(cause, &[&name], summary, &remedy).affected.insert((endpoint, disk.title()));
        }
        for (_, schedule, _) in fleet
            .volume_schedules()
            .filter(|it| it.0 == endpoint && inventory.covered(&it.2.selector).next().is_none())
        {
            let remedy = "name its data with `berth volume schedule set`, or delete it";
            self.add("empty-schedule", &[&name], "these schedules cover no data", remedy)
                .affected
                .insert((endpoint, schedule.to_owned()));
        }
    }

    /// Returns the risks that a planned operation adds to the state `old`.
    pub fn added(old: &Fleet, preview: &Preview) -> Risks {
        let (mut known, mut risks) = (Risks::default(), Risks::default());
        old.clusters().for_each(|cluster| known.add_cluster(old, cluster));
        for Stage { fleet, .. } in &preview.stages {
            let changed = fleet
                .clusters()
                .filter(|it| fleet.load_of_cluster(it.id) != old.load_of_cluster(it.id));
            changed.for_each(|cluster| risks.add_cluster(fleet, cluster));
        }
        risks.0.retain(|id, _| !known.0.contains_key(id));
        preview.stages.iter().for_each(|it| risks.add_workloads(&it.fleet, &it.lowered, false));
        for disk in preview.disks.iter().filter(|it| it.leaves_shared_storage) {
            let datastore = show::datastore_name(old, disk.to);
            let summary =
                format!("shared disks are on datastore {datastore}, which only one host reaches");
            risks
                .add(
                    "unshared-disk",
                    &[&datastore],
                    &summary,
                    "choose a target that has room on a shared datastore",
                )
                .affected
                .extend(
                    texts::disk(old, disk.object).map(|(_, owner, name)| (owner, name.to_owned())),
                );
        }
        risks
    }

    /// Lists each workload under the smallest loss that stops it, and under the smallest that takes its files.
    fn add_workloads(&mut self, fleet: &Fleet, protection: &Protection, omits_hopeless: bool) {
        for (vm, outcomes) in
            protection.vms.iter().filter_map(|(id, it)| Some((fleet.container(*id)?, it)))
        {
            let Some(host) = vm.state.charged().and_then(|(id, _)| fleet.host(id)) else {
                continue;
            };
            let cluster = show::cluster_name(fleet, host.cluster);
            let losses = || relevant(outcomes, omits_hopeless);
            let outage = losses().find_map(|(loss, it)| {
                Some((loss, it, texts::finding(fleet, &cluster, &loss.scope, it)?))
            });
            let empty_disk = losses().find_map(|(loss, it)| {
                Some((loss, Outcome::Restarts, texts::empty_disk(fleet, vm, loss, it)?))
            });
            for (loss, outcome, finding) in outage.into_iter().chain(empty_disk) {
                let effect = match outcome {
                    Outcome::Serves | Outcome::Restarts => "lose their files",
                    Outcome::Waits(_) => "wait for an operator",
                    Outcome::StaysDown(_) => "cannot fail over",
                };
                let summary = format!(
                    "container VMs {effect} if their {} fails: {}",
                    texts::noun(&loss.scope),
                    finding.reason
                );
                self.add_loss(finding, cluster.clone(), &loss.scope, &summary)
                    .affected
                    .insert((vm.endpoint(), vm.name.clone()));
            }
        }
        for (service, outcomes) in
            protection.services.iter().filter_map(|(id, it)| Some((fleet.service(*id)?, it)))
        {
            let mut losses = relevant(outcomes, omits_hopeless);
            if let Some((loss, _)) = losses
                .find(|(loss, it)| *it != Outcome::Serves && spreads_over(service, &loss.scope))
            {
                let (owner, noun) = (service.meta.endpoint, texts::noun(&loss.scope));
                let finding = Finding {
                    cause: "replicas-together",
                    object: Some(show::endpoint_name(fleet, owner)),
                    reason: String::new(),
                    remedy: format!(
                        "make room in another {noun}, and run `berth migrate TASK` if no task moves"
                    ),
                };
                let summary = format!("all ready replicas of these services depend on one {noun}");
                self.add_loss(finding, String::new(), &loss.scope, &summary)
                    .affected
                    .insert((owner, service.name().to_owned()));
            }
        }
    }

    fn add_loss(
        &mut self,
        finding: Finding,
        cluster: String,
        scope: &Scope,
        summary: &str,
    ) -> &mut Risk {
        let (Finding { cause, object, remedy, .. }, loss) = (finding, texts::loss_name(scope));
        let risk = self.add(cause, &[object.as_ref().unwrap_or(&cluster), &loss], summary, &remedy);
        risk.loss = Some(loss);
        if object.is_none() {
            risk.cluster = cluster;
        }
        risk
    }

    /// Checks the reserve again in each cluster whose policy has changed since `assessed`.
    pub fn follow_policies(&mut self, assessed: &Fleet, fleet: &Fleet) {
        for cluster in fleet.clusters() {
            if assessed.cluster(cluster.id).is_none_or(|old| old.policy != cluster.policy) {
                self.0.remove(&format!("reserve-used/{}", cluster.name));
                self.add_cluster(fleet, cluster);
            }
        }
    }

    fn add_cluster(&mut self, fleet: &Fleet, cluster: &Cluster) {
        if cluster.drain.is_none() && failover_capacity::check(fleet, cluster).is_err() {
            let summary = format!(
                "cluster {} lacks the failover capacity that its policy reserves",
                cluster.name
            );
            let remedy = "add a host with `berth join`, return one to service, or stop containers";
            self.add("reserve-used", &[&cluster.name], &summary, remedy)
                .cluster
                .clone_from(&cluster.name);
        }
    }

    pub fn add_cell(&mut self, fleet: &Fleet, schedulers: &Schedulers) {
        if !schedulers.survives_a_loss() {
            let summary = "nothing can start or fail over if a scheduler fails";
            self.add(
                "quorum",
                &[],
                summary,
                "keep three schedulers running; see `berth replica list` and `berth join --scheduler`",
            );
        }
        for machines::Finding { kind, name, risk, text, remedy, .. } in schedulers.findings(fleet) {
            if let Some(cause) = risk {
                self.add(cause, &[kind, &name], &format!("{kind} {name} {text}"), remedy);
            }
        }
        for it in fleet.datastores().filter(|it| it.free.0 < it.capacity.0 / 10) {
            self.add(
                "low-disk",
                &["datastore", &it.name],
                &format!("datastore {} is over 90 % full", it.name),
                machines::MAKE_SPACE,
            );
        }
        for it in fleet.clusters().filter(|it| !fleet.availability_policy(it.id).armed) {
            if let Some(finding) =
                texts::finding(fleet, &it.name, &Scope::Host, Outcome::Waits(Wait::Disarmed))
            {
                self.add_loss(
                    finding,
                    it.name.clone(),
                    &Scope::Host,
                    "nothing fails over, because HA is disarmed",
                );
            }
        }
        let reports = || schedulers.reports.values();
        let count = |problem| reports().filter(|it| it.problems.contains(&problem)).count();
        let (backing_up, remedy) = (
            reports().filter(|it| it.takes_backups).count(),
            "set `backup.directory` in each scheduler.toml",
        );
        if backing_up == 0 {
            self.add(
                "no-cell-backups",
                &[],
                "the cell's state is not backed up automatically",
                remedy,
            );
        } else if backing_up == count(SchedulerProblem::BackupsLocal) {
            self.add(
                "local-cell-backups",
                &[],
                "the cell's backups are only on the schedulers' own disks",
                remedy,
            );
        }
        if count(SchedulerProblem::NoAuthorityKey) > 0
            && fleet.signing().is_none_or(|it| it.shares_key)
        {
            let summary = "not every scheduler can sign certificates for joins, renewals and users";
            self.add(
                "ca-key",
                &[],
                summary,
                "run `berth ca share`, or `berth ca share --off` for an offline CA; finish a rotation of the CA first",
            );
        }
        for id in fleet.extension(&Record::Cell).accepted_risks().into_iter().flatten() {
            self.0.entry(id.clone()).or_insert_with(|| Risk {
                cause: "none",
                summary: "this risk is gone, and stays accepted if it returns".to_owned(),
                remedy: format!("run `berth risk reopen {id}`"),
                ..Risk::default()
            });
        }
    }

    fn add(
        &mut self,
        cause: &'static str,
        objects: &[&str],
        summary: &str,
        remedy: &str,
    ) -> &mut Risk {
        let new = || Risk {
            cause,
            summary: summary.to_owned(),
            remedy: remedy.to_owned(),
            ..Risk::default()
        };
        self.0.entry([&[cause], objects].concat().join("/")).or_insert_with(new)
    }

    pub fn views(&self, fleet: &Fleet, tenant: Option<EndpointId>) -> Vec<RiskView> {
        let view = |(id, risk): (&String, &Risk)| {
            let own =
                || risk.affected.iter().filter(|(owner, _)| tenant.is_none_or(|it| it == *owner));
            let names =
                own().map(|(owner, name)| format!("{}/{name}", show::endpoint_name(fleet, *owner)));
            RiskView {
                id: id.clone(),
                cause: risk.cause.to_owned(),
                loss: risk.loss.clone(),
                summary: risk.summary.clone(),
                remedy: risk.remedy.replace(texts::OWN_ID, id),
                count: own().count() as u64,
                affected: names.take(AFFECTED_MAX).collect(),
                accepted: fleet.is_risk_accepted(id),
            }
        };
        let mut all: Vec<_> =
            self.0.iter().map(view).filter(|it| tenant.is_none() || it.count > 0).collect();
        all.sort_by_key(|it| {
            (
                it.accepted,
                it.loss.as_deref() != Some("host"),
                it.cause != "quorum",
                std::cmp::Reverse(it.count),
            )
        });
        all
    }

    pub fn export(&self, fleet: &Fleet, gauges: &Gauges) {
        for (id, risk) in self.0.iter().filter(|(id, _)| !fleet.is_risk_accepted(id)) {
            let labels = [id, risk.cause, risk.loss.as_deref().unwrap_or(""), &risk.cluster];
            gauges.set(&labels, risk.affected.len().max(1) as f64);
        }
    }
}

/// Leaves out files that only clients have written, and anonymous volumes that end with their run.
fn is_valuable(fleet: &Fleet, volume: &Volume) -> bool {
    let is_only_pushed = volume.name == FILES_VOLUME
        && volume.state == VolumeState::Planned
        && fleet.contents(volume).uses.is_empty();
    let mut users = fleet.volume_users(volume.id);
    !is_only_pushed
        && volume.name != berth_model::builder::CACHE_VOLUME
        && (!volume.anonymous || users.any(|vm| vm.task().is_none() && !vm.spec.auto_remove))
}

/// Omits the choices of the workload's owner. The loss of the only rack or cluster that it can use is hopeless.
fn relevant(outcomes: &Outcomes, omits_hopeless: bool) -> impl Iterator<Item = (&Loss, Outcome)> {
    outcomes.iter().map(|(loss, outcome)| (&**loss, *outcome)).filter(move |(loss, outcome)| {
        let is_hopeless = loss.is_whole_cluster
            && (loss.is_total || *outcome == Outcome::StaysDown(Cause::NoOtherHost));
        *outcome != Outcome::StaysDown(Cause::OptedOut)
            && !(omits_hopeless && is_hopeless && loss.scope != Scope::Host)
    })
}

fn spreads_over(service: &Service, scope: &Scope) -> bool {
    service.spec.replicas > 1
        && (*scope == Scope::Host || service.spec.template.placement.spread.contains(scope))
}
