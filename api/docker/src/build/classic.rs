//! `POST /build`: a build whose context is the request's body.

use super::context::Context;
use super::engine::{Engine, forwarded, query};
use super::images::{self, Lines, Sourcing, start_engine};
use crate::answer::{self, Answer, BodySender};
use crate::call::Call;
use crate::error::DockerError;
use crate::upload::Upload;
use berth_api_operations::ErrorKind;
use berth_api_operations::audit::LateOutcome;
use berth_api_operations::networks::connect;
use berth_docker_notation::dockerfile::{self, BuildOptions};
use berth_docker_notation::image::{platform, reference, transfer};
use berth_docker_notation::network::nic::NicOptions;
use hyper::Method;
use hyper::body::Incoming;
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;

pub async fn build(mut call: Call) -> Result<Answer, DockerError> {
    let options = options(&call)?;
    let network = match call.query.text("networkmode") {
        "" | "default" | "bridge" | "host" | "none" => None,
        name => Some(call.view().await?.network(name)?.id.to_string()),
    };
    let upload = call.take_body();
    let engine = Arc::new(start_engine(&call).await?);
    let attachment = match network {
        Some(network) => Some(Attachment::new(engine.clone(), network).await?),
        None => None,
    };
    let progress = start_build(&call, &engine, upload, options, attachment.is_some()).await?;
    let (mut answer, client) = answer::stream("application/json");
    let (outcome, succeeded) = tokio::sync::watch::channel(None);
    answer.extensions_mut().insert(LateOutcome(succeeded));
    tokio::spawn(async move {
        let built = tokio::select! {
            built = relay(&call, &engine, progress, &client) => built,
            () = call.peer.hung_up() => Ok(false),
            _ = call.cut_off() => Err(DockerError::unavailable("the endpoint ended the build")),
        };
        // Disconnect the builder from the build's network before the response ends, because the
        // client may remove that network next.
        if let Some(attachment) = attachment {
            attachment.end().await;
        }
        outcome.send_replace(Some(built == Ok(true)));
        if let Err(error) = built {
            let line = format!("{}\r\n", transfer::error_line(&error.message));
            // Ignore a failure to send the error line: the client may have disconnected.
            let _ = client.send(Ok(line.into())).await;
        }
    });
    Ok(answer)
}

/// Parses the build options and performs the checks that need no builder.
fn options(call: &Call) -> Result<BuildOptions, DockerError> {
    platform::check_incoming(call.query.all("platform"))?;
    for tag in tags(call) {
        if tag.contains('@') {
            return Err(DockerError::bad("build tag cannot contain a digest"));
        }
        reference::parse_new_tag(&tag)?;
    }
    let arguments: Option<BTreeMap<String, Option<String>>> = match call.query.text("buildargs") {
        "" => None,
        text => serde_json::from_str(text)
            .map_err(|error| DockerError::bad(format!("error reading build args: {error}")))?,
    };
    let arguments =
        arguments.into_iter().flatten().filter_map(|(name, value)| Some((name, value?)));
    Ok(BuildOptions {
        arguments: arguments.collect(),
        target: call.query.text("target").to_owned(),
        contexts: BTreeMap::new(),
        is_buildkit: call.query.text("version") == "2",
    })
}

fn tags(call: &Call) -> Vec<String> {
    call.query.all("t").iter().filter(|tag| !tag.is_empty()).cloned().collect()
}

