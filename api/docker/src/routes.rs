//! Every route of the Docker API document, with its handler or the reason why it is not served.
//!
//! Guarantees: every route of the document is listed, which the example `check_api_document`
//! checks. A route that is not served is refused with a message that names the feature. Any other
//! path is not found.
//!
//! Does not: check queries or bodies; `fields` and the handlers do.

use berth_model::Access;

/// How a route is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Served {
    By(Endpoint),
    /// Not implemented yet. The text names the feature and a workaround.
    NotYet(&'static str),
    /// Deliberately unsupported.
    Never(&'static str),
    /// The route acts on something that berth never has. The response is the error
    /// that Docker Engine returns when that thing is absent, because clients call the route during
    /// clean-up and treat that error as success.
    Absent(&'static str),
}

/// A Docker API operation that has a handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Endpoint {
    Ping,
    Version,
    Info,
    Events,
    ImageList,
    ImageInspect,
    ImageLoad,
    ImageHistory,
    ImageCreate,
    ImagePush,
    ImageTag,
    ImageDelete,
    ImagePrune,
    ImageSave,
    ImagesSave,
    Login,
    Distribution,
    ImageSearch,
    Commit,
    ContainerExport,
    ContainerList,
    ContainerCreate,
    ContainerInspect,
    ContainerLogs,
    ContainerResize,
    ContainerStart,
    ContainerStop,
    ContainerRestart,
    ContainerKill,
    ContainerAttach,
    ContainerAttachWebsocket,
    ContainerWait,
    ContainerDelete,
    ContainerTop,
    ContainerChanges,
    ContainerStats,
    ContainerPause,
    ContainerUnpause,
    ContainerRename,
    ContainerUpdate,
    ContainerPrune,
    NetworkPrune,
    BuildPrune,
    BuildGrpc,
    Build,
    BuildCancel,
    BuildSession,
    ContainerArchiveInfo,
    ContainerArchiveRead,
    ContainerArchiveWrite,
    ExecCreate,
    ExecStart,
    ExecResize,
    ExecInspect,
    NetworkList,
    NetworkInspect,
    NetworkCreate,
    NetworkDelete,
    NetworkConnect,
    NetworkDisconnect,
    VolumeList,
    VolumeCreate,
    VolumeInspect,
    VolumeDelete,
    VolumePrune,
    DiskUse,
    FileList,
    FilePull,
    FilePush,
    FileDelete,
    FileMove,
    FileUses,
    PodEngine,
    NodeList,
    NodeInspect,
    SwarmInspect,
    SwarmInit,
    SwarmLeave,
    ServiceList,
    ServiceCreate,
    ServiceInspect,
    ServiceDelete,
    ServiceUpdate,
    ServiceLogs,
    TaskList,
    TaskInspect,
    TaskLogs,
    SecretList,
    SecretCreate,
    SecretInspect,
    SecretDelete,
    SecretUpdate,
    ConfigList,
    ConfigCreate,
    ConfigInspect,
    ConfigDelete,
    ConfigUpdate,
}

impl Endpoint {
    /// Whether a container may call this operation through its Docker socket. SECURITY.md has this list too.
    pub(crate) const fn is_in_socket_view(self) -> bool {
        matches!(
            self,
            Endpoint::Ping
                | Endpoint::Version
                | Endpoint::Info
                | Endpoint::Events
                | Endpoint::ContainerList
                | Endpoint::ContainerInspect
                | Endpoint::ImageList
                | Endpoint::ImageInspect
                | Endpoint::NetworkList
                | Endpoint::NetworkInspect
                | Endpoint::VolumeList
                | Endpoint::VolumeInspect
                | Endpoint::NodeList
                | Endpoint::NodeInspect
                | Endpoint::ServiceList
                | Endpoint::ServiceInspect
                | Endpoint::TaskList
                | Endpoint::TaskInspect
        )
    }

    /// Returns the role that a caller needs for this operation.
    pub const fn access(self) -> Access {
        match self {
            Endpoint::Ping
            | Endpoint::Version
            | Endpoint::Info
            | Endpoint::Events
            | Endpoint::ImageList
            | Endpoint::ImageInspect
            | Endpoint::ImageHistory
            | Endpoint::ContainerList
            | Endpoint::ContainerInspect
            | Endpoint::ContainerLogs
            | Endpoint::ContainerWait
            | Endpoint::ContainerTop
            | Endpoint::ContainerChanges
            | Endpoint::ContainerStats
            | Endpoint::ExecInspect
            | Endpoint::NetworkList
            | Endpoint::NetworkInspect
            | Endpoint::VolumeList
            | Endpoint::VolumeInspect
            | Endpoint::NodeList
            | Endpoint::NodeInspect
            | Endpoint::SwarmInspect
            | Endpoint::SecretList
            | Endpoint::SecretInspect
            | Endpoint::ConfigList
            | Endpoint::ConfigInspect
            | Endpoint::ServiceList
            | Endpoint::ServiceInspect
            | Endpoint::ServiceLogs
            | Endpoint::TaskList
            | Endpoint::TaskInspect
            | Endpoint::TaskLogs
            | Endpoint::DiskUse => Access::Viewer,
            Endpoint::ImageLoad
            | Endpoint::ImageCreate
            | Endpoint::ImagePush
            | Endpoint::ImageTag
            | Endpoint::ImageDelete
            | Endpoint::ImagePrune
            | Endpoint::ImageSave
            | Endpoint::ImagesSave
            | Endpoint::Login
            | Endpoint::Distribution
            | Endpoint::ImageSearch
            | Endpoint::Commit
            | Endpoint::ContainerExport
            | Endpoint::ContainerCreate
            | Endpoint::ContainerResize
            | Endpoint::ContainerStart
            | Endpoint::ContainerStop
            | Endpoint::ContainerRestart
            | Endpoint::ContainerKill
            | Endpoint::ContainerAttach
            | Endpoint::ContainerAttachWebsocket
            | Endpoint::ContainerDelete
            | Endpoint::ContainerPause
            | Endpoint::ContainerUnpause
            | Endpoint::ContainerRename
            | Endpoint::ContainerUpdate
            | Endpoint::ContainerPrune
            | Endpoint::NetworkCreate
            | Endpoint::NetworkDelete
            | Endpoint::NetworkConnect
            | Endpoint::NetworkDisconnect
            | Endpoint::NetworkPrune
            | Endpoint::VolumeCreate
            | Endpoint::VolumeDelete
            | Endpoint::VolumePrune
            | Endpoint::Build
            | Endpoint::BuildCancel
            | Endpoint::BuildSession
            | Endpoint::BuildGrpc
            | Endpoint::BuildPrune
            | Endpoint::ContainerArchiveInfo
            | Endpoint::ContainerArchiveRead
            | Endpoint::ContainerArchiveWrite
            | Endpoint::ExecCreate
            | Endpoint::ExecStart
            | Endpoint::FileList
            | Endpoint::FilePull
            | Endpoint::FilePush
            | Endpoint::FileDelete
            | Endpoint::FileMove
            | Endpoint::FileUses
            | Endpoint::PodEngine
            | Endpoint::SwarmInit
            | Endpoint::SwarmLeave
            | Endpoint::SecretCreate
            | Endpoint::SecretDelete
            | Endpoint::SecretUpdate
            | Endpoint::ConfigCreate
            | Endpoint::ConfigDelete
            | Endpoint::ConfigUpdate
            | Endpoint::ServiceCreate
            | Endpoint::ServiceDelete
            | Endpoint::ServiceUpdate
            | Endpoint::ExecResize => Access::Operator,
        }
    }
}

use Served::{By, Never};

const JOIN: &str = "hosts join the cell and not a swarm; run `berth join` on the new host";
const SWARM_UPDATE: &str = "a swarm has no settings or join tokens of its own; configure the \
     schedulers, or see `berth endpoint set` and `berth token`";
const UNLOCK: &str = "a swarm is never locked: the schedulers keep the key of the secrets outside \
     their log; leave this step out";
const NODE_UPDATE: &str =
    "hosts belong to the cell; drain or label one with `berth host drain` or `berth host label`";
const NODE_REMOVE: &str = "hosts belong to the cell; remove one with `berth host delete`";
const PLUGINS: &str =
    "plugins are not supported; berth has its own volumes, networks and log drivers";
const CLUSTER_VOLUMES: &str = "cluster volumes are not supported; grow a volume with docker volume \
     create --label berth.capacity=SIZE NAME, and change its labels with berth volume label";

/// All routes as (method, path template from the API document, handling).
pub const ROUTES: &[(&str, &str, Served)] = &[
    ("GET", "/containers/json", By(Endpoint::ContainerList)),
    ("POST", "/containers/create", By(Endpoint::ContainerCreate)),
    ("GET", "/containers/{id}/json", By(Endpoint::ContainerInspect)),
    ("GET", "/containers/{id}/top", By(Endpoint::ContainerTop)),
    ("GET", "/containers/{id}/logs", By(Endpoint::ContainerLogs)),
    ("GET", "/containers/{id}/changes", By(Endpoint::ContainerChanges)),
    ("GET", "/containers/{id}/export", By(Endpoint::ContainerExport)),
    ("GET", "/containers/{id}/stats", By(Endpoint::ContainerStats)),
    ("POST", "/containers/{id}/resize", By(Endpoint::ContainerResize)),
    ("POST", "/containers/{id}/start", By(Endpoint::ContainerStart)),
    ("POST", "/containers/{id}/stop", By(Endpoint::ContainerStop)),
    ("POST", "/containers/{id}/restart", By(Endpoint::ContainerRestart)),
    ("POST", "/containers/{id}/kill", By(Endpoint::ContainerKill)),
    ("POST", "/containers/{id}/update", By(Endpoint::ContainerUpdate)),
    ("POST", "/containers/{id}/rename", By(Endpoint::ContainerRename)),
    ("POST", "/containers/{id}/pause", By(Endpoint::ContainerPause)),
    ("POST", "/containers/{id}/unpause", By(Endpoint::ContainerUnpause)),
    ("POST", "/containers/{id}/attach", By(Endpoint::ContainerAttach)),
    ("GET", "/containers/{id}/attach/ws", By(Endpoint::ContainerAttachWebsocket)),
    ("POST", "/containers/{id}/wait", By(Endpoint::ContainerWait)),
    ("DELETE", "/containers/{id}", By(Endpoint::ContainerDelete)),
    ("HEAD", "/containers/{id}/archive", By(Endpoint::ContainerArchiveInfo)),
    ("GET", "/containers/{id}/archive", By(Endpoint::ContainerArchiveRead)),
    ("PUT", "/containers/{id}/archive", By(Endpoint::ContainerArchiveWrite)),
    ("POST", "/containers/prune", By(Endpoint::ContainerPrune)),
    ("GET", "/images/json", By(Endpoint::ImageList)),
    ("POST", "/build", By(Endpoint::Build)),
    ("POST", "/build/prune", By(Endpoint::BuildPrune)),
    ("POST", "/images/create", By(Endpoint::ImageCreate)),
    ("GET", "/images/{name}/json", By(Endpoint::ImageInspect)),
    ("GET", "/images/{name}/history", By(Endpoint::ImageHistory)),
    ("POST", "/images/{name}/push", By(Endpoint::ImagePush)),
    ("POST", "/images/{name}/tag", By(Endpoint::ImageTag)),
    ("DELETE", "/images/{name}", By(Endpoint::ImageDelete)),
    ("GET", "/images/search", By(Endpoint::ImageSearch)),
    ("POST", "/images/prune", By(Endpoint::ImagePrune)),
    ("POST", "/auth", By(Endpoint::Login)),
    ("GET", "/info", By(Endpoint::Info)),
    ("GET", "/version", By(Endpoint::Version)),
    ("GET", "/_ping", By(Endpoint::Ping)),
    ("HEAD", "/_ping", By(Endpoint::Ping)),
    ("POST", "/commit", By(Endpoint::Commit)),
    ("GET", "/events", By(Endpoint::Events)),
    ("GET", "/system/df", By(Endpoint::DiskUse)),
    ("GET", "/images/{name}/get", By(Endpoint::ImageSave)),
    ("GET", "/images/get", By(Endpoint::ImagesSave)),
    ("POST", "/images/load", By(Endpoint::ImageLoad)),
    ("POST", "/containers/{id}/exec", By(Endpoint::ExecCreate)),
    ("POST", "/exec/{id}/start", By(Endpoint::ExecStart)),
    ("POST", "/exec/{id}/resize", By(Endpoint::ExecResize)),
    ("GET", "/exec/{id}/json", By(Endpoint::ExecInspect)),
    ("GET", "/volumes", By(Endpoint::VolumeList)),
    ("POST", "/volumes/create", By(Endpoint::VolumeCreate)),
    ("GET", "/volumes/{name}", By(Endpoint::VolumeInspect)),
    ("PUT", "/volumes/{name}", Never(CLUSTER_VOLUMES)),
    ("DELETE", "/volumes/{name}", By(Endpoint::VolumeDelete)),
    ("POST", "/volumes/prune", By(Endpoint::VolumePrune)),
    ("GET", "/networks", By(Endpoint::NetworkList)),
    ("GET", "/networks/{id}", By(Endpoint::NetworkInspect)),
    ("DELETE", "/networks/{id}", By(Endpoint::NetworkDelete)),
    ("POST", "/networks/create", By(Endpoint::NetworkCreate)),
    ("POST", "/networks/{id}/connect", By(Endpoint::NetworkConnect)),
    ("POST", "/networks/{id}/disconnect", By(Endpoint::NetworkDisconnect)),
    ("POST", "/networks/prune", By(Endpoint::NetworkPrune)),
    ("GET", "/plugins", Never(PLUGINS)),
    ("GET", "/plugins/privileges", Never(PLUGINS)),
    ("POST", "/plugins/pull", Never(PLUGINS)),
    ("GET", "/plugins/{name}/json", Never(PLUGINS)),
    ("DELETE", "/plugins/{name}", Never(PLUGINS)),
    ("POST", "/plugins/{name}/enable", Never(PLUGINS)),
    ("POST", "/plugins/{name}/disable", Never(PLUGINS)),
    ("POST", "/plugins/{name}/upgrade", Never(PLUGINS)),
    ("POST", "/plugins/create", Never(PLUGINS)),
    ("POST", "/plugins/{name}/push", Never(PLUGINS)),
    ("POST", "/plugins/{name}/set", Never(PLUGINS)),
    ("GET", "/nodes", By(Endpoint::NodeList)),
    ("GET", "/nodes/{id}", By(Endpoint::NodeInspect)),
    ("DELETE", "/nodes/{id}", Never(NODE_REMOVE)),
    ("POST", "/nodes/{id}/update", Never(NODE_UPDATE)),
    ("GET", "/swarm", By(Endpoint::SwarmInspect)),
    ("POST", "/swarm/init", By(Endpoint::SwarmInit)),
    ("POST", "/swarm/join", Never(JOIN)),
    ("POST", "/swarm/leave", By(Endpoint::SwarmLeave)),
    ("POST", "/swarm/update", Never(SWARM_UPDATE)),
    ("GET", "/swarm/unlockkey", Never(UNLOCK)),
    ("POST", "/swarm/unlock", Never(UNLOCK)),
    ("GET", "/services", By(Endpoint::ServiceList)),
    ("POST", "/services/create", By(Endpoint::ServiceCreate)),
    ("GET", "/services/{id}", By(Endpoint::ServiceInspect)),
    ("DELETE", "/services/{id}", By(Endpoint::ServiceDelete)),
    ("POST", "/services/{id}/update", By(Endpoint::ServiceUpdate)),
    ("GET", "/services/{id}/logs", By(Endpoint::ServiceLogs)),
    ("GET", "/tasks", By(Endpoint::TaskList)),
    ("GET", "/tasks/{id}", By(Endpoint::TaskInspect)),
    ("GET", "/tasks/{id}/logs", By(Endpoint::TaskLogs)),
    ("GET", "/secrets", By(Endpoint::SecretList)),
    ("POST", "/secrets/create", By(Endpoint::SecretCreate)),
    ("GET", "/secrets/{id}", By(Endpoint::SecretInspect)),
    ("DELETE", "/secrets/{id}", By(Endpoint::SecretDelete)),
    ("POST", "/secrets/{id}/update", By(Endpoint::SecretUpdate)),
    ("GET", "/configs", By(Endpoint::ConfigList)),
    ("POST", "/configs/create", By(Endpoint::ConfigCreate)),
    ("GET", "/configs/{id}", By(Endpoint::ConfigInspect)),
    ("DELETE", "/configs/{id}", By(Endpoint::ConfigDelete)),
    ("POST", "/configs/{id}/update", By(Endpoint::ConfigUpdate)),
    ("GET", "/distribution/{name}/json", By(Endpoint::Distribution)),
    ("POST", "/session", By(Endpoint::BuildSession)),
    ("POST", "/grpc", By(Endpoint::BuildGrpc)),
    // The following routes are not in the Docker API document.
    ("POST", "/build/cancel", By(Endpoint::BuildCancel)),
    ("GET", "/berth/files", By(Endpoint::FileList)),
    ("POST", "/berth/files", By(Endpoint::FilePush)),
    ("DELETE", "/berth/files", By(Endpoint::FileDelete)),
    ("POST", "/berth/files/move", By(Endpoint::FileMove)),
    ("GET", "/berth/files/uses", By(Endpoint::FileUses)),
    ("GET", "/berth/files/archive", By(Endpoint::FilePull)),
    ("POST", "/berth/pods/{id}/engine", By(Endpoint::PodEngine)),
];

/// First path segments of the routes whose `{name}` placeholder may span several segments, because
/// image names contain slashes.
const LONG_NAMES: [&str; 3] = ["images", "distribution", "plugins"];

/// The container route that also accepts a link name, such as `web/store`.
const LINK_NAME_ROUTE: &str = "/containers/{id}/json";

/// The route that a request matched, and the value of its placeholder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Matched {
    pub method: &'static str,
    pub template: &'static str,
    pub served: Served,
    /// The percent-decoded placeholder value. Empty if the path has no placeholder.
    pub name: String,
}

