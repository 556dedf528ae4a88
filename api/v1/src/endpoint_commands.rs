//! Converts the settings of an endpoint to commands, for its own routes and for `berth apply`.

use super::errors::{Problem, ProblemKind};
use super::lookup;
use berth_model::command::CommandBody;
use berth_model::endpoint::{EndpointDefaults, PLACEMENT_LABELS, PRIVILEGED_LABEL};
use berth_model::view::{
    DiskLimitsView, DockerSettings, EndpointPolicyPatch, EndpointSettings, QuotaView,
    SYSTEM_ENDPOINT,
};
use berth_model::{
    Bytes, Endpoint, EndpointId, EndpointPolicy, Extension, MilliCpus, Quota, Record, Setting,
    SettingKind, builder,
};
use berth_scheduler_core::fleet::Fleet;

/// Refuses the reserved name for a new endpoint.
pub fn check_name(name: &str) -> Result<(), Problem> {
    if name != SYSTEM_ENDPOINT {
        return Ok(());
    }
    let detail =
        format!("the name `{SYSTEM_ENDPOINT}` is reserved for the cell itself; choose another");
    Err(Problem::new(ProblemKind::NameTaken, detail).at("name"))
}

pub fn disk_limits_command(id: EndpointId, limits: DiskLimitsView) -> CommandBody {
    let (set, remove) = if limits == DiskLimitsView::default() {
        (Extension::EMPTY, vec![SettingKind::DiskLimits])
    } else {
        (Setting::DiskLimits(limits.into()).into(), Vec::new())
    };
    CommandBody::ChangeSettings { record: Record::Endpoint(id), set, remove }
}

/// Builds the command that changes the Docker settings that `body` has.
pub fn docker_command(endpoint: &Endpoint, body: DockerSettings) -> CommandBody {
    if body.docker_socket.is_some_and(|wanted| wanted || endpoint.allows_docker_socket()) {
        return typed_docker_command(endpoint.id, body);
    }
    let text = |number: Option<u64>| number.map(|number| Some(number.to_string()));
    let labels = [
        (PRIVILEGED_LABEL, body.privileged.map(|allowed| allowed.then(|| true.to_string()))),
        (builder::IMAGE_LABEL, body.builder_image.map(Some)),
        (builder::CPU_LABEL, text(body.builder_cpu_millis)),
        (builder::MEMORY_LABEL, text(body.builder_memory_bytes)),
    ];
    let labels = labels.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
    let mut labels: Vec<_> = labels.collect();
    if labels.is_empty() {
        // Use the older command `SetPlacementLabels` when it suffices, because a cell that is being
        // upgraded may not support `SetEndpointLabels` yet.
        let shown = body.placement_labels.unwrap_or(endpoint.shows_placement_labels());
        return CommandBody::SetPlacementLabels { endpoint: endpoint.id, shown };
    }
    let hidden = body.placement_labels.map(|shown| (!shown).then(|| false.to_string()));
    labels.extend(hidden.map(|value| (PLACEMENT_LABELS.to_owned(), value)));
    CommandBody::SetEndpointLabels { endpoint: endpoint.id, labels }
}

/// The newer settings have no label, and need a command that a cell in an upgrade may lack.
fn typed_docker_command(id: EndpointId, body: DockerSettings) -> CommandBody {
    let switches = [
        (Setting::DockerSocket, body.docker_socket),
        (Setting::Privileged, body.privileged),
        (Setting::HiddenPlacementLabels, body.placement_labels.map(|shown| !shown)),
    ];
    let with = |state| switches.iter().filter(move |it| it.1 == Some(state)).map(|it| &it.0);
    let values = [
        body.builder_image.map(Setting::BuilderImage),
        body.builder_cpu_millis.map(|it| Setting::BuilderCpu(MilliCpus(it))),
        body.builder_memory_bytes.map(|it| Setting::BuilderMemory(Bytes(it))),
    ];
    CommandBody::ChangeSettings {
        record: Record::Endpoint(id),
        set: with(true).cloned().chain(values.into_iter().flatten()).collect(),
        remove: with(false).map(Setting::kind).collect(),
    }
}

/// An endpoint's defaults, its quota, and `cold_boot` if the client specified it.
pub type Settings = (EndpointDefaults, Quota, Option<bool>);

/// Builds the command that applies the settings. The command depends only on the request, so a
/// retry builds an identical command. Without `cold_boot`, uses a command that replicas of an older
/// release also accept.
pub fn settings_command(id: EndpointId, (defaults, quota, cold_boot): Settings) -> CommandBody {
    match cold_boot {
        None => CommandBody::ConfigureEndpoint { id, defaults, quota },
        Some(cold_boot) => CommandBody::SetUpEndpoint { id, defaults, quota, cold_boot },
    }
}

pub fn defaults(body: &EndpointSettings) -> EndpointDefaults {
    let default = EndpointDefaults::default();
    EndpointDefaults {
        cpu: body.default_cpu_millis.map_or(default.cpu, MilliCpus),
        memory: body.default_memory_bytes.map_or(default.memory, Bytes),
        disk: body.default_disk_bytes.map_or(default.disk, Bytes),
    }
}

pub fn quota(body: &QuotaView) -> Quota {
    Quota {
        cpu: body.cpu_millis.map(MilliCpus),
        memory: body.memory_bytes.map(Bytes),
        disk: body.disk_bytes.map(Bytes),
        containers: body.container_vms,
    }
}

pub fn policy_command(
    fleet: &Fleet,
    endpoint: &Endpoint,
    patch: &EndpointPolicyPatch,
) -> Result<CommandBody, Problem> {
    let cluster = |at: &str, name: &str| {
        lookup::cluster(fleet, name).map(|cluster| cluster.id).map_err(|problem| problem.at(at))
    };
    let range = |text: &String| {
        text.parse::<berth_model::PortRange>().map_err(|it| Problem::from(it).at("port_ranges"))
    };
    let datastore = |name: &String| lookup::datastore(fleet, name).map(|datastore| datastore.id);
    let old = &endpoint.policy;
    let policy = EndpointPolicy {
        clusters: match &patch.clusters {
            Some(names) => {
                names.iter().map(|it| cluster("clusters", it)).collect::<Result<_, _>>()?
            }
            None => old.clusters.clone(),
        },
        default_cluster: match &patch.default_cluster {
            Some(name) => name.as_ref().map(|it| cluster("default_cluster", it)).transpose()?,
            None => old.default_cluster,
        },
        ports: match &patch.port_ranges {
            Some(texts) => texts.iter().map(range).collect::<Result<_, _>>()?,
            None => old.ports.clone(),
        },
        registries: patch.registries.as_ref().unwrap_or(&old.registries).clone(),
        max_images: patch.max_images.unwrap_or(old.max_images),
        max_image_bytes: patch.max_image_bytes.map_or(old.max_image_bytes, |it| it.map(Bytes)),
        max_networks: patch.max_networks.unwrap_or(old.max_networks),
        requests_per_second: patch.requests_per_second.unwrap_or(old.requests_per_second),
    };
    let image_store = match &patch.image_store {
        Some(name) => name.as_ref().map(datastore).transpose()?,
        None => endpoint.image_store,
    };
    Ok(CommandBody::SetEndpointPolicy {
        endpoint: endpoint.id,
        policy: Box::new(policy),
        image_store,
    })
}
