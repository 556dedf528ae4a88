//! The placement rules of a service. They are stored like a client's rules, so the planner, the mover
//! and explanations need no special case, but only their service can change them.

use crate::fleet::{ApplyContext, Fleet};
use berth_model::command::NewRule;
use berth_model::placement::rule::Term;
use berth_model::service::{Constraint, SERVICE_ID_LABEL, Service, TEMPLATE_LABEL};
use berth_model::{Rejection, RuleId, RuleKind, RuleSpec, Scope, Selector, ServiceId, Strength};

/// The weight of spreading over hosts. Each preference outweighs the next by this factor.
const WEIGHT: u16 = 4;
const WEIGHT_MAX: u16 = 1000;

fn rule_id(service: ServiceId, position: u8) -> RuleId {
    let mut bytes: [u8; 16] = std::array::from_fn(|at| service.as_bytes()[at]);
    bytes[15] = position;
    RuleId::from_bytes(bytes)
}

impl Fleet {
    /// Returns the service from which the rule was derived.
    pub fn service_of_rule(&self, id: RuleId) -> Option<&Service> {
        let label = self.rule(id)?.meta.labels.get(SERVICE_ID_LABEL)?;
        let service = self.service(label.parse().ok()?)?;
        (id == rule_id(service.id, id.as_bytes()[15])).then_some(service)
    }

    /// Rejects a client's change of a rule that belongs to a service.
    pub(in crate::fleet) fn check_own_rule(
        &self,
        at: ApplyContext,
        id: RuleId,
    ) -> Result<(), Rejection> {
        match self.service_of_rule(id).filter(|service| at.may_touch(service.meta.endpoint)) {
            None => Ok(()),
            Some(service) => Err(Rejection::ServiceConflict(format!(
                "the rule belongs to service {}; change the placement of that service instead",
                service.name()
            ))),
        }
    }

    pub(super) fn set_service_rules(
        &mut self,
        at: ApplyContext,
        service: &Service,
    ) -> Result<(), Rejection> {
        let at = ApplyContext { endpoint: service.meta.endpoint, ..at };
        let mut position = 0;
        for spec in self.rules_for(service) {
            let id = rule_id(service.id, position);
            position += 1;
            if self.service_of_rule(id).is_some_and(|owner| owner.id == service.id) {
                self.replace_rule(at, id, spec)?;
            } else {
                let name = format!("service.{}.{position}", service.name());
                let labels = [(SERVICE_ID_LABEL.to_owned(), service.id.to_string())].into();
                self.create_rule(at, NewRule { id, name, spec, labels })?;
            }
        }
        self.remove_service_rules(at, service.id, position);
        Ok(())
    }

    /// Removes the service's rules from the position `first` on.
    pub(super) fn remove_service_rules(&mut self, at: ApplyContext, service: ServiceId, first: u8) {
        for position in first..u8::MAX {
            if self.remove_rule(at, rule_id(service, position)).is_err() {
                break;
            }
        }
    }

    fn rules_for(&self, service: &Service) -> Vec<RuleSpec> {
        let placement = &service.spec.template.placement;
        let term = Term::In(SERVICE_ID_LABEL.to_owned(), [service.id.to_string()].into());
        let selector = Selector { terms: vec![term] };
        let required = |kind| RuleSpec {
            selector: selector.clone(),
            each: None,
            strength: Strength::Required,
            kind,
        };
        // The tasks of each template spread on their own. Otherwise the old tasks would push the new
        // ones together during a start-first update.
        let spread = |scope, weight| RuleSpec {
            selector: selector.clone(),
            each: Some(TEMPLATE_LABEL.to_owned()),
            strength: Strength::Preferred { weight },
            kind: RuleKind::Spread { scope, max_skew: 1 },
        };
        let mut weight = WEIGHT;
        let mut rules = vec![spread(Scope::Host, weight)];
        // The delta disk is placed first. Without shared storage, it determines the host.
        if self.datastores().len() > 1 && self.datastores().all(|store| store.hosts.len() <= 1) {
            rules.push(spread(Scope::Datastore, weight));
        }
        for scope in placement.spread.iter().rev().filter(|scope| **scope != Scope::Host) {
            weight = weight.saturating_mul(WEIGHT).min(WEIGHT_MAX);
            rules.push(spread(scope.clone(), weight));
        }
        let constrain = |constraint: &Constraint, template: Option<Term>| {
            let kind = RuleKind::Hosts { within: constraint.hosts.clone(), not: constraint.not };
            let mut rule = required(kind);
            rule.selector.terms.extend(template);
            rule
        };
        // The previous template's tasks keep their own constraints. Otherwise the mover would move
        // them before the rollout replaces them, and a bad constraint would block their failover.
        let previous = service.previous.as_ref().map(|spec| &spec.template);
        let previous = previous.filter(|old| {
            old.id != service.spec.template.id && old.placement.constraints != placement.constraints
        });
        let label = || TEMPLATE_LABEL.to_owned();
        for constraint in &placement.constraints {
            let is_not_old = previous.map(|old| Term::NotIn(label(), [old.id.to_string()].into()));
            rules.push(constrain(constraint, is_not_old));
        }
        if let Some(old) = previous {
            let is_old = Term::In(label(), [old.id.to_string()].into());
            let constraints = old.placement.constraints.iter();
            rules.extend(constraints.map(|constraint| constrain(constraint, Some(is_old.clone()))));
        }
        let limit = placement.max_per_host;
        rules.extend(limit.map(|count| required(RuleKind::AtMost { scope: Scope::Host, count })));
        rules
    }
}
