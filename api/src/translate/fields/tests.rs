//! Checks the field tables against the request types of bollard-stubs, and tests which requests
//! they accept.

use super::field_paths::field_paths;
use super::*;
use crate::docker::routes::{ROUTES, Served};
use bollard_stubs::models;
use expect_test::expect;
use serde_json::json;
use std::collections::BTreeSet;

/// Fields of API 1.50 that are missing from bollard-stubs, which follows a later version.
const REMOVED_LATER: [&str; 2] = ["MacAddress", "HostConfig.KernelMemoryTCP"];
/// Fields that bollard-stubs has and API 1.50 lacks.
const ADDED_LATER: [&str; 2] = [
    "ClusterVolumeSpec.AccessMode.AccessibilityRequirements.Requisite[].Segments",
    "ClusterVolumeSpec.AccessMode.AccessibilityRequirements.Preferred[].Segments",
];

#[test]
fn every_field_of_a_body_has_a_row_and_every_row_a_field() {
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
            other => panic!("name the request type of {other} here"),
        };
        // The rows stop at the map of port bindings, which is honoured as a whole.
        fields.retain(|field| !field.starts_with("HostConfig.PortBindings{}"));
        fields.retain(|field| !ADDED_LATER.contains(&field.as_str()));
        let rows: BTreeSet<String> = table.iter().map(|row| row.0.to_owned()).collect();
        assert_eq!(rows.len(), table.len(), "{path}: a row stands twice");
        let missing: Vec<_> = fields.difference(&rows).collect();
        let invented: Vec<_> =
            rows.difference(&fields).filter(|row| !REMOVED_LATER.contains(&row.as_str())).collect();
        assert!(missing.is_empty(), "{path}: fields without a row: {missing:?}");
        assert!(invented.is_empty(), "{path}: rows without a field: {invented:?}");
    }
}

