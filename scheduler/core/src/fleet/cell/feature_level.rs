//! The cell's feature level, which limits the commands in the log while replicas run different
//! releases.
//!
//! Guarantees: a command above the level that every replica supports is rejected before it enters the
//! log, so an older build never sees it. The level never decreases.
//!
//! Does not: know the group's membership. The leader lists all replicas when it proposes a higher
//! level.

use crate::fleet::format::FormatError;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::change::{Answer, Change};
use berth_model::{FeatureLevel, Rejection};

impl Fleet {
    pub fn feature_level(&self) -> FeatureLevel {
        self.feature_level
    }

    /// Checks that this build can decode every command that the cell's feature level allows.
    pub fn check_readable(&self) -> Result<(), FormatError> {
        let (found, newest) = (self.feature_level, FeatureLevel::NEWEST);
        if found <= newest {
            return Ok(());
        }
        Err(FormatError::FeatureLevel { found, newest })
    }

    /// Returns the highest feature level that all `replicas` support, if it is higher than the
    /// cell's current level.
    pub fn next_level(&self, replicas: &[u64]) -> Option<FeatureLevel> {
        let supported = replicas.iter().map(|replica| Some(self.replica_info(*replica)?.newest));
        let lowest = supported.min().flatten()?;
        (lowest > self.feature_level).then_some(lowest)
    }

    /// Fails if the cell's feature level is below `needed`. Called before a command is proposed,
    /// because every replica must be able to decode the log.
    pub fn check_level(&self, needed: FeatureLevel) -> Result<(), Rejection> {
        if needed <= self.feature_level {
            return Ok(());
        }
        Err(Rejection::LevelTooLow { needed, level: self.feature_level })
    }

    pub(in crate::fleet) fn raise_level(
        &mut self,
        at: ApplyContext,
        to: FeatureLevel,
        replicas: &[u64],
    ) -> Answer {
        if to <= self.feature_level {
            return Ok(Change::Nothing);
        }
        // Check the replicas' feature levels again: a replica may have been downgraded since the
        // leader proposed to raise the cell's level.
        if self.next_level(replicas).is_none_or(|highest| highest < to) {
            return Err(Rejection::LevelTooLow { needed: to, level: self.feature_level });
        }
        self.enter_level(at, to);
        Ok(Change::LevelRaised { to })
    }

    pub(in crate::fleet) fn enter_level(&mut self, at: ApplyContext, to: FeatureLevel) {
        let from = self.feature_level;
        if from < FeatureLevel::EXTENSIONS && to >= FeatureLevel::EXTENSIONS {
            self.convert_to_settings();
        }
        self.feature_level = to;
        if from < FeatureLevel::SAFEGUARDS && self.has_safeguards() {
            self.keep_all_leftovers(at);
            self.hosts.clone().keys().for_each(|id| self.update_host_position(*id));
            self.topology_changed();
            self.containers.clone().keys().for_each(|id| self.label_pod_volume(at, *id));
        }
        self.open_missing_incidents(at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::testing::{Cell, speaks};
    use berth_model::CommandBody;

    const NEXT: FeatureLevel = FeatureLevel(FeatureLevel::NEWEST.0 + 1);

    #[test]
    fn level_rises_when_all_replicas_support_it_and_never_falls() {
        let mut cell = Cell::new();
        let raise = || CommandBody::RaiseLevel { to: NEXT, replicas: vec![1, 2, 3] };
        cell.apply(speaks(1, NEXT)).unwrap();
        cell.apply(speaks(2, NEXT)).unwrap();
        let too_low = Rejection::LevelTooLow { needed: NEXT, level: FeatureLevel::FIRST };
        assert_eq!(
            cell.fleet.next_level(&[1, 2, 3]),
            None,
            "replica 3 has not reported its feature level"
        );
        cell.apply(speaks(3, FeatureLevel::NEWEST)).unwrap();
        assert_eq!(cell.apply(raise()), Err(too_low.clone()));
        assert_eq!(cell.fleet.check_level(NEXT), Err(too_low));
        cell.apply(speaks(3, NEXT)).unwrap();
        assert_eq!(cell.fleet.next_level(&[1, 2, 3]), Some(NEXT));
        assert_eq!(cell.apply(raise()), Ok(Change::LevelRaised { to: NEXT }));
        assert_eq!(cell.fleet.check_level(NEXT), Ok(()));
        cell.apply(speaks(3, FeatureLevel::FIRST)).unwrap();
        assert_eq!((cell.fleet.feature_level(), cell.apply(raise())), (NEXT, Ok(Change::Nothing)));
    }

    #[test]
    fn build_refuses_state_with_unsupported_feature_level() {
        let mut cell = Cell::new();
        cell.apply(speaks(1, NEXT)).unwrap();
        cell.apply(CommandBody::RaiseLevel { to: NEXT, replicas: vec![1] }).unwrap();
        assert!(cell.fleet.check_readable().is_err());
        let decoded = Fleet::decode(&cell.fleet.encode());
        assert!(
            matches!(decoded, Err(FormatError::FeatureLevel { found: NEXT, .. })),
            "{decoded:?}"
        );
    }
}
