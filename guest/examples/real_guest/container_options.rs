//! Cases for container options and agent features: confinement, init, health checks, execs and
//! offline inspection.
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "each case matches only the message that it needs"
)]

use crate::cases::{Case, boot, check, exited, run, shell, spec, start_failed, started};
use crate::machine::{Parts, text_of};
use crate::{Outcome, now};
use berth_model::container::confinement::{Ulimit, UlimitResource};
use berth_model::container::exec::{FromExec, ToExec};
use berth_model::container::guest_operation::{GuestOperation, PathInfo};
use berth_model::container::health::{Health, HealthCheck};
use berth_model::guest::{Capabilities, ExitCause, GuestToHost, HostToGuest, ProcessSpec, Stdio};
use berth_wire::codec;
use berth_wire::record::Stream;
use std::time::Duration;

pub const CASES: &[(&str, Case)] = &[
    ("confinement", confinement),
    ("init", init),
    ("health", health),
    ("halted_check", halted_check),
    ("many_beside", many_beside),
    ("visit", offline_inspection),
    ("halt", halt),
];

fn confinement(parts: &Parts) -> Outcome<String> {
    let mut spec = shell(
        "grep -E 'CapEff|NoNewPrivs' /proc/self/status; ulimit -n; cat /proc/sys/net/core/somaxconn \
         /proc/self/oom_score_adj /sys/fs/cgroup/pids.max /sys/fs/cgroup/cpuset.cpus; id -G; \
         cat /proc/kcore | head -c 1 | wc -c",
    );
    spec.confinement.sysctls = [("net.core.somaxconn".to_string(), "99".to_string())].into();
    spec.confinement.masked_paths = Some(vec!["/proc/kcore".to_string()]);
    spec.limits.pids = Some(44);
    spec.limits.cpus = "0".to_string();
    spec.process.capabilities = Capabilities(1);
    spec.process.no_new_privileges = true;
    spec.process.groups = vec!["123".to_string()];
    spec.process.oom_score_adjustment = 5;
    spec.process.ulimits =
        vec![Ulimit { resource: UlimitResource::OpenFiles, soft: Some(77), hard: Some(88) }];
    let (_, out, err) = run(parts, "confinement", &spec)?;
    let expected = "CapEff:\t0000000000000001\nNoNewPrivs:\t1\n77\n99\n5\n44\n0\n";
    check(&format!("{out}{err}"), out.starts_with(expected), true)?;
    check(&out, out.contains(" 123\n") && out.ends_with("\n0\n"), true)?;

    let mut spec = shell("true");
    spec.confinement.sysctls = [("net.no.such".to_string(), "1".to_string())].into();
    let failure = start_failed(parts, "no_such_setting", &spec)?;
    check(&failure.text, failure.text.contains("net.no.such"), true)?;
    Ok(String::new())
}

fn init(parts: &Parts) -> Outcome<String> {
    let script = "trap 'exit 7' TERM; (sleep 0.1 &); sleep 0.5; \
                  tr '\\0' ' ' < /proc/1/cmdline | head -c 24; echo; \
                  cat /proc/[0-9]*/stat | grep -c ' Z ' ; echo $$; while :; do sleep 0.1; done";
    let mut spec = shell(script);
    spec.confinement.init = true;
    let mut machine = boot(parts, "init", &spec)?;
    started(&mut machine)?;
    machine.log_until("three lines", |log| text_of(log, Stream::Stdout).lines().count() == 3)?;
    let out = text_of(&machine.log()?, Stream::Stdout);
    check("name, zombies and pid", out.as_str(), "/sbin/docker-init -- sh \n0\n2\n")?;
    machine.send(&HostToGuest::Signal { number: 15 })?;
    check("cause", exited(&mut machine)?.cause, ExitCause::Code(7))?;
    machine.power_off()?;
    Ok(String::new())
}

fn health(parts: &Parts) -> Outcome<String> {
    let mut spec = spec(&["sleep", "1000"]);
    let script = "echo looked; test -e /tmp/seen || { touch /tmp/seen; exit 3; }";
    spec.health = Some(HealthCheck {
        command: ["sh", "-c", script].map(ToString::to_string).to_vec(),
        interval_ms: 200,
        timeout_ms: 20_000,
        start_period_ms: 0,
        start_interval_ms: 200,
        retries: 1,
    });
    let mut machine = boot(parts, "health", &spec)?;
    started(&mut machine)?;
    for (expected, code) in [(Health::Unhealthy, 3), (Health::Healthy, 0)] {
        let report = machine.expect("health", |message| match message {
            GuestToHost::Health(report) => Some(report.clone()),
            _ => None,
        })?;
        check("health", report.health, expected)?;
        let last = report.log.last().ok_or("no check is remembered")?;
        check("check", (last.code, last.output.as_str()), (code, "looked\n"))?;
    }
    machine.power_off()?;
    Ok(String::new())
}

