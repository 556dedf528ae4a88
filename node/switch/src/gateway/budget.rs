//! Per-VM resource budgets for gateway flows, so that one VM cannot starve the others.
//!
//! Guarantees:
//! - The buffers and queued packets of one VM use bounded memory.
//! - File descriptors stay available for the host's listeners.
//!
//! A flow is not refused while memory remains. It gets smaller buffers and runs slower instead.

use super::packets::FlowProtocol;
use berth_model::NetworkId;
use rustix::process::{Resource, getrlimit};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Memory limit for the flow buffers of one VM, in bytes.
const BUFFERS_MAX: usize = 64 << 20;
/// Limit on the queued, unprocessed packets of one VM, in bytes.
const QUEUED_BYTES_MAX: usize = 8 << 20;
/// Memory that each flow counts against its VM's budget in addition to its buffers, in bytes.
const FLOW_OVERHEAD: usize = 4 << 10;
/// Upper bound on the open file limit. Also used if `RLIMIT_NOFILE` is unlimited.
const FILES_MAX: u64 = 1 << 20;

pub struct Budget {
    accounts: Mutex<BTreeMap<BudgetOwner, Weak<Account>>>,
    /// File descriptors shared by all flows. Each flow may need one descriptor.
    files: Arc<Semaphore>,
    files_per_vm: usize,
}

/// The VM whose resource budget a flow counts against.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BudgetOwner {
    /// A local VM, identified by its NIC socket id.
    NicSocket(String),
    /// A VM on another host that is the target of a published port.
    Remote(NetworkId, Ipv4Addr),
}

/// The remaining budget of one VM.
pub struct Account {
    buffers: Arc<Semaphore>,
    queued: Arc<Semaphore>,
    files: Arc<Semaphore>,
    total_files: Arc<Semaphore>,
}

/// A part of a budget, returned on drop.
pub type BudgetPermit = OwnedSemaphorePermit;

/// The buffer memory and file descriptors granted to one flow from its VM's budget.
pub struct FlowAllowance {
    /// Buffer size for data from the guest that the remote end has not accepted yet.
    pub from_guest: usize,
    pub to_guest: usize,
    _buffers: BudgetPermit,
    /// File descriptor permits from the VM's share and from the switch's total.
    _files: [BudgetPermit; 2],
}

impl Budget {
    /// Creates a budget based on this process's open file limit.
    pub fn new() -> Budget {
        Budget::with_files(getrlimit(Resource::Nofile).current.unwrap_or(FILES_MAX))
    }

    fn with_files(open: u64) -> Budget {
        // A quarter of the file descriptors is reserved for listeners, DNS queries and NIC sockets.
        let files = usize::try_from(open.min(FILES_MAX) / 4 * 3).unwrap_or_default();
        let accounts = Mutex::default();
        Budget { accounts, files: Arc::new(Semaphore::new(files)), files_per_vm: files / 4 }
    }

    pub fn account(&self, payer: BudgetOwner) -> Arc<Account> {
        let mut accounts = self.lock();
        if let Some(known) = accounts.get(&payer).and_then(Weak::upgrade) {
            return known;
        }
        let account = Arc::new(Account {
            buffers: Arc::new(Semaphore::new(BUFFERS_MAX)),
            queued: Arc::new(Semaphore::new(QUEUED_BYTES_MAX)),
            files: Arc::new(Semaphore::new(self.files_per_vm)),
            total_files: Arc::clone(&self.files),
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
    pub fn open(&self, kind: FlowProtocol) -> Option<FlowAllowance> {
        let (from_guest, to_guest) = match kind {
            FlowProtocol::Tcp => buffers(self.buffers.available_permits()),
            FlowProtocol::Udp | FlowProtocol::Echo => (0, 0),
        };
        let buffers = take(&self.buffers, FLOW_OVERHEAD + from_guest + to_guest)?;
        let files = [take(&self.files, 1)?, take(&self.total_files, 1)?];
        Some(FlowAllowance { from_guest, to_guest, _buffers: buffers, _files: files })
    }

    /// Reserves `length` bytes of the VM's budget for a queued packet.
    pub fn hold(&self, length: usize) -> Option<BudgetPermit> {
        take(&self.queued, length)
    }
}

/// Returns the sizes of one connection's buffers from and to the guest, given `left` bytes of the
/// VM's remaining budget. The buffer to the guest may be smaller, because its whole contents can be
/// sent in one burst, and the VM's NIC socket can queue only a few frames. A VM's first four
/// connections get buffers for a large TCP window.
fn buffers(left: usize) -> (usize, usize) {
    if left > BUFFERS_MAX - (4 << 20) {
        (512 << 10, 512 << 10)
    } else if left > BUFFERS_MAX / 2 {
        (256 << 10, 64 << 10)
    } else if left > BUFFERS_MAX / 4 {
        (16 << 10, 16 << 10)
    } else {
        (4 << 10, 4 << 10)
    }
}

fn take(from: &Arc<Semaphore>, count: usize) -> Option<BudgetPermit> {
    Arc::clone(from).try_acquire_many_owned(u32::try_from(count).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn payer(socket_id: &str) -> BudgetOwner {
        BudgetOwner::NicSocket(socket_id.to_owned())
    }

    #[test]
    fn vm_opens_many_connections_within_memory_budget() {
        let budget = Budget::with_files(FILES_MAX);
        let greedy = budget.account(payer("greedy"));
        let allowances: Vec<FlowAllowance> =
            std::iter::from_fn(|| greedy.open(FlowProtocol::Tcp)).collect();
        assert!(allowances.len() > 1024, "{}", allowances.len());
        let bytes: usize =
            allowances.iter().map(|allowance| allowance.from_guest + allowance.to_guest).sum();
        assert!(bytes <= BUFFERS_MAX, "{bytes}");
        assert!(allowances[0].from_guest > allowances[1024].from_guest);
        let rest: Vec<FlowAllowance> =
            std::iter::from_fn(|| greedy.open(FlowProtocol::Udp)).collect();
        assert!(budget.account(payer("greedy")).open(FlowProtocol::Udp).is_none());
        assert!(budget.account(payer("other")).open(FlowProtocol::Tcp).is_some());
        drop((allowances, rest));
        assert_eq!(greedy.open(FlowProtocol::Tcp).unwrap().from_guest, 512 << 10);
    }

    #[test]
    fn file_descriptors_are_reserved_for_other_vms_and_listeners() {
        let budget = Budget::with_files(1024);
        let accounts = ["a", "b", "c", "d", "e"].map(|socket_id| budget.account(payer(socket_id)));
        let open = |account: &Arc<Account>| -> Vec<FlowAllowance> {
            std::iter::from_fn(|| account.open(FlowProtocol::Udp)).collect()
        };
        let allowances = accounts.each_ref().map(open);
        assert_eq!(allowances.map(|allowances| allowances.len()), [192, 192, 192, 192, 0]);
    }

    #[test]
    fn queued_packets_count_against_budget_until_released() {
        let budget = Budget::with_files(1024);
        let account = budget.account(payer("a"));
        let held: Vec<BudgetPermit> = std::iter::from_fn(|| account.hold(1400)).collect();
        assert_eq!(held.len(), QUEUED_BYTES_MAX / 1400);
        drop(held);
        assert!(account.hold(1400).is_some());
        drop(account);
        budget.sweep();
        assert!(budget.lock().is_empty());
    }
}
