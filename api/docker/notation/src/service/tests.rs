//! Tests of the translation of a service's spec.

use super::*;
use crate::network::{self, NetworkRequest};
use berth_model::network::{MTU, Trust};
use berth_model::secret::{Content, Sealed};
use berth_model::service::{FailureAction, RestartCondition, UpdateOrder};
use berth_model::{EndpointId, Meta, Network, NetworkId, Permille, Scope, SecretId, Timestamp};
use std::net::Ipv4Addr;

const ENDPOINT: EndpointId = EndpointId::from_bytes([1; 16]);
const IMAGE: ImageId = ImageId::from_bytes([7; 32]);

/// A spec in the form that `docker stack deploy` sends.
pub const STACK_SERVICE: &str = r#"{"Name": "shop_web",
    "Labels": {"com.docker.stack.namespace": "shop", "berth.min-ready": "2", "berth.drain": "1m"},
    "TaskTemplate": {"ContainerSpec": {"Image": "nginx", "Args": ["-g", "daemon off;"],
        "Env": ["A=1", "B=2"], "Labels": {"empty": ""}, "Hosts": ["10.0.0.1 db cache", "::1 six"],
        "Privileges": {"CredentialSpec": null, "SELinuxContext": null, "NoNewPrivileges": true},
        "Mounts": [{"Type": "tmpfs", "Target": "/a"}, {"Type": "volume", "Source": "v1", "Target": "/b"}],
        "Healthcheck": {"Test": ["CMD", "true"], "Retries": 2}, "CapabilityAdd": ["CAP_NET_ADMIN"],
        "Secrets": [{"SecretName": "key", "File": {"Name": "key", "UID": "5", "GID": "0", "Mode": 256}}],
        "Configs": [{"ConfigName": "site"}], "Isolation": "default"},
        "Resources": {"Limits": {"NanoCPUs": 500000000}, "Reservations": {"MemoryBytes": 67108864}},
        "Placement": {"Constraints": ["node.labels.disk == ssd", "node.role==worker"], "MaxReplicas": 2,
            "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.cluster"}}]},
        "Networks": [{"Target": "back", "Aliases": ["web", "www"]}, {"Target": "front"}],
        "ForceUpdate": 0},
    "Mode": {"Replicated": {"Replicas": 3}},
    "UpdateConfig": {"Parallelism": 2, "Delay": 1500000000, "FailureAction": "rollback",
        "MaxFailureRatio": 0.25, "Order": "start-first"},
    "EndpointSpec": {"Ports": [{"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080}]}}"#;

fn meta() -> Meta {
    let labels = Default::default();
    Meta { endpoint: ENDPOINT, created: 1, modified: 1, created_at: Timestamp(0), labels }
}

fn overlay(number: u8, name: &str, internal: bool) -> Network {
    let id = NetworkId::from_bytes([number; 32]);
    let request = NetworkRequest::read(json!({"Name": name, "Driver": "overlay"})).unwrap();
    let subnet = format!("10.{number}.0.0/24").parse().unwrap();
    Network {
        id,
        name: name.to_owned(),
        subnet,
        gateway: Ipv4Addr::new(10, number, 0, 1),
        range: subnet,
        reserved: Default::default(),
        internal,
        mtu: MTU,
        planned: false,
        options: request.new_network(id).unwrap().options,
        meta: meta(),
        number: number.into(),
        trust: Trust::Open,
        subnet6: None,
        outer: None,
    }
}

/// Translates a spec for an endpoint with the internal network `back`, the network `front`, the
/// secret `key` and the config `site`.
pub fn translate(spec: Value) -> Result<Draft, String> {
    let networks = [overlay(2, "back", true), overlay(3, "front", false)];
    let secret = |number: u8, name: &str, content: Content| Secret {
        id: SecretId::from_bytes([number; 32]),
        name: name.to_owned(),
        content,
        updated_at: Timestamp(0),
        meta: meta(),
    };
    let sealed = Sealed { key: [0; 8], nonce: [0; 12], ciphertext: Vec::new() };
    let key = secret(4, "key", Content::Secret(sealed));
    let site = secret(5, "site", Content::Config(Vec::new()));
    let objects = EndpointObjects {
        networks: network::all(ENDPOINT, networks.iter(), true),
        secrets: vec![&key, &site],
        hosts: Vec::new(),
    };
    let request = ServiceRequest::read(spec).map_err(|error| error.to_string())?;
    Draft::new(request, &objects).map_err(|invalid| invalid.to_string())
}

fn stack_service() -> Value {
    serde_json::from_str(STACK_SERVICE).unwrap()
}

/// Translates [`STACK_SERVICE`] with one field replaced. `path` has dots between the names.
fn with(path: &str, value: Value) -> Result<Draft, String> {
    let mut spec = stack_service();
    *path.split('.').fold(&mut spec, |parent, name| &mut parent[name]) = value;
    translate(spec)
}

fn request_of(draft: &Draft) -> Value {
    serde_json::from_str(&draft.template(IMAGE, Bytes::mib(32)).request).unwrap()
}

#[test]
fn stack_service_becomes_spec_and_container_request() {
    let draft = translate(stack_service()).unwrap();
    assert_eq!(draft.warnings, [""; 0]);
    let (back, front) = (NetworkId::from_bytes([2; 32]), NetworkId::from_bytes([3; 32]));
    let host = json!({
        "NanoCpus": 500_000_000, "Memory": 64 << 20, "MemoryReservation": 64 << 20,
        "Mounts": [{"Type": "tmpfs", "Target": "/a"}, {"Type": "volume", "Source": "v1", "Target": "/b"}],
        "SecurityOpt": ["no-new-privileges"], "CapAdd": ["NET_ADMIN"], "NetworkMode": back,
        "ExtraHosts": ["cache:10.0.0.1", "db:10.0.0.1", "six:::1"],
    });
    let networks = json!({back.to_string(): {}, front.to_string(): {}});
    let expected = json!({
        "Image": format!("sha256:{IMAGE}"), "Cmd": ["-g", "daemon off;"], "Env": ["A=1", "B=2"],
        "Labels": {"empty": ""}, "Healthcheck": {"Test": ["CMD", "true"], "Retries": 2},
        "StopTimeout": 10, "HostConfig": host, "NetworkingConfig": {"EndpointsConfig": networks},
    });
    assert_eq!(request_of(&draft), expected);

    let (spec, template) = (&draft.spec, &draft.spec.template);
    assert_eq!((spec.replicas, spec.min_ready, spec.drain_ms), (3, Some(2), 60_000));
    assert_eq!((spec.ports[0].port, spec.ports[0].among), (80, (8080, 8080)));
    let update = spec.update;
    assert_eq!((update.parallelism, update.delay_ms, update.monitor_ms), (2, 1500, 5000));
    assert_eq!(
        (update.max_failure_ratio, update.on_failure, update.order),
        (Permille(250), FailureAction::RollBack, UpdateOrder::StartFirst)
    );
    assert_eq!(template.restart.condition, RestartCondition::Always);
    assert_eq!(template.networks[0].aliases, ["web", "www"]);
    let placement = &template.placement;
    assert_eq!((placement.constraints.len(), placement.max_per_host), (1, Some(2)));
    assert_eq!(placement.spread, [Scope::Cluster]);
    let files = template.secrets.iter().map(|it| (it.path.as_str(), it.uid, it.mode));
    assert_eq!(files.collect::<Vec<_>>(), [("/run/secrets/key", 5, 0o400), ("/site", 0, 0o444)]);
}

#[test]
fn document_keeps_the_spec_with_ids_and_reads_back_unchanged() {
    let text = translate(stack_service()).unwrap().spec.document;
    let document: Value = serde_json::from_str(&text).unwrap();
    let task = &document["TaskTemplate"];
    assert_eq!(task["Networks"][1], json!({"Target": NetworkId::from_bytes([3; 32])}));
    assert_eq!(task["Placement"], stack_service()["TaskTemplate"]["Placement"]);
    assert_eq!(task["ContainerSpec"]["Healthcheck"]["Retries"], 2);
    assert_eq!(document["EndpointSpec"]["Ports"][0]["PublishMode"], "ingress");
    assert_eq!(document.get("RollbackConfig"), None);
    assert_eq!(ServiceRequest::stored(&text).document(), document);
    assert_eq!(translate(document).unwrap().spec.document, text);
}

#[test]
fn template_id_ignores_defaults_list_order_and_settings_of_the_service() {
    let draft = translate(stack_service()).unwrap();
    let mut inspected = ServiceRequest::stored(&draft.spec.document);
    inspected.insert_defaults();
    let echoed = translate(inspected.document()).unwrap();
    assert_eq!(echoed.template_id(IMAGE), draft.template_id(IMAGE));
    assert_eq!(
        (echoed.spec.update, echoed.spec.rollback),
        (draft.spec.update, draft.spec.rollback)
    );

    let mounts = json!([
        {"type": "volume", "source": "v1", "target": "/b", "VolumeOptions": {"DriverConfig": {}}},
        {"Type": "tmpfs", "Target": "/a", "ReadOnly": false, "Source": null},
    ]);
    let networks = json!([{"Target": "front"}, {"Target": "back", "Aliases": ["www", "web"]}]);
    for (path, value) in [
        ("TaskTemplate.ContainerSpec.Image", json!("docker.io/library/nginx:latest")),
        ("TaskTemplate.ContainerSpec.Env", json!(["B=2", "A=1"])),
        ("TaskTemplate.ContainerSpec.Hosts", json!(["::1 six", "10.0.0.1 db", "10.0.0.1 cache"])),
        ("TaskTemplate.ContainerSpec.Mounts", mounts),
        ("TaskTemplate.ContainerSpec.CapabilityAdd", json!(["net_admin"])),
        ("TaskTemplate.ContainerSpec.Init", json!(false)),
        ("TaskTemplate.Networks", networks),
        (
            "TaskTemplate.Placement.Constraints",
            json!(["node.role == worker", "node.labels.disk==ssd"]),
        ),
        ("TaskTemplate.Placement.Platforms", json!([{"Architecture": "amd64", "OS": "linux"}])),
        ("Mode.Replicated.Replicas", json!(9)),
        ("Labels", Value::Null),
        ("EndpointSpec", json!({"Mode": "dnsrr"})),
    ] {
        assert_eq!(
            with(path, value).unwrap().template_id(IMAGE),
            draft.template_id(IMAGE),
            "{path}"
        );
    }
}

#[test]
fn template_id_follows_every_part_of_the_task_template() {
    let draft = translate(stack_service()).unwrap();
    assert_ne!(draft.template_id(ImageId::from_bytes([8; 32])), draft.template_id(IMAGE));
    for (path, value) in [
        ("ForceUpdate", json!(1)),
        ("ContainerSpec.Image", json!("nginx:2")),
        ("ContainerSpec.Labels", json!({})),
        ("ContainerSpec.StopGracePeriod", json!(0)),
        ("ContainerSpec.Configs", json!([])),
        ("Placement.Constraints", json!(["node.labels.disk!=ssd", "node.role==worker"])),
        ("Placement.Preferences", json!([])),
        ("Placement.MaxReplicas", json!(0)),
        ("RestartPolicy.Condition", json!("none")),
        ("Networks", json!([{"Target": "back"}, {"Target": "front"}])),
    ] {
        let changed = with(&format!("TaskTemplate.{path}"), value).unwrap();
        assert_ne!(changed.template_id(IMAGE), draft.template_id(IMAGE), "{path}");
    }
}

/// After a change of this text, a new release would restart every service that is deployed again.
#[test]
fn canonical_description_is_frozen() {
    let spec = json!({"name": "web", "tasktemplate": {"containerspec": {"image": "nginx"}}});
    let expected = concat!(
        r#"{"constraints":[],"container":{"StopTimeout":10},"force":0,"image":"nginx:latest","#,
        r#""max":null,"networks":[],"restart":{"condition":"Always","delay_ms":5000,"#,
        r#""max_attempts":null,"window_ms":null},"secrets":[],"spread":[]}"#,
    );
    assert_eq!(translate(spec).unwrap().description, expected);
}

#[test]
fn published_ports_add_bridge_to_internal_networks() {
    let mut spec = stack_service();
    spec["TaskTemplate"]["Networks"] = Value::Null;
    spec["Networks"] = json!([{"Target": "back"}]);
    let draft = translate(spec).unwrap();
    assert_eq!(request_of(&draft)["NetworkingConfig"]["EndpointsConfig"]["bridge"], json!({}));
    assert_eq!(draft.spec.template.networks.len(), 1);
    let stored = ServiceRequest::stored(&draft.spec.document);
    assert_eq!(stored.networks[0].target, NetworkId::from_bytes([2; 32]).to_string());
}

#[test]
fn unsupported_and_invalid_values_are_refused_by_name() {
    let container = |name: &str| format!("TaskTemplate.ContainerSpec.{name}");
    let task = |name: &str| format!("TaskTemplate.{name}");
    let constraint = |text: &str| (task("Placement.Constraints"), json!([text]));
    let gpu = json!([{"DiscreteResourceSpec": {"Kind": "gpu", "Value": 1}}]);
    let twice = json!([{"ConfigName": "site", "File": {"Name": "/run/secrets//key"}}]);
    let other_id = json!([{"SecretID": SecretId::from_bytes([5; 32]), "SecretName": "key"}]);
    for ((path, value), expected) in [
        (("Mode".to_owned(), json!({"global": {}})), "Mode.Global is refused"),
        (("Mode".to_owned(), json!({"ReplicatedJob": {}})), "jobs are not available"),
        (("Name".to_owned(), json!("a.b")), "DNS name"),
        (("Labels".to_owned(), json!({"berth.drain": "soon"})), "invalid berth.drain"),
        (("UpdateConfig.Order".to_owned(), json!("random")), "UpdateConfig.Order"),
        (("EndpointSpec.Ports".to_owned(), json!([{"Protocol": "sctp"}])), "sctp"),
        ((task("Runtime"), json!("plugin")), "TaskTemplate.Runtime is refused"),
        ((task("Resources.Reservations.GenericResources"), gpu), "GenericResources"),
        ((task("Networks"), json!([{"Target": "absent"}])), "network absent not found"),
        ((task("Networks"), json!([{"Target": "host"}])), "publish ports"),
        ((task("Placement.Platforms"), json!([{"Architecture": "arm64"}])), "linux/amd64"),
        (constraint("node.platform.os==windows"), "linux/amd64"),
        (constraint("node.ip==10.0.0.1"), "use node.hostname"),
        (constraint("node.hostname"), "KEY==VALUE"),
        (
            (container("Privileges.CredentialSpec"), json!({"File": "a"})),
            "CredentialSpec is refused",
        ),
        ((container("Configs"), json!([{"Runtime": {}}])), "Configs[].Runtime is refused"),
        ((container("Mounts"), json!([{"type": "npipe"}])), "Mounts[].Type is refused"),
        ((container("Isolation"), json!("hyperv")), "Isolation is refused"),
        ((container("Secrets"), json!([{"SecretName": "site"}])), "secret not found: site"),
        ((container("Secrets"), other_id), "secret not found: key"),
        ((container("Secrets"), json!([{"SecretName": "key", "File": {"UID": "www"}}])), "numbers"),
        ((container("Configs"), twice), "have the target /run/secrets/key"),
    ] {
        let message = with(&path, value).unwrap_err();
        assert!(message.contains(expected), "{path}: {message}");
    }
}

#[test]
fn settings_with_another_effect_cause_a_warning() {
    let spread = |descriptor: &str| json!([{"Spread": {"SpreadDescriptor": descriptor}}]);
    for (path, value, expected) in [
        ("EndpointSpec.Ports", json!([{"TargetPort": 80, "PublishMode": "host"}]), "mode ingress"),
        ("Labels", json!({"berth.cluster": "west"}), "--container-label"),
        ("TaskTemplate.Placement.Preferences", spread("node.labels.rack"), "fault domain"),
        ("TaskTemplate.Placement.Preferences", spread("other"), "has no effect"),
        ("TaskTemplate.Placement.Constraints", json!(["node.id==x"]), "no node has the ID"),
        ("TaskTemplate.Resources.Limits.NanoCPUs", json!(4_000_000), "rounded up to 10000000"),
        ("TaskTemplate.Resources", json!({"Reservations": {"NanoCPUs": 250_000_000}}), "limit"),
        (
            "TaskTemplate.Networks",
            json!([{"Target": "front", "DriverOpts": {"a": "b"}}]),
            "options",
        ),
    ] {
        let warnings = with(path, value).unwrap().warnings;
        assert!(warnings.len() == 1 && warnings[0].contains(expected), "{path}: {warnings:?}");
    }
}

#[test]
fn definition_has_every_option_of_a_task_and_keeps_the_stored_text() {
    let mut spec = stack_service();
    let more = json!({
        "Env": ["B=2", "A=1"], "Command": ["env"], "Dir": "/srv", "User": "7", "Groups": ["8"], "TTY": true,
        "OpenStdin": true, "ReadOnly": true, "Init": true, "Hostname": "web-{{.Task.Slot}}",
        "StopSignal": "SIGINT", "StopGracePeriod": 0, "OomScoreAdj": 5, "CapabilityDrop": ["ALL"],
        "Sysctls": {"net.core.somaxconn": "9"}, "Ulimits": [{"Name": "core", "Soft": 0, "Hard": -1}],
        "DNSConfig": {"Nameservers": ["192.0.2.1"], "Search": ["a"], "Options": ["edns0"]},
        "Mounts": [
            {"Type": "volume", "Target": "/b", "VolumeOptions": {"Labels": {"a": "b"}}},
            {"Type": "tmpfs", "Target": "/a/", "TmpfsOptions": {"Options": [["size", "1m"], ["noexec"]]}},
        ],
    });
    let task = &mut spec["TaskTemplate"];
    task["ContainerSpec"].as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    task["LogDriver"] = json!({"Name": "local"});
    task["Resources"]["Limits"]["Pids"] = json!(50);
    let original = translate(spec).unwrap();
    let definition = stored::decode(&original.spec).unwrap();
    let encode =
        |current| translate(stored::encode(definition.clone(), current).unwrap().document());
    let copy = encode(None).unwrap();
    assert_eq!(copy.description, original.description);
    assert_eq!(stored::decode(&copy.spec).unwrap(), definition);
    assert_eq!(encode(Some(&original.spec)).unwrap().spec, original.spec);
}

#[test]
fn unreadable_document_is_an_error() {
    let spec = translate(stack_service()).unwrap().spec;
    for document in ["{".to_owned(), spec.document.replace("tmpfs", "cluster")] {
        assert!(stored::decode(&ServiceSpec { document, ..spec.clone() }).is_err());
    }
}
