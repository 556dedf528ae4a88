//! The in-memory table of this node's execs.
//!
//! Guarantees:
//! - A running exec is never evicted.
//! - An update from a finished leg does not affect a later leg, even if the run has returned to
//!   this host.

use super::{ExecLeg, StartedExec};
use crate::vm::ExecHandle;
use berth_model::guest::Stdio;
use berth_model::stream::StreamRefusal;
use berth_model::{ContainerId, Epoch, ExecId, ExecSpec, ExecState, ExecStatus};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use tokio::sync::watch;

/// Maximum number of execs in the table. When it is full, the oldest idle exec is evicted.
const EXECS_MAX: usize = 4096;

/// A handle to this node's exec table. Clones share it without locking, because all streams run on
/// one thread.
#[derive(Clone, Default)]
pub struct Execs(pub(super) Rc<RefCell<ExecTable>>);

/// The contents of the exec table.
#[derive(Default)]
pub(super) struct ExecTable {
    pub sessions: BTreeMap<ExecId, ExecSession>,
    /// Exec IDs, ordered by the time of creation or, once ended, the time of exit.
    pub oldest_first: VecDeque<ExecId>,
    /// Container VMs whose execs are in transit from another host. An entry is active until its
    /// sender is dropped.
    pub incoming: Vec<(ContainerId, watch::Receiver<()>)>,
    /// Migrated execs that wait for their client to reconnect to this host, by exec ID and
    /// migration count.
    pub unfollowed: BTreeMap<(ExecId, u64), StartedExec>,
}

/// The state of one exec.
pub(super) struct ExecSession {
    pub container: ContainerId,
    pub epoch: Epoch,
    pub state: ExecState,
    /// Number of times that the exec has migrated.
    pub leg: u64,
    pub has_client: bool,
    /// Handle to the exec's process, set from its start until its exit is recorded. While set, the
    /// exec's status is read from this handle instead of from `state`.
    pub handle: Option<ExecHandle>,
}

impl ExecSession {
    pub fn state(&self) -> ExecState {
        let status = self.handle.as_ref().map_or(self.state.standing, ExecHandle::status);
        ExecState { spec: self.state.spec.clone(), standing: status }
    }

    pub fn is_idle(&self) -> bool {
        matches!(self.state.standing, ExecStatus::Created | ExecStatus::Ended { .. })
    }

    fn resize(&mut self, size: (u16, u16)) {
        if let Stdio::Terminal { rows, columns, .. } = &mut self.state.spec.process.stdio {
            (*rows, *columns) = size;
        }
    }
}

impl ExecTable {
    /// Evicts the oldest idle exec if the table is full. Returns whether another exec fits.
    pub fn evict_if_full(&mut self) -> bool {
        if self.sessions.len() < EXECS_MAX {
            return true;
        }
        let is_idle = |exec: &&ExecId| self.sessions.get(*exec).is_some_and(ExecSession::is_idle);
        let idle = self.oldest_first.iter().find(is_idle).copied();
        idle.and_then(|exec| self.remove(exec)).is_some()
    }

    pub fn insert(&mut self, exec: ExecId, session: ExecSession) {
        self.remove(exec);
        self.sessions.insert(exec, session);
        self.oldest_first.push_back(exec);
    }

    fn remove(&mut self, exec: ExecId) -> Option<ExecSession> {
        let session = self.sessions.remove(&exec)?;
        let position = self.oldest_first.iter().rposition(|known| *known == exec)?;
        self.oldest_first.remove(position);
        Some(session)
    }

    fn take(&mut self, leg: ExecLeg) -> Option<ExecSession> {
        self.sessions.get(&leg.exec).filter(|session| session.leg == leg.number)?;
        self.remove(leg.exec)
    }
}

impl Execs {
    pub(super) fn create(
        &self,
        (container, epoch): (ContainerId, Epoch),
        exec: ExecId,
        spec: ExecSpec,
    ) -> Result<(), StreamRefusal> {
        let mut table = self.0.borrow_mut();
        if !table.evict_if_full() {
            return Err(StreamRefusal::TooMany);
        }
        let state = ExecState { spec, standing: ExecStatus::Created };
        table.insert(
            exec,
            ExecSession { container, epoch, state, leg: 0, has_client: false, handle: None },
        );
        Ok(())
    }

    /// Removes an exec that has migrated to another host.
    pub(super) fn forget(&self, leg: ExecLeg) {
        self.0.borrow_mut().take(leg);
    }

    pub(super) fn state(&self, exec: ExecId) -> Option<ExecState> {
        self.0.borrow().sessions.get(&exec).map(ExecSession::state)
    }

    /// Marks an exec as starting. Fails if the exec has already been started.
    pub(super) fn begin(
        &self,
        exec: ExecId,
        size: Option<(u16, u16)>,
    ) -> Result<(ExecLeg, Epoch, ExecSpec), StreamRefusal> {
        let mut table = self.0.borrow_mut();
        let session = table.sessions.get_mut(&exec).ok_or(StreamRefusal::NoSuchExec(exec))?;
        if session.state.standing != ExecStatus::Created {
            return Err(StreamRefusal::ExecStarted(exec));
        }
        (session.state.standing, session.has_client) = (ExecStatus::Starting, true);
        if let Some(size) = size {
            session.resize(size);
        }
        let leg = ExecLeg { container: session.container, exec, number: session.leg };
        Ok((leg, session.epoch, session.state.spec.clone()))
    }

    /// Stores an exec's new terminal size. Returns the exec's handle if its process exists, so that
    /// the caller can send it the size. Otherwise the process gets the stored size when it starts.
    pub(super) fn resize(
        &self,
        exec: ExecId,
        rows: u16,
        columns: u16,
    ) -> Option<Option<ExecHandle>> {
        let mut table = self.0.borrow_mut();
        let session = table.sessions.get_mut(&exec)?;
        session.resize((rows, columns));
        Some(session.handle.clone())
    }

    pub(super) fn change(&self, leg: ExecLeg, change: impl FnOnce(&mut ExecSession)) {
        let mut table = self.0.borrow_mut();
        let session = table.sessions.get_mut(&leg.exec);
        if let Some(session) = session.filter(|session| session.leg == leg.number) {
            change(session);
        }
    }

    pub(super) fn ended(&self, leg: ExecLeg, code: i32) {
        let mut table = self.0.borrow_mut();
        let Some(mut session) = table.take(leg) else { return };
        let pid = match session.handle.take().map(|handle| handle.status()) {
            Some(ExecStatus::Running { pid }) => Some(pid),
            Some(ExecStatus::Ended { pid, .. }) => pid,
            Some(ExecStatus::Created | ExecStatus::Starting) | None => None,
        };
        session.state.standing = ExecStatus::Ended { code, pid };
        table.insert(leg.exec, session);
    }
}
