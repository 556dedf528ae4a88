//! Per-VM resource budgets for gateway flows, so that one VM cannot starve the others.
//!
//! Guarantees:
//! - The buffers and queued packets of one VM use bounded memory.
//! - File descriptors stay available for other VMs and for the host's listeners.
//! - A VM that can open no more connections still resolves names.
//!
//! A lack of buffer memory refuses no connection. The VM's connections run slower instead.

use super::packets::FlowProtocol;
use berth_model::NetworkId;
use rustix::process::{Resource, getrlimit};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Limit on the queued, unprocessed packets of one VM, in bytes.
const QUEUED_BYTES_MAX: usize = 8 << 20;
/// Upper bound on the open file limit. Also used if `RLIMIT_NOFILE` is unlimited.
const FILES_MAX: u64 = 1 << 20;

/// The configured limits of each VM, and the number of [threads](super::workers) that all VMs share.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub connections: usize,
    pub buffer_bytes: usize,
    pub threads: usize,
}

pub struct Budget {
    accounts: Mutex<BTreeMap<BudgetOwner, Weak<Account>>>,
    /// File descriptors shared by all flows. Each flow may need one descriptor.
    files: Arc<Semaphore>,
    limits: Limits,
}

/// The VM whose resource budget a flow counts against.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BudgetOwner {
    /// A local VM, identified by its NIC socket id.
    NicSocket(String),
    /// A VM on another host that is the target of a published port.
    Remote(NetworkId, Ipv4Addr),
}

/// The resources that one VM uses.
pub struct Account {
    limits: Limits,
    flows: AtomicUsize,
    connections: Arc<Semaphore>,
    buffer_bytes: AtomicUsize,
    queued: Arc<Semaphore>,
    files: Arc<Semaphore>,
}

/// How much of its buffer memory a VM uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pressure {
    Low,
    /// At least half.
    High,
    Exhausted,
}

/// A part of a budget, returned on drop.
pub type BudgetPermit = OwnedSemaphorePermit;

/// One flow's part of its VM's budget, returned on drop.
pub struct FlowAllowance {
    pub account: Arc<Account>,
    _connection: Option<BudgetPermit>,
    _file: BudgetPermit,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { connections: 1 << 17, buffer_bytes: 256 << 20, threads: 0 }
    }
}

impl Budget {
    /// Creates a budget based on this process's open file limit.
    pub fn new(limits: Limits) -> Budget {
        Budget::with_files(limits, getrlimit(Resource::Nofile).current.unwrap_or(FILES_MAX))
    }

    fn with_files(limits: Limits, open: u64) -> Budget {
        // A quarter of the file descriptors is reserved for listeners, DNS queries and NIC sockets.
        let files = usize::try_from(open.min(FILES_MAX) / 4 * 3).unwrap_or_default();
        Budget { accounts: Mutex::default(), files: Arc::new(Semaphore::new(files)), limits }
    }

    pub fn account(&self, payer: BudgetOwner) -> Arc<Account> {
        let mut accounts = self.lock();
        if let Some(known) = accounts.get(&payer).and_then(Weak::upgrade) {
            return known;
        }
        let account = Arc::new(Account {
            limits: self.limits,
            flows: AtomicUsize::new(0),
            connections: Arc::new(Semaphore::new(self.limits.connections)),
            buffer_bytes: AtomicUsize::new(0),
            queued: Arc::new(Semaphore::new(QUEUED_BYTES_MAX)),
            files: Arc::clone(&self.files),
        });
        accounts.insert(payer, Arc::downgrade(&account));
        account
    }

