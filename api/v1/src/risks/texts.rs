//! The names, reasons and remedies of the outcomes of a loss.

use crate::show;
use berth_model::{Admission, ContainerVm, EndpointId, Scope};
use berth_scheduler::Fleet;
use berth_scheduler_core::mobility::StoredObject;
use berth_scheduler_core::whatif::protection::{Cause, Loss, Outcome, Wait};

/// In a remedy, the ID of its risk replaces this text.
pub const OWN_ID: &str = "{id}";

pub struct Finding {
    pub cause: &'static str,
    /// The datastore or rule that has the cause. Otherwise the cluster has it.
    pub object: Option<String>,
    pub reason: String,
    pub remedy: String,
}

pub fn loss_name(scope: &Scope) -> String {
    if let Scope::Domain(level) = scope {
        format!("domain:{level}")
    } else {
        noun(scope).to_owned()
    }
}

pub fn noun(scope: &Scope) -> &str {
    match scope {
        Scope::Host => "host",
        Scope::Domain(level) => level,
        Scope::Cluster => "cluster",
        Scope::Datastore => "datastore",
    }
}

pub fn outcome_name(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::Serves => "serves",
        Outcome::Restarts => "restarts",
        Outcome::Waits(_) => "waits",
        Outcome::StaysDown(_) => "stays-down",
    }
}

/// Returns the kind, the owner and the name of an object's disk.
pub fn disk(fleet: &Fleet, object: StoredObject) -> Option<(&'static str, EndpointId, &str)> {
    match object {
        StoredObject::ContainerVm(id) => {
            fleet.container(id).map(|it| ("delta-disk", it.endpoint(), it.name.as_str()))
        }
        StoredObject::Volume(id) => {
            fleet.volume(id).map(|it| ("volume", it.endpoint(), it.name.as_str()))
        }
        StoredObject::Image(..) => None,
    }
}

fn plain(cause: &'static str, reason: &str, remedy: &str) -> Finding {
    Finding { cause, object: None, reason: reason.to_owned(), remedy: remedy.to_owned() }
}

/// Returns a finding if the container VM would restart without its files. Tasks and system VMs keep none.
pub fn empty_disk(
    fleet: &Fleet,
    vm: &ContainerVm,
    loss: &Loss,
    outcome: Outcome,
) -> Option<Finding> {
    let datastore = fleet.datastore(vm.datastore?)?;
    let is_lost = matches!(outcome, Outcome::Restarts | Outcome::Waits(_))
        && vm.task().is_none()
        && !vm.is_system_vm()
        && fleet
            .hosts_at(datastore.id)
            .all(|it| !it.is_connected() || loss.hosts.binary_search(&it.id).is_ok());
    is_lost.then(|| Finding {
        cause: "empty-disk",
        object: Some(datastore.name.clone()),
        reason: format!(
            "an empty disk replaces the delta disk on {}, which is not shared with another {}", datastore.name, noun(&loss.scope)
        ),
        remedy: format!("run `berth migrate CONTAINER --datastore SHARED` with a datastore that another {} reaches", noun(&loss.scope)),
    })
}

/// Returns `None` for a workload that recovers by itself.
pub fn finding(fleet: &Fleet, cluster: &str, scope: &Scope, outcome: Outcome) -> Option<Finding> {
    Some(match (outcome, scope) {
        (Outcome::Serves | Outcome::Restarts, _) => return None,
        (Outcome::Waits(Wait::Disarmed), _) => {
            plain("disarmed", "HA is disarmed", &format!("run `berth ha arm {cluster}`"))
        }
        (Outcome::Waits(Wait::Brake), Scope::Domain(level)) => plain(
            "brake",
            "the brake would suspend failover",
            &format!("run `berth policy set {cluster} --tolerate-domain {level}`"),
        ),
        (Outcome::Waits(Wait::Brake), _) => plain(
            "brake",
            "the brake would suspend failover",
            &format!(
                "recover any lost hosts, or plan on `berth ha release-brake {cluster}` and run `berth risk accept {OWN_ID}`"
            ),
        ),
        (Outcome::Waits(Wait::Proof), _) => plain(
            "no-proof",
            "without a fence command, nothing would prove that the host is off",
            "put a disk on a shared datastore, or configure `[fence]` in each scheduler.toml",
        ),
        (Outcome::StaysDown(cause), _) => of_cause(fleet, cluster, scope, cause),
    })
}

fn of_cause(fleet: &Fleet, cluster: &str, scope: &Scope, cause: Cause) -> Finding {
    match cause {
        Cause::OptedOut => plain(
            "opted-out",
            "berth.ha=off or --rm turns failover off",
            "create the container without that option",
        ),
        Cause::Pinned => {
            plain("pinned", "a pin allows no other host", "run `berth unpin CONTAINER`")
        }
        Cause::NoOtherHost => plain(
            "no-other-host",
            "no other host that its pins and disks allow is in service",
            "recover a lost host, return one with `berth host undrain HOST`, or add one with `berth join`",
        ),
        Cause::Disk(id) => {
            let name = fleet.datastore(id).map_or_else(|| id.to_string(), |it| it.name.clone());
            Finding {
                cause: "unshared-disk",
                reason: format!("datastore {name} is not shared with a host that could take over"),
                remedy: "move the disks with `berth migrate CONTAINER --datastore SHARED`, and \
                         direct new volumes there with `berth volume-store set`"
                    .to_owned(),
                object: Some(name),
            }
        }
        Cause::Image => plain(
            "unshared-image",
            "no other host reaches the image",
            "berth copies the image by itself; if this lasts, free space on the datastores of \
             the other hosts, and see the leader's log",
        ),
        Cause::FileServer => plain(
            "file-server",
            "the file server of a shared volume would stay down",
            "remove the file server's own risk, which `berth get risks` lists",
        ),
        Cause::Rule(id) => {
            let name = fleet.rule(id).map_or_else(
                || id.to_string(),
                |it| format!("{}/{}", show::endpoint_name(fleet, it.meta.endpoint), it.name),
            );
            Finding {
                cause: "rule",
                reason: format!("the required rule {name} allows no other host"),
                remedy: "add a host that the rule allows with `berth join`, or relax the rule"
                    .to_owned(),
                object: Some(name),
            }
        }
        Cause::Capacity => {
            let policy = fleet.cluster_named(cluster).map(|it| &it.policy.admission);
            let reserve = match scope {
                Scope::Host if policy != Some(&Admission::Off) => String::new(),
                Scope::Domain(level)
                    if policy.and_then(Admission::failure_domain) == Some(level) =>
                {
                    String::new()
                }
                Scope::Host => format!("; `berth policy set {cluster} --tolerate 1` keeps room"),
                Scope::Domain(level) => {
                    format!("; `berth policy set {cluster} --tolerate-domain {level}` keeps room")
                }
                Scope::Cluster | Scope::Datastore => String::new(),
            };
            let remedy = format!(
                "return a host to service, add one with `berth join`, or stop containers{reserve}"
            );
            plain("capacity", "the other hosts lack the failover capacity", &remedy)
        }
        Cause::NoSuitableHost => plain(
            "no-suitable-host",
            "no other host meets the demands",
            "add a suitable host with `berth join`; `berth what-if lose HOST` has the refusals",
        ),
    }
}
