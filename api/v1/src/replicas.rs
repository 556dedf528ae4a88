//! Replica operations: list, add, remove, replace and transfer leadership. A started change
//! continues in the background, and repeating a request is harmless.

use super::api::Api;
use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::parameter::{Parameter, ParameterLocation, ParameterType, WAIT, WRITE};
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_model::Access;
use berth_model::view::{MemberRole, MemberView, ReplicaRequest, ReplicasView, bounds};
use berth_scheduler::replicas::{Group, GroupError, MembershipChange, MembershipRefusal};
use std::net::SocketAddr;

const fn replica(example: &'static str) -> Parameter {
    Parameter {
        name: "replica",
        place: ParameterLocation::Path,
        shape: ParameterType::Number { least: 1, most: bounds::REPLICA_MAX },
        summary: "Replica number.",
        example: Some(example),
        is_required: true,
    }
}

const COMPLETE: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The replicas. The change is complete.",
    content: &[Content::Json(schema_of::<ReplicasView>)],
    etag: false,
};
const IN_PROGRESS: ResponseSpec = ResponseSpec {
    status: 202,
    summary: "The replicas. The change continues in the \
        background.",
    ..COMPLETE
};

const NEW: Body = Body {
    schema: schema_of::<ReplicaRequest>,
    required: true,
    example: r#"{"id": 2, "address": "127.0.0.1:7122"}"#,
};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/replicas",
        id: "listReplicas",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "replicas",
        summary: "List the cell's replicas as the leader sees them.",
        parameters: &[],
        body: None,
        answers: &[ResponseSpec { summary: "The replicas.", ..COMPLETE }],
        problems: &[],
        links: &[],
        handler: handler!(list),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/replicas",
        id: "addReplica",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "replicas",
        summary: "Add a scheduler with an empty disk. It becomes a voter after it catches up.",
        parameters: &[&[WAIT], WRITE],
        body: Some(NEW),
        answers: &[COMPLETE, IN_PROGRESS],
        problems: &[ProblemKind::Conflict],
        links: &[],
        handler: handler!(add),
    },
    Operation {
        verb: HttpMethod::Delete,
        path: "/v1/replicas/{replica}",
        id: "removeReplica",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "replicas",
        summary: "Remove a replica, if the others keep a quorum without it.",
        parameters: &[&[replica("7"), WAIT], WRITE],
        body: None,
        answers: &[COMPLETE, IN_PROGRESS],
        problems: &[ProblemKind::Conflict],
        links: &[],
        handler: handler!(remove),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/replicas/{replica}/replace",
        id: "replaceReplica",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "replicas",
        summary: "Replace a live or dead replica with a scheduler that has an empty disk.",
        parameters: &[&[replica("1"), WAIT], WRITE],
        body: Some(NEW),
        answers: &[COMPLETE, IN_PROGRESS],
        problems: &[ProblemKind::Conflict],
        links: &[],
        handler: handler!(replace),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/replicas/{replica}/transfer",
        id: "transferLeadership",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "replicas",
        summary: "Transfer leadership to a replica.",
        parameters: &[&[replica("1"), WAIT], WRITE],
        body: None,
        answers: &[COMPLETE, IN_PROGRESS],
        problems: &[ProblemKind::Conflict],
        links: &[],
        handler: handler!(transfer),
    },
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    Ok(HttpResponse::Ok().json(view(&call.api.scheduler.group().await)))
}

async fn add(call: Call) -> Result<HttpResponse, Problem> {
    let (id, address) = new_replica(&call)?;
    super::self_service::require(&call, berth_wire::tls::Role::Scheduler, &id.to_string())?;
    change(&call, MembershipChange::Add { id, address }).await
}

async fn remove(call: Call) -> Result<HttpResponse, Problem> {
    change(&call, MembershipChange::Remove { id: path_replica(&call)? }).await
}

async fn replace(call: Call) -> Result<HttpResponse, Problem> {
    let (new, address) = new_replica(&call)?;
    super::self_service::require(&call, berth_wire::tls::Role::Scheduler, &new.to_string())?;
    change(&call, MembershipChange::Replace { old: path_replica(&call)?, new, address }).await
}

async fn transfer(call: Call) -> Result<HttpResponse, Problem> {
    change(&call, MembershipChange::Transfer { to: path_replica(&call)? }).await
}

fn path_replica(call: &Call) -> Result<u64, Problem> {
    call.number("replica")
        .ok_or_else(|| Problem::not_found("a replica is identified by its number"))
}

