//! The features that affect placement, and which of them apply to one container VM.

use super::cell::Cell;
use super::workload::ORIGIN;
use crate::simulation::rng::SimRng;
use berth_model::availability::BalancingMode;
use berth_model::migration::MIRRORS_LABEL;
use berth_model::{Admission, ContainerVm, EndpointId, Host, Quota, RuleKind, Scope, Strength};
use berth_scheduler_core::fleet::Fleet;

macro_rules! features {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Feature { $($(#[$doc])* $name),* }

        impl Feature {
            pub const ALL: &[Feature] = &[$(Feature::$name),*];
        }
    };
}

features! {
    Together, Apart, AtMost, Spread, Near, Away, HostRule, DatastoreRule, PreferredRule,
    /// The scopes of placement rules.
    HostScope, RackScope, ZoneScope, ClusterScope, DatastoreScope,
    Clusters, CommonDatastore, LocalDatastores, FailoverPolicy, EndpointClusters,
    HostPin, ClusterPin, DatastorePin, HostLabels, HaLabels,
    Reservation, Gang, Priority, Preemption, Quota,
    /// The modes of admission control.
    HostFailures, Percentage, FailoverHosts, Slots,
    Numa, NamedResources, Volume, FileServer, DiskCopies,
    HostDrain, ClusterDrain, Balancing, HostChanges, ClusterChanges,
    /// The cell starts at an earlier feature level.
    Upgrade,
    /// The cell has services. [`Features::random`] leaves it to the run's last round.
    Service,
}

impl Feature {
    pub const ADMISSION_MODES: [Feature; 4] =
        [Feature::HostFailures, Feature::Percentage, Feature::FailoverHosts, Feature::Slots];
}

/// A set of features.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Features(u64);

impl Features {
    /// Returns a random set of features. The probability of including each feature is itself
    /// random, so some seeds enable few features and others many.
    pub fn random(rng: &mut SimRng) -> Features {
        let (mut features, permille) = (Features::default(), rng.within(250..900) as u32);
        for feature in Feature::ALL.iter().filter(|it| **it != Feature::Service) {
            features.set(*feature, rng.permille(permille));
        }
        features.set(Feature::Clusters, rng.permille(500));
        features
    }

    pub fn has(self, feature: Feature) -> bool {
        self.0 >> feature as u32 & 1 == 1
    }

    /// Adds the feature if `is_on`.
    pub fn set(&mut self, feature: Feature, is_on: bool) {
        self.0 |= u64::from(is_on) << feature as u32;
    }

    pub fn iter(self) -> impl Iterator<Item = Feature> {
        Feature::ALL.iter().copied().filter(move |feature| self.has(*feature))
    }

    /// Returns the features that currently apply to a container VM on `host`.
    pub fn of(cell: &Cell, vm: &ContainerVm, host: &Host) -> Features {
        let (fleet, demand) = (&*cell.fleet, &vm.spec.demand);
        let mut found = Features(cell.history.0 | Features::of_rules(fleet, vm).0);
        let (Some(cluster), Some(endpoint)) =
            (fleet.cluster(host.cluster), fleet.endpoint(vm.endpoint()))
        else {
            return found;
        };
        let origin = vm.labels().get(ORIGIN).map(String::as_str);
        let balancing = fleet.availability_policy(cluster.id).balancing.mode;
        let stores = || host.facts.datastores.keys().filter_map(|id| fleet.datastore(*id));
        let facts = [
            (Feature::Clusters, fleet.clusters().len() > 1),
            (Feature::CommonDatastore, stores().any(|it| fleet.clusters_at(it.id).count() > 1)),
            (Feature::LocalDatastores, stores().any(|it| it.hosts.len() == 1)),
            (Feature::FailoverPolicy, cluster.failover_clusters.is_some()),
            (Feature::EndpointClusters, !endpoint.policy.clusters.is_empty()),
            (Feature::HostPin, demand.host.is_some()),
            (Feature::ClusterPin, demand.cluster.is_some()),
            (Feature::DatastorePin, demand.datastore.is_some()),
            (Feature::HostLabels, demand.host_labels.keys().any(|it| !it.starts_with("berth."))),
            (Feature::HaLabels, vm.labels().keys().any(|it| it.starts_with("berth.ha"))),
            (Feature::Reservation, origin.is_some()),
            (Feature::Gang, origin == Some("gang")),
            (Feature::Priority, demand.priority != 0),
            (Feature::Preemption, cluster.policy.preemption),
            (Feature::Quota, endpoint.quota != Quota::default()),
            (Feature::Numa, demand.numa.is_some()),
            (Feature::NamedResources, !demand.resources.is_empty()),
            (Feature::Volume, !demand.disks.is_empty()),
            (Feature::FileServer, vm.is_system_vm() || vm.spec.shared_volumes().next().is_some()),
            (Feature::DiskCopies, host.facts.labels.contains_key(MIRRORS_LABEL)),
            (Feature::HostDrain, fleet.drains().next().is_some()),
            (Feature::ClusterDrain, fleet.clusters().any(|it| it.drain.is_some())),
            (Feature::Balancing, balancing == BalancingMode::Automatic),
            (Feature::Service, fleet.services().next().is_some()),
        ];
        facts.into_iter().for_each(|(feature, applies)| found.set(feature, applies));
        match cluster.policy.admission {
            Admission::Off => {}
            Admission::HostFailures { .. } | Admission::DomainFailure { .. } => {
                found.set(Feature::HostFailures, true)
            }
            Admission::Percentage { .. } => found.set(Feature::Percentage, true),
            Admission::FailoverHosts { .. } => found.set(Feature::FailoverHosts, true),
            Admission::Slots { .. } => found.set(Feature::Slots, true),
        }
        found
    }

    fn of_rules(fleet: &Fleet, vm: &ContainerVm) -> Features {
        let mut found = Features::default();
        let owners = [EndpointId::SYSTEM, vm.endpoint()];
        let rules = fleet.rules().filter(|rule| owners.contains(&rule.meta.endpoint));
        for spec in rules.map(|rule| &rule.spec).filter(|it| it.selector.matches(vm.labels())) {
            let kind = match spec.kind {
                RuleKind::Together { .. } => Feature::Together,
                RuleKind::Apart { .. } => Feature::Apart,
                RuleKind::AtMost { .. } => Feature::AtMost,
                RuleKind::Spread { .. } => Feature::Spread,
                RuleKind::Near { .. } => Feature::Near,
                RuleKind::Away { .. } => Feature::Away,
                RuleKind::Hosts { .. } => Feature::HostRule,
                RuleKind::Datastores { .. } => Feature::DatastoreRule,
            };
            let scope = spec.kind.scope().map_or(kind, |scope| match scope {
                Scope::Host => Feature::HostScope,
                Scope::Domain(level) if level == "rack" => Feature::RackScope,
                Scope::Domain(_) => Feature::ZoneScope,
                Scope::Cluster => Feature::ClusterScope,
                Scope::Datastore => Feature::DatastoreScope,
            });
            found.set(kind, true);
            found.set(scope, true);
            found.set(Feature::PreferredRule, spec.strength != Strength::Required);
        }
        found
    }
}
