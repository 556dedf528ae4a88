//! Maps each operation to the bollard-stubs type that its response must decode as.

use crate::cell::http::Response;
use bollard_stubs::models::*;
use serde::de::DeserializeOwned;

/// Returns the reason if a successful response to `operation` does not decode.
pub fn fault(operation: &str, answer: &Response) -> Option<String> {
    if answer.status >= 300 {
        return None;
    }
    let decode = match operation {
        "GET /info" => decode::<SystemInfo>,
        "GET /version" => decode::<SystemVersion>,
        "GET /events" => decode::<EventMessage>,
        "GET /system/df" => decode::<DiskUsage>,
        "POST /auth" => decode::<AuthResponse>,
        "POST /build/prune" => decode::<BuildPruneResponse>,
        "POST /commit" | "POST /containers/{id}/exec" => decode::<IdResponse>,
        "GET /distribution/{name}/json" => decode::<DistributionInspect>,
        "GET /images/json" => decode::<Vec<ImageSummary>>,
        "GET /images/search" => decode::<Vec<ImageSearchResponseItem>>,
        "GET /images/{name}/json" => decode::<ImageInspect>,
        "GET /images/{name}/history" => decode::<Vec<ImageHistoryResponseItem>>,
        "DELETE /images/{name}" => decode::<Vec<ImageDeleteResponseItem>>,
        "POST /images/prune" => decode::<ImagePruneResponse>,
        "GET /containers/json" => decode::<Vec<ContainerSummary>>,
        "POST /containers/create" => decode::<ContainerCreateResponse>,
        "POST /containers/prune" => decode::<ContainerPruneResponse>,
        "GET /containers/{id}/json" => decode::<ContainerInspectResponse>,
        "GET /containers/{id}/top" => decode::<ContainerTopResponse>,
        "GET /containers/{id}/changes" => decode::<Option<Vec<FilesystemChange>>>,
        "GET /containers/{id}/stats" => decode::<ContainerStatsResponse>,
        "POST /containers/{id}/update" => decode::<ContainerUpdateResponse>,
        "POST /containers/{id}/wait" => decode::<ContainerWaitResponse>,
        "GET /exec/{id}/json" => decode::<ExecInspectResponse>,
        "GET /networks" => decode::<Vec<NetworkSummary>>,
        "GET /networks/{id}" => decode::<NetworkInspect>,
        "POST /networks/create" => decode::<NetworkCreateResponse>,
        "POST /networks/prune" => decode::<NetworkPruneResponse>,
        "GET /volumes" => decode::<VolumeListResponse>,
        "GET /volumes/{name}" | "POST /volumes/create" => decode::<VolumeInspect>,
        "POST /volumes/prune" => decode::<VolumePruneResponse>,
        "POST /swarm/init" => decode::<String>,
        "GET /swarm" => decode::<Swarm>,
        "GET /nodes" => decode::<Vec<Node>>,
        "GET /nodes/{id}" => decode::<Node>,
        "GET /services" => decode::<Vec<Service>>,
        "GET /services/{id}" => decode::<Service>,
        "POST /services/create" => decode::<ServiceCreateResponse>,
        "POST /services/{id}/update" => decode::<ServiceUpdateResponse>,
        "GET /tasks" => decode::<Vec<Task>>,
        "GET /tasks/{id}" => decode::<Task>,
        "GET /secrets" => decode::<Vec<Secret>>,
        "GET /secrets/{id}" => decode::<Secret>,
        "GET /configs" => decode::<Vec<Config>>,
        "GET /configs/{id}" => decode::<Config>,
        _ => return None,
    };
    decode(answer)
}

/// Response type of volume inspect. Replaces the `Status` field of the bollard-stubs type, which
/// accepts only empty objects as values although the Docker API allows any.
#[derive(serde::Deserialize)]
struct VolumeInspect {
    #[serde(rename = "Status")]
    _status: Option<serde_json::Map<String, serde_json::Value>>,
    #[serde(flatten)]
    _rest: Volume,
}

/// Response type of `GET /system/df`. The bollard-stubs type does not fit, because it follows later
/// Docker API versions, which use a different layout.
#[derive(serde::Deserialize)]
struct DiskUsage {
    #[serde(rename = "Images")]
    _images: Vec<ImageSummary>,
    #[serde(rename = "Containers")]
    _containers: Vec<ContainerSummary>,
    #[serde(rename = "Volumes")]
    _volumes: Vec<Volume>,
}

/// Decodes each line of the body as a `T`, and returns the first error.
fn decode<T: DeserializeOwned>(answer: &Response) -> Option<String> {
    if answer.header("content-type") != Some("application/json") || answer.body.is_empty() {
        return Some(format!("no JSON: {}", answer.head));
    }
    let text = answer.text();
    let fault =
        |line| serde_json::from_str::<T>(line).err().map(|error| format!("{error}: {line}"));
    text.lines().find_map(fault)
}

#[test]
fn wrong_media_type_or_shape_fails_to_decode() {
    let check = |content: &str, body: &str| {
        let head = format!("HTTP/1.1 200 OK\r\ncontent-type: {content}\r\n");
        fault("GET /images/json", &Response { status: 200, head, body: body.into() })
    };
    assert_eq!(check("application/json", "[]"), None);
    assert!(check("text/plain", "[]").is_some());
    assert!(check("application/json", r#"[{"Id":7}]"#).is_some());
}
