//! The fleet's events after an index: filtered, converted to views, and grouped by revision.

use crate::errors::{Problem, ProblemKind};
use crate::revision::revision;
use crate::show;
use berth_model::revision::OpaqueRevision;
use berth_model::view::{EventView, RevisionView};
use berth_model::{EndpointId, Event, FleetEventKind, Subject};
use berth_scheduler::Fleet;
use berth_scheduler_core::fleet::Compacted;

/// Selects the events that a client requested.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventFeedFilter {
    pub owner: Option<EndpointId>,
    pub kind: Option<&'static str>,
    pub object: Option<Subject>,
}

impl EventFeedFilter {
    /// Returns the events after Raft log index `after`. If the filter selects an endpoint
    /// (`owner`), reads that endpoint's own event history, which reaches further back than the
    /// cell-wide history.
    pub fn events_after<'a>(
        &self,
        fleet: &'a Fleet,
        after: u64,
    ) -> Result<Box<dyn Iterator<Item = &'a Event> + 'a>, Compacted> {
        Ok(match self.owner {
            Some(owner) => Box::new(fleet.endpoint_events_after(owner, after)?),
            None => Box::new(fleet.events_after(after)?),
        })
    }

    fn matches(&self, event: &Event) -> bool {
        self.kind.is_none_or(|kind| kind == event.subject.kind())
            && self.object.is_none_or(|object| object == event.subject)
    }
}

const COMPACTED: &str = "some events after that revision have expired";

