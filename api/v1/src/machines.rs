//! The findings about the cell's own machines. The overview and the risks both list them.

use crate::show;
use berth_model::self_check::{
    CERTIFICATE_LABEL, CLOCK_LABEL, KEEPER_LABEL, LEASES_LABEL, SchedulerProblem, SchedulerReport,
};
use berth_model::view::{MemberRole, PreviewView, ReplicasView};
use berth_model::{Host, HostId};
use berth_scheduler::Fleet;
use std::collections::{BTreeMap, BTreeSet};

const EXPIRES: &str = "has a certificate that expires within 30 days";
const RENEW: &str = "its log says why the renewal fails, and `berth ca issue` replaces it";
pub const MAKE_SPACE: &str = "enlarge it, or move disks with `berth balance --apply`";
const SET_CLOCK: &str = "set the wrong clock with `chronyc makestep` or `timedatectl`";

pub struct Schedulers {
    /// `None` while the cell has no leader.
    pub group: Option<ReplicasView>,
    pub reports: BTreeMap<u64, SchedulerReport>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    /// `scheduler`, `host` or `datastore`.
    pub kind: &'static str,
    pub name: String,
    /// The cause under which it is also a risk.
    pub risk: Option<&'static str>,
    pub is_critical: bool,
    /// The predicate of a sentence about the object.
    pub text: String,
    pub remedy: &'static str,
}

impl Schedulers {
    /// Whether a majority would be left if one more scheduler failed.
    pub fn survives_a_loss(&self) -> bool {
        let members = self.group.iter().flat_map(|it| &it.items);
        let voters = members.filter(|it| matches!(it.role, MemberRole::Leader | MemberRole::Voter));
        voters.clone().filter(|it| it.running != Some(false)).count() > voters.count() / 2 + 1
    }

    /// Returns a warning if no majority would be left with `hosts` powered off. A single scheduler gets none.
    pub fn majority_obstacle(&self, fleet: &Fleet, hosts: &[HostId]) -> Option<String> {
        let (members, machines) = (&self.group.as_ref()?.items, fleet.hosts_of_replicas());
        let voters = members.iter().filter(|it| it.role != MemberRole::Learner);
        let up = voters.clone().filter(|it| it.running != Some(false));
        let own =
            up.clone().filter_map(|it| *machines.get(&it.id)?).filter(|it| hosts.contains(it));
        let names: Vec<_> =
            own.filter_map(|it| Some(fleet.host(it)?.facts.name.as_str())).collect();
        let (total, left) = (voters.count(), up.count() - names.len());
        (total > 1 && !names.is_empty() && 2 * left <= total).then(|| {
            format!(
                "{} {}, because only {left} of {total} schedulers would run; check `berth replica \
                 list` before you power anything off",
                PreviewView::NEEDS_SCHEDULER,
                names.join(", ")
            )
        })
    }

    pub fn findings(&self, fleet: &Fleet) -> BTreeSet<Finding> {
        let is_down = |id| {
            self.group
                .iter()
                .flat_map(|it| &it.items)
                .any(|it| it.id == id && it.running == Some(false))
        };
        let current = self.reports.iter().filter(|(id, _)| !is_down(**id));
        let own = current
            .flat_map(|(id, it)| it.problems.iter().filter_map(|it| of_scheduler(fleet, *id, it)));
        own.chain(fleet.hosts().filter(|it| it.is_connected()).flat_map(of_host)).collect()
    }
}

