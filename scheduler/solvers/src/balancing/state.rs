//! The VM placement during planning, with running sums that make a move's gain cheap to compute.
//!
//! Guarantees: after any sequence of moves, the sums equal a computation from scratch, because
//! loads are stored exactly and shares are derived from them. A move takes constant time.
//!
//! Does not: choose moves.
//!
//! For the shares s of n hosts, n times the standard deviation is sqrt(n Σs² − (Σs)²). Both sums
//! are updated in constant time, so evaluating or applying a move reads only its source and target
//! hosts.

use super::rows::{HostRow, Imbalance, VmRow};
use berth_model::{Bytes, Resources};

/// Fixed-point value of 100 % utilisation of a host. Utilisation is in millionths.
pub const ONE: u64 = 1_000_000;

/// Sum and sum of squares of all hosts' utilisation of one resource, CPU or memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sums {
    pub shares: u64,
    squares: u128,
}

impl Sums {
    fn add(&mut self, share: u64) {
        self.shares += share;
        self.squares += u128::from(share) * u128::from(share);
    }

    fn remove(&mut self, share: u64) {
        self.shares -= share;
        self.squares -= u128::from(share) * u128::from(share);
    }

    /// The standard deviation of the hosts' utilisation, in millionths, multiplied by the number of
    /// hosts.
    pub fn spread(&self, hosts: u64) -> u64 {
        let shares = u128::from(self.shares);
        let deviation = (u128::from(hosts) * self.squares).saturating_sub(shares * shares);
        u64::try_from(deviation.isqrt()).unwrap_or(u64::MAX)
    }
}

/// One host's CPU and memory utilisation, in millionths of its size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostShares {
    pub cpu: u64,
    pub memory: u64,
}

impl HostShares {
    pub fn of(load: Resources, size: Resources) -> HostShares {
        HostShares {
            cpu: share(load.cpu.0, size.cpu.0),
            memory: share(load.memory.0, size.memory.0),
        }
    }
}

/// The reciprocal of a host's size, so that converting a load to a fraction of the host costs one
/// multiplication. The results are slightly too low, which is fine for ranking moves because all
/// candidates are computed the same way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reciprocal {
    cpu: u64,
    memory: u64,
}

/// Number of fractional bits in a [`Reciprocal`], chosen so that the reciprocal of a host size of 1
/// does not overflow.
const RECIPROCAL_BITS: u32 = 43;

impl Reciprocal {
    fn of(size: Resources) -> Reciprocal {
        let one = |whole: u64| (ONE << RECIPROCAL_BITS) / whole.max(1);
        Reciprocal { cpu: one(size.cpu.0), memory: one(size.memory.0) }
    }

    pub fn shares(self, load: Resources) -> HostShares {
        let share = |part: u64, reciprocal: u64| {
            let share = (u128::from(part) * u128::from(reciprocal)) >> RECIPROCAL_BITS;
            u64::try_from(share).unwrap_or(u64::MAX).min(1_000 * ONE)
        };
        HostShares { cpu: share(load.cpu.0, self.cpu), memory: share(load.memory.0, self.memory) }
    }
}

/// Returns `part / whole` in millionths. `part` is capped at 1,000 times `whole`, to keep the sums
/// over all hosts small.
fn share(part: u64, whole: u64) -> u64 {
    if part == 0 {
        return 0;
    }
    let share = u128::from(part) * u128::from(ONE) / u128::from(whole.max(1));
    u64::try_from(share).unwrap_or(u64::MAX).min(1_000 * ONE)
}

/// The host of each VM, and the hosts' loads and allocations, while a plan is computed.
#[derive(Clone, Debug)]
pub struct BalanceState<'a> {
    pub hosts: &'a [HostRow],
    pub vms: &'a [VmRow],
    /// Current host of each container VM.
    pub at: Vec<usize>,
    /// Container VMs currently on each host.
    pub on: Vec<Vec<usize>>,
    pub shares: Vec<HostShares>,
    pub reciprocals: Vec<Reciprocal>,
    pub cpu: Sums,
    pub memory: Sums,
    loads: Vec<Resources>,
    charges: Vec<Resources>,
}

