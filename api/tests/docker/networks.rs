//! Tests of network requests from Docker clients, and of the errors for invalid requests.

use crate::cell::{Cell, http, with_cell, with_networks};
use berth_model::{ContainerId, Host, HostState};
use serde_json::{Value, json};
use std::collections::BTreeSet;

fn told(answer: &http::Answer) -> (u16, String) {
    (answer.status, answer.message())
}

async fn make_network(cell: &Cell, name: &str, subnet: &str) -> String {
    let config = if subnet.is_empty() { json!([]) } else { json!([{"Subnet": subnet}]) };
    let body = json!({"Name": name, "IPAM": {"Config": config}});
    let made = cell.send("/networks/create", body).await;
    assert_eq!(made.status, 201, "{made:?}");
    made.json()["Id"].as_str().unwrap().to_owned()
}

async fn inspect(cell: &Cell, path: &str) -> Value {
    let found = cell.get(path).await;
    assert_eq!(found.status, 200, "{found:?}");
    found.json()
}

#[test]
fn a_container_without_a_word_of_networks_is_on_bridge() {
    with_networks(1, |cell| async move {
        cell.load_busybox().await;
        let before = inspect(&cell, "/networks/bridge").await;
        let id = cell.created("web", &["sleep"], json!({})).await;
        let down = inspect(&cell, "/containers/web/json").await;
        assert_eq!(down["NetworkSettings"]["Networks"]["bridge"]["IPAddress"], "");
        assert_eq!(down["HostConfig"]["NetworkMode"], "bridge");
        assert_eq!(cell.post("/containers/web/start").await.status, 204);
        let up = inspect(&cell, "/containers/web/json").await;
        let shown = &up["NetworkSettings"]["Networks"]["bridge"];
        assert_eq!(shown["IPAddress"], "172.17.0.2");
        assert_eq!(shown["MacAddress"], "02:42:ac:11:00:02");
        assert_eq!(shown["Gateway"], "172.17.0.1");
        for member in ["IPAddress", "MacAddress", "Gateway", "IPPrefixLen"] {
            assert_eq!(up["NetworkSettings"][member], shown[member], "{member}");
        }
        let network = inspect(&cell, "/networks/bridge").await;
        assert_eq!((&network["Id"], &network["Id"]), (&before["Id"], &shown["NetworkID"]));
        let member = &network["Containers"][&id];
        assert_eq!(
            (&member["Name"], &member["IPv4Address"]),
            (&json!("web"), &json!("172.17.0.2/16"))
        );
        assert_eq!(member["EndpointID"], shown["EndpointID"]);
    });
}

#[test]
fn compose_1_finds_its_network_and_its_names() {
    with_networks(2, |cell| async move {
        cell.load_busybox().await;
        let labels = json!({
            "com.docker.compose.project": "app", "com.docker.compose.network": "default",
            "com.docker.compose.version": "1.29.2",
        });
        let network = json!({
            "Name": "app_default", "Driver": null, "Options": null, "IPAM": null,
            "CheckDuplicate": true, "Labels": labels, "Attachable": true,
        });
        let made = http::post(cell.docker, "/v1.41/networks/create", &network.to_string()).await;
        assert_eq!((made.status, &made.json()["Warning"]), (201, &json!("")));
        let container = json!({
            "Image": "busybox", "Cmd": ["sleep"],
            "HostConfig": {
                "NetworkMode": "app_default", "VolumesFrom": [], "Binds": [], "Links": [],
                "PortBindings": {"80/tcp": [{"HostIp": "", "HostPort": "8080"}]},
                "LogConfig": {"Type": "", "Config": {}},
            },
            "ExposedPorts": {"80/tcp": {}},
            "NetworkingConfig": {"EndpointsConfig": {
                "app_default": {"Aliases": ["web"], "IPAMConfig": {}},
            }},
        });
        let path = "/v1.41/containers/create?name=app_web_1";
        let made = http::post(cell.docker, path, &container.to_string()).await;
        assert_eq!(made.status, 201, "{made:?}");
        let id = made.json()["Id"].as_str().unwrap()[..12].to_owned();
        assert_eq!(cell.post("/containers/app_web_1/start").await.status, 204);
        let shown = http::get(cell.docker, "/v1.41/containers/app_web_1/json").await.json();
        let settings = &shown["NetworkSettings"];
        assert_eq!(settings["Networks"]["app_default"]["Aliases"], json!(["web", id]));
        assert_eq!(settings["Networks"]["app_default"].get("DNSNames"), None);
        assert_eq!(settings["Ports"]["80/tcp"], json!([{"HostIp": "0.0.0.0", "HostPort": "8080"}]));
        let newer = inspect(&cell, "/containers/app_web_1/json").await;
        let newer = &newer["NetworkSettings"]["Networks"]["app_default"];
        assert_eq!(
            (&newer["Aliases"], &newer["DNSNames"]),
            (&json!(["web"]), &json!(["app_web_1", "web", id]))
        );
        let line = inspect(&cell, "/containers/json").await[0].take();
        assert_eq!(line["HostConfig"]["NetworkMode"], "app_default");
        assert_eq!(line["Ports"][0]["PublicPort"], 8080);
    });
}

