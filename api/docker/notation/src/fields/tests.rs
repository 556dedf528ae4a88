//! Checks the field tables against the request types of bollard-stubs, and tests which requests
//! they accept.

use super::field_paths::field_paths;
use super::*;

use bollard_stubs::models;
use expect_test::expect;
use serde_json::json;
use std::collections::BTreeSet;

/// Fields of Docker API 1.50 that are missing from the bollard-stubs crate, which models a later
/// API version.
const REMOVED_LATER: [&str; 2] = ["MacAddress", "HostConfig.KernelMemoryTCP"];
/// Fields that bollard-stubs has and API 1.50 lacks.
const ADDED_LATER: [&str; 4] = [
    "TaskTemplate.Resources.SwapBytes",
    "TaskTemplate.Resources.MemorySwappiness",
    "ClusterVolumeSpec.AccessMode.AccessibilityRequirements.Requisite[].Segments",
    "ClusterVolumeSpec.AccessMode.AccessibilityRequirements.Preferred[].Segments",
];

#[test]
fn every_request_body_field_has_exactly_one_rule() {
    for (path, table) in BODIES {
        let mut fields = match *path {
            "/containers/create" => field_paths::<models::ContainerCreateBody>(),
            "/commit" => field_paths::<models::ContainerConfig>(),
            "/containers/{id}/exec" => field_paths::<models::ExecConfig>(),
            "/exec/{id}/start" => field_paths::<models::ExecStartConfig>(),
            "/volumes/create" => field_paths::<models::VolumeCreateRequest>(),
            "/networks/create" => field_paths::<models::NetworkCreateRequest>(),
            "/networks/{id}/connect" => field_paths::<models::NetworkConnectRequest>(),
            "/networks/{id}/disconnect" => field_paths::<models::NetworkDisconnectRequest>(),
            "/swarm/init" => field_paths::<models::SwarmInitRequest>(),
            "/services/create" | "/services/{id}/update" => field_paths::<models::ServiceSpec>(),
            "/secrets/create" | "/secrets/{id}/update" => field_paths::<models::SecretSpec>(),
            "/configs/create" | "/configs/{id}/update" => field_paths::<models::ConfigSpec>(),
            other => panic!("add the request type of {other} to this match"),
        };
        // The field table has no rows for the entries of `PortBindings`, because that map is
        // honoured as a whole.
        fields.retain(|field| !field.starts_with("HostConfig.PortBindings{}"));
        fields.retain(|field| !ADDED_LATER.contains(&field.as_str()));
        let rows: BTreeSet<String> = table.iter().map(|row| row.0.to_owned()).collect();
        assert_eq!(rows.len(), table.len(), "{path}: duplicate row");
        let missing: Vec<_> = fields.difference(&rows).collect();
        let extra_rows: Vec<_> =
            rows.difference(&fields).filter(|row| !REMOVED_LATER.contains(&row.as_str())).collect();
        assert!(missing.is_empty(), "{path}: fields without a row: {missing:?}");
        assert!(extra_rows.is_empty(), "{path}: rows without a field: {extra_rows:?}");
    }
}

#[test]
fn every_refusal_suggests_an_alternative() {
    let rows = BODIES.iter().chain(QUERIES).flat_map(|(_, rows)| *rows);
    for Field(path, rule) in rows {
        match rule {
            Rule::Never(reason, _) | Rule::NotYet(reason, _) => {
                assert!(reason.contains("; "), "{path}: {reason}");
            }
            Rule::Honoured | Rule::Ignored | Rule::Weighed(_) | Rule::Within => {}
        }
    }
}

#[test]
fn fields_marked_as_part_of_refused_field_have_refused_parent() {
    for Field(path, rule) in CONTAINER_CREATE {
        if matches!(rule, Rule::Within) {
            let has_refused_parent = CONTAINER_CREATE.iter().any(|Field(parent, rule)| {
                (path.starts_with(&format!("{parent}."))
                    || path.starts_with(&format!("{parent}[].")))
                    && !matches!(rule, Rule::Honoured | Rule::Within)
            });
            assert!(has_refused_parent, "{path} has no refused parent field");
        }
    }
}

fn check(body: Value) -> String {
    match check_container_create(body) {
        Ok(kept) => kept.to_string(),
        Err(refused) => refused.to_string(),
    }
}

#[test]
fn host_namespace_is_refused_with_field_name() {
    expect![
        "HostConfig.PidMode is refused: a container VM has its own kernel and shares no \
         namespace with its host or with other container VMs; leave this option out, or run the \
         project in a pod with `berth compose --pod`"
    ]
    .assert_eq(&check(json!({"HostConfig": {"PidMode": "host"}})));
}

#[test]
fn refusals_of_shared_namespaces_end_with_pod_advice() {
    for field in ["NetworkMode", "PidMode", "IpcMode", "UTSMode", "UsernsMode", "CgroupnsMode"] {
        for mode in ["host", "container:web"] {
            let message = check(json!({"HostConfig": {field: mode}}));
            assert!(message.ends_with(crate::POD_ADVICE), "{message}");
        }
    }
}

#[test]
fn volume_and_bind_mounts_pass_but_image_mounts_are_refused() {
    let volumes = json!({"HostConfig": {"Binds": ["v:/x", "/etc:/h"], "VolumesFrom": ["web"]}});
    assert_eq!(check(volumes.clone()), volumes.to_string());
    let mount = |kind: &str| check(json!({"HostConfig": {"Mounts": [{"Type": kind}]}}));
    assert!(mount("volume").starts_with('{'));
    assert!(mount("bind").starts_with('{'));
    assert!(mount("image").contains("not supported yet"));
}

