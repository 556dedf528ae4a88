//! A list of commands that is checked on a copy of the fleet before any command is submitted.

use crate::api::{Api, newest};
use crate::call::Call;
use crate::errors::{Problem, ProblemKind};
use crate::request::WriteRequest;
use berth_api_operations::outcome::rejection_message;
use berth_model::command::{Command, CommandBody, Condition, Principal};
use berth_model::{Change, EndpointId, Rejection};
use berth_scheduler::Fleet;

/// The step under which the idempotency key records that a plan's first command was applied.
const FIRST_STEP: &str = "replace settings";

/// The request field for each subject of [`Rejection::Invalid`], by the start of the subject.
const FIELDS: &[(&str, &str)] = &[
    ("address range", "range"),
    ("backup store", "store"),
    ("cpu model", "cpu_model"),
    ("default cluster", "default_cluster"),
    ("failover host", "admission.hosts"),
    ("gateway", "gateway"),
    ("port range", "port_ranges"),
    ("registry", "registries"),
    ("schedule name", "name"),
    ("subnet", "subnet"),
    ("volume store label", "name"),
    ("volume store quota", "quota_bytes"),
    ("unheard time", "unheard_seconds"),
];

pub struct Plan {
    /// The fleet after the planned commands.
    pub fleet: Fleet,
    pub write: WriteRequest,
    /// The object that the next commands change, for error messages.
    pub object: String,
    steps: Vec<Step>,
}

struct Step {
    object: String,
    owner: EndpointId,
    body: CommandBody,
}

impl Plan {
    pub fn new(fleet: &Fleet, write: &WriteRequest, object: String) -> Plan {
        Plan { fleet: fleet.clone(), write: write.clone(), object, steps: Vec::new() }
    }

    /// Adds a command of the cell, unless it changes nothing.
    pub fn push(&mut self, body: CommandBody) -> Result<(), Problem> {
        self.push_as(EndpointId::SYSTEM, body)
    }

    /// Adds a command of the endpoint `owner`, unless it changes nothing.
    pub fn push_as(&mut self, owner: EndpointId, body: CommandBody) -> Result<(), Problem> {
        let command = Command::new(Principal::Local, owner, self.write.request_id, body.clone());
        let (index, time) = (self.fleet.index() + 1, self.fleet.time());
        let answer = self.fleet.apply(index, time, command);
        let change = answer.map_err(|rejection| Problem {
            detail: rejection_message(&self.fleet, &rejection),
            at: field(&rejection),
            ..Problem::from(rejection)
        })?;
        if change != Change::Nothing {
            self.steps.push(Step { object: self.object.clone(), owner, body });
        }
        Ok(())
    }

    /// Submits the commands in order. `condition` guards the first command, and comes with the
    /// index at which its subject was last modified.
    ///
    /// Only the first command has the idempotency key, because a retry plans only the commands that
    /// remain.
    pub async fn submit(
        self,
        api: &Api,
        condition: Option<(Condition, u64)>,
    ) -> Result<(), Problem> {
        let is_retry = self.write.has_done(&newest(api), FIRST_STEP);
        let condition = condition.filter(|_| !is_retry);
        if let Some((_, modified)) = condition.filter(|(it, modified)| it.modified != *modified) {
            return Err(Rejection::ConditionFailed { modified }.into());
        }
        let mut condition = condition.map(|(condition, _)| condition);
        let (unkeyed, count) = (self.write.clone().without_key(), self.steps.len());
        for (done, Step { object, owner, body }) in self.steps.into_iter().enumerate() {
            let write = if done == 0 && !is_retry { &self.write } else { &unkeyed };
            let result = write.submit_if(api, owner, FIRST_STEP, condition.take(), body).await;
            if let Err(problem) = result {
                if done == 0 {
                    return Err(problem);
                }
                let detail = format!(
                    "{object}: {problem}; {done} of {count} commands were applied before this \
                     one, and a repeated request applies the rest"
                );
                return Err(Problem { detail, ..problem });
            }
        }
        Ok(())
    }
}

fn field(rejection: &Rejection) -> Option<String> {
    if let Rejection::Invalid { what, .. } = rejection {
        let found = FIELDS.iter().find(|(subject, _)| what.starts_with(subject));
        return found.map(|(_, field)| (*field).to_owned());
    }
    matches!(rejection, Rejection::SubnetTaken { .. }).then(|| "subnet".to_owned())
}

/// Finds an endpoint by name. Ids are not accepted, so that each object has one key.
pub fn owner(fleet: &Fleet, name: &str) -> Result<EndpointId, Problem> {
    match fleet.endpoint_named(name) {
        Some(endpoint) if endpoint.deleting => {
            let detail = format!("endpoint {name} is being deleted; finish the deletion first");
            Err(Problem::new(ProblemKind::Conflict, detail))
        }
        Some(endpoint) => Ok(endpoint.id),
        None => {
            let detail = format!("no endpoint `{name}`; check the name, or add it to the input");
            Err(Problem::not_found(detail).at("endpoint"))
        }
    }
}

/// Locates a problem inside the member `path` of a request body.
pub fn within(path: &str, problem: Problem) -> Problem {
    let inner = problem.at.as_deref();
    let at = inner.map_or_else(|| path.to_owned(), |inner| format!("{path}.{inner}"));
    let reason = inner.and_then(|inner| problem.detail.strip_prefix(inner)?.strip_prefix(": "));
    let detail = format!("{at}: {}", reason.unwrap_or(&problem.detail));
    Problem { detail, at: Some(at), ..problem }
}

/// Refuses a conditional `PUT` of a missing object, because no ETag can match.
pub fn check_unconditional(call: &Call) -> Result<(), Problem> {
    if call.text("If-Match").is_none() {
        return Ok(());
    }
    let detail = "If-Match: the object does not exist; omit the header to create it";
    Err(Problem::new(ProblemKind::ConditionFailed, detail))
}