#[test]
fn compose_2_has_a_container_on_several_networks_from_the_start() {
    with_networks(1, |cell| async move {
        cell.load_busybox().await;
        for name in ["app_back", "app_front"] {
            let network = json!({
                "CheckDuplicate": true, "Driver": "", "Scope": "", "EnableIPv6": false, "IPAM": null,
                "Internal": false, "Attachable": false, "Ingress": false, "ConfigOnly": false,
                "ConfigFrom": null, "Options": null, "Name": name,
                "Labels": {"com.docker.compose.project": "app", "com.docker.compose.version": "2.26.1"},
            });
            let made = cell.send("/networks/create", network).await;
            assert_eq!(made.status, 201, "{made:?}");
        }
        let endpoint = json!({
            "IPAMConfig": null, "Links": null, "Aliases": ["app-web-1", "web"], "MacAddress": "",
            "NetworkID": "", "EndpointID": "", "Gateway": "", "IPAddress": "", "IPPrefixLen": 0,
            "IPv6Gateway": "", "GlobalIPv6Address": "", "GlobalIPv6PrefixLen": 0, "DriverOpts": null,
            "DNSNames": null,
        });
        let body = json!({
            "Image": "busybox", "Cmd": ["sleep"],
            "HostConfig": {"NetworkMode": "app_front", "PortBindings": {}, "Links": null},
            "NetworkingConfig": {"EndpointsConfig": {"app_back": endpoint, "app_front": endpoint}},
        });
        let older = "/v1.43/containers/create?name=older";
        let older = http::post(cell.docker, older, &body.to_string()).await;
        assert!(older.message().starts_with("Container cannot be connected"), "{older:?}");
        let made = cell.create("?name=app-web-1", body).await;
        assert_eq!(made.status, 201, "{made:?}");
        let shown = inspect(&cell, "/containers/app-web-1/json").await;
        let networks = shown["NetworkSettings"]["Networks"].as_object().unwrap();
        assert_eq!(networks.len(), 2, "{networks:?}");
        let filters = "filters=%7B%22network%22%3A%5B%22app_back%22%5D%7D";
        let found = inspect(&cell, &format!("/containers/json?all=1&{filters}")).await;
        assert_eq!(found.as_array().unwrap().len(), 1, "{found}");
    });
}

#[test]
fn compose_makes_the_successor_of_one_with_a_fixed_address_while_that_runs() {
    with_networks(1, |cell| async move {
        cell.load_busybox().await;
        make_network(&cell, "back", "10.5.0.0/24").await;
        let endpoint = json!({
            "IPAMConfig": {"IPv4Address": "10.5.0.9"}, "IPAddress": "10.5.0.9", "IPv6Gateway": "",
            "MacAddress": "0a:00:00:00:00:01",
        });
        let more = json!({
            "HostConfig": {"NetworkMode": "back"},
            "NetworkingConfig": {"EndpointsConfig": {"back": endpoint}},
        });
        cell.created("old", &["sleep"], more.clone()).await;
        assert_eq!(cell.post("/containers/old/start").await.status, 204);
        cell.created("new", &["sleep"], more).await;
        let text = "Address already in use: 10.5.0.9 on network back is assigned to container old";
        assert_eq!(told(&cell.post("/containers/new/start").await), (409, text.to_owned()));
        assert_eq!(cell.post("/containers/old/stop?t=1").await.status, 204);
        assert_eq!(cell.post("/containers/new/start").await.status, 204);
        let shown = inspect(&cell, "/containers/new/json").await;
        assert_eq!(shown["NetworkSettings"]["Networks"]["back"]["IPAddress"], "10.5.0.9");

        cell.created("late", &["sleep"], json!({})).await;
        let body = json!({"Container": "late", "EndpointConfig": endpoint});
        let connected = cell.send("/networks/back/connect", body).await;
        assert_eq!(connected.status, 200, "{connected:?}");
    });
}

