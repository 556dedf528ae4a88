//! `docker exec`: merges the request with the container's settings, and renders an exec as Docker
//! does.

use super::request::CommandWords;
use super::spec::environment;
use crate::Invalid;
use berth_model::guest::{Capabilities, ProcessSpec, StartFailure, Stdio};
use berth_model::{
    ContainerId, ContainerVm, DockerAction, DockerEvent, DockerEventSubject, ExecId, ExecSpec,
    ExecState, ExecStatus,
};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The body of `POST /containers/{id}/exec`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExecCreate {
    pub attach_stdin: Option<bool>,
    pub attach_stdout: Option<bool>,
    pub attach_stderr: Option<bool>,
    pub console_size: Option<[u16; 2]>,
    pub detach_keys: Option<String>,
    pub tty: Option<bool>,
    pub env: Option<Vec<String>>,
    pub cmd: Option<CommandWords>,
    pub privileged: Option<bool>,
    pub user: Option<String>,
    pub working_dir: Option<String>,
}

/// The body of `POST /exec/{id}/start`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExecStart {
    pub detach: Option<bool>,
    pub tty: Option<bool>,
    pub console_size: Option<[u16; 2]>,
}

/// Deserializes an exec request body that `translate::fields` has already checked for unsupported
/// fields. Fails if a field has the wrong type.
pub fn read<T: serde::de::DeserializeOwned>(checked: Value) -> Result<T, Invalid> {
    serde_json::from_value(checked).map_err(|error| Invalid::bad(format!("invalid JSON: {error}")))
}

/// Builds the exec's spec. Settings that the client omits are inherited from the container.
pub fn spec(create: ExecCreate, vm: &ContainerVm) -> Result<ExecSpec, Invalid> {
    let container_spec = &vm.spec;
    let confinement = container_spec.confinement();
    let arguments = create.cmd.unwrap_or_default().0;
    if arguments.is_empty() {
        return Err(Invalid::bad("no exec command specified"));
    }
    let variables = create.env.unwrap_or_default();
    if let Some(entry) = variables.iter().find(|entry| entry.is_empty() || entry.starts_with('=')) {
        return Err(Invalid::bad(format!("invalid environment variable: {entry}")));
    }
    if arguments.iter().chain(&variables).any(|text| text.contains('\0')) {
        return Err(Invalid::bad("an argument or environment variable contains a zero byte"));
    }
    let non_empty = |text: Option<String>| text.filter(|text| !text.is_empty());
    let privileged = create.privileged.unwrap_or(false);
    let stdin = create.attach_stdin.unwrap_or(false);
    let [rows, columns] = create.console_size.unwrap_or_default();
    Ok(ExecSpec {
        process: ProcessSpec {
            arguments,
            environment: environment(&container_spec.environment, &variables),
            working_directory: non_empty(create.working_dir)
                .unwrap_or_else(|| container_spec.working_directory.clone()),
            user: non_empty(create.user).unwrap_or_else(|| container_spec.user.clone()),
            capabilities: if privileged { Capabilities::ALL } else { confinement.capabilities },
            stdio: if create.tty.unwrap_or(false) {
                Stdio::Terminal { stdin, rows, columns }
            } else {
                Stdio::Pipes { stdin }
            },
            groups: confinement.groups.clone(),
            no_new_privileges: confinement.no_new_privileges,
            ulimits: confinement.ulimits.clone(),
            oom_score_adjustment: confinement.oom_score_adjustment,
        },
        privileged,
        stdin,
        stdout: create.attach_stdout.unwrap_or(false),
        stderr: create.attach_stderr.unwrap_or(false),
        detach_keys: create.detach_keys.unwrap_or_default(),
    })
}

/// Returns the exec's command line as shown in events.
pub fn command(spec: &ExecSpec) -> String {
    spec.process.arguments.join(" ")
}