    /// Removes the budget accounts of VMs that have no open flows.
    pub fn sweep(&self) {
        self.lock().retain(|_, account| account.strong_count() > 0);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<BudgetOwner, Weak<Account>>> {
        self.accounts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Account {
    /// Reserves resources for a new flow. Returns `None` if the budget is exhausted.
    pub fn open(self: &Arc<Self>, kind: FlowProtocol) -> Option<FlowAllowance> {
        // A VM holds at most `ratio` times as many descriptors as are still free.
        let (connection, ratio) = match kind {
            FlowProtocol::Tcp => (Some(take(&self.connections, 1)?), 4),
            FlowProtocol::Udp | FlowProtocol::Echo => (None, 8),
        };
        if self.flows.load(Ordering::Relaxed) >= ratio * self.files.available_permits() {
            return None;
        }
        let file = take(&self.files, 1)?;
        self.flows.fetch_add(1, Ordering::Relaxed);
        Some(FlowAllowance { account: Arc::clone(self), _connection: connection, _file: file })
    }

    /// Reserves `length` bytes of the VM's budget for a queued packet.
    pub fn hold(&self, length: usize) -> Option<BudgetPermit> {
        take(&self.queued, length)
    }

    /// Records that the memory of one buffer has changed from `old` to `new` bytes.
    pub fn resize_buffer(&self, old: usize, new: usize) {
        self.buffer_bytes.fetch_add(new.wrapping_sub(old), Ordering::Relaxed);
    }

    pub fn buffer_bytes(&self) -> usize {
        self.buffer_bytes.load(Ordering::Relaxed)
    }

    pub fn pressure(&self) -> Pressure {
        match self.buffer_bytes() {
            used if used >= self.limits.buffer_bytes => Pressure::Exhausted,
            used if used >= self.limits.buffer_bytes / 2 => Pressure::High,
            _ => Pressure::Low,
        }
    }
}

impl Drop for FlowAllowance {
    fn drop(&mut self) {
        self.account.flows.fetch_sub(1, Ordering::Relaxed);
    }
}

fn take(from: &Arc<Semaphore>, count: usize) -> Option<BudgetPermit> {
    Arc::clone(from).try_acquire_many_owned(u32::try_from(count).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn account(budget: &Budget, socket_id: &str) -> Arc<Account> {
        budget.account(BudgetOwner::NicSocket(socket_id.to_owned()))
    }

    fn exhaust(account: &Arc<Account>, kind: FlowProtocol) -> Vec<FlowAllowance> {
        std::iter::from_fn(|| account.open(kind)).collect()
    }

    #[test]
    fn vm_at_its_connection_limit_still_sends_datagrams_and_limits_no_other_vm() {
        let budget = Budget::with_files(Limits::default(), FILES_MAX);
        let greedy = account(&budget, "greedy");
        let mut open = exhaust(&greedy, FlowProtocol::Tcp);
        assert_eq!(open.len(), 131_072);
        assert!(greedy.open(FlowProtocol::Udp).is_some());
        assert!(account(&budget, "other").open(FlowProtocol::Tcp).is_some());
        open.pop();
        assert!(greedy.open(FlowProtocol::Tcp).is_some());
    }

    #[test]
    fn file_descriptors_are_left_for_other_vms_datagrams_and_listeners() {
        let budget = Budget::with_files(Limits::default(), 20_000);
        let accounts = ["a", "b", "c", "d"].map(|socket_id| account(&budget, socket_id));
        let open = accounts.each_ref().map(|account| {
            let connections = exhaust(account, FlowProtocol::Tcp);
            assert!(account.open(FlowProtocol::Udp).is_some());
            connections
        });
        assert_eq!(open.map(|connections| connections.len()), [12_000, 2400, 480, 96]);
        assert_eq!(exhaust(&accounts[3], FlowProtocol::Tcp).len(), 12_000);
    }

    #[test]
    fn queued_packets_count_against_budget_until_released() {
        let budget = Budget::with_files(Limits::default(), 1024);
        let account = account(&budget, "a");
        let held: Vec<BudgetPermit> = std::iter::from_fn(|| account.hold(1400)).collect();
        assert_eq!(held.len(), QUEUED_BYTES_MAX / 1400);
        drop(held);
        assert!(account.hold(1400).is_some());
        drop(account);
        budget.sweep();
        assert!(budget.lock().is_empty());
    }
}