fn of_scheduler(fleet: &Fleet, id: u64, problem: &SchedulerProblem) -> Option<Finding> {
    let warning = |risk, text: &str, remedy| Finding {
        kind: "scheduler",
        name: id.to_string(),
        risk,
        is_critical: false,
        text: text.to_owned(),
        remedy,
    };
    Some(match problem {
        SchedulerProblem::NoAuthorityKey
        | SchedulerProblem::BackupsLocal
        | SchedulerProblem::HasKey(_) => return None,
        SchedulerProblem::AuthorityExpiring => warning(
            Some("authority"),
            "trusts only a CA that expires within 180 days",
            "replace it with `berth ca rotate`",
        ),
        SchedulerProblem::DiskLow => Finding {
            is_critical: true,
            ..warning(
                Some("low-disk"),
                "refuses new work, because its disk is nearly full",
                "free space in its data directory",
            )
        },
        SchedulerProblem::BackupStale => warning(
            Some("stale-cell-backup"),
            "has no recent backup of the cell",
            "repair its `backup.directory`; its log has the error",
        ),
        SchedulerProblem::CertificateExpiring => warning(Some("certificate"), EXPIRES, RENEW),
        SchedulerProblem::PublicCertificate(why) => warning(
            Some("certificate"),
            &format!("needs a new public certificate: {why}"),
            "renew the files that `public_tls` names",
        ),
        SchedulerProblem::ClockWrong => warning(
            Some("clock"),
            "has a clock that is over a minute from the cell's time",
            SET_CLOCK,
        ),
        SchedulerProblem::KeyUnusable(why) => Finding {
            is_critical: true,
            ..warning(
                Some("secret-key"),
                &format!("cannot decrypt secrets: {why}"),
                "copy the key file from another scheduler or from its backup",
            )
        },
        SchedulerProblem::PlannerDisagreement => warning(
            None,
            "has planned placements that validation rejects",
            "report this bug with `berth support-bundle`",
        ),
        SchedulerProblem::ControllerPanicked(name) => warning(
            None,
            &format!("had a panic in its {name} controller, whose work may be stuck"),
            "report this bug with `berth support-bundle`",
        ),
        SchedulerProblem::HostRejected { name, reason } => Finding {
            kind: "host",
            name: name.clone(),
            ..warning(
                None,
                &format!("is rejected: {reason}"),
                "correct its node.toml, or stop its node",
            )
        },
        SchedulerProblem::SocketsUnserved(host) => Finding {
            kind: "host",
            name: show::host_name(fleet, *host),
            ..warning(
                None,
                &format!(
                    "cannot be reached by scheduler {id}, so the Docker sockets of its containers hang"
                ),
                "open its stream port to the schedulers, whose logs have the error",
            )
        },
        SchedulerProblem::ImagesUnlisted(id) => Finding {
            kind: "datastore",
            name: show::datastore_name(fleet, *id),
            ..warning(
                None,
                "cannot be listed, so a failover may find its copies of images missing",
                "check its mount; the leader's log has the error",
            )
        },
        SchedulerProblem::DatastoreFilling(id) => Finding {
            kind: "datastore",
            name: show::datastore_name(fleet, *id),
            ..warning(Some("low-disk"), "will be full within six hours", MAKE_SPACE)
        },
    })
}

fn of_host(host: &Host) -> impl Iterator<Item = Finding> {
    let rows = [
        (CERTIFICATE_LABEL, "certificate", EXPIRES, RENEW),
        (CLOCK_LABEL, "clock", "has a clock that is over a minute from the leader's", SET_CLOCK),
        (
            KEEPER_LABEL,
            "no-lease",
            "renews no leases, because its keeper is down",
            "run `systemctl start berth-keeper` on it",
        ),
        (
            LEASES_LABEL,
            "no-lease",
            "has no lease on datastore",
            "add the datastore to its keeper.toml, and run `systemctl restart berth-keeper`",
        ),
    ];
    rows.into_iter().filter_map(|(label, cause, text, remedy)| {
        let value = host.facts.labels.get(label)?;
        let text = if label == LEASES_LABEL { format!("{text} {value}") } else { text.to_owned() };
        Some(Finding {
            kind: "host",
            name: host.facts.name.clone(),
            risk: Some(cause),
            is_critical: false,
            text,
            remedy,
        })
    })
}
