//! Tests of the API operations that Prometheus and the console use.

use crate::access::serve;
use crate::cell::caller::{Caller, EMPTY};
use crate::cell::{http, with_cell};
use berth_client::view::MonitorRevocationRequest;
use berth_client::{Client, Security};
use berth_wire::tls::{Role, Tls};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Returns the HTTP status of a request with the client certificate `tls`, or `None` if the
/// connection fails.
async fn status(tls: &Tls, method: &str, url: String) -> Option<u16> {
    let config = (*tls.client_config_for(Role::Scheduler)).clone();
    let client = reqwest::Client::builder().no_proxy().use_preconfigured_tls(config);
    let request = client.build().unwrap().request(method.parse().unwrap(), url);
    request.send().await.ok().map(|response| response.status().as_u16())
}

#[test]
fn monitor_certificate_reads_only_metrics_and_targets_until_revoked() {
    with_cell(1, |cell| async move {
        let serving = serve(&cell).await;
        let servers = [format!("https://{}", serving.address())];
        let monitor = cell.identity(Role::Monitor, "prometheus");
        let mut allowed = Vec::new();
        for (path, methods) in berth_api::v1::document().unwrap()["paths"].as_object().unwrap() {
            for (method, operation) in methods.as_object().unwrap() {
                let url = servers[0].clone() + &path.replace(['{', '}'], "");
                let status = status(&monitor, &method.to_uppercase(), url).await;
                if operation["security"] != json!([]) && status != Some(403) {
                    allowed.push((path.clone(), status));
                }
            }
        }
        allowed.sort();
        assert_eq!(
            allowed,
            ["/metrics", "/v1/prometheus/targets"].map(|it| (it.into(), Some(200)))
        );

        let admin = cell.identity(Role::Client, "alice");
        let admin = Client::with(&servers, Security::Certificate(&admin)).unwrap();
        let request = MonitorRevocationRequest { id: "prometheus".into(), issued_until_ms: None };
        let revoked = admin.revoke_monitor_certificates(&request).await.unwrap();
        let all = admin.revocations().await.unwrap();
        assert_eq!((all.items, all.monitors), (vec![], vec![revoked]));
        let metrics = || format!("{}/metrics", servers[0]);
        assert!(matches!(status(&monitor, "GET", metrics()).await, None | Some(401)));
        let other = cell.identity(Role::Monitor, "other");
        assert_eq!(status(&other, "GET", metrics()).await, Some(200));
        serving.shutdown().await;
    });
}

#[test]
fn metric_series_count_is_independent_of_vm_count() {
    with_cell(2, |cell| async move {
        let red = cell.tenant("red").await;
        let series = async || {
            let text = http::get(cell.api, "/metrics").await.text();
            assert!(text.contains(r#"berth_endpoint_usage{endpoint="red""#), "{text}");
            // A histogram counts as one series.
            let samples = text.lines().filter(|it| !it.starts_with('#') && !it.contains("le=\""));
            samples.map(|it| it.rsplit_once(' ').unwrap().0.to_owned()).collect::<BTreeSet<_>>()
        };
        let small = json!({"HostConfig": {"Memory": 64 << 20, "NanoCpus": 100_000_000}});
        red.run("first", small.clone()).await;
        // Count the metric series on the second scrape, because the first scrape itself creates the
        // series for the `/metrics` route.
        let (_, before) = (series().await, series().await);
        let vms = 10;
        for number in 0..vms {
            red.run(&format!("vm-{number}"), small.clone()).await;
        }
        // Some series appear on their own, such as a risk after the next assessment.
        let added = &series().await - &before;
        assert!(added.len() < vms && !added.iter().any(|it| it.contains("vm-")), "{added:?}");
    });
}

/// Fetches every page of a list, and returns the item names of each page, joined by spaces.
async fn pages(caller: &Caller, path: &str) -> Vec<String> {
    let (mut pages, mut page) = (Vec::new(), caller.get(path).await);
    loop {
        let names = page["items"].as_array().unwrap().iter().map(|it| it["name"].as_str().unwrap());
        pages.push(names.collect::<Vec<_>>().join(" "));
        let Value::String(next) = &page["next"] else { return pages };
        page = caller.get(&format!("{path}&page={next}")).await;
    }
}

#[test]
fn list_search_and_name_ordered_paging_respect_caller_scope() {
    with_cell(1, |cell| async move {
        let (red, blue) = (cell.tenant("red").await, cell.tenant("blue").await);
        for name in ["web-10", "db", "web-2", "Web-3", "web-1"] {
            red.create(name, EMPTY).await.expect(201);
        }
        blue.create("web-2", EMPTY).await.expect(201);
        let (admin, path) = (cell.admin().await, "/container-vms?sort=name&limit=2");
        assert_eq!(pages(&red, path).await, ["Web-3 db", "web-1 web-2", "web-10"]);
        let path = format!("{path}&search=B-");
        assert_eq!(pages(&admin, &path).await, ["Web-3 web-1", "web-2 web-2", "web-10"]);
        assert_eq!(pages(&blue, &path).await, ["web-2"]);
        let next = admin.get(&path).await["next"].as_str().unwrap().to_owned();
        admin.v1(&format!("GET /container-vms?page={next}"), EMPTY).await.expect(409);
    });
}

#[test]
fn tenant_sees_only_own_overview_and_events() {
    with_cell(2, |cell| async move {
        let (red, blue) = (cell.tenant("red").await, cell.tenant("blue").await);
        let id = red.run("web", EMPTY).await;
        blue.run("db", EMPTY).await;
        let (all, own) = (cell.admin().await.get("/overview").await, red.get("/overview").await);
        assert_eq!(
            (&all["hosts"]["connected"], &all["container_vms"]["running"]),
            (&json!(2), &json!(2))
        );
        assert_eq!(all["clusters"][0]["placed"], 2);
        assert_eq!(own["container_vms"]["running"], 1);
        assert_eq!((&own["hosts"], &own["clusters"]), (&json!({}), &json!([])));

        let path = format!("/events?object={id}&newest=true&limit=1");
        assert_eq!(red.list(&path, "phase").await, ["running"]);
        assert_eq!(blue.list(&path, "id").await, [""; 0]);
    });
}

#[test]
fn console_is_served_at_every_path_under_ui() {
    with_cell(0, |cell| async move {
        for (path, kind) in [("/ui/hosts/h1", "text/html"), ("/ui/app.js", "text/javascript")] {
            let page = http::get(cell.api, path).await;
            assert!(page.status == 200 && page.header("content-type").unwrap().starts_with(kind));
            assert!(page.header("content-security-policy").unwrap().contains("default-src 'none'"));
        }
        assert_eq!(http::get(cell.api, "/ui").await.header("location"), Some("/ui/"));
    });
}
