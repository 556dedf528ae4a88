//! `docker service logs`, for a service or a task.
//!
//! Guarantees: each frame holds one line with its prefix, because the docker CLI parses the prefix of
//! every frame.

use super::swarm;
use crate::answer::{self, Answer};
use crate::call::Call;
use crate::containers::output::{Output, OutputOptions};
use crate::error::DockerError;
use berth_api_operations::View;
use berth_api_operations::containers::logs::LogQuery;
use berth_api_operations::services::logs::{MergedLog, TaskLine};
use berth_api_operations::services::lookup;
use berth_api_operations::streams::StreamError;
use berth_docker_notation::container::frame;
use berth_docker_notation::service::request::ServiceRequest;
use berth_docker_notation::time;
use berth_model::service::{SERVICE_ID_LABEL, Service, TASK_ID_LABEL};
use berth_model::stream::OutputStream;
use berth_model::{ContainerId, ServiceId, Timestamp};
use bytes::Bytes;
use tokio::sync::mpsc;

const NODE_ID_LABEL: &str = "com.docker.swarm.node.id";
/// Maximum number of lines that wait for the client.
const LINES_MAX: usize = 64;

pub async fn of_service(call: Call) -> Result<Answer, DockerError> {
    let view = swarm::view(&call).await?;
    let service = view.service(&call.name)?;
    let spec = ServiceRequest::stored(&service.spec.document).task_template.container_spec;
    respond(call, &view, service, None, spec.tty == Some(true))
}

pub async fn of_task(call: Call) -> Result<Answer, DockerError> {
    let view = swarm::view(&call).await?;
    let task = lookup::task(&view, &call.name)?;
    respond(call, &view, task.service, Some(task.id), task.vm.is_some_and(|vm| vm.spec.tty))
}

/// With `tty`, the response has no frames.
fn respond(
    call: Call,
    view: &View,
    service: &Service,
    task: Option<ContainerId>,
    tty: bool,
) -> Result<Answer, DockerError> {
    let options = OutputOptions {
        stdout: call.query.truth("stdout"),
        stderr: call.query.truth("stderr"),
        raw: tty,
        timestamps: call.query.truth("timestamps"),
        details: call.query.truth("details").then(String::new),
        since_ns: time::parse_ns("since", call.query.text("since"))?,
        ..OutputOptions::default()
    };
    if !options.stdout && !options.stderr {
        return Err(DockerError::bad("Bad parameters: you must choose at least one stream"));
    }
    let query = LogQuery {
        follow: call.query.truth("follow"),
        since: options.since_ns.map(|ns| Timestamp(ns / 1_000_000)),
        until: None,
        tail: call.query.text("tail").parse().ok(),
    };
    let (log, service) = (MergedLog::new(&view.fleet, service, task, query)?, service.id);
    let (answer, sender) = answer::stream(call.version.output_type(tty));
    tokio::spawn(async move {
        let (lines, mut received) = mpsc::channel(LINES_MAX);
        let relay = async {
            while let Some(line) = received.recv().await {
                if let Some(bytes) = format_line(&options, service, line)
                    && sender.send(Ok(bytes)).await.is_err()
                {
                    return;
                }
            }
        };
        let merged = async { tokio::join!(log.forward(&call.context, lines), relay).0 };
        let result = tokio::select! {
            result = merged => result,
            () = sender.closed() => return,
            () = call.peer.hung_up() => return,
            error = call.cut_off() => Err(error),
        };
        if let Err(error) = result {
            Output::new(options, sender).fail(&StreamError::Failed(error.message)).await;
        }
    });
    Ok(answer)
}

/// Returns `None` for a line that the client did not ask for.
fn format_line(options: &OutputOptions, service: ServiceId, line: TaskLine) -> Option<Bytes> {
    let is_selected = match line.stream {
        OutputStream::Stdout => options.stdout,
        OutputStream::Stderr => options.stderr,
    };
    if !is_selected || options.since_ns.is_some_and(|since| line.time_ns < since) {
        return None;
    }
    let mut prefix = String::new();
    if options.timestamps {
        prefix = time::show_ns(line.time_ns) + " ";
    }
    if options.details.is_some() {
        let (node, task) = (line.host.map(|host| host.to_string()).unwrap_or_default(), line.task);
        prefix +=
            &format!("{NODE_ID_LABEL}={node},{SERVICE_ID_LABEL}={service},{TASK_ID_LABEL}={task} ");
    }
    let text = [prefix.into_bytes(), line.text].concat();
    Some(Bytes::from(if options.raw { text } else { frame::frames(line.stream.into(), &text) }))
}
