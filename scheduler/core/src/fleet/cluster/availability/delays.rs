//! Delays in `berth.ha.after` that are not plain seconds, which older replicas and nodes cannot read.

use crate::fleet::Fleet;
use berth_model::availability::HaPolicy;
use berth_model::container::device::DEVICES_LABEL;
use berth_model::volume::KNOWN;
use berth_model::{ContainerSpec, FeatureLevel, Rejection};

impl Fleet {
    /// If the label `berth.ha.after` gives a delay in a unit other than seconds, restricts the
    /// container to hosts whose release can parse such units. An older keeper would ignore all of
    /// the container's `berth.ha` labels.
    pub(in crate::fleet) fn require_delay_unit_support(
        &self,
        spec: &mut ContainerSpec,
    ) -> Result<(), Rejection> {
        if self.feature_level < FeatureLevel::AVAILABILITY
            || !HaPolicy::has_delay_in_other_units(spec)
        {
            return Ok(());
        }
        if self.feature_level < FeatureLevel::HOST_RESTARTS {
            return Err(Rejection::Invalid {
                what: "value of the label berth.ha.after".to_owned(),
                value: spec.labels.get("berth.ha.after").cloned().unwrap_or_default(),
                rule:
                    "delays must be in seconds, such as db:90s, until all schedulers are upgraded"
                        .to_owned(),
            });
        }
        spec.demand.host_labels.insert(DEVICES_LABEL.to_owned(), KNOWN.to_owned());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::testing::*;

    #[test]
    fn delay_in_minutes_needs_upgraded_schedulers_and_hosts() {
        let mut cell = Cell::guarded(1);
        cell.run(1, 1);
        let check = |cell: &Cell, after: &str| {
            let mut spec = ContainerSpec::clone(&cell.fleet.container(vm_id(1)).unwrap().spec);
            spec.labels.insert("berth.ha.after".to_owned(), after.to_owned());
            cell.fleet.require_delay_unit_support(&mut spec).ok()?;
            Some(spec.demand.host_labels.contains_key(DEVICES_LABEL))
        };
        assert_eq!([check(&cell, "a,b:healthy,c:60s"), check(&cell, "c:1m")], [Some(false), None]);
        cell.raise_level(FeatureLevel::HOST_RESTARTS);
        assert_eq!([check(&cell, "c:60s"), check(&cell, "c:1m")], [Some(false), Some(true)]);
    }
}