/// Whether the exec has a terminal, whose output is not multiplexed.
pub fn has_terminal(spec: &ExecSpec) -> bool {
    matches!(spec.process.stdio, Stdio::Terminal { .. })
}

/// Exit code that Docker Engines before API 1.44 reported for any command that could not be
/// executed, whether missing or not permitted.
const NOT_EXECUTED: i32 = 126;

/// Renders the response to `GET /exec/{id}/json`. `old` selects the exit codes that clients before
/// API 1.44 expect.
pub fn inspect(container: ContainerId, exec: ExecId, state: &ExecState, old: bool) -> Value {
    let spec = &state.spec;
    let (running, exit_code, pid) = match state.standing {
        ExecStatus::Created => (false, None, 0),
        ExecStatus::Starting => (true, None, 0),
        ExecStatus::Running { pid } => (true, None, pid),
        ExecStatus::Ended { pid: None, .. } if old => (false, Some(NOT_EXECUTED), 0),
        ExecStatus::Ended { code, pid } => (false, Some(code), pid.unwrap_or(0)),
    };
    let (program, arguments) = match spec.process.arguments.split_first() {
        Some((program, arguments)) => (program.as_str(), arguments),
        None => ("", &[][..]),
    };
    json!({
        "ID": exec.to_string(),
        "Running": running,
        "ExitCode": exit_code,
        "ProcessConfig": {
            "tty": has_terminal(spec),
            "entrypoint": program,
            "arguments": arguments,
            "privileged": spec.privileged,
            "user": spec.process.user,
        },
        "OpenStdin": spec.stdin,
        "OpenStderr": spec.stderr,
        "OpenStdout": spec.stdout,
        "CanRemove": !running && exit_code.is_some(),
        "ContainerID": container.to_string(),
        "DetachKeys": spec.detach_keys,
        "Pid": pid,
    })
}

/// Returns the IDs of a container's running execs, derived from the recent Docker events in the
/// fleet, or `null` if no exec is running.
pub fn running<'a>(container: ContainerId, events: impl Iterator<Item = &'a DockerEvent>) -> Value {
    let (mut started, mut ended) = (Vec::new(), BTreeSet::new());
    for DockerEvent { told: body, .. } in events {
        if !matches!(&body.subject, DockerEventSubject::Container { id, .. } if *id == container) {
            continue;
        }
        if let DockerAction::ExecStarted { exec, .. } = &body.deed {
            started.push(*exec);
        } else if let DockerAction::ExecEnded { exec, .. } = &body.deed {
            // Collect ended execs separately and subtract them after the loop, because an exec's
            // end event may be recorded before its start event.
            ended.insert(*exec);
        } else if body.deed == DockerAction::Started {
            // A container start means that all execs of the previous run have ended.
            started.clear();
        }
    }
    started.retain(|exec| !ended.contains(exec));
    if started.is_empty() {
        return Value::Null;
    }
    started.iter().map(ToString::to_string).collect()
}

/// Returns the message for an exec that failed to start, in the format that Docker clients
/// recognize.
pub fn not_started(failure: &StartFailure) -> String {
    format!(
        "OCI runtime exec failed: exec failed: unable to start container process: {}: unknown",
        failure.text
    )
}

#[cfg(test)]
mod tests {
    use super::super::spec::ContainerOptions;
    use super::*;
    use crate::container::tests::{self, vm};
    use berth_model::container::NetworkMode;
    use berth_model::{DockerEventBody, EndpointId, Timestamp};

    fn check(body: Value) -> Result<ExecSpec, String> {
        let options = ContainerOptions {
            environment: vec!["A=1".into(), "B=2".into()],
            user: "app".into(),
            working_directory: "/srv".into(),
            ..ContainerOptions::default()
        };
        let create = read(body).map_err(|invalid| invalid.to_string())?;
        spec(create, &vm(tests::running(), options)).map_err(|invalid| invalid.to_string())
    }