#[test]
fn a_link_is_to_one_that_is_there_only_where_nobody_has_a_name() {
    with_networks(1, |cell| async move {
        cell.load_busybox().await;
        make_network(&cell, "back", "").await;
        let on = |network: &str| {
            let host = json!({"NetworkMode": network, "Links": ["store:db"]});
            json!({"Image": "busybox", "Cmd": ["sleep"], "HostConfig": host})
        };
        let refused = cell.create("?name=bridge", on("bridge")).await;
        assert!(refused.message().contains("store"), "{refused:?}");
        assert_eq!(cell.create("?name=back", on("back")).await.status, 201);
        cell.created("store", &["sleep"], json!({})).await;
        assert_eq!(cell.create("?name=bridge", on("bridge")).await.status, 201);
        for name in ["back", "bridge"] {
            let shown = inspect(&cell, &format!("/containers/{name}/json")).await;
            assert_eq!(shown["NetworkSettings"]["Networks"][name]["Links"], json!(["store:db"]));
        }
    });
}

#[test]
fn an_ipv6_address_ends_with_the_one_beside_it() {
    with_networks(1, |cell| async move {
        cell.load_busybox().await;
        let config = json!([{"Subnet": "10.5.0.0/24"}, {"Subnet": "fd00:5::/64"}]);
        for body in [
            json!({"Name": "named", "EnableIPv6": true, "IPAM": {"Config": config}}),
            json!({"Name": "drawn", "EnableIPv6": true}),
        ] {
            let made = cell.send("/networks/create", body).await;
            assert_eq!(made.status, 201, "{made:?}");
        }
        let drawn = inspect(&cell, "/networks/drawn").await;
        let subnet = drawn["IPAM"]["Config"][1]["Subnet"].as_str().unwrap().to_owned();
        assert!(subnet.starts_with("fd") && subnet.ends_with("::/64"), "{drawn}");
        let id = cell.created("web", &["sleep"], json!({"HostConfig": {"NetworkMode": "named"}}));
        let id = id.await;
        assert_eq!(cell.post("/containers/web/start").await.status, 204);
        let up = inspect(&cell, "/containers/web/json").await;
        let shown = &up["NetworkSettings"]["Networks"]["named"];
        assert_eq!(shown["IPAddress"], "10.5.0.2");
        assert_eq!(shown["GlobalIPv6Address"], "fd00:5::a05:2");
        assert_eq!(shown["IPv6Gateway"], "fd00:5::a05:1");
        let network = inspect(&cell, "/networks/named").await;
        assert_eq!(network["Containers"][&id]["IPv6Address"], "fd00:5::a05:2/64");
    });
}

#[test]
fn a_running_container_comes_and_goes() {
    with_networks(1, |cell| async move {
        cell.load_busybox().await;
        let id = cell.created("web", &["sleep"], json!({})).await;
        assert_eq!(cell.post("/containers/web/start").await.status, 204);
        make_network(&cell, "back", "10.5.0.0/24").await;
        let body = json!({
            "Container": "web",
            "EndpointConfig": {"IPAMConfig": {"IPv4Address": "10.5.0.9"}, "Aliases": ["db"]},
        });
        let connected = cell.send("/networks/back/connect", body.clone()).await;
        assert_eq!(connected.status, 200, "{connected:?}");
        let shown = inspect(&cell, "/containers/web/json").await;
        let shown = &shown["NetworkSettings"]["Networks"]["back"];
        assert_eq!(shown["IPAMConfig"], json!({"IPv4Address": "10.5.0.9"}));
        assert_eq!(shown["IPAddress"], "10.5.0.9");
        let again = cell.send("/networks/back/connect", body).await;
        let text = "endpoint with name web already exists in network back".to_owned();
        assert_eq!(told(&again), (403, text));
        let mut directory = cell.nodes[0].played.directory.subscribe();
        let is_told = |directory: &berth_model::network::Directory| {
            directory.neighbours.values().any(|it| it.names.iter().any(|name| name == "db"))
        };
        directory.wait_for(is_told).await.unwrap();
        let busy = http::delete(cell.docker, "/v1.50/networks/back").await;
        let text =
            "error while removing network: network back has active endpoints (name:\"web\" id:";
        assert_eq!((busy.status, busy.message().starts_with(text)), (403, true), "{busy:?}");
        let leave =
            || cell.send("/networks/back/disconnect", json!({"Container": "web", "Force": true}));
        assert_eq!(leave().await.status, 200);
        let text = format!("container {id} is not connected to network back");
        assert_eq!(told(&leave().await), (403, text));
        assert_eq!(http::delete(cell.docker, "/v1.50/networks/back").await.status, 204);
        let now = cell.scheduler.watch().borrow().time().0 / 1000 + 1;
        let filters = "filters=%7B%22network%22%3A%5B%22back%22%5D%7D";
        let events = cell.get(&format!("/events?since=0&until={now}&{filters}")).await.text();
        let events = events.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        let actions: Vec<_> = events.map(|event| event["Action"].clone()).collect();
        assert_eq!(actions, ["create", "connect", "disconnect", "destroy"]);
    });
}

