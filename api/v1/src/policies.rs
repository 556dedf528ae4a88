//! Policies of clusters: strategy, overcommit, reserves, admission, preemption.

use super::api::newest;
use super::call::Call;
use super::errors::{Problem, ProblemKind, gone};
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::page::Page;
use super::parameter::{CHANGE, LIST, Parameter, READ, fields};
use super::request::{WriteRequest, condition, read_response, reading, write_response};
use super::revision::revision;
use super::settings::bodies::{Policy, PolicyBody, Put};
use super::{lookup, show};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::access::RequiredAccess;
use berth_model::cluster::ClusterPolicy;
use berth_model::cluster::cpu::{AUTO, CpuLevel};
use berth_model::command::CommandBody;
use berth_model::event::Subject;
use berth_model::view::{
    AdmissionView, CellBalancingView, ClusterPolicyView, ListView, PolicyOptions, PolicyRequest,
    PortHosts, bounds,
};
use berth_model::{
    Access, Admission, Bytes, ClusterId, EndpointId, Extension, FeatureLevel, MilliCpus, Permille,
    Record, Setting, SettingKind,
};
use berth_scheduler::Fleet;

const NAME: Parameter =
    Parameter::path("cluster", bounds::NAME, "Name or id of a cluster.", "main");

pub type PutBody = Put<PolicyBody, ClusterPolicyView>;

const ONE: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The policy.",
    content: &[Content::Json(schema_of::<ClusterPolicyView>)],
    etag: true,
};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/policies",
        id: "listPolicies",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "policies",
        summary: "List the policies of all clusters.",
        parameters: &[LIST, &[fields(schema_of::<ClusterPolicyView>)]],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "A page of policies.",
            content: &[Content::Json(schema_of::<ListView<ClusterPolicyView>>)],
            etag: true,
        }],
        problems: &[],
        links: &[],
        handler: handler!(list),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/policies/{cluster}",
        id: "getPolicy",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "policies",
        summary: "Get a cluster's policy.",
        parameters: &[&[NAME, fields(schema_of::<ClusterPolicyView>)], READ],
        body: None,
        answers: &[ONE],
        problems: &[],
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Put,
        path: "/v1/policies/{cluster}",
        id: "putPolicy",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "policies",
        summary: "Replace a cluster's policy. Omitted fields take their default.",
        parameters: &[&[NAME], CHANGE],
        body: Some(Body {
            schema: schema_of::<PutBody>,
            required: true,
            example: r#"{"strategy": "spread", "cpu_overcommit_permille": 4000,
                         "admission": {"mode": "off"}}"#,
        }),
        answers: &[ONE],
        problems: &[
            ProblemKind::Contradiction,
            ProblemKind::Conflict,
            ProblemKind::NotSupported,
            ProblemKind::LowSpace,
        ],
        links: &[],
        handler: handler!(put),
    },
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let list = Page::read(&call, fleet)?.of(
        fleet,
        fleet.clusters(),
        |cluster| cluster.id.to_string(),
        |cluster| &cluster.meta.labels,
        |cluster| show::cluster_policy(fleet, cluster),
    );
    Ok(read_response(&call, &reading, &list.revision.0, &list))
}

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let cluster = lookup::cluster(fleet, call.path("cluster"))?;
    let etag = revision(fleet, cluster.meta.modified);
    Ok(read_response(&call, &reading, &etag.0, &show::cluster_policy(fleet, cluster)))
}

async fn put(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let PolicyBody { members, policy: nested } = call.body::<PutBody>()?.body;
    if nested.is_some() && members != Policy::default() {
        let detail = "cannot be combined with top-level settings; move them into `policy`";
        return Err(Problem::contradiction("policy", detail));
    }
    let request = nested.unwrap_or(members).0;
    let reading = reading(&call).await?;
    let cluster = lookup::cluster(&reading.fleet, call.path("cluster"))?;
    let id = cluster.id;
    let subject = Subject::Cluster(id);
    let condition = condition(&call, &reading.fleet, subject, cluster.meta.modified)?;
    let set = set(&reading.fleet, id, request)?;
    let api = &call.api;
    write.submit_if(api, EndpointId::SYSTEM, "set policy", condition, set).await?;
    let fleet = newest(api);
    let cluster = fleet.cluster(id).ok_or_else(|| gone("cluster"))?;
    let etag = revision(&fleet, cluster.meta.modified);
    Ok(write_response(StatusCode::OK, &etag.0, &show::cluster_policy(&fleet, cluster)))
}

