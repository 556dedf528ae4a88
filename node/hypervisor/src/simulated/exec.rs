//! Simulated execs. They support the script steps that take no time, and `cat`, which echoes stdin
//! until it closes. With `never-ready` an exec never starts. With `mute` it reads no input and
//! never exits.

use super::script::{Script, ScriptStep};
use berth_model::container::exec::{FromExec, OUTPUT_WINDOW, ToExec, output_cost};
use berth_model::guest::{ExitCause, ProcessSpec, STDIN_WINDOW, StartFailure};
use berth_model::stream::OutputStream;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

const SIGTERM: u8 = 15;

/// The execs that are still running.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SimulatedExecs(BTreeMap<u32, Cat>);

/// The state of a simulated `cat` exec. Like the real guest agent, it sends only as much output as
/// the node's flow-control credit allows. It grants the node credit for more stdin only after it
/// has echoed the earlier input.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Cat {
    held: VecDeque<Vec<u8>>,
    given_back: u64,
    said: u64,
    credit: u64,
    eof: bool,
}

impl Cat {
    fn drain_output(&mut self) -> Vec<FromExec> {
        let mut all = Vec::new();
        while let Some(bytes) = self.held.pop_front() {
            let cost = output_cost(bytes.len());
            if self.said + cost > self.credit {
                self.held.push_front(bytes);
                break;
            }
            (self.said, self.given_back) = (self.said + cost, self.given_back + bytes.len() as u64);
            all.push(FromExec::Output { stream: OutputStream::Stdout, bytes });
            all.push(FromExec::StdinCredit { upto: self.given_back + STDIN_WINDOW });
        }
        if self.eof && self.held.is_empty() {
            all.push(FromExec::Exited(ExitCause::Code(0)));
        }
        all
    }
}

impl SimulatedExecs {
    /// Handles a message from the node and returns the responses, in order.
    pub fn handle_message(&mut self, exec: u32, request: ToExec) -> Vec<FromExec> {
        match request {
            ToExec::Start(process) => return self.start(exec, &process),
            ToExec::Errand(_) => {
                let text = "a simulated container has no files".to_owned();
                return vec![FromExec::StartFailed(StartFailure { code: 126, text })];
            }
            ToExec::Resize { .. } => return vec![],
            ToExec::Stdin(_) | ToExec::Eof | ToExec::Leave | ToExec::OutputCredit { .. } => {}
        }
        let Some(cat) = self.0.get_mut(&exec) else { return vec![] };
        match request {
            ToExec::Stdin(bytes) => cat.held.push_back(bytes),
            ToExec::OutputCredit { upto } => cat.credit = upto,
            ToExec::Eof => cat.eof = true,
            // The client has detached, so lift the flow-control limit on output.
            ToExec::Leave => (cat.eof, cat.credit) = (true, u64::MAX),
            ToExec::Start(_) | ToExec::Errand(_) | ToExec::Resize { .. } => {}
        }
        let responses = cat.drain_output();
        if matches!(responses.last(), Some(FromExec::Exited(_))) {
            self.0.remove(&exec);
        }
        responses
    }

    fn start(&mut self, exec: u32, process: &ProcessSpec) -> Vec<FromExec> {
        let mut responses = vec![FromExec::Started { pid: 3 }];
        for step in Script::read(&process.arguments).0 {
            let (stream, text) = match step {
                ScriptStep::Print(text) => (OutputStream::Stdout, text),
                ScriptStep::Warn(text) => (OutputStream::Stderr, text),
                ScriptStep::Exit(code) => {
                    responses.push(FromExec::Exited(ExitCause::Code(code)));
                    return responses;
                }
                ScriptStep::Missing => {
                    let text = "exec: \"missing\": executable file not found in $PATH".to_owned();
                    return vec![FromExec::StartFailed(StartFailure { code: 127, text })];
                }
                ScriptStep::Cat => {
                    self.0.insert(exec, Cat { credit: OUTPUT_WINDOW, ..Cat::default() });
                    return responses;
                }
                ScriptStep::NeverReady => return vec![],
                ScriptStep::Mute => return responses,
                ScriptStep::Sleep(_)
                | ScriptStep::Settle(_)
                | ScriptStep::Stubborn
                | ScriptStep::Immortal
                | ScriptStep::Vanish
                | ScriptStep::FailLaunch
                | ScriptStep::FailSetup
                | ScriptStep::Forever => {
                    responses.push(FromExec::Exited(ExitCause::Signal(SIGTERM)));
                    return responses;
                }
            };
            responses.push(FromExec::Output { stream, bytes: text.into_bytes() });
        }
        responses.push(FromExec::Exited(ExitCause::Code(0)));
        responses
    }
}
