//! Lists the runs of this host for components that monitor all of them.

use super::Agent;
use crate::mailbox::Posted;
use crate::vm::VmHandle;
use actix::{Handler, Message};

/// Requests the handles of all runs that have not ended.
#[derive(Message)]
#[rtype(result = "Vec<VmHandle>")]
pub struct ListRuns;

impl Handler<Posted<ListRuns>> for Agent {
    type Result = Vec<VmHandle>;

    fn handle(&mut self, posted: Posted<ListRuns>, _: &mut Self::Context) -> Self::Result {
        let ListRuns = posted.take();
        self.runs.values().cloned().collect()
    }
}
