//! A tenant learns nothing about another tenant's objects and cannot change them, on any route.

use super::routes::{self, References, Request};
use super::{placement, rule, text, token};
use crate::cell::caller::{Caller, EMPTY};
use crate::cell::http::Response;
use crate::cell::{Cell, with_networks};
use berth_model::FeatureLevel;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const OWNER: &str = "acme";
const OTHER: &str = "other";

/// The tenant whose objects the other tenant must not see or change.
struct Owner {
    caller: Caller,
    references: References,
    /// The names, ids, short ids and labels of this tenant's objects, longest first. None may
    /// appear in a response to the other tenant.
    secrets: Vec<String>,
}

impl Owner {
    async fn create(cell: &Cell) -> Owner {
        let (admin, caller) = (cell.admin().await, cell.tenant(OWNER).await);
        let put = async |path: &str, body| {
            admin.v1(&format!("PUT /endpoints/{OWNER}/{path}"), body).await.expect(200)
        };
        let docker = async |line, body| text(&caller.docker(line, body).await.expect(201)["Id"]);
        let labels = json!({"costcenter": "skunkworks"});
        put("volume-stores/strongroom", json!({"datastore": "shared"})).await;
        let select = json!([{"op": "exists", "label": "unset"}]);
        put(
            "volume-schedules/moonlight",
            json!({"select": select, "every_minutes": 1440, "keep": 1}),
        )
        .await;
        put(
            "container-networks/backbone",
            json!({"uplink": "front", "subnet": "10.7.0.0/24", "gateway": "10.7.0.1"}),
        )
        .await;
        caller.load("payroll:1").await;
        let network =
            docker("POST /networks/create", json!({"Name": "intranet", "Labels": labels})).await;
        let volume = json!({"Name": "invoices", "Labels": labels, "DriverOpts": {"VolumeStore": "strongroom"}});
        caller.docker("POST /volumes/create", volume).await.expect(201);
        let host = json!({"NetworkMode": "intranet", "Binds": ["invoices:/invoices"]});
        let body = json!({"Image": "payroll:1", "Labels": labels, "HostConfig": host});
        let container = caller.run("ledger", body).await;
        let exec = docker("POST /containers/ledger/exec", json!({"Cmd": ["true"]})).await;
        let (service, task) = run_service(cell, &caller).await;
        let file = |name: &str| json!({"Name": name, "Labels": labels, "Data": "eA=="});
        let secret = text(
            &caller.docker("POST /secrets/create", file("passphrase")).await.expect(201)["ID"],
        );
        let config =
            text(&caller.docker("POST /configs/create", file("blueprint")).await.expect(201)["ID"]);
        let rule = caller.v1("POST /rules", rule("quarantine")).await.expect(201);
        let token = caller.v1("POST /tokens", token("butler", "viewer")).await.expect(201);
        let reservation = caller.v1("POST /placements", placement()).await.expect(201);
        // Create unused objects, so that a prune by the other tenant would visibly remove them if
        // isolation failed. The `busybox` image is unused too.
        caller.create("dormant", json!({"Image": "payroll:1"})).await.expect(201);
        caller.docker("POST /volumes/create", json!({"Name": "attic"})).await.expect(201);
        docker("POST /networks/create", json!({"Name": "sidetrack"})).await;

        let id = async |path: &str| Some(text(&caller.get(path).await["id"]));
        let objects = [
            ("$endpoint", Some(OWNER), id(&format!("/endpoints/{OWNER}")).await),
            ("$container", Some("ledger"), Some(container)),
            ("$image", Some("payroll:1"), id("/images/payroll:1").await),
            ("$volume", Some("invoices"), id("/volumes/invoices").await),
            ("$network", Some("intranet"), Some(network)),
            ("$network", Some("backbone"), None),
            ("$exec", None, Some(exec)),
            ("$service", Some("billing"), Some(service)),
            ("$task", None, Some(task)),
            ("$secret", Some("passphrase"), Some(secret)),
            ("$config", Some("blueprint"), Some(config)),
            ("$rule", Some("quarantine"), Some(text(&rule["id"]))),
            ("$reservation", None, Some(text(&reservation["items"][0]["id"]))),
            ("$token", Some("butler"), Some(text(&token["id"]))),
            ("$store", Some("strongroom"), None),
            ("$schedule", Some("moonlight"), None),
        ];
        let others = ["costcenter", "skunkworks", "dormant", "attic", "sidetrack"];
        let (mut references, mut secrets) = (References::new(), others.map(String::from).to_vec());
        for (kind, name, id) in objects {
            let forms = references.entry(kind).or_default();
            if let Some(name) = name {
                forms.push(name.to_owned());
                forms.extend((kind != "$endpoint").then(|| format!("{OWNER}/{name}")));
                secrets.push(name.trim_end_matches(":1").to_owned());
            }
            if let Some(id) = id {
                let digits = id.rsplit(['-', ':']).next().unwrap();
                secrets.extend([digits.to_owned(), digits[..12].to_owned()]);
                forms.extend((digits.len() == 64).then(|| digits[..12].to_owned()));
                forms.push(id);
            }
        }
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        references.insert("$any", references.values().flatten().cloned().collect());
        references.insert("$header", vec![OWNER.to_owned()]);
        // Also try mixed references: the protected tenant's (`OWNER`) object names under the other
        // tenant's endpoint, and the other tenant's object names under the protected tenant's
        // endpoint.
        references.get_mut("$endpoint").unwrap().push(OTHER.to_owned());
        for kind in ["$container", "$network"] {
            references.get_mut(kind).unwrap().push(format!("{OWNER}/own"));
        }
        Owner { caller, references, secrets }
    }