/// A health check that is interrupted by a pause of the container does not fail, even if its
/// timeout expires during the pause.
fn halted_check(parts: &Parts) -> Outcome<String> {
    let mut spec = spec(&["sleep", "1000"]);
    let timeout = Duration::from_secs(5);
    spec.health = Some(HealthCheck {
        command: ["sh", "-c", "echo begun > /proc/1/fd/1; sleep 1"].map(str::to_string).to_vec(),
        interval_ms: 200,
        timeout_ms: 5_000,
        start_period_ms: 0,
        start_interval_ms: 200,
        retries: 1,
    });
    let mut machine = boot(parts, "halted_check", &spec)?;
    machine.log_until("a check", |log| !log.is_empty())?;
    machine.send(&HostToGuest::Freeze { frozen: true })?;
    machine.expect("a pause", |message| {
        matches!(message, GuestToHost::Frozen { frozen: true }).then_some(())
    })?;
    let resume_at = now() + timeout + timeout / 5;
    while now() < resume_at {
        machine.poll()?;
    }
    machine.send(&HostToGuest::Freeze { frozen: false })?;
    let health = machine.expect("health", |message| match message {
        GuestToHost::Health(report) => Some(report.health),
        _ => None,
    })?;
    check("health", health, Health::Healthy)?;
    machine.power_off()?;
    Ok(String::new())
}

/// Runs more concurrent execs than the kernel's default file descriptor limit would allow.
fn many_beside(parts: &Parts) -> Outcome<String> {
    const COUNT: u32 = 300;
    let spec = spec(&["sleep", "1000"]);
    let mut machine = boot(parts, "many_beside", &spec)?;
    started(&mut machine)?;
    let stdio = Stdio::Pipes { stdin: true };
    let process = ProcessSpec { arguments: vec!["cat".to_string()], stdio, ..spec.process };
    for exec in 0..COUNT {
        let request = ToExec::Start(Box::new(process.clone()));
        machine.send(&HostToGuest::Exec { exec, say: request })?;
        let result = machine.expect("an answer", |message| match message {
            GuestToHost::Exec { said: FromExec::Started { .. }, .. } => Some(Ok(())),
            GuestToHost::Exec { said: FromExec::StartFailed(failure), .. } => {
                Some(Err(failure.text.clone()))
            }
            _ => None,
        })?;
        check(&format!("number {exec}"), result, Ok(()))?;
    }
    machine.power_off()?;
    Ok(String::new())
}

fn offline_inspection(parts: &Parts) -> Outcome<String> {
    let mut spec = spec(&["no such program"]);
    spec.visit = true;
    let mut machine = boot(parts, "visit", &spec)?;
    started(&mut machine)?;
    let request = ToExec::Errand(GuestOperation::Look { path: "/etc/hosts".to_string() });
    machine.send(&HostToGuest::Exec { exec: 1, say: request })?;
    let bytes = machine.expect("an answer", |message| match message {
        GuestToHost::Exec { exec: 1, said: FromExec::Output { bytes, .. } } => Some(bytes.clone()),
        _ => None,
    })?;
    let found: PathInfo = codec::decode(&bytes, 1000)?;
    check("name", found.name.as_str(), "hosts")?;
    machine.power_off()?;
    Ok(String::new())
}

/// A container whose cgroup is frozen with a timeout (`Halt`) resumes by itself, without a message
/// from the node and even if the node restarts meanwhile.
fn halt(parts: &Parts) -> Outcome<String> {
    let mut machine = boot(parts, "halt", &shell("while :; do echo on; sleep 0.1; done"))?;
    started(&mut machine)?;
    let frozen = |message: &GuestToHost| match message {
        GuestToHost::Frozen { frozen } => Some(*frozen),
        _ => None,
    };
    machine.send(&HostToGuest::Halt { seconds: 2 })?;
    check("halted", machine.expect("a halt", frozen)?, true)?;
    let before = machine.log()?.len();
    machine.restart_node()?;
    machine.log_until("output after the halt", |log| log.len() > before + 5)?;
    machine.power_off()?;
    Ok(String::new())
}
