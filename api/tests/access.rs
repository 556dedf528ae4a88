//! Tests of API authentication and authorization with tokens, certificates and anonymous callers,
//! against an in-process scheduler.

use berth_api::{Listener, Serving, v1};
use berth_client::view::{CertifiedRole, GrantView, JoinRequest, RevocationRequest, TokenRequest};
use berth_client::{Client, ClientError, ListQuery, Security, WriteOptions};
use berth_model::auth::token::JoinToken;
use berth_model::cluster::host::DatastoreFacts;
use berth_model::volume::{DEFAULT_STORE, StorePlace};
use berth_model::{Access, Credential, DatastoreId};
use berth_wire::pki;
use berth_wire::tls::{Identity, Pin, Role, Tls, Trust};
use futures_util::StreamExt as _;
use serde_json::{Value, json};

use crate::cell::volumes::JobFault;
use crate::cell::{Cell, SMALL, http, node, with_cell};

/// Creates a token as the local user and returns its secret.
async fn token(cell: &Cell, name: &str, role: &str, endpoint: Option<&str>) -> String {
    let mut body = json!({"name": name, "grant": {"kind": "api", "role": role}});
    if let Some(endpoint) = endpoint {
        body["endpoint"] = json!(endpoint);
    }
    let created = http::post(cell.api, "/v1/tokens", &body.to_string()).await;
    assert_eq!(created.status, 201, "{created:?}");
    created.json()["secret"].as_str().unwrap().to_owned()
}

async fn request_with_token(
    cell: &Cell,
    secret: &str,
    method: &str,
    path: &str,
    body: &str,
) -> http::Response {
    let authorization = format!("Bearer {secret}");
    let headers = [("authorization", authorization.as_str()), ("content-type", "application/json")];
    http::request(cell.api, method, path, &headers, body).await
}

#[test]
fn roles_limit_operations_and_revoked_token_is_refused() {
    with_cell(1, |cell| async move {
        let viewer = token(&cell, "eyes", "viewer", None).await;
        let operator = token(&cell, "hands", "operator", None).await;
        let admin = token(&cell, "boss", "admin", None).await;
        let drain = r#"{"maintenance": true}"#;
        let cluster = r#"{"name": "edge"}"#;
        for (method, path, body, viewer_may, operator_may) in [
            ("GET", "/v1/hosts", "", true, true),
            ("PATCH", "/v1/hosts/host-1", drain, false, true),
            ("POST", "/v1/clusters", cluster, false, false),
            ("GET", "/v1/tokens", "", false, false),
        ] {
            for (secret, allowed) in
                [(&viewer, viewer_may), (&operator, operator_may), (&admin, true)]
            {
                let answer = request_with_token(&cell, secret, method, path, body).await;
                assert_eq!(answer.status < 300, allowed, "{method} {path}: {answer:?}");
                assert!(allowed || answer.status == 403, "{method} {path}: {answer:?}");
            }
        }
        let list = http::get(cell.api, "/v1/tokens").await;
        let digits = viewer.rsplit('-').next().unwrap();
        assert!(list.text().contains("eyes") && !list.text().contains(digits), "{list:?}");
        assert_eq!(http::delete(cell.api, "/v1/tokens/eyes").await.status, 204);
        let refused = request_with_token(&cell, &viewer, "GET", "/v1/hosts", "").await;
        assert_eq!((refused.status, refused.header("www-authenticate")), (401, Some("Bearer")));
    });
}

#[test]
fn deleting_token_ends_its_event_stream() {
    with_cell(0, |cell| async move {
        let authorization = format!("Bearer {}", token(&cell, "eyes", "viewer", None).await);
        let headers = [("authorization", authorization.as_str()), ("accept", "text/event-stream")];
        let mut stream =
            http::OpenResponse::send(cell.api, "GET", "/v1/events", &headers, "").await;
        assert_eq!(stream.status, 200);
        assert_eq!(http::delete(cell.api, "/v1/tokens/eyes").await.status, 204);
        // Deleting the token must end its event stream cleanly. Reading the body would fail if the
        // server had aborted the connection.
        stream.body().await.unwrap();
    });
}