/// Finds the route for `method` and `path`, where `path` has no version prefix. Literal routes take
/// precedence, so a container named `create` cannot shadow a route.
pub fn find(method: &str, path: &str) -> Option<Matched> {
    let segments: Vec<&str> = path.strip_prefix('/')?.split('/').collect();
    let mut found = None;
    for (verb, template, served) in ROUTES {
        if *verb != method {
            continue;
        }
        let Some(name) = match_template(template, &segments) else { continue };
        let literal = name.is_none();
        let name = name.unwrap_or_default();
        let name = percent_encoding::percent_decode_str(&name).decode_utf8().ok()?.into_owned();
        let matched = Matched { method: verb, template, served: *served, name };
        if literal {
            return Some(matched);
        }
        found = found.or(Some(matched));
    }
    found
}

/// Matches path segments against a template. Returns `Some(None)` for a literal match, and
/// `Some(Some(name))` for a match with placeholder value `name`.
fn match_template(template: &str, segments: &[&str]) -> Option<Option<String>> {
    let parts: Vec<&str> = template.strip_prefix('/')?.split('/').collect();
    let Some(placeholder) = parts.iter().position(|part| part.starts_with('{')) else {
        return (parts == segments).then_some(None);
    };
    let (head, tail) = (&parts[..placeholder], &parts[placeholder + 1..]);
    let long =
        template == LINK_NAME_ROUTE || head.first().is_some_and(|first| LONG_NAMES.contains(first));
    let count = segments.len().checked_sub(head.len() + tail.len())?;
    if count == 0 || (count > 1 && !long) {
        return None;
    }
    let name = segments[placeholder..placeholder + count].join("/");
    let fits = segments.starts_with(head) && segments.ends_with(tail) && !name.is_empty();
    fits.then_some(Some(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(method: &str, path: &str) -> String {
        match find(method, path) {
            Some(matched) => format!("{} {}", matched.template, matched.name),
            None => "not found".to_owned(),
        }
    }

    #[test]
    fn paths_match_route_templates() {
        assert_eq!(check("GET", "/containers/json"), "/containers/json ");
        assert_eq!(check("GET", "/containers/web/json"), "/containers/{id}/json web");
        assert_eq!(check("GET", "/containers/web/db/json"), "/containers/{id}/json web/db");
        assert_eq!(check("POST", "/containers/create"), "/containers/create ");
        assert_eq!(check("GET", "/images/team/app:2/json"), "/images/{name}/json team/app:2");
        assert_eq!(check("GET", "/images/json"), "/images/json ");
        assert_eq!(check("GET", "/images/a%2Fb/json"), "/images/{name}/json a/b");
        assert_eq!(check("DELETE", "/containers/web"), "/containers/{id} web");
    }

    #[test]
    fn unknown_path_or_method_matches_no_route() {
        for path in ["", "/", "/containers", "/containers//json", "/containers/a/b/top", "/frob"] {
            assert_eq!(check("GET", path), "not found", "{path}");
        }
        assert_eq!(check("PATCH", "/containers/json"), "not found");
    }

    #[test]
    fn every_served_route_has_one_list_of_parameters() {
        let served = ROUTES.iter().filter(|(_, _, served)| matches!(served, Served::By(_)));
        let mut served: Vec<_> =
            served.map(|(method, path, _)| format!("{method} {path}")).collect();
        let mut listed: Vec<_> =
            berth_docker_notation::fields::QUERIES.iter().map(|(endpoint, _)| *endpoint).collect();
        served.sort_unstable();
        listed.sort_unstable();
        assert_eq!(served, listed);
    }
}