/// Builds the command that sets a cluster's placement policy. A retried request builds an identical
/// command even if the first attempt took effect, so its idempotency key still matches.
pub fn set(
    fleet: &Fleet,
    cluster: ClusterId,
    options: PolicyOptions,
) -> Result<CommandBody, Problem> {
    let PolicyOptions { policy: request, failure_domain, .. } = options;
    let ports = request.published_ports.unwrap_or_default();
    let current = fleet.cluster(cluster).ok_or_else(|| gone("cluster"))?;
    let has_mode = request.admission.is_some();
    let mut policy = policy(fleet, request, &current.policy.cpu_model)?;
    let is_one_loss = policy.admission == Admission::HostFailures { count: 1 };
    let kept = current.policy.admission.failure_domain();
    if let Some(level) = failure_domain.unwrap_or(kept.filter(|_| is_one_loss).map(str::to_owned)) {
        if has_mode && !is_one_loss {
            let detail = "needs the admission mode host-failures with a count of 1; change or omit `admission`";
            return Err(Problem::contradiction("failure_domain", detail));
        }
        let domains = fleet.hosts_of(cluster).map(|host| &host.facts.supply.domain);
        let has_level = domains.map(|path| path.iter().any(|(own, _)| *own == level)).max();
        if has_level == Some(false) && kept != Some(&level) {
            let detail = format!(
                "no host of the cluster has the level {level}; set it in the hosts' configuration"
            );
            return Err(Problem::contradiction("failure_domain", detail));
        }
        policy.admission = Admission::DomainFailure { level };
    }
    if fleet.feature_level() >= FeatureLevel::NETWORKS {
        let ports_where_it_runs = ports == PortHosts::WhereItRuns;
        return Ok(CommandBody::SetUpCluster { cluster, policy, ports_where_it_runs });
    }
    match ports {
        PortHosts::EveryHost => Ok(CommandBody::SetPolicy { cluster, policy }),
        PortHosts::WhereItRuns => {
            let detail = "published_ports: some schedulers run an older release; omit it";
            Err(Problem::new(ProblemKind::NotSupported, detail).at("published_ports"))
        }
    }
}

/// Builds the policy of a new cluster. A non-default `published_ports` is not part of the policy
/// and can be set only by a later update.
pub fn policy_of_new(fleet: &Fleet, request: PolicyRequest) -> Result<ClusterPolicy, Problem> {
    let has_levels = fleet.feature_level() >= FeatureLevel::CPU_LEVELS;
    let cpu_model = if has_levels { AUTO } else { CpuLevel::V2.model() };
    match request.published_ports {
        None | Some(PortHosts::EveryHost) => policy(fleet, request, cpu_model),
        Some(PortHosts::WhereItRuns) => {
            let detail = "policy.published_ports: create the cluster first, then set it with PUT \
                          /v1/policies/{cluster}";
            Err(Problem::new(ProblemKind::Contradiction, detail).at("policy.published_ports"))
        }
    }
}

/// Converts a request into a policy. `cpu_model` is the default if the request has no CPU model.
fn policy(
    fleet: &Fleet,
    request: PolicyRequest,
    cpu_model: &str,
) -> Result<ClusterPolicy, Problem> {
    let cpu_model = request.cpu_model.unwrap_or_else(|| cpu_model.to_owned());
    let is_new = cpu_model == AUTO || CpuLevel::named(&cpu_model).is_some();
    if (is_new || cpu_model.contains(',')) && fleet.feature_level() < FeatureLevel::CPU_LEVELS {
        let detail =
            "cpu_model: some schedulers run an older release; use a QEMU CPU model without flags";
        return Err(Problem::new(ProblemKind::NotSupported, detail).at("cpu_model"));
    }
    let default = ClusterPolicy::default();
    let permille = |request: Option<u32>, default| request.map_or(default, Permille);
    Ok(ClusterPolicy {
        strategy: request.strategy.unwrap_or(default.strategy),
        cpu_overcommit: permille(request.cpu_overcommit_permille, default.cpu_overcommit),
        memory_overcommit: permille(request.memory_overcommit_permille, default.memory_overcommit),
        disk_overcommit: permille(request.disk_overcommit_permille, default.disk_overcommit),
        cpu_reserve: permille(request.cpu_reserve_permille, default.cpu_reserve),
        memory_reserve: permille(request.memory_reserve_permille, default.memory_reserve),
        disk_reserve: permille(request.disk_reserve_permille, default.disk_reserve),
        admission: match request.admission {
            None | Some(AdmissionView::Off) => Admission::Off,
            Some(AdmissionView::HostFailures { count }) => Admission::HostFailures { count },
            Some(AdmissionView::Percentage { cpu_permille, memory_permille }) => {
                let (cpu, memory) = (Permille(cpu_permille), Permille(memory_permille));
                Admission::Percentage { cpu, memory }
            }
            Some(AdmissionView::FailoverHosts { hosts }) => Admission::FailoverHosts {
                hosts: hosts
                    .iter()
                    .map(|name| lookup::host(fleet, name).map(|host| host.id))
                    .collect::<Result<_, Problem>>()
                    .map_err(|problem| problem.at("admission.hosts"))?,
            },
            Some(AdmissionView::Slots { cpu_millis, memory_bytes, failures }) => {
                let (cpu, memory) = (MilliCpus(cpu_millis), Bytes(memory_bytes));
                Admission::Slots { cpu, memory, failures }
            }
        },
        preemption: request.preemption.unwrap_or(default.preemption),
        cpu_model,
    })
}

/// Builds the command that sets a cluster's failover clusters. `None` allows any cluster.
pub fn set_failover(
    fleet: &Fleet,
    cluster: ClusterId,
    names: Option<&[String]>,
) -> Result<CommandBody, Problem> {
    let id_of = |name: &String| lookup::cluster(fleet, name).map(|cluster| cluster.id);
    let clusters = names.map(|names| names.iter().map(id_of).collect::<Result<_, Problem>>());
    Ok(CommandBody::SetFailoverClusters { cluster, clusters: clusters.transpose()? })
}

pub fn set_cell_balancing(cluster: ClusterId, settings: CellBalancingView) -> CommandBody {
    let (set, remove) = if settings == CellBalancingView::default() {
        (Extension::EMPTY, vec![SettingKind::CellBalancing])
    } else {
        (Setting::CellBalancing(settings.into()).into(), Vec::new())
    };
    CommandBody::ChangeSettings { record: Record::Cluster(cluster), set, remove }
}