fn new_replica(call: &Call) -> Result<(u64, SocketAddr), Problem> {
    let ReplicaRequest { id, address } = call.body()?;
    let parsed = address.parse();
    let parsed =
        parsed.map_err(|_| Problem::new(ProblemKind::Invalid, format!("address: {address}")))?;
    Ok((id, parsed))
}

async fn change(call: &Call, change: MembershipChange) -> Result<HttpResponse, Problem> {
    let summary = match change {
        MembershipChange::Add { id, address } => format!("add {id} at {address}"),
        MembershipChange::Remove { id } => format!("remove {id}"),
        MembershipChange::Replace { old, new, address } => {
            format!("replace {old} with {new} at {address}")
        }
        MembershipChange::Transfer { to } => format!("transfer leadership to {to}"),
    };
    tracing::info!(change = summary.as_str(), "replica change requested");
    let group = call.api.scheduler.change_group(change, call.wait()).await?;
    let mut response = match change.is_complete(&group.members, group.leader) {
        true => HttpResponse::Ok(),
        false => HttpResponse::Accepted(),
    };
    Ok(response.json(view(&group)))
}

pub(super) fn view(group: &Group) -> ReplicasView {
    let members = &group.members;
    let role = |id| match () {
        () if group.leader == Some(id) => MemberRole::Leader,
        () if members.voters.contains(&id) => MemberRole::Voter,
        () if members.learners.contains(&id) => MemberRole::Learner,
        () => MemberRole::Leaving,
    };
    let items = members.addresses.iter().map(|(id, address)| {
        let seen = group.seen.get(id);
        MemberView {
            id: *id,
            address: address.to_string(),
            role: role(*id),
            running: seen.map(|seen| seen.runs),
            behind: seen.map(|seen| group.commit.saturating_sub(seen.matched)),
            replaces: members
                .joining
                .filter(|joining| joining.replica == *id)
                .and_then(|joining| joining.replaces),
        }
    });
    ReplicasView { leader: group.leader, items: items.collect() }
}

impl From<GroupError> for Problem {
    fn from(error: GroupError) -> Self {
        let kind = match &error {
            GroupError::Refused(MembershipRefusal::Unknown(_)) => ProblemKind::NotFound,
            GroupError::Refused(_) => ProblemKind::Conflict,
            GroupError::NoLeader => ProblemKind::NoLeader,
            GroupError::Unfinished => ProblemKind::TimedOut,
            GroupError::Stopped => ProblemKind::Ending,
        };
        Self::new(kind, error.to_string())
    }
}

/// Only the leader knows the status of the replicas.
pub async fn status(api: &Api) -> Option<ReplicasView> {
    api.scheduler.replica().leader?;
    // If the leader does not answer, the view is local and has no status.
    let is_answered =
        |it: &ReplicasView| it.items.len() == 1 || it.items.iter().any(|it| it.running.is_some());
    Some(view(&api.scheduler.group().await)).filter(|it| it.leader.is_some() && is_answered(it))
}

#[cfg(test)]
mod tests {
    use super::*;
    use regex_lite::Regex;
    use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

    proptest::proptest! {
        /// The handler must parse every address that the OpenAPI pattern accepts.
        #[test]
        fn every_address_matching_openapi_pattern_parses(
            text in proptest::string::string_regex(bounds::ADDRESS.trim_matches(['^', '$'])).unwrap(),
        ) {
            proptest::prop_assert!(text.parse::<SocketAddr>().is_ok(), "{text}");
            proptest::prop_assert!(text.len() <= bounds::ADDRESS_MAX as usize, "{text}");
        }

        /// The OpenAPI pattern must accept every address that a listener may have.
        #[test]
        fn every_formatted_socket_address_matches_openapi_pattern(
            ipv4: u32, ipv6: u128, port in 1..=u16::MAX,
        ) {
            let pattern = Regex::new(bounds::ADDRESS).unwrap();
            // Avoid `0.0.0.0/8`, which contains no host address.
            let ipv4 = IpAddr::from(Ipv4Addr::from_bits(ipv4 | 1 << 24));
            for address in [ipv4, IpAddr::from(Ipv6Addr::from_bits(ipv6 | 1 << 127))] {
                let text = SocketAddr::from((address, port)).to_string();
                proptest::prop_assert!(pattern.is_match(&text), "{text}");
            }
        }
    }
}
