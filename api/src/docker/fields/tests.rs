//! The tables against the API document, and what they let through.

use super::*;
use crate::docker::routes::{ROUTES, Served};
use expect_test::expect;
use serde_json::json;
use std::collections::BTreeSet;

fn document() -> Value {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fixtures/docker-api-v1.50.yaml");
    let text = std::fs::read_to_string(path).expect("the API document is in tests/fixtures");
    serde_yaml_ng::from_str(&text).expect("the API document is YAML")
}

/// Every path below a schema, in the terms of [`Field`].
fn walk(document: &Value, schema: &Value, path: &str, seen: &[&str], found: &mut BTreeSet<String>) {
    if let Some(reference) = schema["$ref"].as_str() {
        let name = reference.rsplit('/').next().expect("a reference has a last part");
        assert!(!seen.contains(&name), "{name} contains itself: the walk would not end");
        let seen: Vec<&str> = seen.iter().copied().chain([name]).collect();
        return walk(document, &document["definitions"][name], path, &seen, found);
    }
    for part in schema["allOf"].as_array().into_iter().flatten() {
        walk(document, part, path, seen, found);
    }
    for (name, property) in schema["properties"].as_object().into_iter().flatten() {
        let under = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
        found.insert(under.clone());
        walk(document, property, &under, seen, found);
    }
    if schema["items"].is_object() {
        walk(document, &schema["items"], &format!("{path}[]"), seen, found);
    }
    // A list as a map's value (ports) has no names of its own, but PortBinding has; the rows stop
    // at the map, since its keys are refused with it.
    if schema["additionalProperties"]["$ref"].is_string() {
        walk(document, &schema["additionalProperties"], &format!("{path}{{}}"), seen, found);
    }
}

#[test]
fn every_field_of_a_body_has_a_row_and_every_row_a_field() {
    let document = document();
    for (path, table, least) in [
        ("/containers/create", CONTAINER_CREATE, 150),
        ("/commit", COMMIT, 25),
        ("/containers/{id}/exec", EXEC_CREATE, 10),
        ("/exec/{id}/start", EXEC_START, 2),
        ("/volumes/create", VOLUME_CREATE, 15),
        ("/networks/create", NETWORK_CREATE, 15),
        ("/networks/{id}/connect", NETWORK_CONNECT, 15),
        ("/networks/{id}/disconnect", NETWORK_DISCONNECT, 1),
    ] {
        check_body(&document, path, table, least);
    }
}

fn check_body(document: &Value, path: &str, table: &[Field], least: usize) {
    let parameters = &document["paths"][path]["post"]["parameters"];
    let body = parameters
        .as_array()
        .and_then(|all| all.iter().find(|parameter| parameter["in"] == "body"))
        .expect("the request has a body");
    let mut fields = BTreeSet::new();
    walk(document, &body["schema"], "", &[], &mut fields);
    let rows: BTreeSet<String> = table.iter().map(|row| row.0.to_owned()).collect();
    assert_eq!(rows.len(), table.len(), "a row stands twice");
    assert!(fields.len() > least, "the walk found too little: {}", fields.len());
    let missing: Vec<_> = fields.difference(&rows).collect();
    let invented: Vec<_> = rows.difference(&fields).collect();
    assert!(missing.is_empty(), "fields without a row: {missing:?}");
    assert!(invented.is_empty(), "rows without a field: {invented:?}");
}

