//! Tests of container networks, which operators create and Docker clients join, and of the default
//! network of container VMs created through `/v1`.

use berth_model::{ContainerId, Trust};
use serde_json::{Value, json};
use std::sync::atomic::Ordering;

use crate::cell::{Cell, http, with_cell, with_networks};

const NETWORKS: &str = "/v1/endpoints/default/container-networks";

async fn put(cell: &Cell, name: &str, more: Value) -> http::Answer {
    let mut body = json!({"uplink": "front", "subnet": "10.7.0.0/24", "gateway": "10.7.0.1"});
    for (member, value) in more.as_object().into_iter().flatten() {
        body[member] = value.clone();
    }
    let headers = [("content-type", "application/json")];
    let path = format!("{NETWORKS}/{name}");
    http::request(cell.api, "PUT", &path, &headers, &body.to_string()).await
}

/// Returns the HTTP status and the problem code.
fn refused(answer: &http::Answer) -> (u16, Value) {
    (answer.status, answer.json()["code"].clone())
}

#[test]
fn an_operator_makes_one_that_clients_see_join_and_cannot_remove() {
    with_networks(1, |cell| async move {
        cell.load_busybox().await;
        let range = json!({"range": "10.7.0.128/25", "dns": ["10.7.0.53"]});
        let made = put(&cell, "lan", range.clone()).await;
        assert_eq!(made.status, 200, "{made:?}");
        let made = made.json();
        assert_eq!((&made["trust"], &made["hosts"]), (&json!("published"), &json!(["host-1"])));
        assert_eq!(put(&cell, "lan", range).await.status, 200, "it is there, and the same");

        let shown = cell.get("/networks/lan").await.json();
        assert_eq!((&shown["Driver"], &shown["Scope"]), (&json!("external"), &json!("local")));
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
        let held = http::delete(cell.api, &format!("{NETWORKS}/lan")).await;
        assert_eq!(refused(&held), (409, json!("in-use")));
        let list = http::get(cell.api, NETWORKS).await.json();
        assert_eq!(list["items"][0]["container_vms"], 1, "{list}");
    });
}