#[test]
fn deleting_token_ends_its_docker_streams() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let id = cell.created("own", &["sleep"], json!({})).await;
        assert_eq!(cell.post(&format!("/containers/{id}/start")).await.status, 204);
        let authorization = format!("Bearer {}", token(&cell, "hands", "operator", None).await);
        let plain = [("authorization", authorization.as_str())];
        let upgrade = [plain[0], ("connection", "Upgrade"), ("upgrade", "tcp")];
        let attach = format!("/v1.50/containers/{id}/attach?stdout=1&stream=1");
        let logs = format!("/v1.50/containers/{id}/logs?stdout=1&follow=1");
        let [wait, stats] = ["wait", "stats"].map(|it| format!("/v1.50/containers/{id}/{it}"));
        let mut streams = Vec::new();
        for (method, path, headers) in [
            ("GET", "/v1.50/events", &plain[..]),
            ("GET", &logs, &plain),
            ("POST", &wait, &plain),
            ("GET", &stats, &plain),
            ("POST", &attach, &plain),
            ("POST", &attach, &upgrade),
        ] {
            let stream = http::OpenResponse::send(cell.docker, method, path, headers, "").await;
            assert!([200, 101].contains(&stream.status), "{path}: {}", stream.head);
            streams.push(stream);
        }
        assert_eq!(http::delete(cell.api, "/v1/tokens/hands").await.status, 204);
        for (position, stream) in streams.iter_mut().enumerate() {
            let ended = tokio::time::timeout(std::time::Duration::from_secs(30), stream.body());
            let body =
                ended.await.unwrap_or_else(|_| panic!("the stream did not end: {}", stream.head));
            // A clean end would look like a success. The two raw streams cannot be aborted.
            assert!(body.is_err() || position >= 4, "{}", stream.head);
        }
    });
}

/// Every operation in the OpenAPI document requires authentication unless it is explicitly declared
/// public.
#[test]
fn anonymous_caller_reaches_only_public_operations() {
    with_cell(0, |cell| async move {
        let document = v1::document().unwrap();
        let mut open = Vec::new();
        for (path, methods) in document["paths"].as_object().unwrap() {
            let path = path.replace(['{', '}'], "");
            for (method, operation) in methods.as_object().unwrap() {
                // Send a foreign `Origin` header, as a web page in a local browser would. The
                // loopback request then counts as anonymous and not as the local user.
                let headers = [("origin", "http://evil.example")];
                let method = method.to_uppercase();
                let answer = http::request(cell.api, &method, &path, &headers, "").await;
                match operation["security"] == json!([]) {
                    true => open.push(operation["operationId"].as_str().unwrap().to_owned()),
                    false => assert_eq!(answer.status, 401, "{method} {path}: {answer:?}"),
                }
            }
        }
        open.sort();
        let public =
            "checkJoin finishSignIn getAuthority getHealth getReadiness getSignIn join startSignIn";
        assert_eq!(open.join(" "), public);
    });
}

#[test]
fn tenant_accesses_only_own_container_vms() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        assert_eq!(http::post(cell.api, "/v1/endpoints", r#"{"name": "team"}"#).await.status, 201);
        let own = cell.created("own", &["sleep"], json!({})).await;
        let body = json!({"image": "busybox", "name": "alien", "command": ["sleep"]});
        let foreign = http::post(cell.api, "/v1/container-vms?wait", &body.to_string()).await;
        let foreign = foreign.json()["id"].as_str().unwrap().to_owned();
        let tenant = token(&cell, "tenant", "operator", Some("default")).await;

        let list = request_with_token(&cell, &tenant, "GET", "/v1/container-vms", "").await.json();
        let ids: Vec<&Value> =
            list["items"].as_array().unwrap().iter().map(|vm| &vm["id"]).collect();
        assert_eq!(ids, [&json!(own)]);
        let get =
            async |path: String| request_with_token(&cell, &tenant, "GET", &path, "").await.status;
        assert_eq!(get(format!("/v1/container-vms/{own}")).await, 200);
        for foreign_key in [foreign.as_str(), &foreign[..12], "alien", "system%2Falien"] {
            assert_eq!(get(format!("/v1/container-vms/{foreign_key}")).await, 404, "{foreign_key}");
        }
        assert_eq!(get("/v1/container-vms?endpoint=team".to_owned()).await, 403);
        assert_eq!(get("/v1/hosts".to_owned()).await, 403);
        let delete = format!("/v1/container-vms/{foreign}");
        assert_eq!(request_with_token(&cell, &tenant, "DELETE", &delete, "").await.status, 404);
    });
}

