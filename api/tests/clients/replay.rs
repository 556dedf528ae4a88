//! Sends recorded requests to a cell, one step of a scenario at a time.

use crate::cell::Cell;
use crate::cell::http::{OpenResponse, Response};
use crate::conformance::models;
use berth_api::docker::routes;
use serde::Deserialize;
use serde_json::Value;
use std::collections::{BTreeMap, VecDeque};
use tokio::io::AsyncWriteExt as _;

/// One recorded Docker API request: a line of a file in tests/fixtures/clients.
#[derive(Deserialize)]
struct Recorded {
    step: String,
    method: String,
    target: String,
    headers: BTreeMap<String, String>,
    body: Option<Value>,
    status: u16,
    /// The `Id` in the recorded response to this request. Later recorded requests use it to refer
    /// to the created object.
    id: Option<String>,
}

pub struct Replay<'a> {
    cell: &'a Cell,
    remaining: VecDeque<Recorded>,
    /// Maps each object id in the recording to the id that the same object got in the test cell.
    ids: BTreeMap<String, String>,
}

/// The responses to one replayed client command, each with its API operation, such as `GET
/// /containers/{id}/json`.
pub struct Step(Vec<(String, Response)>);

impl<'a> Replay<'a> {
    pub fn new(cell: &'a Cell, fixture: &str) -> Self {
        let remaining = fixture.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        Replay { cell, remaining, ids: BTreeMap::new() }
    }

    /// Replays the requests of the next recorded client command, whose label must be `name`. Every
    /// response must have the recorded status and decode as its bollard-stubs type.
    pub async fn step(&mut self, name: &str) -> Step {
        assert_eq!(self.remaining.front().map(|next| next.step.as_str()), Some(name));
        let (mut answers, mut streams) = (Vec::new(), Vec::new());
        while self.remaining.front().is_some_and(|next| next.step == name) {
            let request = self.remaining.pop_front().unwrap();
            let operation = operation(&request);
            let open = self.send(&request, &operation).await;
            if open.status != request.status {
                let (expected, answer) = (request.status, finish(open).await);
                panic!(
                    "{name}: {}: not {expected}: {}{}",
                    request.target,
                    answer.head,
                    answer.text()
                );
            }
            match operation.as_str() {
                // The event and gRPC streams end only when the client disconnects, so keep only
                // their response headers.
                "GET /events" | "POST /grpc" => answers.push((operation, head_only(open))),
                // Wait and attach responses end only after later requests of the same client
                // command, so read their bodies afterwards.
                "POST /containers/{id}/wait" | "POST /containers/{id}/attach" => {
                    streams.push((operation, open));
                }
                _ => {
                    let answer = finish(open).await;
                    assert_eq!(models::fault(&operation, &answer), None, "{name}: {operation}");
                    if let Some(recorded) = request.id {
                        self.ids.insert(recorded, answer.json()["Id"].as_str().unwrap().to_owned());
                    }
                    answers.push((operation, answer));
                }
            }
        }
        for (operation, open) in streams {
            answers.push((operation, finish(open).await));
        }
        Step(answers)
    }

    pub fn assert_done(&self) {
        assert_eq!(self.remaining.front().map(|next| &next.step), None, "a step was not replayed");
    }

    async fn send(&self, request: &Recorded, operation: &str) -> OpenResponse {
        let body = match &request.body {
            Some(body) => body.to_string(),
            // Archives are not recorded. The fake node accepts an image name in place of an
            // archive.
            None if operation == "POST /images/load" => "busybox:latest".to_owned(),
            None => String::new(),
        };
        let [target, body] = [request.target.clone(), body].map(|text| {
            self.ids.iter().fold(text, |text, (recorded, live)| text.replace(recorded, live))
        });
        let headers: Vec<_> =
            request.headers.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        OpenResponse::send(self.cell.docker, &request.method, &target, &headers, &body).await
    }
}

impl Step {
    pub fn all(&self, operation: &str) -> Vec<&Response> {
        self.0.iter().filter(|(of, _)| of == operation).map(|(_, answer)| answer).collect()
    }

    pub fn last(&self, operation: &str) -> &Response {
        self.all(operation).pop().unwrap_or_else(|| panic!("the step has no {operation}"))
    }
}

fn operation(request: &Recorded) -> String {
    let path = request.target.split('?').next().unwrap();
    let route = routes::find(&request.method, path.trim_start_matches("/v1.50"));
    let route = route.unwrap_or_else(|| panic!("no route for {}", request.target));
    format!("{} {}", route.method, route.template)
}

fn head_only(open: OpenResponse) -> Response {
    Response { status: open.status, head: open.head, body: Vec::new() }
}

async fn finish(mut open: OpenResponse) -> Response {
    if open.status == 101 {
        // Half-close the upgraded connection, because the replayed client has no stdin to send.
        // Ignore errors: the server may have closed the connection already.
        let _closed = open.stream.shutdown().await;
    }
    let body = open.body().await.unwrap();
    Response { body, ..head_only(open) }
}
