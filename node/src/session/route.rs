//! Decides which schedulers to dial, in which order, and after what delay. Pure. The caller adds
//! jitter.
//!
//! Guarantees:
//! - A replica named as the leader is dialled at once and alone. Otherwise all replicas are
//!   dialled, with staggered starts.
//! - Each replica that responds is tried once without delay. After that the delay grows to one
//!   second.
//! - Wrong leader hints cannot cause a redirect loop without delay.
//! - A leader whose session broke is dialled last, because its host may be dropping packets before
//!   the other replicas notice.
//! - Configured replicas that the cell no longer lists come after all others.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

pub const FIRST_WAIT: Duration = Duration::from_millis(100);
pub const LONGEST_WAIT: Duration = Duration::from_secs(1);

/// The dialling order and back-off state.
#[derive(Debug)]
pub struct DialSchedule {
    configured: Vec<(u64, SocketAddr)>,
    /// The replicas that the cell listed, or the configured replicas until the cell sends a list.
    replicas: Vec<(u64, SocketAddr)>,
    /// Dialling order: `replicas`, plus the configured replicas that are not among them. The first
    /// entry is dialled first.
    order: Vec<(u64, SocketAddr)>,
    /// Index of the replica to dial first, until the first session is established.
    start: usize,
    leader_hint: Option<u64>,
    /// Whether the last connection attempt dialled only the replica that a follower had named as
    /// the leader.
    followed_hint: bool,
    /// The leader of the most recent session.
    last_leader: Option<u64>,
    /// Number of connection attempts since a leader last accepted this node.
    attempts: usize,
}

/// The replicas to dial next, and the delay before dialling.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DialAttempt {
    /// The replicas in dialling order. Never empty.
    pub replicas: Vec<(u64, SocketAddr)>,
    pub wait: Duration,
}

impl DialSchedule {
    /// Creates a schedule for at least one replica. `start` selects the first replica to dial,
    /// which spreads nodes over the replicas.
    pub fn new(replicas: &BTreeMap<u64, SocketAddr>, start: usize) -> DialSchedule {
        let replicas: Vec<_> = replicas.iter().map(|(id, address)| (*id, *address)).collect();
        assert!(!replicas.is_empty(), "options name at least one scheduler");
        let mut route = DialSchedule {
            configured: replicas.clone(),
            replicas,
            order: Vec::new(),
            start,
            leader_hint: None,
            followed_hint: false,
            last_leader: None,
            attempts: 0,
        };
        route.reset_order();
        route
    }

    /// Replaces the replica addresses with the cell's list. Returns whether they changed.
    pub fn set_replicas(&mut self, addresses: &BTreeMap<u64, SocketAddr>) -> bool {
        let replicas: Vec<_> = addresses.iter().map(|(id, address)| (*id, *address)).collect();
        if replicas.is_empty() || replicas == self.replicas {
            return false;
        }
        self.replicas = replicas;
        self.reset_order();
        true
    }

    fn reset_order(&mut self) {
        let mut order = self.replicas.clone();
        let last_leader = order.iter().position(|(id, _)| Some(*id) == self.last_leader);
        let first = last_leader.map_or(self.start, |last_leader| last_leader + 1) % order.len();
        order.rotate_left(first);
        let listed = |address| self.replicas.iter().any(|(_, listed)| *listed == address);
        order.extend(self.configured.iter().copied().filter(|(_, seed)| !listed(*seed)));
        self.order = order;
    }

    pub fn next_attempt(&mut self) -> DialAttempt {
        let leader_hint = self.leader_hint.take();
        let known =
            leader_hint.and_then(|id| self.replicas.iter().find(|(replica, _)| *replica == id));
        self.followed_hint = known.is_some();
        let replicas = known.map_or_else(|| self.order.clone(), |leader| vec![*leader]);
        let wait = self.wait();
        self.attempts += 1;
        DialAttempt { replicas, wait }
    }

    /// Records that `replica` responded. Unless the attempt dialled only a hinted leader, the next
    /// attempt starts with the following replica in the dialling order.
    pub fn answered(&mut self, replica: u64) {
        let position = self.order.iter().position(|(id, _)| *id == replica);
        if let Some(position) = position.filter(|_| !self.followed_hint) {
            self.order.rotate_left(position + 1);
        }
    }

    /// Records a redirect from a follower, with the follower's leader hint if it has one.
    pub fn redirected(&mut self, leader: Option<u64>) {
        let trusts_hint = self.attempts > self.replicas.len();
        self.leader_hint = leader.filter(|leader| trusts_hint || self.last_leader != Some(*leader));
    }

    /// Records that `replica` is the leader. When its session breaks, the other replicas are
    /// dialled first.
    pub fn welcomed(&mut self, replica: u64) {
        self.attempts = 0;
        self.last_leader = Some(replica);
        self.reset_order();
    }