#[test]
fn a_network_is_shown_with_its_containers_on_all_hosts() {
    with_networks(2, |cell| async move {
        cell.load_busybox().await;
        make_network(&cell, "web", "").await;
        let (mut ids, mut hosts) = (BTreeSet::new(), BTreeSet::new());
        for name in ["one", "two"] {
            let host = json!({"HostConfig": {"NetworkMode": "web"}});
            let id = cell.created(name, &["sleep"], host).await;
            assert_eq!(cell.post(&format!("/containers/{name}/start")).await.status, 204);
            let fleet = cell.scheduler.watch().borrow().clone();
            let vm = fleet.container(id.parse::<ContainerId>().unwrap()).unwrap();
            hosts.extend(vm.state.charged().map(|(host, _)| host));
            ids.insert(id);
        }
        assert_eq!(hosts.len(), 2, "they are spread");
        let shown = inspect(&cell, "/networks/web").await;
        let shown = shown["Containers"].as_object().unwrap().keys().cloned();
        assert_eq!(shown.collect::<BTreeSet<_>>(), ids);
    });
}

#[test]
fn a_port_that_another_has_is_refused_in_the_engine_s_words() {
    with_networks(1, |cell| async move {
        cell.load_busybox().await;
        let more = json!({"HostConfig": {"PortBindings": {"80/tcp": [{"HostPort": "8080"}]}}});
        cell.created("one", &["sleep"], more.clone()).await;
        cell.created("two", &["sleep"], more).await;
        assert_eq!(cell.post("/containers/one/start").await.status, 204);
        let refused = cell.post("/containers/two/start").await;
        let text = "driver failed programming external connectivity on endpoint two: Bind for ";
        assert_eq!(
            (refused.status, refused.message().starts_with(text)),
            (500, true),
            "{refused:?}"
        );
        assert!(refused.message().contains("port is already allocated"), "{refused:?}");
    });
}

#[test]
fn what_a_network_cannot_be_is_told_in_the_engine_s_words() {
    with_networks(1, |cell| async move {
        make_network(&cell, "web", "10.5.0.0/24").await;
        let create = |body: Value| {
            let cell = &cell;
            async move { told(&cell.send("/networks/create", body).await) }
        };
        let taken = "network with name web already exists".to_owned();
        assert_eq!(create(json!({"Name": "web"})).await, (409, taken));
        for name in ["bridge", "none", "host"] {
            let text = format!("operation is not permitted on predefined {name} network");
            assert_eq!(create(json!({"Name": name})).await, (403, text));
            let removed = http::delete(cell.docker, &format!("/v1.50/networks/{name}")).await;
            let text = format!("{name} is a pre-defined network and cannot be removed");
            assert_eq!(told(&removed), (403, text));
        }
        let (status, text) =
            create(json!({"Name": "b", "IPAM": {"Config": [{"Subnet": "10.5.0.0/25"}]}})).await;
        assert_eq!(
            (status, text.starts_with("Pool overlaps with other one")),
            (403, true),
            "{text}"
        );
        let (status, _) =
            create(json!({"Name": "b", "IPAM": {"Config": [{"Subnet": "172.17.0.0/16"}]}})).await;
        assert_eq!(status, 403, "that of bridge, which has no container yet");
        assert_eq!(create(json!({"Name": "b", "Driver": "weave"})).await.0, 404);
        assert_eq!(create(json!({"Name": "b", "Driver": "macvlan"})).await.0, 400);
        let missing = http::delete(cell.docker, "/v1.50/networks/nope").await;
        assert_eq!(told(&missing), (404, "network nope not found".to_owned()));
    });
}