impl<'a> BalanceState<'a> {
    /// Builds the initial state. Container VMs whose host is not in `hosts` are ignored.
    pub fn new(hosts: &'a [HostRow], vms: &'a [VmRow]) -> BalanceState<'a> {
        let mut state = BalanceState {
            hosts,
            vms,
            at: vms.iter().map(|vm| vm.host).collect(),
            on: vec![Vec::new(); hosts.len()],
            shares: vec![HostShares::default(); hosts.len()],
            reciprocals: hosts.iter().map(|host| Reciprocal::of(host.size)).collect(),
            cpu: Sums::default(),
            memory: Sums::default(),
            loads: hosts.iter().map(|host| host.held_load).collect(),
            charges: hosts.iter().map(|host| host.held_charge).collect(),
        };
        for (vm, row) in vms.iter().enumerate() {
            if row.host < hosts.len() {
                state.on[row.host].push(vm);
                state.loads[row.host] = state.loads[row.host] + row.load;
                state.charges[row.host] = state.charges[row.host] + row.charge;
            }
        }
        for (host, row) in hosts.iter().enumerate() {
            let shares = HostShares::of(state.loads[host], row.size);
            state.shares[host] = shares;
            state.cpu.add(shares.cpu);
            state.memory.add(shares.memory);
        }
        state
    }

    pub fn count(&self) -> u64 {
        self.hosts.len() as u64
    }

    /// Returns the hosts' load imbalance times the number of hosts. Balancing plans minimise this
    /// value.
    pub fn spread(&self) -> u64 {
        self.cpu.spread(self.count()) + self.memory.spread(self.count())
    }

    pub fn imbalance(&self) -> Imbalance {
        let hosts = self.count().max(1);
        Imbalance {
            cpu: self.cpu.spread(self.count()) / hosts,
            memory: self.memory.spread(self.count()) / hosts,
        }
    }

    /// Returns whether `vm` is movable, and host `to` accepts VMs and has enough unallocated
    /// capacity. Actual CPU and memory usage is not considered.
    pub fn may_move(&self, vm: usize, to: usize) -> bool {
        let (row, from) = (&self.vms[vm], self.at[vm]);
        row.movable && from != to && self.hosts[to].may_receive && self.fits(vm, to)
    }

    pub fn may_leave(&self, vm: usize) -> bool {
        let row = &self.vms[vm];
        row.movable && self.hosts.get(row.host).is_some_and(|host| host.may_give)
    }

    /// Returns whether host `to` has enough free capacity for `vm`.
    pub fn fits(&self, vm: usize, to: usize) -> bool {
        let after = self.charges[to] + self.vms[vm].charge;
        let limit = self.hosts[to].limit;
        after.cpu <= limit.cpu && after.memory <= limit.memory
    }

    /// Returns whether the host's allocations are within its limit.
    pub fn is_within_limit(&self, host: usize) -> bool {
        let (charged, limit) = (self.charges[host], self.hosts[host].limit);
        charged.cpu <= limit.cpu && charged.memory <= limit.memory
    }

    /// Moves `vm` to host `to` without checking capacity.
    pub fn shift(&mut self, vm: usize, to: usize) {
        let from = self.at[vm];
        if from == to {
            return;
        }
        let row = &self.vms[vm];
        self.on[from].retain(|other| *other != vm);
        self.on[to].push(vm);
        self.at[vm] = to;
        self.charges[from] = without(self.charges[from], row.charge);
        self.charges[to] = self.charges[to] + row.charge;
        let (source_after, target_after) =
            (without(self.loads[from], row.load), self.loads[to] + row.load);
        self.set_load(from, source_after);
        self.set_load(to, target_after);
    }

    /// Returns the imbalance, times the number of hosts, that would result from moving `vm` to host
    /// `to`.
    pub fn spread_after(&self, vm: usize, to: usize) -> u64 {
        let (from, load) = (self.at[vm], self.vms[vm].load);
        let source_after = HostShares::of(without(self.loads[from], load), self.hosts[from].size);
        let target_after = HostShares::of(self.loads[to] + load, self.hosts[to].size);
        let (mut cpu, mut memory) = (self.cpu, self.memory);
        for (host, shares) in [(from, source_after), (to, target_after)] {
            cpu.remove(self.shares[host].cpu);
            memory.remove(self.shares[host].memory);
            cpu.add(shares.cpu);
            memory.add(shares.memory);
        }
        cpu.spread(self.count()) + memory.spread(self.count())
    }

    fn set_load(&mut self, host: usize, load: Resources) {
        let shares = HostShares::of(load, self.hosts[host].size);
        self.cpu.remove(self.shares[host].cpu);
        self.memory.remove(self.shares[host].memory);
        self.cpu.add(shares.cpu);
        self.memory.add(shares.memory);
        self.shares[host] = shares;
        self.loads[host] = load;
    }
}

/// Subtracts with saturation, so that absurdly large loads cannot cause a panic.
fn without(sum: Resources, part: Resources) -> Resources {
    Resources {
        cpu: sum.cpu.saturating_sub(part.cpu),
        memory: sum.memory.saturating_sub(part.memory),
    }
}

/// Returns the reduction of the imbalance that justifies migrating a VM with `memory`, in
/// millionths times the number of hosts.
pub fn cost(memory: Bytes, per_move: u32, per_gib: u32) -> u64 {
    let mib = u128::from(memory.as_mib());
    let copying = mib * u128::from(per_gib) / 1024;
    u64::from(per_move).saturating_add(u64::try_from(copying).unwrap_or(u64::MAX))
}
