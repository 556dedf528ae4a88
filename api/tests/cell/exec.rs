//! Execs on a fake node. An attached exec echoes its stdin and exits at EOF. A detached exec exits
//! immediately.

use berth_model::stream::{ExecRequest, FromNode, OutputStream, StreamRefusal, ToNode};
use berth_model::{ContainerId, ExecId, ExecSpec, ExecState, ExecStatus};
use berth_wire::link::{LinkReceiver, LinkSender};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Barrier;

/// The execs created on a fake node, with their states.
#[derive(Default)]
pub struct Execs {
    known: Mutex<BTreeMap<ExecId, ExecState>>,
    /// Lets a test pause the next exec request. The request waits at this barrier once to signal
    /// its arrival and again to be released, and is then refused as if the VM had migrated away.
    pub departure: Mutex<Option<Arc<Barrier>>>,
    /// Time that the simulated guest takes to start a process.
    pub start_delay: Mutex<Duration>,
}

impl Execs {
    pub async fn serve(
        &self,
        (container, exec): (ContainerId, ExecId),
        request: ExecRequest,
        mut sender: LinkSender,
        mut receiver: LinkReceiver,
    ) {
        let departure = self.departure.lock().unwrap().take();
        if let Some(departure) = departure {
            departure.wait().await;
            departure.wait().await;
            let _ = sender.send(&FromNode::Refused(StreamRefusal::NotHere(container))).await;
            return;
        }
        if let ExecRequest::Create { spec, .. } = &request {
            let (spec, status) = (ExecSpec::clone(spec), ExecStatus::Created);
            self.known.lock().unwrap().insert(exec, ExecState { spec, standing: status });
        }
        let known = self.known.lock().unwrap().get(&exec).cloned();
        let Some(state) = known else {
            let _ = sender.send(&FromNode::Refused(StreamRefusal::NoSuchExec(exec))).await;
            return;
        };
        if matches!(request, ExecRequest::Start { .. }) {
            let delay = *self.start_delay.lock().unwrap();
            tokio::time::sleep(delay).await;
        }
        sender.send(&FromNode::Accepted).await.unwrap();
        match request {
            ExecRequest::Create { .. } | ExecRequest::Resize { .. } => {}
            ExecRequest::Inspect => {
                let _ = sender.send(&FromNode::Exec(Box::new(state))).await;
            }
            ExecRequest::Start { attach, .. } | ExecRequest::Follow { attach, .. } => {
                while attach
                    && let Ok(Some(ToNode::Data(data))) = receiver.receive::<ToNode>().await
                {
                    let stream = OutputStream::Stdout;
                    let _ = sender.send(&FromNode::Output { stream, time_ns: 1, data }).await;
                }
                let status = ExecStatus::Ended { code: 0, pid: Some(7) };
                self.known.lock().unwrap().insert(exec, ExecState { standing: status, ..state });
            }
        }
        let _ = sender.send(&FromNode::End).await;
    }
}
