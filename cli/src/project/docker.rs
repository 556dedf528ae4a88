//! Runs the `docker` client, and sends requests over its connection.
//!
//! `docker system dial-stdio` provides the connection, so contexts, TLS and `DOCKER_HOST` work as
//! they do for every other Docker command.

pub use crate::contexts::docker::config_directory;
use anyhow::{Context, Result, anyhow, bail, ensure};
use berth_model::files::INTERRUPTED;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Empty, StreamBody};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::header::{HeaderName, HeaderValue};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, BufRead, BufWriter, Read, Write};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::str::FromStr as _;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, ChildStdin, ChildStdout};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;

pub const NOT_INSTALLED: &str = "cannot run docker; install the Docker client";
pub const UNKNOWN_ROUTE: &str = "the Docker endpoint does not support pushed files";
/// How long a request waits for a pod's engine, which may be starting on a busy host.
const POD_TIMEOUT: Duration = Duration::from_secs(600);

/// Runs `docker` and returns its trimmed output.
pub fn run<S: AsRef<OsStr>>(arguments: impl IntoIterator<Item = S>) -> Result<String> {
    run_with_input(arguments, &[])
}

/// Runs `docker` with `input` on stdin. `input` must fit in the pipe buffer.
pub fn run_with_input<S: AsRef<OsStr>>(
    arguments: impl IntoIterator<Item = S>,
    input: &[u8],
) -> Result<String> {
    output(Command::new("docker").args(arguments), input)
}

/// Replaces this process with a `docker` command.
pub fn exec(command: &mut Command) -> Result<()> {
    Err(command.exec()).context(NOT_INSTALLED)
}

/// Runs a `docker` command and returns its trimmed output.
pub fn output(command: &mut Command, input: &[u8]) -> Result<String> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().context(NOT_INSTALLED)?;
    // Ignore write errors: if `docker` exits without reading stdin, its stderr is more informative.
    let _ = child.stdin.take().map(|mut stdin| stdin.write_all(input));
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Returns the headers that the `docker` client adds to every request, such as a token.
fn headers() -> BTreeMap<String, String> {
    let config = config_directory().ok().and_then(|it| std::fs::read(it.join("config.json")).ok());
    let config: Value = config.and_then(|it| serde_json::from_slice(&it).ok()).unwrap_or_default();
    let stored = config["HttpHeaders"].as_object().into_iter().flatten();
    let stored = stored.filter_map(|(name, value)| Some((name.as_str(), value.as_str()?)));
    let custom = std::env::var("DOCKER_CUSTOM_HEADERS").unwrap_or_default();
    let custom = custom.split(',').filter_map(|pair| pair.trim_matches('"').split_once('='));
    stored.chain(custom).map(|(name, it)| (name.trim().to_lowercase(), it.to_owned())).collect()
}

/// Writes a request's body, on another thread.
pub type WriteBody = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;

/// Sends an HTTP request to the Docker endpoint and returns the body of a successful response.
pub fn request(
    method: Method,
    target: (&str, &[(&str, &str)]),
    body: Option<WriteBody>,
) -> Result<impl BufRead + use<>> {
    request_to(None, method, target, body)
}

/// Returns a JSON document from the Docker endpoint, or from the engine of `pod`.
pub fn get(pod: Option<&str>, route: &str, query: &[(&str, &str)]) -> Result<Value> {
    let response = request_to(pod, Method::GET, (route, query), None)?;
    serde_json::from_reader(response).with_context(|| format!("invalid response to GET {route}"))
}

fn request_to(
    pod: Option<&str>,
    method: Method,
    (route, query): (&str, &[(&str, &str)]),
    body: Option<WriteBody>,
) -> Result<impl BufRead + use<>> {
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(query).finish();
    let mut request = Request::builder().method(method).uri(format!("{route}?{query}"));
    request = request.header("host", "docker");
    for (name, value) in headers().into_iter().filter(|_| pod.is_none()) {
        request = request.header(name, value);
    }
    let body = body.map_or_else(|| Empty::new().map_err(io::Error::other).boxed(), stream_body);
    let request = request.body(body).context("invalid header in the Docker configuration")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let body = runtime.block_on(async {
        let Some(pod) = pod else { return send(Connection::open()?, request).await };
        let response = async { send(Connection::to_pod(pod).await?, request).await };
        let response = tokio::time::timeout(POD_TIMEOUT, response).await;
        response.with_context(|| format!("the engine of pod {pod} does not answer"))?
    })?;
    Ok(io::BufReader::new(Download { body, chunk: Bytes::new(), runtime }))
}

/// A connection to the Docker endpoint. Dropping `writer` half-closes it.
pub struct Connection {
    pub child: Child,
    pub reader: tokio::io::BufReader<ChildStdout>,
    pub writer: ChildStdin,
}