#[test]
fn every_refusal_says_what_to_do_instead() {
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
fn what_is_within_is_within_something_refused() {
    for Field(path, rule) in CONTAINER_CREATE {
        if matches!(rule, Rule::Within) {
            let held = CONTAINER_CREATE.iter().any(|Field(parent, rule)| {
                path.starts_with(&format!("{parent}."))
                    || path.starts_with(&format!("{parent}[]."))
                        && !matches!(rule, Rule::Honoured | Rule::Within)
            });
            assert!(held, "{path} is part of nothing that is refused");
        }
    }
}

#[test]
fn every_served_route_has_one_list_of_parameters() {
    let served = ROUTES.iter().filter(|(_, _, served)| matches!(served, Served::By(_)));
    let mut served: Vec<_> = served.map(|(method, path, _)| format!("{method} {path}")).collect();
    let mut listed: Vec<_> = QUERIES.iter().map(|(endpoint, _)| *endpoint).collect();
    served.sort_unstable();
    listed.sort_unstable();
    assert_eq!(served, listed);
}

fn check(body: Value) -> String {
    match check_container_create(body) {
        Ok(kept) => kept.to_string(),
        Err(refused) => refused.to_string(),
    }
}

#[test]
fn a_namespace_of_the_host_is_refused_by_name() {
    expect![
        "HostConfig.PidMode is refused: a container VM has its own kernel and shares no \
         namespace with its host or with other container VMs; leave this option out, or use a \
         pod, see `berth pod create`"
    ]
    .assert_eq(&check(json!({"HostConfig": {"PidMode": "host"}})));
}

#[test]
fn volumes_and_binds_are_let_through_and_an_image_mount_is_not() {
    let volumes = json!({"HostConfig": {"Binds": ["v:/x", "/etc:/h"], "VolumesFrom": ["web"]}});
    assert_eq!(check(volumes.clone()), volumes.to_string());
    let mount = |kind: &str| check(json!({"HostConfig": {"Mounts": [{"Type": kind}]}}));
    assert!(mount("volume").starts_with('{'));
    assert!(mount("bind").starts_with('{'));
    assert!(mount("image").contains("not supported yet"));
}

#[test]
fn a_volume_of_a_swarm_is_refused_and_one_that_is_none_is_not() {
    let check = |spec: Value| {
        check_volume_create(json!({"Name": "data", "ClusterVolumeSpec": spec}))
            .map_or_else(|refused| refused.to_string(), |kept| kept.to_string())
    };
    assert_eq!(check(json!({"Group": "", "AccessMode": null})), r#"{"Name":"data"}"#);
    assert!(check(json!({"Group": "a"})).starts_with("ClusterVolumeSpec is refused"));
}

#[test]
fn a_key_of_a_map_asks_for_something_whatever_its_value() {
    let options = |options: Value| {
        let body = json!({"Name": "web", "IPAM": {"Options": options}});
        check_network_create(body)
            .map_or_else(|refused| refused.to_string(), |kept| kept.to_string())
    };
    let said = options(json!({"a": ""}));
    assert!(said.contains("IPAM.Options is refused"), "{said}");
    assert!(options(json!({})).starts_with('{'));
    let endpoint = json!({"EndpointsConfig": {"default": {"IPAMConfig": {"IPv4Address": ""}}}});
    assert!(check(json!({"NetworkingConfig": endpoint})).starts_with('{'));
}

#[test]
fn what_networks_cannot_be_is_refused_by_name() {
    let check = |field: &str, value: Value| {
        check_network_create(json!({"Name": "web", field: value}))
            .map_or_else(|refused| refused.to_string(), |kept| kept.to_string())
    };
    for (field, value) in [
        ("Scope", json!("swarm")),
        ("Ingress", json!(true)),
        ("ConfigOnly", json!(true)),
        ("ConfigFrom", json!({"Network": "other"})),
        ("EnableIPv4", json!(false)),
    ] {
        let said = check(field, value);
        assert!(said.starts_with(&format!("{field} is refused")), "{said}");
    }
    assert_eq!(check("Scope", json!("local")), r#"{"Name":"web"}"#);
    assert_eq!(check("ConfigFrom", json!({"Network": ""})), r#"{"Name":"web"}"#);
    assert!(check("IPAM", json!({"Driver": "dhcp"})).starts_with("IPAM.Driver is refused"));
    assert!(check("IPAM", json!({"Driver": "default", "Config": []})).starts_with('{'));
}

#[test]
fn an_update_changes_what_can_change_and_refuses_the_rest_by_name() {
    let check = |body: Value| match check_container_update(body) {
        Ok(kept) => kept.to_string(),
        Err(refused) => refused.to_string(),
    };
    // The stock client sends all of `Resources`.
    let body = json!({"Memory": 7, "Ulimits": null, "Devices": [], "BlkioWeight": 0});
    assert_eq!(check(body), r#"{"Memory":7}"#);
    let fixed = check(json!({"Ulimits": [{"Name": "core", "Soft": 1, "Hard": 1}]}));
    assert!(fixed.starts_with("Ulimits is refused"), "{fixed}");
    assert!(check(json!({"BlkioWeight": 10})).contains("BlkioWeight"));
}

#[test]
fn names_are_matched_without_regard_to_case_as_the_engine_does() {
    assert!(check(json!({"hostconfig": {"pidmode": "host"}})).contains("HostConfig.PidMode"));
    assert_eq!(check(json!({"image": "a"})), r#"{"Image":"a"}"#);
}

#[test]
fn a_runtime_beside_the_host_config_counts() {
    assert_eq!(check(json!({"Runtime": "runc"})), r#"{"HostConfig":{"Runtime":"runc"}}"#);
    let both = json!({"Runtime": "runc", "HostConfig": {"Runtime": "vm"}});
    assert_eq!(check(both), r#"{"HostConfig":{"Runtime":"vm"}}"#);
    let other = check(json!({"Runtime": "nvidia", "HostConfig": null}));
    assert!(other.starts_with("HostConfig.Runtime is refused"), "{other}");
    assert_eq!(check(json!({"Runtime": null})), "{}");
}

#[test]
fn fields_that_the_document_does_not_name_are_dropped() {
    assert_eq!(check(json!({"Frob": 1, "HostConfig": {"Frob": {"a": 2}}})), r#"{"HostConfig":{}}"#);
}

#[test]
fn fields_that_docker_engine_ignores_on_linux_are_kept_for_inspect() {
    let body = json!({"ArgsEscaped": true, "HostConfig": {"CpuCount": 2, "CpuPercent": 50}});
    assert_eq!(check(body.clone()), body.to_string());
}

#[test]
fn what_the_stock_client_sends_for_nothing_asked_passes() {
    for body in crate::translate::fixtures::CLI_28_BODIES {
        let body: Value = serde_json::from_str(body).expect("a fixture is JSON");
        check_container_create(body).expect("the stock client's defaults pass");
    }
}

#[test]
fn a_refused_parameter_is_refused_by_name_and_an_unknown_one_is_dropped() {
    let query = |name: &str, value: &str| vec![(name.to_owned(), value.to_owned())];
    let refused = check_query("DELETE /containers/{id}", query("link", "1")).unwrap_err();
    assert!(refused.to_string().starts_with("link is refused"), "{refused}");
    assert!(check_query("DELETE /containers/{id}", query("link", "0")).unwrap().is_empty());
    assert!(check_query("DELETE /containers/{id}", query("frob", "1")).unwrap().is_empty());
}