    /// Returns this tenant's object names, ids and labels that appear in the response but not in
    /// the request.
    fn leaks(&self, request: &Request, answer: &Response) -> Vec<&str> {
        let (sent, received) = (request.text(), format!("{}{}", answer.head, answer.text()));
        let secrets = self.secrets.iter().map(String::as_str);
        secrets.filter(|secret| received.contains(secret) && !sent.contains(secret)).collect()
    }

    /// Replaces each of this tenant's object names, ids and labels in `text` with a nonexistent
    /// value of the same form.
    fn absent(&self, text: &str) -> String {
        let shift = |it: char| match it.to_digit(16) {
            Some(digit) => char::from_digit((digit + 1) % 6 + 10, 16).unwrap(),
            None => it,
        };
        self.secrets.iter().fold(text.to_owned(), |text, secret| {
            let substitute: String = secret.chars().map(shift).collect();
            let substitute =
                if substitute == *secret { secret.chars().rev().collect() } else { substitute };
            text.replace(secret, &substitute)
        })
    }

    /// Repeats the request with this tenant's object names replaced by nonexistent ones, and
    /// describes any difference between the two responses. A difference would reveal that the
    /// objects exist.
    async fn difference(
        &self,
        (cell, caller): (&Cell, &Caller),
        request: &Request,
        answer: &Response,
    ) -> Option<String> {
        let control_request = request.map(|text| self.absent(text));
        if control_request == *request {
            return None;
        }
        let [real, absent] = [answer, &send(cell, caller, &control_request).await]
            .map(|it| self.absent(&comparable(it)));
        (real != absent).then(|| format!("{real}\n  but for an absent object: {absent}"))
    }

