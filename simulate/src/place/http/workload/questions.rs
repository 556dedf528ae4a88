//! Times an operator's questions, and the reads of both APIs, in the full cell.

use super::super::super::{ENDPOINT, PlaceError};
use super::super::client::{BenchResponse, parse, send};
use super::Fleet;
use crate::clock::{self, milliseconds};
use crate::percentiles::quantile;
use crate::report::BenchReport;
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};

/// The largest batch that the API accepts.
const BATCH: u64 = 4096;
const ROUNDS: usize = 3;
/// Reads that are not timed: streams, which do not end, and the backup of the whole state.
const SKIPPED: [&str; 2] = ["/v1/events", "/v1/backup"];
const DOCKER_READS: [&str; 8] = [
    "/version",
    "/info",
    "/containers/json",
    "/containers/vm-0/json",
    "/images/json",
    "/images/bench/json",
    "/networks",
    "/volumes",
];

pub async fn ask(fleet: &Fleet, report: &mut BenchReport) -> Result<(), PlaceError> {
    let post = |path, body: Value| fleet.api.request(Method::POST, path).json(&body);
    let size = json!({"demand": {"cpu_millis": 2000, "memory_bytes": 4_u64 << 30}});
    // Under admission control, the batch must fit: each refusal would compute a restart plan for every host.
    let cpu_max = if fleet.tenants.is_empty() { BATCH } else { 64 };
    let demand =
        |n| json!({"cpu_millis": 1 + n % cpu_max, "memory_bytes": (6 + n / cpu_max) << 20});
    let sizes = (0..BATCH).map(|n| json!({"demand": demand(n)}));
    let batch = post("/v1/placements", json!({"batch": sizes.collect::<Vec<_>>()}));
    let (ms, body) = median(&batch).await?;
    report.figure("question", "distinct_batch_ms", ms, "ms");
    let BenchResponse { placed, refused } = parse(&body)?;
    let detail = format!("{placed} placed and {refused} refused");
    report.check(
        "question",
        "batch_decided",
        if placed + refused == BATCH { Ok(detail) } else { Err(detail) },
    );
    for (figure, request) in [
        ("capacity_ms", post("/v1/capacity", json!({"request": size}))),
        ("lose_host_ms", post("/v1/what-if", json!({"lose": ["host-0"]}))),
        ("lose_cluster_ms", post("/v1/what-if", json!({"lose_cluster": "cluster-0"}))),
    ] {
        report.figure("question", figure, median(&request).await?.0, "ms");
    }
    reads(fleet, report).await
}

/// Times every `GET` of `/v1` that concerns an object of the workload, and a tenant's Docker reads.
async fn reads(fleet: &Fleet, report: &mut BenchReport) -> Result<(), PlaceError> {
    let tenant = fleet.tenants.first();
    let endpoint = tenant.map_or(ENDPOINT, |tenant| &tenant.name);
    let container = format!("{endpoint}%2Fvm-0");
    let names = [
        ("{cluster}", "cluster-0"),
        ("{host}", "host-0"),
        ("{datastore}", "store-0-0"),
        ("{endpoint}", endpoint),
        ("{container}", &container),
    ];
    let document: Value = parse(&send(fleet.api.request(Method::GET, "/v1/openapi.json")).await?)?;
    let routes = document["paths"].as_object().into_iter().flatten();
    for (route, _) in routes
        .filter(|(it, methods)| methods.get("get").is_some() && !SKIPPED.contains(&it.as_str()))
    {
        let path =
            names.iter().fold(route.clone(), |path, (name, value)| path.replace(name, value));
        // Some routes need a parameter, an object of another kind, or a real node.
        if !path.contains('{')
            && let Ok((ms, _)) = median(&fleet.api.request(Method::GET, &path)).await
        {
            report.figure("read", route.clone(), ms, "ms");
        }
    }
    for path in DOCKER_READS {
        let mut request = fleet.docker.request(Method::GET, path);
        if let Some(tenant) = tenant {
            request = request.bearer_auth(&tenant.token);
        }
        report.figure("read", path, median(&request).await?.0, "ms");
    }
    Ok(())
}

/// Returns the median milliseconds of a request, and its last response.
async fn median(request: &RequestBuilder) -> Result<(f64, bytes::Bytes), PlaceError> {
    let (mut times, mut body) = (Vec::new(), bytes::Bytes::new());
    for request in std::iter::from_fn(|| request.try_clone()).take(ROUNDS) {
        let started = clock::now();
        body = send(request).await?;
        times.push(milliseconds(started.elapsed()));
    }
    Ok((quantile(&times, 500).unwrap_or(f64::NAN), body))
}