/// Sends the build context and the required images to the builder, and returns the progress stream.
async fn start_build(
    call: &Call,
    engine: &Engine,
    upload: Upload,
    options: BuildOptions,
    uses_builder_network: bool,
) -> Result<Incoming, DockerError> {
    let client_query = call.request.uri().query().unwrap_or_default();
    let mut pairs: Vec<_> = form_urlencoded::parse(client_query.as_bytes()).into_owned().collect();
    pairs.retain(|(name, _)| !matches!(name.as_str(), "pull" | "rm" | "forcerm"));
    pairs.retain(|(name, _)| !(uses_builder_network && name == "networkmode"));
    // Clients cannot see the builder's intermediate containers, so keeping any would only fill the
    // cache volume.
    pairs.extend(["rm", "forcerm"].map(|name| (name.to_owned(), "1".to_owned())));
    pairs.extend(uses_builder_network.then(|| ("networkmode".into(), "host".into())));
    let target = format!("/build?{}", query(pairs.iter().map(|(name, value)| (&**name, &**value))));
    let headers = forwarded(call.request.headers(), "x-registry-config");
    let credentials = headers.values().next();
    let sourcing = Sourcing { pulls: call.query.truth("pull"), credentials };
    let (body, sender) = answer::stream("application/x-tar");
    let context = Context::new(upload, sender);
    let request = engine.send((Method::POST, &target), headers.clone(), body.into_body());
    if !call.query.text("remote").is_empty() {
        images::provide(engine, None, sourcing).await?;
        return Ok(tokio::try_join!(request, context.release())?.0.into_body());
    }
    let feed = async {
        let (context, text) = context.scan(call.query.text("dockerfile").to_owned()).await?;
        let needed = text.and_then(|text| dockerfile::needed_images(&text, &options));
        images::provide(engine, needed, sourcing).await?;
        provide_cache_sources(call, engine).await?;
        context.release().await
    };
    Ok(tokio::try_join!(feed, request)?.1.into_body())
}

/// Copies the `--cache-from` images to the builder. Missing images are skipped, as in Docker
/// Engine.
async fn provide_cache_sources(call: &Call, engine: &Engine) -> Result<(), DockerError> {
    let names: Vec<String> = serde_json::from_str(call.query.text("cachefrom")).unwrap_or_default();
    let view = call.view().await?;
    let present = names.into_iter().filter(|name| view.image(name).is_ok()).collect();
    images::provide(engine, Some(present), Sourcing::default()).await.map(drop)
}

/// Forwards build progress to the client, then loads the image on the endpoint. Returns false if
/// the build failed.
async fn relay(
    call: &Call,
    engine: &Engine,
    progress: Incoming,
    client: &BodySender,
) -> Result<bool, DockerError> {
    let mut lines = Lines::new(progress);
    let mut built = None;
    while let Some(line) = lines.next().await? {
        let message: Value = serde_json::from_slice(&line).unwrap_or_default();
        if client.send(Ok(line.into())).await.is_err() || images::error_in(&message).is_some() {
            return Ok(false);
        }
        // Each build stage reports its image ID in `aux`, so keep the last ID. A quiet build (`q`)
        // instead prints only the final ID, in `stream`.
        let printed = message["stream"].as_str().filter(|_| call.query.truth("q"));
        if let Some(id) = message["aux"]["ID"].as_str().or(printed) {
            built = Some(id.trim().to_owned());
        }
    }
    // A build with the `outputs` parameter may produce no image.
    if let Some(id) = built.filter(|id| !id.is_empty()) {
        images::publish(engine, &id, &tags(call)).await?;
    }
    Ok(true)
}

/// Keeps the builder connected to an endpoint network for the duration of a build with `--network
/// NAME`.
struct Attachment {
    engine: Arc<Engine>,
    /// The network from which to disconnect the builder when the build ends. `None` if another
    /// build had already connected the builder to that network, or after disconnecting.
    network: Option<String>,
}

impl Attachment {
    async fn new(engine: Arc<Engine>, network: String) -> Result<Attachment, DockerError> {
        let (context, id) = (engine.context(), engine.builder.id.to_string());
        let view = context.view().await?;
        let network =
            match connect::connect(context, &view, &network, &id, NicOptions::default()).await {
                Ok(()) => Some(network),
                Err(error)
                    if error.kind == ErrorKind::Forbidden && error.message.contains("exists") =>
                {
                    None
                }
                Err(error) => return Err(error.into()),
            };
        Ok(Attachment { engine, network })
    }

    async fn end(mut self) {
        disconnect(self.engine.clone(), self.network.take()).await;
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        tokio::spawn(disconnect(self.engine.clone(), self.network.take()));
    }
}

async fn disconnect(engine: Arc<Engine>, network: Option<String>) {
    let Some(network) = network else { return };
    let disconnected = async {
        let (context, id) = (engine.context(), engine.builder.id.to_string());
        connect::disconnect(context, &context.view().await?, &network, &id).await
    };
    if let Err(error) = disconnected.await {
        tracing::warn!(%error, "cannot disconnect a builder from a build's network");
    }
}
