//! The kinds of fault. `world::injection` injects them.

use super::rng::SimRng;
use super::time::{CLOCK_NEAR_MS, HOUR_MS, MILLISECOND, Micros, SECOND};

/// An injected fault, or the end of one. Most faults expire or are ended by a later event.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// A replica's process is killed, or its machine loses power. The first `written` pending log
    /// writes still reach the disk.
    Crash {
        replica: u64,
        written: u64,
    },
    /// All replicas lose power at once.
    Blackout {
        written: u64,
    },
    /// A replica's process is suspended for `time`.
    Pause {
        replica: u64,
        time: Micros,
    },
    /// Messages from `from` to `to` are dropped for `time`. The opposite direction may still work.
    Cut {
        from: u64,
        to: u64,
        time: Micros,
    },
    /// A replica is partitioned from all other replicas.
    Isolate {
        replica: u64,
        time: Micros,
    },
    /// Messages between replicas are lost, duplicated and delayed.
    LossyNetwork {
        lost: u32,
        doubled: u32,
        slow: Micros,
    },
    /// A replica's disk writes are slow.
    SlowDisk {
        replica: u64,
        write_time: Micros,
    },
    /// A replica's disk has only `left` free bytes for `time`.
    FullDisk {
        replica: u64,
        left: u64,
        time: Micros,
    },
    /// Ends a `FullDisk` fault.
    FreeDisk {
        replica: u64,
    },
    /// A replica's next log write fails, and the data may or may not have reached the disk.
    BadWrite {
        replica: u64,
        whole: bool,
    },
    /// A replica's wall clock jumps. At any time, at most one replica's clock is far from the true
    /// time.
    ClockJump {
        replica: u64,
        off_ms: i64,
    },
    /// Tests that acknowledged entries are on the leader's disk. First, follower `away` is isolated
    /// and the leader's disk is slowed. Then the leader loses power, and follower `other` is
    /// isolated instead.
    UnsyncedLeader {
        leader: u64,
        away: u64,
        other: u64,
    },
    /// The second phase of `UnsyncedLeader`: the leader loses power, and follower `other` is
    /// isolated.
    UnsyncedLeaderCrash {
        leader: u64,
        other: u64,
    },
    /// The leader's process is suspended long enough for another leader to be elected. Hosts
    /// reconnect to the old leader just before it resumes.
    StaleLeader {
        leader: u64,
        time: Micros,
    },
    /// A host drops its session and connects to `replica`.
    Reconnect {
        host: usize,
        replica: u64,
    },
    /// An operator transfers the leadership.
    Transfer {
        to: u64,
    },
    /// An operator adds, replaces or removes a replica.
    ChangeGroup,
    /// A scheduler's machine is lost permanently, and its replica ID is never reused.
    DiskLoss {
        replica: u64,
    },
    /// Tests that an election cannot lose acknowledged entries. First, follower `away` is isolated,
    /// so that it misses entries. Then `replica` restarts with an empty disk under its old ID, and
    /// the leader may lose power.
    EmptyDisk {
        replica: u64,
        away: u64,
    },
    /// The second phase of `EmptyDisk`: the replica restarts with an empty disk.
    Emptied {
        replica: u64,
    },
    /// An operator puts a host into maintenance, or takes it out.
    Maintenance {
        host: usize,
        maintenance: bool,
    },
    /// An operator changes a policy, a quota or a rule; see `changes`.
    Reconfigure,
    /// A host's capacity or labels change.
    ChangeHost {
        host: usize,
    },
    /// A host's node process restarts.
    NodeRestart {
        host: usize,
    },
    HostPowerLoss {
        host: usize,
    },
    /// A host loses its connection to all schedulers.
    Unplug {
        host: usize,
    },
    PlugIn {
        host: usize,
    },
    /// A host's messages and VM operations are delayed by up to `slow`.
    SlowHost {
        host: usize,
        slow: Micros,
        time: Micros,
    },
    /// A host sends false reports for `time`.
    FalseReports {
        host: usize,
        time: Micros,
    },
    /// Ends a host's `SlowHost` and `FalseReports` faults.
    HostRecovered {
        host: usize,
    },
    /// Restores all links between replicas.
    RestoreLinks,
}

/// The kind of a fault, without its parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Crash,
    Blackout,
    Pause,
    Cut,
    Isolate,
    LossyNetwork,
    SlowDisk,
    FullDisk,
    BadWrite,
    ClockJump,
    UnsyncedLeader,
    StaleLeader,
    Transfer,
    ChangeGroup,
    DiskLoss,
    EmptyDisk,
    Maintenance,
    Reconfigure,
    ChangeHost,
    NodeRestart,
    HostPowerLoss,
    Unplug,
    SlowHost,
    FalseReports,
}

/// The relative weight of each kind of fault.
const KINDS: [(Kind, u64); 24] = [
    (Kind::Crash, 18),
    (Kind::Blackout, 5),
    (Kind::Pause, 8),
    (Kind::Cut, 8),
    (Kind::Isolate, 8),
    (Kind::LossyNetwork, 8),
    (Kind::SlowDisk, 8),
    (Kind::FullDisk, 4),
    (Kind::BadWrite, 3),
    (Kind::ClockJump, 3),
    (Kind::UnsyncedLeader, 3),
    (Kind::StaleLeader, 3),
    (Kind::Transfer, 5),
    (Kind::ChangeGroup, 12),
    (Kind::DiskLoss, 3),
    (Kind::EmptyDisk, 3),
    (Kind::Maintenance, 5),
    (Kind::Reconfigure, 8),
    (Kind::ChangeHost, 3),
    (Kind::NodeRestart, 6),
    (Kind::HostPowerLoss, 4),
    (Kind::Unplug, 8),
    (Kind::SlowHost, 4),
    (Kind::FalseReports, 6),
];

