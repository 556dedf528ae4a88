//! Cases in which the node disconnects, reconnects or restarts.
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "each case matches only the message that it needs"
)]

use crate::Outcome;
use crate::cases::{Case, boot, check, exited, ready, shell, started};
use crate::machine::{Parts, bytes_of, text_of};
use berth_model::guest::{
    ExitCause, GuestStatus, GuestToHost, HostToGuest, STDIN_DATA_MAX, STDIN_WINDOW, Stdio,
};
use berth_wire::record::Stream;

pub const CASES: &[(&str, Case)] = &[
    ("reconnects", reconnects),
    ("node_restart", node_restart),
    ("log_credit", log_credit),
    ("power_off_while_running", power_off_while_running),
];

fn reconnects(parts: &Parts) -> Outcome<String> {
    let mut spec = shell("cat; echo over >&2");
    spec.process.stdio = Stdio::Pipes { stdin: true };
    let mut machine = boot(parts, "reconnects", &spec)?;
    started(&mut machine)?;
    let data: Vec<u8> =
        (0..2_000_000u32).map(|number| (number.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    let mut credit = STDIN_WINDOW as usize;
    let (mut sent, mut disconnects, mut stats) = (0, 0, 0);
    while sent < data.len() {
        let end = data.len().min(credit).min(sent + STDIN_DATA_MAX);
        if end > sent {
            machine.send(&HostToGuest::StdinData { bytes: data[sent..end].to_vec() })?;
            sent = end;
            machine.send(&HostToGuest::SampleStats)?;
            stats += 1;
            if disconnects < sent / 100_000 {
                disconnects += 1;
                machine.connect()?;
            }
        } else {
            match machine.receive()? {
                Some(GuestToHost::StdinCredit { upto }) => credit = upto as usize,
                Some(GuestToHost::Stats(_)) => stats -= 1,
                _ => {}
            }
        }
    }
    machine.send(&HostToGuest::StdinEof)?;
    let exit = machine.expect("exit", |message| match message {
        GuestToHost::Exited(exit) => Some(*exit),
        GuestToHost::Stats(_) => {
            stats -= 1;
            None
        }
        _ => None,
    })?;
    let log = machine.log()?;
    machine.power_off()?;
    check("cause", exit.cause, ExitCause::Code(0))?;
    check("bytes", bytes_of(&log, Stream::Stdout) == data, true)?;
    check("answers still due", stats, 0)?;
    check("stderr", text_of(&log, Stream::Stderr).as_str(), "over\n")?;
    Ok(format!("{disconnects} cuts"))
}

fn node_restart(parts: &Parts) -> Outcome<String> {
    let mut spec = shell("seq 1 20000; read line; echo got $line; exit 4");
    spec.process.stdio = Stdio::Pipes { stdin: true };
    let mut machine = boot(parts, "node_restart", &spec)?;
    started(&mut machine)?;
    machine.send(&HostToGuest::StdinData { bytes: b"hel".to_vec() })?;
    machine.log_until("20000", |log| text_of(log, Stream::Stdout).ends_with("20000\n"))?;
    machine.restart_node()?;
    let status = ready(&mut machine)?;
    let GuestStatus::Running { stdin_received, stdin_upto, .. } = status else {
        return Err(format!("standing {status:?}").into());
    };
    check("stdin received", stdin_received, 3)?;
    check("stdin credit", stdin_upto >= STDIN_WINDOW, true)?;
    machine.send(&HostToGuest::StdinData { bytes: b"lo\n".to_vec() })?;
    // Let the container's process exit, and restart the node before it has handled the guest
    // agent's exit report.
    machine
        .log_until("got", |log| log.last().is_some_and(|record| record.stream == Stream::Exit))?;
    machine.restart_node()?;
    let status = ready(&mut machine)?;
    let GuestStatus::Exited(exit) = status else {
        return Err(format!("standing {status:?}").into());
    };
    check("cause", exit.cause, ExitCause::Code(4))?;
    check(
        "output",
        text_of(&machine.log()?, Stream::Stdout).ends_with("20000\ngot hello\n"),
        true,
    )?;
    machine.power_off()?;
    Ok(String::new())
}

fn log_credit(parts: &Parts) -> Outcome<String> {
    let mut spec = shell("seq 1 100000; echo all >&2; exit 5");
    spec.log_credit = 100_000;
    let mut machine = boot(parts, "log_credit", &spec)?;
    started(&mut machine)?;
    machine.log_until("its credit", |log| {
        log.iter().map(|r| r.payload.len()).sum::<usize>() > 99_000
    })?;
    // The guest agent responds even though the container's process is blocked by the log's flow
    // control.
    for _ in 0..20 {
        machine.send(&HostToGuest::SampleStats)?;
        machine
            .expect("stats", |message| matches!(message, GuestToHost::Stats(_)).then_some(()))?;
    }
    check("log within its credit", machine.log_length()? <= 100_000, true)?;
    machine.send(&HostToGuest::LogCredit { upto: 10 << 20 })?;
    check("cause", exited(&mut machine)?.cause, ExitCause::Code(5))?;
    let log = machine.log()?;
    let expected: String = (1..=100_000).map(|number| format!("{number}\n")).collect();
    check("output", text_of(&log, Stream::Stdout) == expected, true)?;
    machine.power_off()?;
    Ok(String::new())
}

fn power_off_while_running(parts: &Parts) -> Outcome<String> {
    let mut machine = boot(parts, "power_off", &shell("echo up; touch /mark; sleep 1000"))?;
    machine.log_until("up", |log| !log.is_empty())?;
    let ended = machine.power_off()?;
    let (exit, clean) = ended.delta("/exit")?;
    check("exit on the delta disk", exit.starts_with("signal=9\n"), true)?;
    check("delta disk is clean", clean, true)?;
    Ok(format!("off after {:.2} s", ended.took.as_secs_f64()))
}
