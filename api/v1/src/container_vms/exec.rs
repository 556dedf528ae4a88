//! Runs a command in a container VM, and responds with its output and exit code.

use super::container;
use super::selected::Selected;
use crate::call::Call;
use crate::errors::{OPERATION_PROBLEMS, Problem, ProblemKind};
use crate::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use crate::parameter::WAIT;
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::Context;
use berth_api_operations::access::RequiredAccess;
use berth_api_operations::containers::exec::{Exec, ExecInput};
use berth_api_operations::containers::input::{AtEof, Stdin};
use berth_api_operations::containers::output::{Captured, Forwarded};
use berth_docker_notation::container::exec::ExecCreate;
use berth_docker_notation::container::request::CommandWords;
use berth_model::Access;
use berth_model::container::exec::ExecStatus;
use berth_model::view::bounds::{EXEC_BYTES_MAX, EXEC_OUTPUT_MAX};
use berth_model::view::{ExecOptions, ExecProcess, ExecResultView};
use tokio::sync::mpsc;

const ENDED: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The process has ended.",
    content: &[Content::Json(schema_of::<ExecResultView>)],
    etag: false,
};

pub const OPERATIONS: &[Operation] = &[Operation {
    verb: HttpMethod::Post,
    path: "/v1/container-vms/{container}/exec",
    id: "execContainerVm",
    needs: RequiredAccess::Endpoint(Access::Operator),
    tag: "container-vms",
    summary: "Run a command in a running container VM, and wait for it. For a terminal, see `openTerminal`.",
    parameters: &[&[container("worker"), WAIT]],
    body: Some(Body {
        schema: schema_of::<ExecOptions>,
        required: true,
        example: r#"{"command": ["cat"], "stdin": "hello"}"#,
    }),
    answers: &[
        ENDED,
        ResponseSpec {
            status: 202,
            summary: "The process is still running. This is its output so far.",
            ..ENDED
        },
    ],
    problems: OPERATION_PROBLEMS,
    links: &[],
    handler: handler!(exec),
}];

async fn exec(call: Call) -> Result<HttpResponse, Problem> {
    let body: ExecOptions = call.body()?;
    if call.text("wait") == Some("false") {
        return Err(Problem::new(
            ProblemKind::Contradiction,
            "wait: an exec always waits; give a number of seconds",
        ));
    }
    if body.stdin.as_ref().is_some_and(|text| text.len() > EXEC_OUTPUT_MAX) {
        let detail = "stdin: exceeds 1 MiB; send it over a terminal";
        return Err(Problem::new(ProblemKind::TooLarge, detail));
    }
    let settings = ExecCreate { attach_stdin: Some(true), ..settings(body.process)? };
    let selected = Selected::own(&call).await?;
    let (context, _permit) = (&selected.context, crate::sse::stream_permit(&call)?);
    let (exec, spec) = Exec::create(context, selected.target(), settings)
        .await
        .map_err(|error| call.problem(error))?;
    let (sender, stdin) = mpsc::channel(2);
    let data = body.stdin.filter(|text| !text.is_empty()).map(|text| Stdin::Data(text.into()));
    for input in data.into_iter().chain([Stdin::Eof]) {
        assert!(sender.try_send(input).is_ok(), "the channel holds two messages");
    }
    let input = ExecInput { stdin, at_eof: AtEof::CloseStdin, size: None };
    let mut output = Captured::new(EXEC_OUTPUT_MAX);
    let running = exec.run(context, &spec, input, &mut output, std::future::pending);
    let ended = tokio::select! {
        ended = tokio::time::timeout(call.wait().unwrap_or(call.api.limits.wait), running) => ended,
        error = context.cut_off() => return Err(call.problem(error)),
    };
    let (status, exit_code) = match ended {
        Ok(forwarded) => (StatusCode::OK, Some(exit_code(context, &exec, forwarded).await?)),
        Err(_) => (StatusCode::ACCEPTED, None),
    };
    let [stdout, stderr] =
        [output.stdout, output.stderr].map(|it| String::from_utf8_lossy(&it).into_owned());
    Ok(HttpResponse::build(status).json(ExecResultView {
        exit_code,
        stdout,
        stderr,
        truncated: output.truncated,
    }))
}

/// Converts the settings of a process that gets the client's stdout and stderr.
pub(super) fn settings(process: ExecProcess) -> Result<ExecCreate, Problem> {
    if serde_json::to_vec(&process).is_ok_and(|json| json.len() > EXEC_BYTES_MAX) {
        let detail = format!(
            "the command and its environment exceed {} KiB; pass large values on stdin",
            EXEC_BYTES_MAX >> 10
        );
        return Err(Problem::new(ProblemKind::TooLarge, detail));
    }
    Ok(ExecCreate {
        cmd: Some(CommandWords(process.command)),
        env: Some(process.environment),
        user: process.user,
        working_dir: process.working_directory,
        privileged: Some(process.privileged),
        attach_stdout: Some(true),
        attach_stderr: Some(true),
        ..ExecCreate::default()
    })
}

/// Returns the exit code of an exec whose output has ended.
pub(super) async fn exit_code(
    context: &Context,
    exec: &Exec<'_>,
    forwarded: Forwarded,
) -> Result<i32, Problem> {
    forwarded.unwrap_or(Ok(())).map_err(|error| Problem::of_stream(&error))?;
    let state = exec.state(context).await.map_err(|error| Problem::of(&context.newest(), error))?;
    match state.standing {
        ExecStatus::Ended { code, .. } => Ok(code),
        ExecStatus::Created | ExecStatus::Starting | ExecStatus::Running { .. } => {
            Err(Problem::new(
                ProblemKind::Conflict,
                "the output ended, but the process has no exit code",
            ))
        }
    }
}