#[test]
fn cluster_volume_spec_is_refused_unless_empty() {
    let check = |spec: Value| {
        check_volume_create(json!({"Name": "data", "ClusterVolumeSpec": spec}))
            .map_or_else(|refused| refused.to_string(), |kept| kept.to_string())
    };
    assert_eq!(check(json!({"Group": "", "AccessMode": null})), r#"{"Name":"data"}"#);
    assert!(check(json!({"Group": "a"})).starts_with("ClusterVolumeSpec is refused"));
}

#[test]
fn map_key_with_empty_value_counts_as_set() {
    let options = |options: Value| {
        let body = json!({"Name": "web", "IPAM": {"Options": options}});
        check_network_create(body)
            .map_or_else(|refused| refused.to_string(), |kept| kept.to_string())
    };
    let message = options(json!({"a": ""}));
    assert!(message.contains("IPAM.Options is refused"), "{message}");
    assert!(options(json!({})).starts_with('{'));
    let endpoint = json!({"EndpointsConfig": {"default": {"IPAMConfig": {"IPv4Address": ""}}}});
    assert!(check(json!({"NetworkingConfig": endpoint})).starts_with('{'));
}

#[test]
fn unsupported_network_options_are_refused_with_field_name() {
    let check = |field: &str, value: Value| {
        check_network_create(json!({"Name": "web", field: value}))
            .map_or_else(|refused| refused.to_string(), |kept| kept.to_string())
    };
    for (field, value) in [
        ("Scope", json!("global")),
        ("Ingress", json!(true)),
        ("ConfigOnly", json!(true)),
        ("ConfigFrom", json!({"Network": "other"})),
        ("EnableIPv4", json!(false)),
    ] {
        let message = check(field, value);
        assert!(message.starts_with(&format!("{field} is refused")), "{message}");
    }
    assert_eq!(check("Scope", json!("local")), r#"{"Name":"web","Scope":"local"}"#);
    assert_eq!(check("ConfigFrom", json!({"Network": ""})), r#"{"Name":"web"}"#);
    assert!(check("IPAM", json!({"Driver": "dhcp"})).starts_with("IPAM.Driver is refused"));
    assert!(check("IPAM", json!({"Driver": "default", "Config": []})).starts_with('{'));
}

#[test]
fn update_accepts_mutable_fields_and_refuses_immutable_fields() {
    let check = |body: Value| match check_container_update(body) {
        Ok(kept) => kept.to_string(),
        Err(refused) => refused.to_string(),
    };
    // The Docker CLI sends every field of `Resources`, including unset fields.
    let body = json!({"Memory": 7, "Ulimits": null, "Devices": [], "BlkioWeight": 0});
    assert_eq!(check(body), r#"{"Memory":7}"#);
    let fixed = check(json!({"Ulimits": [{"Name": "core", "Soft": 1, "Hard": 1}]}));
    assert!(fixed.starts_with("Ulimits is refused"), "{fixed}");
    assert!(check(json!({"BlkioWeight": 10})).contains("BlkioWeight"));
}

#[test]
fn field_names_match_case_insensitively() {
    assert!(check(json!({"hostconfig": {"pidmode": "host"}})).contains("HostConfig.PidMode"));
    assert_eq!(check(json!({"image": "a"})), r#"{"Image":"a"}"#);
}

#[test]
fn top_level_runtime_is_moved_into_host_config() {
    assert_eq!(check(json!({"Runtime": "runc"})), r#"{"HostConfig":{"Runtime":"runc"}}"#);
    let both = json!({"Runtime": "runc", "HostConfig": {"Runtime": "vm"}});
    assert_eq!(check(both), r#"{"HostConfig":{"Runtime":"vm"}}"#);
    let other = check(json!({"Runtime": "nvidia", "HostConfig": null}));
    assert!(other.starts_with("HostConfig.Runtime is refused"), "{other}");
    assert_eq!(check(json!({"Runtime": null})), "{}");
}

#[test]
fn unknown_fields_are_dropped() {
    assert_eq!(check(json!({"Frob": 1, "HostConfig": {"Frob": {"a": 2}}})), r#"{"HostConfig":{}}"#);
}

#[test]
fn fields_that_docker_engine_ignores_on_linux_are_kept_for_inspect() {
    let body = json!({"ArgsEscaped": true, "HostConfig": {"CpuCount": 2, "CpuPercent": 50}});
    assert_eq!(check(body.clone()), body.to_string());
}

#[test]
fn default_create_bodies_of_docker_cli_are_accepted() {
    for body in crate::fixtures::CLI_28_BODIES {
        let body: Value = serde_json::from_str(body).expect("a fixture is JSON");
        check_container_create(body).expect("the stock client's defaults pass");
    }
}

#[test]
fn unsupported_query_parameter_is_refused_and_unknown_parameter_dropped() {
    let query = |name: &str, value: &str| vec![(name.to_owned(), value.to_owned())];
    let refused = check_query("DELETE /containers/{id}", query("link", "1")).unwrap_err();
    assert!(refused.to_string().starts_with("link is refused"), "{refused}");
    assert!(check_query("DELETE /containers/{id}", query("link", "0")).unwrap().is_empty());
    assert!(check_query("DELETE /containers/{id}", query("frob", "1")).unwrap().is_empty());
}
