//! Runs the `docker` client, and sends requests over its connection.
//!
//! `docker system dial-stdio` provides the connection, so contexts, TLS and `DOCKER_HOST` work as
//! they do for every other Docker command.

use anyhow::{Context, Result, anyhow, bail, ensure};
use berth_model::files::INTERRUPTED;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Empty, StreamBody};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, BufRead, BufWriter, Read, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;

pub const NOT_INSTALLED: &str = "cannot run docker; install the Docker client";

/// Runs `docker` and returns its trimmed output.
pub fn run<S: AsRef<OsStr>>(arguments: impl IntoIterator<Item = S>) -> Result<String> {
    run_with_input(arguments, &[])
}

/// Runs `docker` with `input` on stdin. `input` must fit in the pipe buffer.
pub fn run_with_input<S: AsRef<OsStr>>(
    arguments: impl IntoIterator<Item = S>,
    input: &[u8],
) -> Result<String> {
    let mut command = Command::new("docker");
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().context(NOT_INSTALLED)?;
    // Ignore write errors: if `docker` exits without reading stdin, its stderr is more informative.
    let _ = child.stdin.take().map(|mut stdin| stdin.write_all(input));
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

pub fn config_directory() -> Result<PathBuf> {
    let own = std::env::var_os("DOCKER_CONFIG").filter(|it| !it.is_empty()).map(PathBuf::from);
    own.or_else(|| Some(std::env::home_dir()?.join(".docker")))
        .context("there is no home directory; set DOCKER_CONFIG")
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
    (route, query): (&str, &[(&str, &str)]),
    body: Option<WriteBody>,
) -> Result<impl BufRead + use<>> {
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(query).finish();
    let mut request = Request::builder().method(method).uri(format!("{route}?{query}"));
    request = request.header("host", "docker");
    for (name, value) in headers() {
        request = request.header(name, value);
    }
    let body = body.map_or_else(|| Empty::new().map_err(io::Error::other).boxed(), stream_body);
    let request = request.body(body).context("invalid header in the Docker configuration")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let body = runtime.block_on(send(request))?;
    Ok(io::BufReader::new(Download { body, chunk: Bytes::new(), runtime }))
}

async fn send(request: Request<BoxBody<Bytes, io::Error>>) -> Result<Incoming> {
    let mut command = tokio::process::Command::new("docker");
    command.args(["system", "dial-stdio"]).kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().context(NOT_INSTALLED)?;
    let (reader, writer) = child.stdout.take().zip(child.stdin.take()).context(NOT_INSTALLED)?;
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
            "the Docker endpoint does not support pushed files; select a berth endpoint of this \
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
