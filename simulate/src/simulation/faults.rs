//! The kinds of fault. `world::injection` injects them.

use super::rng::SimRng;
use super::time::{CLOCK_NEAR_MS, HOUR_MS, MILLISECOND, Micros, SECOND};

/// Something bad; most of it ends by itself or by an event of its own.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// One process is killed, or its machine loses power; of what it was writing, so many writes are on
    /// disk.
    Crash {
        replica: u64,
        written: u64,
    },
    /// The power of all goes off at once.
    Blackout {
        written: u64,
    },
    /// A process stands still and finds out later.
    Pause {
        replica: u64,
        time: Micros,
    },
    /// Nothing comes through this way for a while; the other way may work.
    Cut {
        from: u64,
        to: u64,
        time: Micros,
    },
    /// One replica reaches nobody and is reached by nobody.
    Isolate {
        replica: u64,
        time: Micros,
    },
    /// Messages are lost, doubled and late.
    Weather {
        lost: u32,
        doubled: u32,
        slow: Micros,
    },
    /// Its disk takes long.
    SlowDisk {
        replica: u64,
        write_time: Micros,
    },
    /// Its disk has room for so many more bytes, for a while.
    FullDisk {
        replica: u64,
        left: u64,
        time: Micros,
    },
    /// There is room on its disk again.
    Room {
        replica: u64,
    },
    /// The next write fails and leaves undefined content.
    BadWrite {
        replica: u64,
        whole: bool,
    },
    /// A clock is set. At most one clock at a time is far off.
    ClockJump {
        replica: u64,
        off_ms: i64,
    },
    /// One follower is away and the leader's disk is slow; then the leader's power goes off and the
    /// other follower is away instead: what was acknowledged must be on the leader's disk.
    Ambush {
        leader: u64,
        away: u64,
        other: u64,
    },
    /// Its second half.
    Sprung {
        leader: u64,
        other: u64,
    },
    /// A leader stands still until another has taken its place; hosts ask it again just before it
    /// finds out.
    Relapse {
        leader: u64,
        time: Micros,
    },
    /// A host looks for a scheduler, this one first.
    Astray {
        host: usize,
        replica: u64,
    },
    /// An operator moves the leadership.
    Transfer {
        to: u64,
    },
    /// An operator adds, replaces or removes a replica.
    ChangeGroup,
    /// A scheduler's machine burns down; its number never comes back.
    DiskLoss {
        replica: u64,
    },
    /// One follower is away; then another's disk is replaced by an empty one, on which it starts under its
    /// old number, and the leader's power may go off: what both acknowledged must not be voted away.
    EmptyDisk {
        replica: u64,
        away: u64,
    },
    /// Its second half.
    Emptied {
        replica: u64,
    },
    /// An operator takes a host out of service, or back.
    Maintenance {
        host: usize,
        maintenance: bool,
    },
    /// An operator changes a policy, a quota or a rule; see `changes`.
    Reconfigure,
    /// A host has other parts or labels than before.
    Refit {
        host: usize,
    },
    /// The node process of a host starts anew.
    NodeRestart {
        host: usize,
    },
    HostPowerLoss {
        host: usize,
    },
    /// A host reaches no scheduler.
    Unplug {
        host: usize,
    },
    PlugIn {
        host: usize,
    },
    /// What goes to and from a host takes up to so much longer, and so does what happens there.
    SlowHost {
        host: usize,
        slow: Micros,
        time: Micros,
    },
    /// A host says what is not so.
    Liar {
        host: usize,
        time: Micros,
    },
    /// A host is quick and honest again.
    HostWell {
        host: usize,
    },
    /// Links between replicas work again.
    Mend,
}

/// What may happen, without its particulars.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Crash,
    Blackout,
    Pause,
    Cut,
    Isolate,
    Weather,
    SlowDisk,
    FullDisk,
    BadWrite,
    ClockJump,
    Ambush,
    Relapse,
    Transfer,
    ChangeGroup,
    DiskLoss,
    EmptyDisk,
    Maintenance,
    Reconfigure,
    Refit,
    NodeRestart,
    HostPowerLoss,
    Unplug,
    SlowHost,
    Liar,
}

/// How often each happens, beside the others.
const KINDS: [(Kind, u64); 24] = [
    (Kind::Crash, 18),
    (Kind::Blackout, 5),
    (Kind::Pause, 8),
    (Kind::Cut, 8),
    (Kind::Isolate, 8),
    (Kind::Weather, 8),
    (Kind::SlowDisk, 8),
    (Kind::FullDisk, 4),
    (Kind::BadWrite, 3),
    (Kind::ClockJump, 3),
    (Kind::Ambush, 3),
    (Kind::Relapse, 3),
    (Kind::Transfer, 5),
    (Kind::ChangeGroup, 12),
    (Kind::DiskLoss, 3),
    (Kind::EmptyDisk, 3),
    (Kind::Maintenance, 5),
    (Kind::Reconfigure, 8),
    (Kind::Refit, 3),
    (Kind::NodeRestart, 6),
    (Kind::HostPowerLoss, 4),
    (Kind::Unplug, 8),
    (Kind::SlowHost, 4),
    (Kind::Liar, 6),
];