    /// Captures this tenant's objects in the fleet, and the output and exit state of its container
    /// on the node, to detect changes made by the other tenant.
    async fn state(&self, cell: &Cell) -> Vec<String> {
        let exec = format!("GET /exec/{}/json", self.references["$exec"][0]);
        let exec = self.caller.docker(&exec, EMPTY).await.text();
        let schedules = self.caller.get(&format!("/endpoints/{OWNER}/volume-schedules")).await;
        let fleet = cell.fleet();
        let endpoint = fleet.endpoint_named(OWNER).unwrap();
        let id = endpoint.id;
        let run =
            cell.nodes[0].fake.run(&fleet.container_named(id, "ledger").unwrap().id.to_string());
        let mut state = vec![exec, schedules["items"].to_string(), format!("{endpoint:?}")];
        state.push(format!("{:?} {:?}", run.records, run.ended));
        state.extend(fleet.containers_of(id).map(|it| format!("{it:?}")));
        state.extend(fleet.services_of(id).map(|it| format!("{it:?}")));
        state.extend(fleet.secrets_of(id).map(|it| format!("{it:?}")));
        state.extend(fleet.swarm(id).map(|it| format!("{it:?}")));
        state.extend(fleet.images_of(id).map(|it| format!("{it:?}")));
        state.extend(fleet.volumes_of(id).map(|it| format!("{it:?}")));
        state.extend(fleet.volume_stores(id).map(|it| format!("{it:?}")));
        state.extend(fleet.networks_of(id).map(|it| format!("{it:?}")));
        state.extend(fleet.rules_of(id).map(|it| format!("{it:?}")));
        state.extend(fleet.reservations_of(id).map(|it| format!("{it:?}")));
        state
            .extend(fleet.tokens().filter(|it| it.meta.endpoint == id).map(|it| format!("{it:?}")));
        state
    }
}

/// Creates the service `billing`, and returns its id and the id of its running task.
async fn run_service(cell: &Cell, caller: &Caller) -> (String, String) {
    cell.until(|fleet| fleet.feature_level() >= FeatureLevel::SERVICES).await;
    caller.docker("POST /swarm/init", EMPTY).await.expect(200);
    let container = json!({"Image": "payroll:1", "Command": ["sleep"]});
    let limits = json!({"NanoCPUs": 100_000_000, "MemoryBytes": 64 << 20});
    let task = json!({"ContainerSpec": container, "Resources": {"Limits": limits}});
    let spec = json!({"Name": "billing", "TaskTemplate": task});
    let service = text(&caller.docker("POST /services/create", spec).await.expect(201)["ID"]);
    let id = service.parse().unwrap();
    cell.until(|fleet| fleet.ready_replicas(id) == 1).await;
    (service, text(&caller.docker("GET /tasks", EMPTY).await.expect(200)[0]["ID"]))
}

async fn send(cell: &Cell, caller: &Caller, request: &Request) -> Response {
    let address = if request.is_docker { cell.docker } else { cell.api };
    let caller = match request.endpoint.as_str() {
        "" => caller.clone(),
        endpoint => caller.with("berth-endpoint", endpoint),
    };
    let caller = match request.route.as_str() {
        "PUT /v1/container-vms/{container}/archive" => {
            caller.with("content-type", "application/x-tar")
        }
        _ => caller,
    };
    let body = json!(request.body);
    let sent = caller.send(address, "", &request.line, &body);
    let answer = tokio::time::timeout(Duration::from_secs(20), sent).await;
    let answer = answer.unwrap_or_else(|_| panic!("no complete response to {}", request.text()));
    if request.route == "PUT /v1/rules/{rule}" && answer.status == 201 {
        // The request created a rule in the sender's own endpoint. Its id and revisions are new.
        let rule = answer.json();
        caller.v1(&format!("DELETE /rules/{}", text(&rule["id"])), EMPTY).await.expect(204);
        let body = format!("{} {}", rule["endpoint"], rule["name"]);
        return Response { body: body.into_bytes(), ..answer };
    }
    if request.route != "POST /containers/create" || answer.status != 201 {
        return answer;
    }
    // Also start the created container, because its references to networks and linked containers
    // are resolved only at start.
    let id = text(&answer.json()["Id"]);
    let started = caller.start(&id).await;
    caller.docker(&format!("DELETE /containers/{id}?force=1&v=1"), EMPTY).await.expect(204);
    let body = format!("{}{}", answer.text(), started.text()).replace(&id, "ID");
    Response { body: body.into_bytes(), ..started }
}

/// Returns a response's status and body, without the JSON fields that differ between any two
/// requests.
fn comparable(answer: &Response) -> String {
    let body = match serde_json::from_slice(&answer.body) {
        Ok(Value::Object(mut members)) => {
            members.retain(|name, _| !["request_id", "revision"].contains(&name.as_str()));
            Value::Object(members).to_string()
        }
        _ => answer.text(),
    };
    format!("{} {body}", answer.status)
}