#[test]
fn what_a_container_cannot_have_on_a_network_is_told_in_the_engine_s_words() {
    with_networks(1, |cell| async move {
        cell.load_busybox().await;
        make_network(&cell, "drawn", "").await;
        make_network(&cell, "planned", "10.5.0.0/24").await;
        cell.created("alone", &["sleep"], json!({"HostConfig": {"NetworkMode": "none"}})).await;
        let on = |network: &str, endpoint: Value| {
            let body = json!({
                "Image": "busybox", "Cmd": ["sleep"], "HostConfig": {"NetworkMode": network},
                "NetworkingConfig": {"EndpointsConfig": {network: endpoint}},
            });
            let cell = &cell;
            async move { told(&cell.create("", body).await) }
        };
        let address = |address: &str| json!({"IPAMConfig": {"IPv4Address": address}});
        let text = "user specified IP address is supported on user defined networks only";
        assert_eq!(on("bridge", address("172.17.0.9")).await, (400, text.to_owned()));
        let text = "user specified IP address is supported only when connecting to networks with user \
                    configured subnets";
        assert_eq!(on("drawn", address("172.18.0.9")).await, (400, text.to_owned()));
        let text = "network-scoped alias is supported only for containers in user defined networks";
        assert_eq!(on("bridge", json!({"Aliases": ["a"]})).await, (400, text.to_owned()));
        // The status is 400 because a 404 would make the client pull the image.
        assert_eq!(on("nope", json!({})).await, (400, "network nope not found".to_owned()));
        assert_eq!(on("planned", address("10.5.0.9")).await.0, 201);
        let private = cell.send("/networks/drawn/connect", json!({"Container": "alone"})).await;
        let text = "container cannot be connected to multiple networks with one of the networks in \
                    private (none) mode";
        assert_eq!(told(&private), (403, text.to_owned()));
    });
}

#[test]
fn ports_that_lead_nowhere_yet_are_a_warning() {
    with_networks(1, |cell| async move {
        cell.load_busybox().await;
        let made = cell.send("/networks/create", json!({"Name": "vault", "Internal": true})).await;
        assert_eq!(made.status, 201, "{made:?}");
        let text = "published ports are served only once the container is on a network that is not \
             internal";
        for (network, is_warned) in [("vault", true), ("bridge", false)] {
            let ports = json!({"80/tcp": [{"HostPort": "8080"}]});
            let host = json!({"NetworkMode": network, "PortBindings": ports});
            let body = json!({"Image": "busybox", "Cmd": ["sleep"], "HostConfig": host});
            let made = cell.create("", body).await;
            assert_eq!(made.status, 201, "{made:?}");
            let warnings = made.json()["Warnings"].as_array().unwrap().clone();
            assert_eq!(warnings.contains(&json!(text)), is_warned, "{warnings:?}");
        }
    });
}

#[test]
fn a_prune_takes_those_that_nobody_names() {
    with_networks(1, |cell| async move {
        cell.load_busybox().await;
        make_network(&cell, "idle", "").await;
        make_network(&cell, "held", "").await;
        cell.created("web", &["sleep"], json!({"HostConfig": {"NetworkMode": "held"}})).await;
        let pruned = cell.post("/networks/prune").await;
        assert_eq!(pruned.json(), json!({"NetworksDeleted": ["idle"]}));
        let pruned = cell.post("/networks/prune").await;
        assert_eq!(pruned.json(), json!({"NetworksDeleted": null}));
    });
}

#[test]
fn while_a_host_knows_no_networks_all_is_as_before_there_were_any() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let made = cell.send("/networks/create", json!({"Name": "web"})).await;
        assert_eq!(made.status, 501, "{made:?}");
        assert!(made.message().ends_with("; some hosts run an older release"), "{made:?}");
        let body = json!({"Image": "busybox", "HostConfig": {"NetworkMode": "web"}});
        let refused = cell.create("", body).await;
        assert_eq!(refused.status, 501, "{refused:?}");
        cell.created("old", &["sleep"], json!({})).await;
        let bridge = inspect(&cell, "/networks/bridge").await;
        assert_eq!(bridge["IPAM"]["Config"][0]["Subnet"], "10.0.2.0/24");
        let mut facts = crate::cell::node::facts(2, crate::cell::SMALL);
        facts.labels.extend(crate::cell::node::network_labels(2));
        let _newer = cell.join(facts).await;
        cell.nodes[0].kill();
        let mut fleets = cell.scheduler.watch();
        let is_silent = |host: &Host| matches!(host.state, HostState::Silent { .. });
        fleets.wait_for(|fleet| fleet.host_named("host-1").is_some_and(is_silent)).await.unwrap();
        assert_eq!(http::delete(cell.api, "/v1/hosts/host-1").await.status, 204);
        assert_eq!(cell.send("/networks/create", json!({"Name": "web"})).await.status, 201);
        let connected = cell.send("/networks/web/connect", json!({"Container": "old"})).await;
        let text = "container old was created before this cell supported networks; create it again";
        assert_eq!(told(&connected), (409, text.to_owned()));
    });
}
