//! Tests of container networks, which operators create and Docker clients join, and of the default
//! network of container VMs created through `/v1`.

use berth_model::{ContainerId, Trust};
use serde_json::{Value, json};
use std::sync::atomic::Ordering;

use crate::cell::{Cell, http, with_cell, with_networks};

const NETWORKS: &str = "/v1/endpoints/default/container-networks";

async fn put(cell: &Cell, name: &str, extra: Value) -> http::Response {
    let mut body = json!({"uplink": "front", "subnet": "10.7.0.0/24", "gateway": "10.7.0.1"});
    for (member, value) in extra.as_object().into_iter().flatten() {
        body[member] = value.clone();
    }
    let headers = [("content-type", "application/json")];
    let path = format!("{NETWORKS}/{name}");
    http::request(cell.api, "PUT", &path, &headers, &body.to_string()).await
}

/// Returns the HTTP status and the problem code.
fn refused(answer: &http::Response) -> (u16, Value) {
    (answer.status, answer.json()["code"].clone())
}

#[test]
fn docker_clients_can_join_but_not_remove_container_network() {
    with_networks(1, |cell| async move {
        cell.load_busybox().await;
        let range = json!({"range": "10.7.0.128/25", "dns": ["10.7.0.53"]});
        let external = put(&cell, "lan", range.clone()).await;
        assert_eq!(external.status, 200, "{external:?}");
        let external = external.json();
        assert_eq!(
            (&external["trust"], &external["hosts"]),
            (&json!("published"), &json!(["host-1"]))
        );
        assert_eq!(
            put(&cell, "lan", range).await.status,
            200,
            "repeating an identical PUT succeeds"
        );

        let inspected = cell.get("/networks/lan").await.json();
        assert_eq!(
            (&inspected["Driver"], &inspected["Scope"]),
            (&json!("external"), &json!("local"))
        );
        let body = json!({
            "Image": "busybox", "Cmd": ["sleep"], "HostConfig": {"NetworkMode": "lan"},
            "NetworkingConfig": {"EndpointsConfig": {
                "lan": {"DriverOpts": {"berth.rate.out": "10M"}},
            }},
        });
        let created = cell.create("?name=web", body).await;
        assert_eq!(created.status, 201, "{created:?}");
        assert_eq!(cell.post("/containers/web/start").await.status, 204);
        let web = cell.get("/containers/web/json").await.json();
        let web = &web["NetworkSettings"]["Networks"]["lan"];
        assert_eq!(web["IPAddress"], "10.7.0.129");
        assert_eq!(web["DriverOpts"], json!({"berth.rate.out": "10M"}));

        let removed = http::delete(cell.docker, "/v1.50/networks/lan").await;
        let text = "lan is a container network; an operator can remove it with berth network \
             delete";
        assert_eq!((removed.status, removed.message()), (403, text.to_owned()));
        let in_use = http::delete(cell.api, &format!("{NETWORKS}/lan")).await;
        assert_eq!(refused(&in_use), (409, json!("in-use")));
        let list = http::get(cell.api, NETWORKS).await.json();
        assert_eq!(list["items"][0]["container_vms"], 1, "{list}");
    });
}

#[test]
fn unused_container_network_survives_prune_but_operator_can_delete_it() {
    with_networks(1, |cell| async move {
        assert_eq!(put(&cell, "lan", json!({})).await.status, 200);
        let pruned = cell.post("/networks/prune").await;
        assert_eq!(pruned.json(), json!({"NetworksDeleted": null}));
        let path = format!("{NETWORKS}/lan");
        assert_eq!(http::get(cell.api, &path).await.status, 200);
        assert_eq!(http::delete(cell.api, &path).await.status, 204);
        assert_eq!(http::get(cell.api, &path).await.status, 404);
        assert_eq!(cell.get("/networks/lan").await.status, 404);
    });
}

