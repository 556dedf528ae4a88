//! Checks the placement API against its OpenAPI document. Schemathesis generates valid and invalid
//! requests from the document and validates every response. The server is a real scheduler with
//! mock hosts (`api/examples/serve.rs`), so that hosts can also be lost and forgotten.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use berth_tests::cell::{Cell, fetch, few_starts};
use berth_tests::{by_length, from_environment, wait};
use serde_json::{Value, json};

/// Number of requests that Schemathesis generates per API operation and test phase. `--long` uses
/// more.
const EXAMPLES: &str = "15";
const EXAMPLES_LONG: &str = "200";
/// A fixed seed, so that a failure is reproducible.
const SEED: &str = "1";

#[test]
fn responses_match_openapi_document_and_every_operation_can_succeed() {
    let server = Server::start("127.0.0.1:18101");
    let document: Value = serde_json::from_str(&server.get("v1/openapi.json")).expect("JSON");
    let operations = operations(&document);
    assert!(operations.len() > 40, "only {} operations: {operations:?}", operations.len());

    server.send_other_requests();
    server.use_credentials();
    server.check("examples,fuzzing,stateful");
    let reached = successes(&server.get("metrics"));
    let missed: Vec<_> = operations.difference(&reached).collect();
    assert!(missed.is_empty(), "operations that never succeeded: {missed:?}");
}

/// This test sends about ten thousand requests.
#[test]
fn field_boundary_values_are_handled_as_documented() {
    Server::start("127.0.0.1:18102").check("examples,coverage");
}

/// Serves an identity provider whose user never approves, and returns its URL.
fn idle_provider() -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    // One document serves as the metadata, the keys and the response of the device flow.
    let document = json!({
        "issuer": url, "authorization_endpoint": url, "jwks_uri": url, "device_authorization_endpoint": url,
        "token_endpoint": format!("{url}/token"), "response_types_supported": ["code"],
        "subject_types_supported": ["public"], "id_token_signing_alg_values_supported": ["RS256"], "keys": [],
        "device_code": "a", "user_code": "b", "verification_uri": url, "expires_in": 60,
    });
    let respond = move |mut stream: TcpStream| {
        let lines = BufReader::new(&stream).lines().map_while(Result::ok);
        let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
        let (status, body) = match head.first().is_some_and(|line| line.contains("/token")) {
            true => (400, json!({"error": "authorization_pending"}).to_string()),
            false => (200, document.to_string()),
        };
        let head = format!(
            "content-type: application/json\r\nconnection: close\r\ncontent-length: {}",
            body.len()
        );
        write!(stream, "HTTP/1.1 {status} -\r\n{head}\r\n\r\n{body}")?;
        // Closing the connection with an unread body would reset it.
        std::io::copy(&mut stream, &mut std::io::sink())
    };
    std::thread::spawn(move || {
        listener.incoming().flatten().for_each(|stream| drop(respond(stream)))
    });
    url
}

/// The `serve` example, which is built with the tests next to the `berth` binary.
struct Server {
    child: Child,
    address: &'static str,
    directory: tempfile::TempDir,
}

impl Server {
    /// Starts the server and waits for the line that it prints once all objects exist, including a
    /// lost host.
    fn start(address: &'static str) -> Server {
        let directory = tempfile::tempdir().expect("a directory");
        let output = directory.path().join("serve.out");
        let berth_binary = PathBuf::from(from_environment("BERTH_BIN"));
        let program = berth_binary.parent().expect("a directory").join("examples/serve");
        let child = Command::new(&program)
            .arg(address)
            .stdin(Stdio::null())
            .stdout(std::fs::File::create(&output).expect("a file"))
            .spawn()
            .unwrap_or_else(|error| panic!("{}: {error}", program.display()));
        let server = Server { child, address, directory };
        wait::until(Duration::from_secs(60), "the example server is ready", || {
            let output = std::fs::read_to_string(&output).map_err(|error| error.to_string())?;
            if output.ends_with('\n') { Ok(()) } else { Err(output) }
        });
        server
    }

    fn get(&self, path: &str) -> String {
        fetch(&format!("http://{}/{path}", self.address)).expect(path)
    }