#[test]
fn no_route_reveals_or_changes_objects_of_another_tenant() {
    with_networks(1, |cell| async move {
        let mut owner = Owner::create(&cell).await;
        let other = cell.tenant(OTHER).await;
        other.docker("POST /networks/create", json!({"Name": "own"})).await.expect(201);
        other.docker("POST /swarm/init", EMPTY).await.expect(200);
        other.run("own", json!({"HostConfig": {"NetworkMode": "own"}})).await;
        let now = cell.fleet().time().0;
        owner.references.insert("$now", vec![format!("{}.{:03}000000", now / 1000, now % 1000)]);

        let unused = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut templates = [routes::docker(), routes::v1(unused.local_addr().unwrap())].concat();
        let on_own_network = templates.iter().filter(|it| it.body.contains(r#""Container": "$"#));
        let on_own_network: Vec<_> =
            on_own_network.map(|it| it.map(|text| text.replace("$network", "own"))).collect();
        templates.extend(on_own_network);
        let mut requests: Vec<_> =
            templates.iter().flat_map(|template| template.expand(&owner.references)).collect();
        // First send the requests that name none of the protected tenant's objects. The sender's
        // audit log repeats the names in its earlier requests, so reading that log later would look
        // like a leak.
        requests.sort_by_cached_key(|request| owner.absent(&request.text()) != request.text());

        let before = owner.state(&cell).await;
        let (mut faults, mut was_valid) = (Vec::new(), BTreeMap::<&str, bool>::new());
        for request in &requests {
            let answer = send(&cell, &other, request).await;
            let leaks = owner.leaks(request, &answer);
            if !leaks.is_empty() {
                faults.push(format!("{} leaks {leaks:?}: {}", request.text(), answer.text()));
            }
            if let Some(difference) = owner.difference((&cell, &other), request, &answer).await {
                faults.push(format!("{}: {difference}", request.text()));
            }
            if request.endpoint.is_empty() {
                *was_valid.entry(&request.route).or_default() |=
                    ![400, 415, 422].contains(&answer.status);
            }
        }
        let invalid = was_valid.iter().filter(|(_, was_valid)| !**was_valid);
        faults
            .extend(invalid.map(|(route, _)| format!("{route} needs a valid input in routes.rs")));
        assert!(faults.is_empty(), "{}", faults.join("\n"));
        assert_eq!(owner.state(&cell).await, before);
        other.get("/container-vms/own").await;

        // Positive control: send the requests with the token of the tenant that owns the objects.
        // The checks for leaked names, differing responses and changed state must then all fire.
        let (mut leaked, mut distinguished) = (BTreeSet::new(), BTreeSet::new());
        let is_read = |it: &&Request| it.line.starts_with("GET") && it.endpoint.is_empty();
        for request in requests.iter().filter(is_read) {
            let answer = send(&cell, &owner.caller, request).await;
            leaked.extend(owner.leaks(request, &answer));
            if owner.difference((&cell, &owner.caller), request, &answer).await.is_some() {
                distinguished.insert(request.route.as_str());
            }
        }
        assert_eq!(leaked, owner.secrets.iter().map(String::as_str).collect());
        for route in [
            "GET /containers/{id}/json",
            "GET /images/{name}/json",
            "GET /volumes/{name}",
            "GET /networks/{id}",
            "GET /exec/{id}/json",
            "GET /services/{id}",
            "GET /tasks/{id}",
            "GET /secrets/{id}",
            "GET /configs/{id}",
            "GET /v1/container-vms/{container}",
            "GET /v1/rules/{rule}",
            "GET /v1/placements/{placement}",
            "GET /v1/endpoints/{endpoint}/volume-stores/{label}",
        ] {
            assert!(distinguished.contains(route), "{route}");
        }
        assert_eq!(owner.state(&cell).await, before);
        owner.caller.docker("POST /containers/prune", EMPTY).await.expect(200);
        assert_ne!(owner.state(&cell).await, before);
    });
}