#[test]
fn conflicting_container_network_definitions_are_refused() {
    with_networks(1, |cell| async move {
        assert_eq!(put(&cell, "lan", json!({})).await.status, 200);
        let other = put(&cell, "lan", json!({"trust": "open"})).await;
        assert_eq!(refused(&other), (409, json!("conflict")));
        assert!(other.text().contains("delete it first"), "{other:?}");
        let overlapping = put(&cell, "lan-2", json!({})).await;
        assert_eq!(refused(&overlapping), (409, json!("in-use")));
        let created = cell.send("/networks/create", json!({"Name": "own"})).await;
        assert_eq!(created.status, 201, "{created:?}");
        let taken = put(&cell, "own", json!({"subnet": "10.8.0.0/24"})).await;
        assert_eq!(refused(&taken), (409, json!("name-taken")));
        let own = http::delete(cell.api, &format!("{NETWORKS}/own")).await;
        assert_eq!(refused(&own), (404, json!("not-found")), "the network belongs to a tenant");
    });
}

#[test]
fn operator_sets_address_retention_of_container_network() {
    with_networks(1, |cell| async move {
        let invalid = put(&cell, "lan", json!({"keep_addresses": "some"})).await;
        assert_eq!(invalid.status, 422, "{invalid:?}");
        assert!(["drawn", "all"].iter().all(|name| invalid.text().contains(name)), "{invalid:?}");
        let with_dhcp = json!({"keep_addresses": "all", "dhcp": true, "dns": ["10.7.0.53"]});
        assert_eq!(refused(&put(&cell, "lan", with_dhcp).await), (409, json!("contradiction")));
        for _ in 0..2 {
            let created = put(&cell, "lan", json!({"keep_addresses": "all"})).await;
            assert_eq!(created.json()["keep_addresses"], "all", "{created:?}");
        }
        let inspected = cell.get("/networks/lan").await.json();
        assert_eq!(inspected["Options"], json!({"berth.keep-addresses": "all"}));
        assert_eq!(refused(&put(&cell, "lan", json!({})).await), (409, json!("conflict")));
        let other =
            put(&cell, "lab", json!({"subnet": "10.8.0.0/24", "gateway": "10.8.0.1"})).await;
        assert_eq!(other.json()["keep_addresses"], "drawn", "{other:?}");
    });
}

#[test]
fn unsupported_client_options_on_container_network_are_refused() {
    with_networks(1, |cell| async move {
        cell.load_busybox().await;
        let with_dhcp = json!({"dhcp": true, "dns": ["10.7.0.53"]});
        assert_eq!(put(&cell, "lan", with_dhcp).await.status, 200);
        let create = |host: Value, endpoint: Value| {
            let mut host = host;
            host["NetworkMode"] = json!("lan");
            let body = json!({
                "Image": "busybox", "Cmd": ["sleep"], "HostConfig": host,
                "NetworkingConfig": {"EndpointsConfig": {"lan": endpoint}},
            });
            let cell = &cell;
            async move {
                let answer = cell.create("", body).await;
                (answer.status, answer.message())
            }
        };
        let address = json!({"IPAMConfig": {"IPv4Address": "10.7.0.9"}});
        let (status, text) = create(json!({}), address).await;
        assert_eq!((status, text.contains("assigned by a DHCP server")), (400, true), "{text}");
        let ports = json!({"80/tcp": [{"HostIp": "192.0.2.11", "HostPort": "80"}]});
        let (status, text) = create(json!({"PortBindings": ports}), json!({})).await;
        assert_eq!((status, text.contains("leave 192.0.2.11 out")), (400, true), "{text}");
        let options = json!({"DriverOpts": {"parent": "eth0"}});
        let (status, text) = create(json!({}), options).await;
        assert_eq!(
            (
                status,
                text.contains(
                    "supported options: \
             berth.rate.out"
                )
            ),
            (400, true),
            "{text}"
        );
    });
}

#[test]
fn connect_is_refused_when_host_lacks_network_uplink() {
    with_networks(1, |cell| async move {
        cell.load_busybox().await;
        assert_eq!(put(&cell, "lan", json!({"uplink": "elsewhere"})).await.status, 200);
        cell.created("web", &["sleep"], json!({})).await;
        assert_eq!(cell.post("/containers/web/start").await.status, 204);
        let refused = cell.send("/networks/lan/connect", json!({"Container": "web"})).await;
        let text = "the host of container web has no access to network lan; stop the container, \
             connect it, and start it again";
        assert_eq!((refused.status, refused.message()), (409, text.to_owned()));
    });
}