#[test]
fn every_refusal_says_what_to_do_instead() {
    let bodies = [
        CONTAINER_CREATE,
        COMMIT,
        EXEC_CREATE,
        EXEC_START,
        VOLUME_CREATE,
        NETWORK_CREATE,
        NETWORK_CONNECT,
        NETWORK_DISCONNECT,
    ];
    let rows = bodies.into_iter().chain(QUERIES.iter().map(|(_, rows)| *rows)).flatten();
    for Field(path, rule) in rows {
        match rule {
            Rule::Never(reason, _) | Rule::NotYet(reason, _) => {
                assert!(reason.contains("; "), "{path}: {reason}");
            }
            Rule::Honoured | Rule::Weighed(_) | Rule::Within => {}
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
fn every_parameter_of_a_served_endpoint_has_a_row_and_every_row_a_parameter() {
    let document = document();
    let mut wrong = Vec::new();
    for (method, path, served) in ROUTES {
        if !matches!(served, Served::By(_)) {
            continue;
        }
        let endpoint = format!("{method} {path}");
        let operation = &document["paths"][path][method.to_ascii_lowercase()];
        let mut in_document: BTreeSet<&str> = operation["parameters"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|parameter| parameter["in"] == "query")
            .filter_map(|parameter| parameter["name"].as_str())
            .collect();
        // Only said of the logs of services: `docker logs --details` sends it all the same.
        if endpoint == "GET /containers/{id}/logs" {
            in_document.insert("details");
        }
        // What clients of before API 1.41 call the filter `reference`.
        if endpoint == "GET /images/json" {
            in_document.insert("filter");
        }
        let Some((_, rows)) = QUERIES.iter().find(|(name, _)| *name == endpoint) else {
            wrong.push(format!("{endpoint} has no rows"));
            continue;
        };
        let rows: BTreeSet<&str> = rows.iter().map(|row| row.0).collect();
        if rows != in_document {
            wrong.push(format!("{endpoint}: rows {rows:?}, document {in_document:?}"));
        }
    }
    for (endpoint, _) in QUERIES {
        let known = ROUTES.iter().any(|(method, path, _)| format!("{method} {path}") == *endpoint);
        if !known {
            wrong.push(format!("{endpoint} has rows but is no endpoint"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn every_endpoint_of_the_document_has_a_route_and_every_route_an_endpoint() {
    let document = document();
    let mut in_document = BTreeSet::new();
    for (path, operations) in document["paths"].as_object().expect("paths") {
        for (method, operation) in operations.as_object().expect("operations") {
            if operation.is_object() {
                in_document.insert(format!("{} {path}", method.to_ascii_uppercase()));
            }
        }
    }
    // `/grpc` is not in the document: BuildKit's clients use it all the same.
    in_document.insert("POST /grpc".to_owned());
    let routes: BTreeSet<String> =
        ROUTES.iter().map(|(method, path, _)| format!("{method} {path}")).collect();
    assert_eq!(routes, in_document);
}

fn check(body: Value) -> String {
    match check_container_create(body) {
        Ok(kept) => kept.to_string(),
        Err(refused) => refused.to_string(),
    }
}

#[test]
fn host_rights_and_host_paths_are_refused_by_name() {
    expect!["HostConfig.Privileged is refused: --privileged would give rights over a host, and a container VM has no host kernel to have rights over; name the capability that is needed with --cap-add"]
        .assert_eq(&check(json!({"HostConfig": {"Privileged": true}})));
    expect!["HostConfig.Binds is refused: host paths cannot be mounted: a container VM does not share a file system with its host; make a volume and fill it with docker cp"]
        .assert_eq(&check(json!({"HostConfig": {"Binds": ["/etc:/h"]}})));
    expect!["HostConfig.PidMode is refused: a container VM has a kernel of its own and shares no namespace with its host or with other container VMs; leave this option out"]
        .assert_eq(&check(json!({"HostConfig": {"PidMode": "host"}})));
}

#[test]
fn volumes_are_let_through_and_a_host_path_beside_them_is_not() {
    let volumes = json!({"HostConfig": {"Binds": ["v:/x"], "VolumesFrom": ["web"]}});
    assert_eq!(check(volumes.clone()), volumes.to_string());
    let both = check(json!({"HostConfig": {"Binds": ["v:/x", "/etc:/h"]}}));
    assert!(both.contains("is refused: host paths"), "{both}");
    let mount = |kind: &str| check(json!({"HostConfig": {"Mounts": [{"Type": kind}]}}));
    assert!(mount("volume").starts_with('{'));
    assert!(mount("bind").contains("fill it with docker cp"));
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
    assert!(check(json!({"hostconfig": {"privileged": true}})).contains("HostConfig.Privileged"));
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
fn what_the_stock_client_sends_for_nothing_asked_passes() {
    for body in super::super::translate::fixtures::CLI_28_BODIES {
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