/// What is done to the cell.
#[derive(Debug)]
pub struct Faults {
    pub count: u64,
    /// Specific to this run: some faults are frequent and some never occur. This finds bugs that
    /// need several faults of one kind in a row sooner than uniform weights would.
    weights: [u64; KINDS.len()],
}

/// Whom a fault can strike.
pub struct Targets {
    pub replicas: Vec<u64>,
    pub leader: Option<u64>,
}

impl Faults {
    pub fn new(dice: &mut SimRng) -> Self {
        let weights = KINDS.map(|(kind, weight)| match dice.within(0..4) {
            // Something always happens.
            0 if kind != Kind::Crash => 0,
            3 => 5 * weight,
            _ => weight,
        });
        Self { count: 0, weights }
    }

    pub fn draw(&self, targets: &Targets, dice: &mut SimRng) -> Fault {
        let mut left = dice.within(0..self.weights.iter().sum());
        let drawn = KINDS.iter().zip(self.weights).find(|(_, weight)| {
            let found = left < *weight;
            left = left.saturating_sub(*weight);
            found
        });
        let kind = drawn.map_or(Kind::Crash, |((kind, _), _)| *kind);
        // Faults on the leader have the most effect.
        let leader = targets.leader.filter(|_| dice.permille(400));
        let replica = leader.or_else(|| dice.pick(&targets.replicas).copied()).unwrap_or(1);
        let other = dice.pick(&targets.replicas).copied().unwrap_or(1);
        let host = dice.within(0..u64::from(super::fixture::HOSTS)) as usize;
        let longest = if dice.permille(300) { 10 * SECOND } else { 2 * SECOND };
        let time = dice.within(50 * MILLISECOND..longest);
        match kind {
            Kind::Crash => Fault::Crash { replica, written: dice.within(0..3) },
            Kind::Blackout => Fault::Blackout { written: dice.within(0..3) },
            Kind::Pause => Fault::Pause { replica, time },
            Kind::Cut => Fault::Cut { from: replica, to: other, time },
            Kind::Isolate => Fault::Isolate { replica, time },
            Kind::Weather => Fault::Weather {
                lost: dice.within(0..200) as u32,
                doubled: dice.within(0..200) as u32,
                slow: dice.within(0..200 * MILLISECOND),
            },
            Kind::SlowDisk => {
                let write_time = MILLISECOND << dice.within(0..9);
                Fault::SlowDisk { replica, write_time }
            }
            Kind::FullDisk => {
                let left = dice.within(0..512 << 10);
                Fault::FullDisk { replica, left, time: 3 * time }
            }
            Kind::BadWrite => Fault::BadWrite { replica, whole: dice.permille(500) },
            Kind::ClockJump => {
                let off_ms = if dice.permille(400) {
                    dice.within(1..48) as i64 * HOUR_MS - 24 * HOUR_MS
                } else {
                    dice.within(0..2 * CLOCK_NEAR_MS) as i64 - CLOCK_NEAR_MS as i64
                };
                Fault::ClockJump { replica, off_ms }
            }
            Kind::Ambush => {
                let leader = targets.leader.unwrap_or(replica);
                let mut others = targets.replicas.iter().copied().filter(|id| *id != leader);
                let (away, other) = (others.next().unwrap_or(1), others.next().unwrap_or(1));
                let (away, other) =
                    if time.is_multiple_of(2) { (away, other) } else { (other, away) };
                Fault::Ambush { leader, away, other }
            }
            Kind::Relapse => {
                let leader = targets.leader.unwrap_or(replica);
                Fault::Relapse { leader, time: dice.within(3 * SECOND..8 * SECOND) }
            }
            Kind::Transfer => Fault::Transfer { to: replica },
            Kind::ChangeGroup => Fault::ChangeGroup,
            Kind::DiskLoss => Fault::DiskLoss { replica },
            Kind::EmptyDisk => Fault::EmptyDisk { replica, away: other },
            Kind::Maintenance => Fault::Maintenance { host, maintenance: dice.permille(500) },
            Kind::Reconfigure => Fault::Reconfigure,
            Kind::Refit => Fault::Refit { host },
            Kind::NodeRestart => Fault::NodeRestart { host },
            Kind::HostPowerLoss => Fault::HostPowerLoss { host },
            Kind::Unplug => Fault::Unplug { host },
            Kind::SlowHost => {
                let slow = MILLISECOND << dice.within(5..13);
                Fault::SlowHost { host, slow, time: 3 * time }
            }
            Kind::Liar => Fault::Liar { host, time: 3 * time },
        }
    }
}