pub fn gone(reason: &str) -> Problem {
    Problem::new(
        ProblemKind::Gone,
        format!("{reason}; list the objects again and watch from there"),
    )
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventPage {
    pub events: Vec<EventView>,
    /// Raft log index up to which all events have been examined. The next page starts after this
    /// index.
    pub after: u64,
    pub more: bool,
}

/// Returns the first events after `after`. A revision is never split, so a page may slightly exceed
/// `limit`.
pub fn page(
    fleet: &Fleet,
    after: u64,
    limit: usize,
    filter: &EventFeedFilter,
) -> Result<EventPage, Problem> {
    let events = filter.events_after(fleet, after).map_err(|_| gone(COMPACTED))?;
    let mut page = EventPage { events: Vec::new(), after: fleet.index().max(after), more: false };
    let mut last = after;
    for event in events.filter(|event| filter.matches(event)) {
        if page.events.len() >= limit && event.index != last {
            page.after = last;
            page.more = true;
            break;
        }
        last = event.index;
        page.events.push(event_view(fleet, event, revision(fleet, event.index)));
    }
    Ok(page)
}

/// Returns the newest `count` events after `after`, oldest first.
pub fn last(
    fleet: &Fleet,
    after: u64,
    count: usize,
    filter: &EventFeedFilter,
) -> Result<EventPage, Problem> {
    let events = filter.events_after(fleet, after).map_err(|_| gone(COMPACTED))?;
    let found: Vec<&Event> = events.filter(|event| filter.matches(event)).collect();
    let newest = &found[found.len().saturating_sub(count)..];
    let events = newest.iter().map(|it| event_view(fleet, it, revision(fleet, it.index))).collect();
    Ok(EventPage { events, after: fleet.index().max(after), more: false })
}

/// Returns up to `limit` revisions after `after`, with their indexes.
pub fn revisions(
    fleet: &Fleet,
    after: u64,
    limit: usize,
    filter: &EventFeedFilter,
) -> Result<Vec<(u64, RevisionView)>, Problem> {
    let events = filter.events_after(fleet, after).map_err(|_| gone(COMPACTED))?;
    let mut revisions: Vec<(u64, RevisionView)> = Vec::new();
    for event in events.filter(|event| filter.matches(event)) {
        match revisions.last_mut() {
            Some((index, view)) if *index == event.index => {
                view.events.push(event_view(fleet, event, view.revision.clone()))
            }
            Some(_) | None => {
                if revisions.len() == limit {
                    break;
                }
                let revision = revision(fleet, event.index);
                let events = vec![event_view(fleet, event, revision.clone())];
                revisions.push((event.index, RevisionView { revision, events }));
            }
        }
    }
    Ok(revisions)
}

fn event_view(fleet: &Fleet, event: &Event, revision: OpaqueRevision) -> EventView {
    let (what, phase) = match event.what {
        FleetEventKind::Created => ("created", None),
        FleetEventKind::Changed | FleetEventKind::Updated(_) => ("changed", None),
        FleetEventKind::Removed => ("removed", None),
        FleetEventKind::State(state) => ("state", show::state_name(state)),
        FleetEventKind::Refused => ("refused", None),
        FleetEventKind::Displaced => ("displaced", None),
        FleetEventKind::Expired => ("expired", None),
        FleetEventKind::HostConnected => ("connected", None),
        FleetEventKind::HostSilent => ("silent", None),
        FleetEventKind::MaintenanceBegan => ("maintenance-began", None),
        FleetEventKind::MaintenanceEnded => ("maintenance-ended", None),
        FleetEventKind::HostFound(finding) => ("host-found", Some(finding.name().to_owned())),
        FleetEventKind::HostFenced => ("host-fenced", None),
        FleetEventKind::Lost => ("lost", None),
        FleetEventKind::DeltaReplaced => ("delta-replaced", None),
        FleetEventKind::BrakeEngaged => ("brake-engaged", None),
        FleetEventKind::BrakeReleased => ("brake-released", None),
        FleetEventKind::MigrationBegan => ("migration-began", None),
        FleetEventKind::Migrated => ("migrated", None),
        FleetEventKind::MigrationFailed => ("migration-failed", None),
        FleetEventKind::DrainBegan => ("drain-began", None),
        FleetEventKind::WritesMayBeLost => ("writes-may-be-lost", None),
    };
    let part = if let FleetEventKind::Updated(part) = event.what { Some(part) } else { None };
    EventView {
        revision,
        at_ms: event.at.0,
        endpoint: show::endpoint_name(fleet, event.endpoint),
        kind: event.subject.kind().to_owned(),
        id: id_of(&event.subject),
        name: name(fleet, &event.subject),
        what: what.to_owned(),
        phase,
        detail: part.map(|part| part.name().to_owned()),
    }
}

fn name(fleet: &Fleet, subject: &Subject) -> Option<String> {
    match subject {
        Subject::Cluster(id) => fleet.cluster(*id).map(|cluster| cluster.name.clone()),
        Subject::Host(id) => fleet.host(*id).map(|host| host.facts.name.clone()),
        Subject::Datastore(id) => fleet.datastore(*id).map(|datastore| datastore.name.clone()),
        Subject::Endpoint(id) => fleet.endpoint(*id).map(|endpoint| endpoint.name.clone()),
        Subject::ContainerVm(id) => fleet.container(*id).map(|vm| vm.name.clone()),
        Subject::Rule(id) => fleet.rule(*id).map(|rule| rule.name.clone()),
        Subject::Volume(id) => fleet.volume(*id).map(|volume| volume.name.clone()),
        Subject::Image(_) | Subject::Reservation(_) => None,
    }
}

/// Formats an object's id as the object's `/v1` resource does.
pub fn id_of(subject: &Subject) -> String {
    match subject {
        Subject::Cluster(id) => id.to_string(),
        Subject::Host(id) => id.to_string(),
        Subject::Datastore(id) => id.to_string(),
        Subject::Endpoint(id) => id.to_string(),
        Subject::Image(id) => format!("sha256:{id}"),
        Subject::ContainerVm(id) => id.to_string(),
        Subject::Reservation(id) => id.to_string(),
        Subject::Rule(id) => id.to_string(),
        Subject::Volume(id) => id.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::command::{Bootstrap, Command, CommandBody, Principal};
    use berth_model::{CellId, Quota, RequestId, Timestamp};

    /// Returns a fleet with so much history that its oldest events have been compacted.
    fn compacted_fleet() -> Fleet {
        let id = EndpointId::from_bytes([1; 16]);
        let bootstrap = Bootstrap {
            cell: CellId::from_bytes([2; 16]),
            clusters: Vec::new(),
            endpoints: vec![(id, "default".to_owned(), Default::default())],
        };
        let mut fleet = Fleet::default();
        let mut apply = |body| {
            let command = Command::new(
                Principal::Local,
                EndpointId::SYSTEM,
                RequestId::from_bytes([3; 16]),
                body,
            );
            let index = fleet.index() + 1;
            fleet.apply(index, Timestamp(index), command).unwrap();
            fleet.events_after(0).is_err()
        };
        apply(CommandBody::Bootstrap(bootstrap));
        let configure = |containers| {
            let (defaults, containers) = (Default::default(), Some(containers));
            let quota = Quota { containers, ..Quota::default() };
            apply(CommandBody::ConfigureEndpoint { id, defaults, quota })
        };
        assert!((0..100_000).any(configure), "old events are never evicted");
        fleet
    }

    #[test]
    fn compacted_revision_returns_410_instead_of_partial_event_list() {
        let (fleet, filter) = (compacted_fleet(), EventFeedFilter::default());
        let oldest = fleet.events_after(0).err().unwrap().oldest;
        // The error is returned even if the filter would have excluded the compacted events.
        let hosts = EventFeedFilter { kind: Some("host"), ..filter };
        for filter in [filter, hosts] {
            let refused = [
                page(&fleet, oldest - 1, 1, &filter).unwrap_err(),
                revisions(&fleet, oldest - 1, 1, &filter).unwrap_err(),
            ];
            for problem in refused.map(|problem| problem.view()) {
                assert_eq!((problem.status, problem.code.as_str()), (410, "gone"));
                assert!(problem.detail.contains("list the objects again"), "{}", problem.detail);
            }
        }
        let page = page(&fleet, oldest, 1, &filter).unwrap();
        assert_eq!((page.after, page.more), (oldest + 1, true));
        let revisions = revisions(&fleet, oldest, 1, &filter).unwrap();
        assert_eq!(revisions[0].0, oldest + 1);
    }
}