/// The fault generator of one run.
#[derive(Debug)]
pub struct Faults {
    pub count: u64,
    /// The weight of each kind of fault, chosen at random for this simulation, so that some kinds
    /// are frequent and some never occur. Compared with uniform weights, this is faster at finding
    /// bugs that need several faults of one kind in a row.
    weights: [u64; KINDS.len()],
}

/// The replicas that a fault can affect.
pub struct Targets {
    pub replicas: Vec<u64>,
    pub leader: Option<u64>,
}

impl Faults {
    pub fn new(rng: &mut SimRng) -> Self {
        let weights = KINDS.map(|(kind, weight)| match rng.within(0..4) {
            // Crashes never get weight 0, so the sum of all fault weights is never zero.
            0 if kind != Kind::Crash => 0,
            3 => 5 * weight,
            _ => weight,
        });
        Self { count: 0, weights }
    }

    pub fn sample(&self, targets: &Targets, rng: &mut SimRng) -> Fault {
        let mut left = rng.within(0..self.weights.iter().sum());
        let sampled = KINDS.iter().zip(self.weights).find(|(_, weight)| {
            let found = left < *weight;
            left = left.saturating_sub(*weight);
            found
        });
        let kind = sampled.map_or(Kind::Crash, |((kind, _), _)| *kind);
        // Bias the fault's target towards the Raft leader, where a fault is most disruptive.
        let leader = targets.leader.filter(|_| rng.permille(400));
        let replica = leader.or_else(|| rng.pick(&targets.replicas).copied()).unwrap_or(1);
        let other = rng.pick(&targets.replicas).copied().unwrap_or(1);
        let host = rng.within(0..u64::from(super::fixture::HOSTS)) as usize;
        let longest = if rng.permille(300) { 10 * SECOND } else { 2 * SECOND };
        let time = rng.within(50 * MILLISECOND..longest);
        match kind {
            Kind::Crash => Fault::Crash { replica, written: rng.within(0..3) },
            Kind::Blackout => Fault::Blackout { written: rng.within(0..3) },
            Kind::Pause => Fault::Pause { replica, time },
            Kind::Cut => Fault::Cut { from: replica, to: other, time },
            Kind::Isolate => Fault::Isolate { replica, time },
            Kind::LossyNetwork => Fault::LossyNetwork {
                lost: rng.within(0..200) as u32,
                doubled: rng.within(0..200) as u32,
                slow: rng.within(0..200 * MILLISECOND),
            },
            Kind::SlowDisk => {
                let write_time = MILLISECOND << rng.within(0..9);
                Fault::SlowDisk { replica, write_time }
            }
            Kind::FullDisk => {
                let left = rng.within(0..512 << 10);
                Fault::FullDisk { replica, left, time: 3 * time }
            }
            Kind::BadWrite => Fault::BadWrite { replica, whole: rng.permille(500) },
            Kind::ClockJump => {
                let off_ms = if rng.permille(400) {
                    rng.within(1..48) as i64 * HOUR_MS - 24 * HOUR_MS
                } else {
                    rng.within(0..2 * CLOCK_NEAR_MS) as i64 - CLOCK_NEAR_MS as i64
                };
                Fault::ClockJump { replica, off_ms }
            }
            Kind::UnsyncedLeader => {
                let leader = targets.leader.unwrap_or(replica);
                let mut others = targets.replicas.iter().copied().filter(|id| *id != leader);
                let (away, other) = (others.next().unwrap_or(1), others.next().unwrap_or(1));
                let (away, other) =
                    if time.is_multiple_of(2) { (away, other) } else { (other, away) };
                Fault::UnsyncedLeader { leader, away, other }
            }
            Kind::StaleLeader => {
                let leader = targets.leader.unwrap_or(replica);
                Fault::StaleLeader { leader, time: rng.within(3 * SECOND..8 * SECOND) }
            }
            Kind::Transfer => Fault::Transfer { to: replica },
            Kind::ChangeGroup => Fault::ChangeGroup,
            Kind::DiskLoss => Fault::DiskLoss { replica },
            Kind::EmptyDisk => Fault::EmptyDisk { replica, away: other },
            Kind::Maintenance => Fault::Maintenance { host, maintenance: rng.permille(500) },
            Kind::Reconfigure => Fault::Reconfigure,
            Kind::ChangeHost => Fault::ChangeHost { host },
            Kind::NodeRestart => Fault::NodeRestart { host },
            Kind::HostPowerLoss => Fault::HostPowerLoss { host },
            Kind::Unplug => Fault::Unplug { host },
            Kind::SlowHost => {
                let slow = MILLISECOND << rng.within(5..13);
                Fault::SlowHost { host, slow, time: 3 * time }
            }
            Kind::FalseReports => Fault::FalseReports { host, time: 3 * time },
        }
    }
}