    /// Sends the requests that Schemathesis cannot generate: a WebSocket handshake, an archive,
    /// and the steps of a rolling maintenance, which its earlier requests may have ended.
    fn send_other_requests(&self) {
        let send = |line: &str, rest: &str| {
            let mut stream = TcpStream::connect(self.address).expect("a connection");
            write!(stream, "{line} HTTP/1.1\r\nhost: {}\r\n{rest}", self.address).expect(line);
            BufReader::new(stream).lines().next().expect("a response").expect("a status line")
        };
        let handshake = "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
                         sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";
        let status = send("GET /v1/container-vms/worker/terminal", handshake);
        assert!(status.contains(" 101 "), "{status}");
        let empty_archive = "\0".repeat(1024);
        let body = format!(
            "content-type: application/x-tar\r\ncontent-length: 1024\r\n\r\n{empty_archive}"
        );
        let status = send("PUT /v1/container-vms/worker/archive?path=/etc", &body);
        assert!(status.contains(" 204 "), "{status}");
        for (method, path, body) in [
            ("PATCH", "", r#"{"parallel": 2}"#),
            ("POST", "/hosts/drained", r#"{"action": "claim", "worker": "test"}"#),
        ] {
            let line = format!("{method} /v1/clusters/rolling/rolling-maintenance{path}");
            let length = body.len();
            let status = send(
                &line,
                &format!(
                    "content-type: application/json\r\ncontent-length: {length}\r\n\r\n{body}"
                ),
            );
            assert!(status.contains(" 200 "), "{status}");
        }
    }

    /// Connects an identity provider, and sends the requests that need a token or a removed user.
    fn use_credentials(&self) {
        let send = |line: &str, header: &str, body: Value| -> Value {
            let body = if body.is_null() { String::new() } else { body.to_string() };
            let mut stream = TcpStream::connect(self.address).expect("a connection");
            let head = format!(
                "host: {}\r\nconnection: close\r\ncontent-type: application/json\r\n{header}",
                self.address
            );
            write!(stream, "{line} HTTP/1.1\r\n{head}content-length: {}\r\n\r\n{body}", body.len())
                .expect(line);
            let response = std::io::read_to_string(stream).expect("a response");
            assert!(response.starts_with("HTTP/1.1 2"), "{line}: {response}");
            serde_json::from_str(response.rsplit("\r\n").next().unwrap_or_default())
                .unwrap_or_default()
        };
        let provider =
            json!({"name": "idle", "issuer": idle_provider(), "client_id": "berth", "groups": []});
        send("POST /v1/settings/apply?set=people", "", json!({"sign_ins": [provider]}));
        let secret = &send("POST /v1/sign-in/start", "", json!({}))["secret"];
        assert!(send("POST /v1/sign-in", "", json!({"secret": secret}))["token"].is_null());
        let request = json!({"name": "guest", "grant": {"kind": "api", "role": "viewer"}});
        let token = &send("POST /v1/tokens?holder=guest", "", request)["secret"];
        let header = format!("authorization: Bearer {}\r\n", token.as_str().expect("a token"));
        let (signing_request, _key) = berth_wire::pki::request().expect("a key");
        send("POST /v1/caller/certificate", &header, json!({"signing_request": signing_request}));
        send("DELETE /v1/users/guest", "", Value::Null);
        send("POST /v1/users/guest/allow", "", Value::Null);
    }

    /// Runs these phases of Schemathesis. No request may get a 500.
    fn check(&self, phases: &str) {
        if let Err(report) = schemathesis(self.directory.path(), self.address, phases) {
            panic!("{report}");
        }
        let metrics = self.get("metrics");
        let broken: Vec<&str> = metrics
            .lines()
            .filter(|line| line.starts_with("berth_api_requests_total{"))
            .filter(|line| line.contains("status=\"500\""))
            .collect();
        assert!(broken.is_empty(), "{broken:?}");
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Err(error) = self.child.kill().and_then(|()| self.child.wait().map(|_| ())) {
            eprintln!("the example could not be ended: {error}");
        }
    }
}

/// Method and path of each operation.
fn operations(document: &Value) -> BTreeSet<(String, String)> {
    let paths = document["paths"].as_object().expect("paths");
    let mut found = BTreeSet::new();
    for (path, methods) in paths {
        for method in methods.as_object().expect("methods").keys() {
            if ["get", "put", "post", "delete", "patch"].contains(&method.as_str()) {
                found.insert((method.to_uppercase(), path.clone()));
            }
        }
    }
    found
}

/// The method and path of each API operation that has returned a 101 or 2xx status, according to the
/// server's metrics.
fn successes(metrics: &str) -> BTreeSet<(String, String)> {
    let label = |line: &str, name: &str| {
        let (_, rest) = line.split_once(&format!("{name}=\""))?;
        Some(rest.split('"').next()?.to_owned())
    };
    metrics
        .lines()
        .filter(|line| line.starts_with("berth_api_requests_total{"))
        .filter(|line| label(line, "api").as_deref() == Some("placement"))
        .filter(|line| label(line, "status").is_some_and(|status| status.starts_with(['1', '2'])))
        .filter_map(|line| Some((label(line, "method")?, label(line, "route")?)))
        .collect()
}

/// Resolves a `$ref` within the document. Any other value is returned unchanged.
fn resolved<'a>(document: &'a Value, value: &'a Value) -> &'a Value {
    match value["$ref"].as_str() {
        Some(reference) => document
            .pointer(reference.trim_start_matches('#'))
            .expect("the target of the reference"),
        None => value,
    }
}

fn schemathesis(directory: &Path, address: &str, phases: &str) -> Result<(), String> {
    let configuration =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../api/tests/schemathesis.toml");
    let examples = by_length(EXAMPLES, EXAMPLES_LONG);
    let output = Command::new(from_environment("SCHEMATHESIS"))
        .args(["--config-file", configuration.to_str().expect("a text path")])
        .args(["run", &format!("http://{address}/v1/openapi.json")])
        .args(["--checks", "all", "--max-examples", examples, "--seed", SEED, "--no-color"])
        .args(["--phases", phases, "--workers", "1", "--generation-database", "none"])
        .current_dir(directory)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| format!("schemathesis: {error}"))?;
    let report = format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    eprintln!("{report}");
    if output.status.success() { Ok(()) } else { Err(report) }
}

/// Checks the OpenAPI document that a real cell serves to clients.
#[test]
fn openapi_document_is_3_1_and_errors_use_problem_json() {
    let cell = Cell::up_with("ad", 18200, few_starts());
    let document = fetch(&format!("{}/v1/openapi.json", cell.api(2))).expect("the document");
    let document: Value = serde_json::from_str(&document).expect("the document is JSON");
    assert!(document["openapi"].as_str().is_some_and(|version| version.starts_with("3.1")));
    for (path, methods) in document["paths"].as_object().expect("paths") {
        for (method, operation) in methods.as_object().expect("methods") {
            if operation.get("operationId").is_none() {
                continue;
            }
            let responses = operation["responses"].as_object().expect("responses");
            for (status, response) in responses {
                if status.starts_with('4') || status.starts_with('5') {
                    let response = resolved(&document, response);
                    let problem = &response["content"]["application/problem+json"];
                    assert_ne!(*problem, json!(null), "{method} {path} {status}: {response}");
                }
            }
        }
    }
}