    fn wait(&self) -> Duration {
        let Some(beyond) = self.attempts.checked_sub(self.order.len() + 1) else {
            return Duration::ZERO;
        };
        let doublings = u32::try_from(beyond.min(8)).unwrap_or(8);
        LONGEST_WAIT.min(FIRST_WAIT * 2_u32.pow(doublings))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route() -> DialSchedule {
        let address = |id: u64| SocketAddr::from(([127, 0, 0, 1], 7000 + id as u16));
        DialSchedule::new(&(1..=3).map(|id| (id, address(id))).collect(), 0)
    }

    /// Makes the next attempt and lets the first dialled replica respond.
    fn answer(route: &mut DialSchedule) -> (u64, SocketAddr, Duration) {
        let DialAttempt { replicas, wait } = route.next_attempt();
        let (replica, address) = replicas[0];
        route.answered(replica);
        (replica, address, wait)
    }

    #[test]
    fn first_dial_round_has_no_delay_then_backoff_grows_to_one_second() {
        let mut route = route();
        let attempts: Vec<_> = (0..12).map(|_| answer(&mut route)).collect();
        let replicas: Vec<_> = attempts.iter().map(|(replica, ..)| *replica).collect();
        assert_eq!(replicas, [1, 2, 3, 1, 2, 3, 1, 2, 3, 1, 2, 3]);
        assert!(attempts[..4].iter().all(|(.., wait)| wait.is_zero()));
        assert_eq!(attempts[4].2, FIRST_WAIT);
        assert_eq!(attempts[11].2, LONGEST_WAIT);
    }

    #[test]
    fn next_dial_attempt_starts_after_replica_that_last_responded() {
        let mut route = route();
        let order = |route: &mut DialSchedule| -> Vec<u64> {
            route.next_attempt().replicas.iter().map(|(replica, _)| *replica).collect()
        };
        assert_eq!(order(&mut route), [1, 2, 3]);
        route.answered(2);
        assert_eq!(order(&mut route), [3, 1, 2]);
        assert_eq!(order(&mut route), [3, 1, 2], "the order is unchanged when no replica responds");
    }

    #[test]
    fn hinted_leader_is_dialled_immediately_and_alone() {
        let mut route = route();
        answer(&mut route);
        route.redirected(Some(3));
        let leader_hint = route.next_attempt().replicas;
        assert_eq!(leader_hint.iter().map(|(replica, _)| *replica).collect::<Vec<_>>(), [3]);
        route.answered(3);
        route.redirected(Some(77));
        assert_eq!(answer(&mut route).0, 2, "an unknown replica is not dialled");
    }

    #[test]
    fn replicas_listed_by_cell_precede_configured_replicas() {
        let mut route = route();
        let address = |id: u64| SocketAddr::from(([127, 0, 0, 1], 7000 + id as u16));
        let listed: BTreeMap<u64, SocketAddr> = [2, 4, 5].map(|id| (id, address(id))).into();
        route.welcomed(2);
        assert!(route.set_replicas(&listed));
        assert!(!route.set_replicas(&listed) && !route.set_replicas(&BTreeMap::new()));
        let attempts: Vec<_> = (0..8).map(|_| answer(&mut route)).collect();
        let replicas: Vec<_> = attempts.iter().map(|(replica, ..)| *replica).collect();
        assert_eq!(replicas, [4, 5, 2, 1, 3, 4, 5, 2]);
        assert!(attempts[..6].iter().all(|(.., wait)| wait.is_zero()));
        route.redirected(Some(5));
        assert_eq!(answer(&mut route).1, address(5));
        // A replica that moved is dialled at both addresses, the new address first.
        let moved = BTreeMap::from([(3, address(9))]);
        assert!(route.set_replicas(&moved));
        let ports = route.next_attempt().replicas;
        let ports: Vec<_> = ports.iter().map(|(_, address)| address.port()).collect();
        assert_eq!(ports, [7009, 7001, 7002, 7003]);
    }

    #[test]
    fn circular_leader_hints_trigger_backoff() {
        let mut route = route();
        for round in 0..10 {
            route.redirected(Some(1 + round % 2));
            let wait = route.next_attempt().wait;
            assert_eq!(wait.is_zero(), round < 4, "round {round}");
        }
    }

    #[test]
    fn lost_leader_is_dialled_last() {
        let mut route = route();
        for _ in 0..10 {
            route.next_attempt();
        }
        route.welcomed(2);
        let mut dialled = Vec::new();
        for _ in 0..3 {
            let (replica, _, wait) = answer(&mut route);
            assert!(wait.is_zero());
            dialled.push(replica);
            // The followers still redirect to replica 2, because they have not yet noticed that
            // this leader is down.
            route.redirected(Some(2));
        }
        assert_eq!(dialled, [3, 1, 2]);
        route.next_attempt();
        route.redirected(Some(2));
        let leader_hint = route.next_attempt().replicas;
        assert_eq!(
            (leader_hint.len(), leader_hint[0].0),
            (1, 2),
            "a repeated redirect is eventually followed"
        );
    }
}