impl Connection {
    fn open() -> Result<Connection> {
        let mut command = tokio::process::Command::new("docker");
        command.args(["system", "dial-stdio"]).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().context(NOT_INSTALLED)?;
        let (reader, writer) =
            child.stdout.take().zip(child.stdin.take()).context(NOT_INSTALLED)?;
        Ok(Connection { child, reader: tokio::io::BufReader::new(reader), writer })
    }

    /// Opens a connection that the endpoint passes through to the engine of a pod.
    pub async fn to_pod(name: &str) -> Result<Connection> {
        let mut connection = Connection::open()?;
        let mut head = format!(
            "POST /berth/pods/{name}/engine HTTP/1.1\r\nHost: docker\r\nConnection: Upgrade\r\n\
             Upgrade: tcp\r\nContent-Length: 0\r\n"
        );
        for (name, value) in headers() {
            let is_valid =
                HeaderName::from_str(&name).is_ok() && HeaderValue::from_str(&value).is_ok();
            ensure!(is_valid, "invalid header in the Docker configuration");
            head += &format!("{name}: {value}\r\n");
        }
        // Ignore a write error: the output of `docker` then has the reason.
        let _ = connection.writer.write_all(format!("{head}\r\n").as_bytes()).await;
        let mut response = String::new();
        while !response.ends_with("\r\n\r\n") {
            if connection.reader.read_line(&mut response).await? == 0 {
                let stderr = connection.child.wait_with_output().await?.stderr;
                bail!(
                    "cannot reach the Docker endpoint: {}",
                    String::from_utf8_lossy(&stderr).trim()
                );
            }
        }
        if response.starts_with("HTTP/1.1 101") {
            return Ok(connection);
        }
        let response = response.to_lowercase();
        let length = response.lines().find_map(|line| line.strip_prefix("content-length:"));
        let length = length.and_then(|length| length.trim().parse().ok()).unwrap_or(0);
        let mut body = Vec::new();
        (&mut connection.reader).take(length).read_to_end(&mut body).await?;
        match serde_json::from_slice::<Value>(&body).unwrap_or_default()["message"].as_str() {
            Some("page not found") | None => {
                bail!(
                    "the Docker endpoint cannot connect to pods; use a berth endpoint of this release"
                )
            }
            Some(message) => bail!("{message}"),
        }
    }
}

async fn send(
    Connection { child, reader, writer }: Connection,
    request: Request<BoxBody<Bytes, io::Error>>,
) -> Result<Incoming> {
    let io = TokioIo::new(tokio::io::join(reader, writer));
    let (mut sender, connection) = hyper::client::conn::http1::handshake(io).await?;
    tokio::spawn(connection);
    // The spawned task owns the `docker` child process, so dropping the tokio runtime kills that
    // process.
    let exit = tokio::spawn(child.wait_with_output());
    let response = match sender.send_request(request).await {
        Ok(response) => response,
        Err(error) if error.is_user() => return Err(error).context("cannot upload the files"),
        Err(error) => {
            let stderr = String::from_utf8_lossy(&exit.await??.stderr).trim().to_owned();
            let reason = if stderr.is_empty() { anyhow!(error) } else { anyhow!(stderr) };
            return Err(reason.context("cannot reach the Docker endpoint"));
        }
    };
    let status = response.status();
    if status.is_success() {
        return Ok(response.into_body());
    }
    let body = response.into_body().collect().await?.to_bytes();
    let document: Value = serde_json::from_slice(&body).unwrap_or_default();
    match document["message"].as_str() {
        Some("page not found") if status == StatusCode::NOT_FOUND => bail!(
            "{UNKNOWN_ROUTE}; select a berth endpoint of this \
             release with `docker context use`"
        ),
        Some(message) => bail!("{message}"),
        None => bail!("the Docker endpoint responded with {status}"),
    }
}

fn stream_body(write: WriteBody) -> BoxBody<Bytes, io::Error> {
    let (sender, mut receiver) = mpsc::channel(4);
    std::thread::spawn(move || {
        let mut out = BufWriter::with_capacity(256 << 10, Upload(sender.clone()));
        if let Err(error) = write(&mut out).and_then(|()| out.flush()) {
            // Passing the error to the body stream fails only if the HTTP request has already
            // ended.
            let _ = sender.blocking_send(Err(error));
        }
    });
    StreamBody::new(futures_util::stream::poll_fn(move |context| receiver.poll_recv(context)))
        .boxed()
}

struct Upload(mpsc::Sender<io::Result<Frame<Bytes>>>);

impl Write for Upload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Ok(Frame::data(Bytes::copy_from_slice(bytes))));
        sent.map(|()| bytes.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Download {
    body: Incoming,
    chunk: Bytes,
    runtime: Runtime,
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let Some(frame) = self.runtime.block_on(self.body.frame()) else { return Ok(0) };
            let interrupted_error = |_| io::Error::other(format!("{INTERRUPTED}; try again"));
            self.chunk = frame.map_err(interrupted_error)?.into_data().unwrap_or_default();
        }
        let length = buffer.len().min(self.chunk.len());
        buffer[..length].copy_from_slice(&self.chunk.split_to(length));
        Ok(length)
    }
}