#[test]
fn connect_fails_when_dhcp_server_grants_no_lease() {
    with_networks(1, |cell| async move {
        cell.load_busybox().await;
        let with_dhcp = json!({"dhcp": true, "dns": ["10.7.0.53"]});
        assert_eq!(put(&cell, "lan", with_dhcp).await.status, 200);
        assert_eq!(cell.send("/networks/create", json!({"Name": "own"})).await.status, 201);
        for (name, network) in [("web", "bridge"), ("guest", "lan")] {
            let host = json!({"HostConfig": {"NetworkMode": network}});
            cell.created(name, &["sleep"], host).await;
            assert_eq!(cell.post(&format!("/containers/{name}/start")).await.status, 204);
        }
        cell.nodes[0].fake.no_leases.store(true, Ordering::Relaxed);
        let refused = cell.send("/networks/lan/connect", json!({"Container": "web"})).await;
        let text = "no DHCP server on network lan gave container web an address in time; the \
             container was not connected";
        assert_eq!((refused.status, refused.message()), (500, text.to_owned()));
        let web = cell.get("/containers/web/json").await.json();
        let networks = web["NetworkSettings"]["Networks"].as_object().unwrap();
        assert_eq!(networks.keys().collect::<Vec<_>>(), ["bridge"]);
        // A missing DHCP lease on `lan` does not block connecting the container to another network.
        let connected = cell.send("/networks/own/connect", json!({"Container": "guest"})).await;
        assert_eq!(connected.status, 200, "{connected:?}");
    });
}

#[test]
fn container_networks_need_network_support_on_hosts() {
    with_cell(1, |cell| async move {
        assert_eq!(refused(&put(&cell, "lan", json!({})).await), (409, json!("not-supported")));
    });
}

#[test]
fn tenant_cannot_create_container_network() {
    with_networks(1, |cell| async move {
        let body = json!({
            "name": "tenant", "endpoint": "default", "grant": {"kind": "api", "role": "admin"},
        });
        let created = http::post(cell.api, "/v1/tokens", &body.to_string()).await;
        assert_eq!(created.status, 201, "{created:?}");
        let secret = format!("Bearer {}", created.json()["secret"].as_str().unwrap());
        let headers = [("content-type", "application/json"), ("authorization", secret.as_str())];
        let path = format!("{NETWORKS}/lan");
        let body = json!({"uplink": "front", "subnet": "10.7.0.0/24", "gateway": "10.7.0.1"});
        let answer = http::request(cell.api, "PUT", &path, &headers, &body.to_string()).await;
        assert_eq!(answer.status, 403, "{answer:?}");
    });
}

#[test]
fn v1_container_vm_gets_outbound_only_nic_on_default_bridge() {
    with_networks(1, |cell| async move {
        cell.load_busybox().await;
        for (endpoint, address) in [("default", "172.17.0.2"), ("system", "172.17.0.2")] {
            let body = json!({
                "image": "busybox", "command": ["sleep"], "start": true, "endpoint": endpoint,
            });
            let created = http::post(cell.api, "/v1/container-vms?wait", &body.to_string()).await;
            assert_eq!(created.status, 201, "{created:?}");
            let created = created.json();
            assert_eq!(created["addresses"], json!([address]));
            let id: ContainerId = created["id"].as_str().unwrap().parse().unwrap();
            let fleet = cell.scheduler.watch().borrow().clone();
            let vm = fleet.container(id).unwrap();
            let [nic] = &vm.spec.network.attachments().unwrap().nics[..] else { panic!("{vm:?}") };
            assert_eq!(nic.trust, Some(Trust::Outbound));
            assert!(fleet.network(nic.network).unwrap().is_default());
        }
    });
}

#[test]
fn cluster_policy_selects_hosts_serving_published_ports() {
    with_networks(1, |cell| async move {
        let headers = [("content-type", "application/json")];
        let put = async |body: Value| {
            let body = body.to_string();
            http::request(cell.api, "PUT", "/v1/policies/main", &headers, &body).await
        };
        for (policy, ports) in [
            (json!({"published_ports": "where-it-runs"}), "where-it-runs"),
            (json!({}), "every-host"),
        ] {
            let set = put(policy).await;
            assert_eq!(set.status, 200, "{set:?}");
            assert_eq!(set.json()["policy"]["published_ports"], ports);
        }
        let body = json!({"name": "edge", "policy": {"published_ports": "where-it-runs"}});
        let created = http::post(cell.api, "/v1/clusters", &body.to_string()).await;
        assert_eq!(refused(&created), (409, json!("contradiction")));
    });
}