    #[test]
    fn exec_inherits_container_settings_unless_overridden() {
        let plain = check(json!({"Cmd": ["id"], "AttachStdout": true})).unwrap();
        assert_eq!(plain.process.user, "app");
        assert_eq!(plain.process.working_directory, "/srv");
        assert!(plain.process.environment.ends_with(&["A=1".into(), "B=2".into()]));
        assert_eq!(plain.process.capabilities, Capabilities::DOCKER_DEFAULT);
        let other = json!({
            "Cmd": ["id"], "User": "0", "WorkingDir": "/", "Env": ["B=3"], "Privileged": true,
            "Tty": true, "ConsoleSize": [24, 80], "AttachStdin": true,
        });
        let other = check(other).unwrap();
        assert_eq!(
            (other.process.user.as_str(), other.process.working_directory.as_str()),
            ("0", "/")
        );
        assert!(other.process.environment.ends_with(&["A=1".into(), "B=3".into()]));
        assert_eq!(other.process.capabilities, Capabilities::ALL);
        let terminal = Stdio::Terminal { stdin: true, rows: 24, columns: 80 };
        assert_eq!(other.process.stdio, terminal);
    }

    #[test]
    fn invalid_exec_request_is_refused() {
        assert_eq!(check(json!({})).unwrap_err(), "no exec command specified");
        assert!(check(json!({"Cmd": ["a"], "Env": ["=x"]})).unwrap_err().contains("=x"));
        assert!(check(json!({"Cmd": ["a"], "Tty": "yes"})).unwrap_err().contains("invalid JSON"));
    }

    #[test]
    fn running_exec_list_omits_ended_execs_and_execs_of_earlier_runs() {
        let (own, exec) = (ContainerId::from_bytes([1; 32]), |n| ExecId::from_bytes([n; 32]));
        let event = |id, action| {
            let subject = DockerEventSubject::Container {
                id,
                name: "web".to_owned(),
                image: "busybox".to_owned(),
                network: NetworkMode::Egress,
                labels: Default::default(),
            };
            let endpoint = EndpointId::from_bytes([1; 16]);
            DockerEvent {
                index: 5,
                at: Timestamp(7),
                endpoint,
                told: DockerEventBody { subject, deed: action },
            }
        };
        let started = |n| DockerAction::ExecStarted { exec: exec(n), command: "sh".to_owned() };
        let ended = |n| DockerAction::ExecEnded { exec: exec(n), code: 0 };
        let actions = [
            started(1),
            DockerAction::Started,
            started(2),
            ended(2),
            ended(3),
            started(3),
            started(4),
        ];
        let mut all: Vec<DockerEvent> =
            actions.into_iter().map(|action| event(own, action)).collect();
        all.push(event(ContainerId::from_bytes([2; 32]), started(5)));
        assert_eq!(running(own, all.iter()), json!([exec(4).to_string()]));
        assert_eq!(running(own, all[..6].iter()), Value::Null);
    }

    #[test]
    fn exit_code_is_null_while_exec_is_running() {
        let spec = check(json!({"Cmd": ["sh", "-c", "x"]})).unwrap();
        let show = |status| {
            let state = ExecState { spec: spec.clone(), standing: status };
            inspect(ContainerId::from_bytes([1; 32]), ExecId::from_bytes([1; 32]), &state, true)
        };
        let running = show(ExecStatus::Running { pid: 7 });
        assert_eq!((&running["ExitCode"], &running["Running"]), (&Value::Null, &json!(true)));
        assert_eq!(running["ProcessConfig"]["entrypoint"], "sh");
        let ended = show(ExecStatus::Ended { code: 3, pid: Some(7) });
        assert_eq!((&ended["ExitCode"], &ended["Pid"]), (&json!(3), &json!(7)));
        // Clients before API 1.44 expect exit code 126 for a missing program.
        assert_eq!(show(ExecStatus::Ended { code: 127, pid: None })["ExitCode"], 126);
    }
}