#[test]
fn one_that_nobody_is_on_stays_until_its_operator_deletes_it() {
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
fn what_an_operator_cannot_have_is_refused_by_name() {
    with_networks(1, |cell| async move {
        assert_eq!(put(&cell, "lan", json!({})).await.status, 200);
        let other = put(&cell, "lan", json!({"trust": "open"})).await;
        assert_eq!(refused(&other), (409, json!("conflict")));
        assert!(other.text().contains("delete it first"), "{other:?}");
        let overlapping = put(&cell, "lan-2", json!({})).await;
        assert_eq!(refused(&overlapping), (409, json!("in-use")));
        let made = cell.send("/networks/create", json!({"Name": "own"})).await;
        assert_eq!(made.status, 201, "{made:?}");
        let taken = put(&cell, "own", json!({"subnet": "10.8.0.0/24"})).await;
        assert_eq!(refused(&taken), (409, json!("name-taken")));
        let own = http::delete(cell.api, &format!("{NETWORKS}/own")).await;
        assert_eq!(refused(&own), (404, json!("not-found")), "it is its tenant's");
    });
}

#[test]
fn an_operator_says_which_addresses_are_kept() {
    with_networks(1, |cell| async move {
        let wrong = put(&cell, "lan", json!({"keep_addresses": "some"})).await;
        assert_eq!(wrong.status, 422, "{wrong:?}");
        assert!(["drawn", "all"].iter().all(|name| wrong.text().contains(name)), "{wrong:?}");
        let served = json!({"keep_addresses": "all", "dhcp": true, "dns": ["10.7.0.53"]});
        assert_eq!(refused(&put(&cell, "lan", served).await), (409, json!("contradiction")));
        for _ in 0..2 {
            let made = put(&cell, "lan", json!({"keep_addresses": "all"})).await;
            assert_eq!(made.json()["keep_addresses"], "all", "{made:?}");
        }
        let shown = cell.get("/networks/lan").await.json();
        assert_eq!(shown["Options"], json!({"berth.keep-addresses": "all"}));
        assert_eq!(refused(&put(&cell, "lan", json!({})).await), (409, json!("conflict")));
        let other =
            put(&cell, "lab", json!({"subnet": "10.8.0.0/24", "gateway": "10.8.0.1"})).await;
        assert_eq!(other.json()["keep_addresses"], "drawn", "{other:?}");
    });
}

#[test]
fn what_a_client_cannot_have_on_one_is_refused_by_name() {
    with_networks(1, |cell| async move {
        cell.load_busybox().await;
        let served = json!({"dhcp": true, "dns": ["10.7.0.53"]});
        assert_eq!(put(&cell, "lan", served).await.status, 200);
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
fn what_runs_where_one_is_not_reached_is_to_be_started_elsewhere() {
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
fn whom_no_server_gives_an_address_is_not_connected() {
    with_networks(1, |cell| async move {
        cell.load_busybox().await;
        let served = json!({"dhcp": true, "dns": ["10.7.0.53"]});
        assert_eq!(put(&cell, "lan", served).await.status, 200);
        assert_eq!(cell.send("/networks/create", json!({"Name": "own"})).await.status, 201);
        for (name, network) in [("web", "bridge"), ("guest", "lan")] {
            let host = json!({"HostConfig": {"NetworkMode": network}});
            cell.created(name, &["sleep"], host).await;
            assert_eq!(cell.post(&format!("/containers/{name}/start")).await.status, 204);
        }
        cell.nodes[0].played.no_leases.store(true, Ordering::Relaxed);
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
fn while_a_host_knows_no_networks_there_are_none() {
    with_cell(1, |cell| async move {
        assert_eq!(refused(&put(&cell, "lan", json!({})).await), (409, json!("not-supported")));
    });
}

#[test]
fn a_tenant_makes_none() {
    with_networks(1, |cell| async move {
        let body = json!({
            "name": "tenant", "endpoint": "default", "grant": {"kind": "api", "role": "admin"},
        });
        let made = http::post(cell.api, "/v1/tokens", &body.to_string()).await;
        assert_eq!(made.status, 201, "{made:?}");
        let secret = format!("Bearer {}", made.json()["secret"].as_str().unwrap());
        let headers = [("content-type", "application/json"), ("authorization", secret.as_str())];
        let path = format!("{NETWORKS}/lan");
        let body = json!({"uplink": "front", "subnet": "10.7.0.0/24", "gateway": "10.7.0.1"});
        let answer = http::request(cell.api, "PUT", &path, &headers, &body.to_string()).await;
        assert_eq!(answer.status, 403, "{answer:?}");
    });
}

#[test]
fn a_container_vm_of_the_placement_api_goes_out_by_bridge_and_is_reached_by_nobody() {
    with_networks(1, |cell| async move {
        cell.load_busybox().await;
        for (endpoint, address) in [("default", "172.17.0.2"), ("system", "172.17.0.2")] {
            let body = json!({
                "image": "busybox", "command": ["sleep"], "start": true, "endpoint": endpoint,
            });
            let made = http::post(cell.api, "/v1/container-vms?wait", &body.to_string()).await;
            assert_eq!(made.status, 201, "{made:?}");
            let made = made.json();
            assert_eq!(made["addresses"], json!([address]));
            let id: ContainerId = made["id"].as_str().unwrap().parse().unwrap();
            let fleet = cell.scheduler.watch().borrow().clone();
            let vm = fleet.container(id).unwrap();
            let [nic] = &vm.spec.network.attachments().unwrap().nics[..] else { panic!("{vm:?}") };
            assert_eq!(nic.trust, Some(Trust::Outbound));
            assert!(fleet.network(nic.network).unwrap().is_default());
        }
    });
}

#[test]
fn a_policy_says_which_hosts_serve_published_ports() {
    with_networks(1, |cell| async move {
        let headers = [("content-type", "application/json")];
        let put = async |body: Value| {
            let body = body.to_string();
            http::request(cell.api, "PUT", "/v1/policies/main", &headers, &body).await
        };
        for (said, ports) in [
            (json!({"published_ports": "where-it-runs"}), "where-it-runs"),
            (json!({}), "every-host"),
        ] {
            let set = put(said).await;
            assert_eq!(set.status, 200, "{set:?}");
            assert_eq!(set.json()["policy"]["published_ports"], ports);
        }
        let body = json!({"name": "edge", "policy": {"published_ports": "where-it-runs"}});
        let made = http::post(cell.api, "/v1/clusters", &body.to_string()).await;
        assert_eq!(refused(&made), (409, json!("contradiction")));
    });
}