#[test]
fn only_cell_operators_may_move_volumes() {
    with_cell(0, |cell| async move {
        let mut facts = node::facts(1, SMALL);
        let shared = facts.datastores[&node::SHARED].clone();
        let spare = DatastoreFacts { name: "spare".to_owned(), ..shared };
        facts.datastores.insert(DatastoreId::from_bytes([0xaa; 16]), spare);
        let host = cell.join(facts).await;
        host.fake.jobs.faults.lock().unwrap().push_back(JobFault::Hangs);
        let (datastore, folder) = (node::SHARED, "default".to_owned());
        cell.set_store(DEFAULT_STORE, StorePlace::Datastore { datastore, folder }).await;
        let created = http::post(cell.docker, "/v1.50/volumes/create", r#"{"Name": "data"}"#).await;
        assert_eq!(created.status, 201, "{created:?}");
        let tenant = token(&cell, "tenant", "operator", Some("default")).await;
        let operator = token(&cell, "hands", "operator", None).await;
        let begin = r#"{"kind": "move", "datastore": "spare"}"#;
        for (method, body) in [("POST", begin), ("DELETE", "")] {
            for (secret, status) in [(&tenant, 403), (&operator, 200)] {
                let answer =
                    request_with_token(&cell, secret, method, "/v1/volumes/data/jobs", body).await;
                assert_eq!(answer.status, status, "{method}: {answer:?}");
            }
        }
    });
}

#[test]
fn only_cell_operators_may_delete_scheduled_backups() {
    with_cell(1, |cell| async move {
        let (datastore, folder) = (node::SHARED, "default".to_owned());
        cell.set_store(DEFAULT_STORE, StorePlace::Datastore { datastore, folder }).await;
        let created = http::post(cell.docker, "/v1.50/volumes/create", r#"{"Name": "data"}"#).await;
        assert_eq!(created.status, 201, "{created:?}");
        let tenant = token(&cell, "tenant", "operator", Some("default")).await;
        for (series, status) in [("nightly", 403), ("manual", 200)] {
            let backup = format!("data/{series}-20261217T084123Z");
            let body = json!({"kind": "drop-backup", "store": "vault", "backup": backup});
            let (path, body) = ("/v1/volumes/data/jobs", body.to_string());
            let answer = request_with_token(&cell, &tenant, "POST", path, &body).await;
            assert_eq!(answer.status, status, "{series}: {answer:?}");
        }
    });
}

#[test]
fn docker_api_enforces_token_roles() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        assert_eq!(http::post(cell.api, "/v1/endpoints", r#"{"name": "team"}"#).await.status, 201);
        let viewer = token(&cell, "eyes", "viewer", Some("default")).await;
        let other_tenant = token(&cell, "stranger", "operator", Some("team")).await;
        let send = async |secret: &str, method, path| {
            let authorization = format!("Bearer {secret}");
            let headers = [("authorization", authorization.as_str())];
            http::request(cell.docker, method, path, &headers, "").await
        };
        assert_eq!(send(&viewer, "GET", "/v1.50/containers/json").await.status, 200);
        let refused = send(&viewer, "POST", "/v1.50/containers/create").await;
        assert_eq!(refused.status, 403);
        assert!(refused.message().contains("an operator"), "{refused:?}");
        assert_eq!(send(&viewer, "GET", "/v1.50/images/busybox/json").await.status, 200);
        assert_eq!(send(&other_tenant, "GET", "/v1.50/images/busybox/json").await.status, 404);
        assert_eq!(send("berth-x", "GET", "/v1.50/_ping").await.status, 401);
        let headers = [("origin", "http://evil.example")];
        let page = http::request(cell.docker, "GET", "/v1.50/info", &headers, "").await;
        assert_eq!(page.status, 401);
    });
}

/// Serves `/v1` with TLS, as on a non-loopback address.
pub async fn serve(cell: &Cell) -> Serving {
    let registry = berth_metrics::Registry::new();
    let metrics = berth_metrics::api::ApiMetrics::register(&registry).unwrap();
    let listener = Listener { address: "127.0.0.1:0".parse().unwrap(), tls: true };
    let authority = cell.authority_file().parent().map(Into::into);
    let options = v1::Options { authority, ..v1::Options::new(listener) };
    let identity = cell.identity(Role::Scheduler, "1");
    v1::serve(options, cell.scheduler.clone(), identity, metrics, registry).await.unwrap()
}

#[test]
fn tls_client_authenticates_with_token_or_certificate() {
    with_cell(1, |cell| async move {
        let serving = serve(&cell).await;
        let servers = [format!("https://{}", serving.address())];
        let trust = Trust::load(&cell.authority_file()).unwrap();
        let anonymous = Client::with(&servers, Security::Authority(&trust)).unwrap();
        let refused = anonymous.hosts(&ListQuery::default()).await.unwrap_err();
        assert_eq!(refused.problem().unwrap().code, "unauthenticated");

        // To get the first token, an operator uses a client certificate issued directly by the CA.
        let admin = cell.identity(Role::Client, "alice");
        let admin = Client::with(&servers, Security::Certificate(&admin)).unwrap();
        let request = TokenRequest {
            name: "ci".to_owned(),
            grant: GrantView::Api { role: Access::Viewer },
            endpoint: None,
            lifetime_seconds: Some(3600),
        };
        let created = admin.create_token(&request).await.unwrap();
        assert!(!format!("{created:?}").contains(&created.secret));
        let credential: Credential = created.secret.parse().unwrap();
        let viewer = anonymous.with_token(&credential).unwrap();
        assert_eq!(viewer.hosts(&ListQuery::default()).await.unwrap().items.len(), 1);
        let denied = viewer.delete_host("host-1", &WriteOptions::NONE).await.unwrap_err();
        assert_eq!(denied.problem().unwrap().code, "forbidden");

        // A tenant's certificate gives access only to the tenant's endpoint.
        let tenant = cell.identity(Role::Endpoint, "default");
        let tenant = Client::with(&servers, Security::Certificate(&tenant)).unwrap();
        assert!(tenant.container_vms(&ListQuery::default()).await.is_ok());
        assert!(tenant.hosts(&ListQuery::default()).await.is_err());
        serving.shutdown().await;
    });
}

#[test]
fn revoked_certificate_is_refused_and_loses_open_streams() {
    with_cell(1, |cell| async move {
        let serving = serve(&cell).await;
        let servers = [format!("https://{}", serving.address())];
        let client = |tls: &Tls| Client::with(&servers, Security::Certificate(tls)).unwrap();
        let alice = client(&cell.identity(Role::Client, "alice"));
        let bob = client(&cell.identity(Role::Client, "bob"));
        let mut events = Box::pin(alice.follow(Some(alice.newest().await.unwrap())));
        assert_eq!(http::post(cell.api, "/v1/clusters", r#"{"name": "edge"}"#).await.status, 201);
        events.next().await.unwrap().unwrap();

        let revoke = |role, id: &str| {
            let id = id.to_owned();
            RevocationRequest { role, id, issued_until_ms: None }
        };
        let request = revoke(CertifiedRole::Client, "alice");
        let revoked = bob.revoke_certificates(&request).await.unwrap();
        assert_eq!(bob.revocations().await.unwrap().items, [revoked]);
        // The revoked certificate is refused, whether the client reuses its open connection or
        // opens a new one.
        let refused = alice.hosts(&ListQuery::default()).await.unwrap_err();
        assert!(refused.problem().is_none_or(|problem| problem.code == "unauthenticated"));
        // The client tries to resume its event stream, but every reconnection with the revoked
        // certificate is refused.
        while events.next().await.expect("the stream ends with an error").is_ok() {}
        bob.hosts(&ListQuery::default()).await.unwrap();
        let renewed = client(&cell.identity(Role::Client, "alice"));
        renewed.hosts(&ListQuery::default()).await.unwrap();

        for (role, id, code) in [
            (CertifiedRole::Scheduler, "1", "in-use"),
            (CertifiedRole::Node, "h1", "contradiction"),
            (CertifiedRole::Endpoint, "nobody", "not-found"),
        ] {
            let refused = bob.revoke_certificates(&revoke(role, id)).await.unwrap_err();
            assert_eq!(refused.problem().unwrap().code, code, "{id}");
        }
        serving.shutdown().await;
    });
}

#[test]
fn join_token_pins_the_ca_and_works_once() {
    with_cell(0, |cell| async move {
        let serving = serve(&cell).await;
        let servers = [format!("https://{}", serving.address())];
        let body = json!({"name": "rack-1", "grant": {"kind": "join-node"}});
        let created = http::post(cell.api, "/v1/tokens", &body.to_string()).await.json();
        let token: JoinToken = created["secret"].as_str().unwrap().parse().unwrap();

        let trust_any = Trust::accept_any_server().unwrap();
        let unverified = Client::with(&servers, Security::Authority(&trust_any)).unwrap();
        let pem = unverified.authority().await.unwrap();
        assert!(Trust::pinned(pem.as_bytes(), Pin([0; 32])).is_err());
        let trust = Trust::pinned(pem.as_bytes(), Pin(token.authority)).unwrap();
        let client = Client::with(&servers, Security::Authority(&trust)).unwrap();

        let (signing_request, key) = pki::request().unwrap();
        let request = JoinRequest { token: token.credential.reveal(), signing_request };
        let garbled = JoinRequest {
            signing_request: request.signing_request.replace("MII", "AAA").replace("MIH", "AAA"),
            ..request.clone()
        };
        let refused = client.join(&garbled).await.unwrap_err();
        assert_eq!(refused.problem().unwrap().code, "contradiction", "{refused}");
        let (joined, secret_keys) = client.join_with_keys(&request).await.unwrap();
        assert_eq!(secret_keys, None);
        let identity: Identity = joined.identity.parse().unwrap();
        assert_eq!((identity.role, identity.cell.as_str()), (Role::Node, cell.authority.cell()));

        let machine = tempfile::tempdir().unwrap();
        let (authorities, certificate) = (&joined.authorities, &joined.certificate);
        let files =
            pki::store_credentials(machine.path(), "node", authorities, certificate, &key).unwrap();
        assert_eq!(Tls::load(&files).unwrap().identity(), &identity);
        let again = client.join(&request).await;
        let used_up = matches!(&again, Err(ClientError::Problem(p)) if p.code == "unauthenticated");
        assert!(used_up, "{again:?}");
        serving.shutdown().await;
    });
}

#[test]
fn join_response_lists_clusters_where_most_hosts_use_kernel_network_driver() {
    with_cell(0, |cell| async move {
        let mut nodes = Vec::new();
        for (number, driver, clusters) in [(1, "switch", 0), (2, "kernel", 1), (3, "switch", 0)] {
            let mut facts = node::facts(number, SMALL);
            let label = format!("qemu.pc-q35-7.2.kvm.{driver}.balloon");
            facts.labels.insert("berth.migrates".to_owned(), label);
            nodes.push(cell.join(facts).await);
            cell.until(|fleet| fleet.hosts().len() == number).await;
            let serving = serve(&cell).await;
            let body = json!({"name": format!("host-{number}"), "grant": {"kind": "join-node"}});
            let created = http::post(cell.api, "/v1/tokens", &body.to_string()).await.json();
            let token: JoinToken = created["secret"].as_str().unwrap().parse().unwrap();
            let request = JoinRequest {
                token: token.credential.reveal(),
                signing_request: pki::request().unwrap().0,
            };
            let (servers, trust) =
                ([format!("https://{}", serving.address())], Trust::accept_any_server().unwrap());
            let client = Client::with(&servers, Security::Authority(&trust)).unwrap();
            assert_eq!(client.join(&request).await.unwrap().kernel_driver_clusters.len(), clusters);
            serving.shutdown().await;
        }
    });
}

#[test]
fn node_certificate_grants_access_only_to_own_host_until_revoked() {
    use berth_model::view::{CertificateRequest, ReplicaRequest, ShutdownRequest};
    with_cell(2, |cell| async move {
        let serving = serve(&cell).await;
        let servers = [format!("https://{}", serving.address())];
        let client = |role, id: &str| {
            Client::with(&servers, Security::Certificate(&cell.identity(role, id))).unwrap()
        };
        fn code<T: std::fmt::Debug>(answer: Result<T, ClientError>) -> String {
            answer.unwrap_err().problem().unwrap().code.clone()
        }
        let (admin, none) = (client(Role::Client, "alice"), WriteOptions::NONE);
        let hosts = admin.hosts(&ListQuery::default()).await.unwrap().items;
        let (own, other) = (&hosts[0], &hosts[1]);
        let node = client(Role::Node, &own.id);
        let certificate = |role, id: &str| CertificateRequest {
            role,
            id: id.to_owned(),
            signing_request: pki::request().unwrap().0,
        };
        let renewal = certificate(CertifiedRole::Node, &own.id);
        node.issue_certificate(&renewal).await.unwrap();
        for (role, id) in [(CertifiedRole::Node, &other.id), (CertifiedRole::Client, &own.id)] {
            assert_eq!(code(node.issue_certificate(&certificate(role, id)).await), "forbidden");
        }
        let shutdown = ShutdownRequest { reboot: true, policy: None };
        assert_eq!(code(node.shut_down_host(&other.id, &shutdown, &none).await), "unauthenticated");
        assert_eq!(code(node.hosts(&ListQuery::default()).await), "unauthenticated");
        node.shut_down_host(&own.id, &shutdown, &none).await.unwrap();
        assert!(node.host_drain(&own.name).await.unwrap().since_ms.is_some());
        assert_eq!(node.host(&own.name).await.unwrap().id, own.id);
        assert_eq!(code(node.host(&other.name).await), "unauthenticated");

        let unused = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let third = ReplicaRequest { id: 3, address: unused.local_addr().unwrap().to_string() };
        assert_eq!(
            code(client(Role::Scheduler, "2").add_replica(&third, &none).await),
            "forbidden"
        );
        assert_eq!(code(node.add_replica(&third, &none).await), "unauthenticated");

        let revocation = RevocationRequest {
            role: CertifiedRole::Node,
            id: own.id.clone(),
            issued_until_ms: None,
        };
        admin.revoke_certificates(&revocation).await.unwrap();
        node.issue_certificate(&renewal).await.unwrap_err();
        serving.shutdown().await;
    });
}

#[test]
fn certificate_yields_a_token_with_its_rights_that_cannot_be_extended() {
    with_cell(0, |cell| async move {
        let tenant = cell.certified_client(berth_wire::tls::Role::Endpoint, "default").await;
        let new = tenant.caller_token().await.unwrap();
        assert_eq!(new.token.expires_at_ms, Some(new.token.meta.created_at_ms + 12 * 3_600_000));
        let caller = request_with_token(&cell, &new.secret, "GET", "/v1/caller", "").await.json();
        assert_eq!([&caller["role"], &caller["endpoint"]], ["operator", "default"]);
        assert_eq!(
            request_with_token(&cell, &new.secret, "POST", "/v1/caller/token", "").await.status,
            409
        );

        let admin = cell.certified_client(berth_wire::tls::Role::Client, "alice").await;
        let session = admin.caller_token().await.unwrap().secret;
        let lasting = r#"{"name": "lasting", "grant": {"kind": "api", "role": "admin"}}"#;
        for (path, status) in [("/v1/tokens", 403), ("/v1/tokens?holder=ci", 201)] {
            assert_eq!(
                request_with_token(&cell, &session, "POST", path, lasting).await.status,
                status
            );
        }
    });
}
