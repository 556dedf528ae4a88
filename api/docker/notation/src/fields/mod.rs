//! The policy for every field and parameter of the Docker API document. Each is honoured, ignored
//! as Docker Engine ignores it, or refused by name when it is set to a non-default value.
//!
//! Guarantees: no field that Docker Engine acts on is silently ignored. A test walks the request
//! types of bollard-stubs, and fails on a field without a row or a row without a field. The example
//! `check_api_document` does the same with the document, including query parameters. As in Docker
//! Engine, unknown fields are dropped and names are case-insensitive.
//!
//! Does not: validate the values of honoured fields; `translate` does.

mod commit;
mod container_create;
mod exec;
#[cfg(test)]
mod field_paths;
mod network_connect;
mod network_create;
mod queries;
mod secret_spec;
mod service_spec;
mod swarm_init;
#[cfg(test)]
mod tests;
mod volume_create;

pub use commit::COMMIT;
pub use container_create::CONTAINER_CREATE;
pub use exec::{EXEC_CREATE, EXEC_START};
pub use network_connect::{NETWORK_CONNECT, NETWORK_DISCONNECT};
pub use network_create::NETWORK_CREATE;
pub use queries::QUERIES;
pub use secret_spec::{CONFIG_SPEC, SECRET_SPEC};
pub use service_spec::SERVICE_SPEC;
pub(super) use swarm_init::AUTOLOCK;
pub use swarm_init::SWARM_INIT;
pub use volume_create::VOLUME_CREATE;

use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// The field table for each request body, keyed by route path.
pub const BODIES: &[(&str, &[Field])] = &[
    ("/containers/create", CONTAINER_CREATE),
    ("/commit", COMMIT),
    ("/containers/{id}/exec", EXEC_CREATE),
    ("/exec/{id}/start", EXEC_START),
    ("/volumes/create", VOLUME_CREATE),
    ("/networks/create", NETWORK_CREATE),
    ("/networks/{id}/connect", NETWORK_CONNECT),
    ("/networks/{id}/disconnect", NETWORK_DISCONNECT),
    ("/swarm/init", SWARM_INIT),
    ("/services/create", SERVICE_SPEC),
    ("/services/{id}/update", SERVICE_SPEC),
    ("/secrets/create", SECRET_SPEC),
    ("/secrets/{id}/update", SECRET_SPEC),
    ("/configs/create", CONFIG_SPEC),
    ("/configs/{id}/update", CONFIG_SPEC),
];

/// How berth treats a request field.
#[derive(Clone, Copy, Debug)]
pub enum Rule {
    Honoured,
    /// The request field is accepted but has no effect, because Docker Engine on Linux with the
    /// classic image store also ignores it. `docker inspect` may still show the value.
    Ignored,
    /// The request field will never be supported, and is refused unless it is unset or has one of
    /// the listed defaults. The text explains the limitation and the alternative.
    Never(&'static str, &'static [Default]),
    /// The request field is not implemented yet, and is refused unless it is unset or has one of
    /// the listed defaults.
    NotYet(&'static str, &'static [Default]),
    /// The request field is accepted or refused depending on its value, as decided by this
    /// function.
    Weighed(fn(&Value) -> Result<(), FieldRefusal>),
    /// The request field is nested in a parent field that is refused as a whole, so it needs no
    /// rule of its own.
    Within,
}

/// A value for which a request field counts as unset, in addition to null, "", 0, false, [] and {}.
#[derive(Clone, Copy, Debug)]
pub enum Default {
    /// A string that counts as unset. Compared case-insensitively, because docker-py sends `False`
    /// for `false`.
    Text(&'static str),
    Number(i64),
}

/// The reason that the check function of a [`Rule::Weighed`] refuses a field's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldRefusal {
    Never(&'static str),
    NotYet(&'static str),
}

/// One table row: a field path and its rule. In the path, `.` selects an object member, `[]` the
/// items of a list, and `{}` the values of a map.
#[derive(Clone, Copy, Debug)]
pub struct Field(pub &'static str, pub Rule);

/// A field was set to an unsupported value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    #[error("{field} is refused: {reason}")]
    Never { field: String, reason: &'static str },
    #[error("{field} is not supported yet: {reason}")]
    NotYet { field: String, reason: &'static str },
}

impl Refused {
    fn never(field: &str, reason: &'static str) -> Self {
        Refused::Never { field: field.to_owned(), reason }
    }

    fn not_yet(field: &str, reason: &'static str) -> Self {
        Refused::NotYet { field: field.to_owned(), reason }
    }
}

/// Field rules, indexed by case-insensitive path.
pub struct Table {
    rows: BTreeMap<String, Field>,
    /// Whether the rules also apply to the items of lists. Otherwise a list passes unchanged.
    checks_items: bool,
}

static CREATE_TABLE: LazyLock<Table> = LazyLock::new(|| Table::new(CONTAINER_CREATE));
static COMMIT_TABLE: LazyLock<Table> = LazyLock::new(|| Table::new(COMMIT));
static EXEC_CREATE_TABLE: LazyLock<Table> = LazyLock::new(|| Table::new(EXEC_CREATE));
static EXEC_START_TABLE: LazyLock<Table> = LazyLock::new(|| Table::new(EXEC_START));
static NETWORK_CREATE_TABLE: LazyLock<Table> = LazyLock::new(|| Table::new(NETWORK_CREATE));
static NETWORK_CONNECT_TABLE: LazyLock<Table> = LazyLock::new(|| Table::new(NETWORK_CONNECT));
static NETWORK_DISCONNECT_TABLE: LazyLock<Table> = LazyLock::new(|| Table::new(NETWORK_DISCONNECT));
static VOLUME_CREATE_TABLE: LazyLock<Table> = LazyLock::new(|| Table::new(VOLUME_CREATE));
static SECRET_SPEC_TABLE: LazyLock<Table> = LazyLock::new(|| Table::new(SECRET_SPEC));
static CONFIG_SPEC_TABLE: LazyLock<Table> = LazyLock::new(|| Table::new(CONFIG_SPEC));
static SWARM_INIT_TABLE: LazyLock<Table> = LazyLock::new(|| Table::new(SWARM_INIT));
static SERVICE_SPEC_TABLE: LazyLock<Table> =
    LazyLock::new(|| Table { checks_items: true, ..Table::new(SERVICE_SPEC) });

/// Checks the body of `POST /containers/create`. Returns the accepted fields, with names spelled as
/// in the API document.
pub fn check_container_create(mut body: Value) -> Result<Value, Refused> {
    copy_runtime_to_host_config(&mut body);
    CREATE_TABLE.check("", body)
}

/// Copies a top-level `Runtime` into `HostConfig`. docker-py sends it at the top level, which older
/// Docker Engines also accepted.
fn copy_runtime_to_host_config(body: &mut Value) {
    let requested = body.get("Runtime").filter(|runtime| !runtime.is_null());
    let Some(runtime) = requested.cloned() else { return };
    let host = &mut body["HostConfig"];
    if host.is_null() {
        *host = Value::Object(serde_json::Map::new());
    }
    if let Value::Object(members) = host {
        members.entry("Runtime").or_insert(runtime);
    }
}

/// Like [`check_container_create`], for `POST /commit`.
pub fn check_commit(body: Value) -> Result<Value, Refused> {
    COMMIT_TABLE.check("", body)
}

/// `HostConfig` fields that `docker update` can change. The other fields of an update's body can be
/// set only when the container is created.
const UPDATED: [&str; 11] = [
    "CpuShares",
    "Memory",
    "CpuPeriod",
    "CpuQuota",
    "NanoCpus",
    "CpusetCpus",
    "CpusetMems",
    "MemoryReservation",
    "MemorySwap",
    "PidsLimit",
    "RestartPolicy",
];

/// `HostConfig` fields that are supported when a container is created but that `docker update`
/// cannot change. Any other field of an update's body that is not in [`UPDATED`] is unsupported
/// even at creation.
const FIXED: [&str; 7] = [
    "BlkioDeviceReadBps",
    "BlkioDeviceReadIOps",
    "BlkioDeviceWriteBps",
    "BlkioDeviceWriteIOps",
    "Init",
    "MemorySwappiness",
    "Ulimits",
];

/// Like [`check_container_create`], for `POST /containers/{id}/update`, whose body is a subset of
/// `HostConfig`.
pub fn check_container_update(body: Value) -> Result<Value, Refused> {
    let Value::Object(members) = CREATE_TABLE.check("HostConfig", body)? else {
        return Ok(Value::Null);
    };
    let mut accepted = serde_json::Map::new();
    for (name, value) in members {
        if UPDATED.contains(&name.as_str()) {
            accepted.insert(name, value);
        } else if FIXED.contains(&name.as_str()) && !is_default(&value, &[Default::Number(-1)]) {
            let reason = "it cannot be changed after the container is created; create a new \
                 container";
            return Err(Refused::never(&name, reason));
        }
    }
    Ok(Value::Object(accepted))
}

/// Like [`check_container_create`], for `POST /containers/{id}/exec`.
pub fn check_exec_create(body: Value) -> Result<Value, Refused> {
    EXEC_CREATE_TABLE.check("", body)
}

/// Like [`check_container_create`], for `POST /exec/{id}/start`.
pub fn check_exec_start(body: Value) -> Result<Value, Refused> {
    EXEC_START_TABLE.check("", body)
}

/// Like [`check_container_create`], for `POST /volumes/create`.
pub fn check_volume_create(body: Value) -> Result<Value, Refused> {
    VOLUME_CREATE_TABLE.check("", body)
}

/// Like [`check_container_create`], for `POST /networks/create`.
pub fn check_network_create(body: Value) -> Result<Value, Refused> {
    NETWORK_CREATE_TABLE.check("", body)
}

/// Like [`check_container_create`], for `POST /networks/{id}/connect`.
pub fn check_network_connect(body: Value) -> Result<Value, Refused> {
    NETWORK_CONNECT_TABLE.check("", body)
}

/// Like [`check_container_create`], for `POST /networks/{id}/disconnect`.
pub fn check_network_disconnect(body: Value) -> Result<Value, Refused> {
    NETWORK_DISCONNECT_TABLE.check("", body)
}

/// Like [`check_container_create`], for `POST /swarm/init`.
pub fn check_swarm_init(body: Value) -> Result<Value, Refused> {
    SWARM_INIT_TABLE.check("", body)
}

/// Like [`check_container_create`], for the creation and the update of a service.
pub fn check_service_spec(body: Value) -> Result<Value, Refused> {
    SERVICE_SPEC_TABLE.check("", body)
}

/// Like [`check_container_create`], for the creation and the update of a secret.
pub fn check_secret_spec(body: Value) -> Result<Value, Refused> {
    SECRET_SPEC_TABLE.check("", body)
}

/// Like [`check_container_create`], for the creation and the update of a config.
pub fn check_config_spec(body: Value) -> Result<Value, Refused> {
    CONFIG_SPEC_TABLE.check("", body)
}

/// Checks the query of a request to the route `endpoint`, such as `GET /containers/json`. Returns
/// the accepted parameters.
pub fn check_query(
    endpoint: &str,
    query: Vec<(String, String)>,
) -> Result<BTreeMap<String, Vec<String>>, Refused> {
    let mut accepted: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let rows =
        QUERIES.iter().find(|(name, _)| *name == endpoint).map_or(&[][..], |(_, rows)| *rows);
    for (name, text) in query {
        let Some(Field(path, rule)) = rows.iter().find(|row| row.0 == name) else { continue };
        let value = Value::String(text.clone());
        if keep(path, *rule, &value, |defaults| is_default(&value, defaults))? {
            accepted.entry(name).or_default().push(text);
        }
    }
    Ok(accepted)
}

impl Table {
    fn new(rows: &[Field]) -> Self {
        let rows = rows.iter().map(|row| (row.0.to_ascii_lowercase(), *row)).collect();
        Self { rows, checks_items: false }
    }

    fn row(&self, path: &str) -> Option<Field> {
        self.rows.get(&path.to_ascii_lowercase()).copied()
    }

    fn has_under(&self, path: &str, separator: &str) -> bool {
        let start = format!("{path}{separator}").to_ascii_lowercase();
        self.rows.range(start.clone()..).next().is_some_and(|(found, _)| found.starts_with(&start))
    }

    fn check(&self, path: &str, value: Value) -> Result<Value, Refused> {
        match value {
            Value::Object(members) if path.is_empty() || self.has_under(path, ".") => {
                let mut accepted = serde_json::Map::new();
                for (name, member) in members {
                    let child_path =
                        if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
                    let Some(Field(path, rule)) = self.row(&child_path) else { continue };
                    if keep(path, rule, &member, |defaults| self.is_unset(path, &member, defaults))?
                    {
                        let name = path.rsplit('.').next().unwrap_or(path).to_owned();
                        accepted.insert(name, self.check(path, member)?);
                    }
                }
                Ok(Value::Object(accepted))
            }
            Value::Object(members) if self.has_under(path, "{}.") => {
                let child_path = format!("{path}{{}}");
                let checked = members
                    .into_iter()
                    .map(|(name, member)| Ok((name, self.check(&child_path, member)?)))
                    .collect::<Result<_, Refused>>()?;
                Ok(Value::Object(checked))
            }
            Value::Array(items) if self.checks_items && self.has_under(path, "[].") => {
                let item_path = format!("{path}[]");
                items.into_iter().map(|item| self.check(&item_path, item)).collect()
            }
            leaf @ (Value::Null
            | Value::Bool(_)
            | Value::Number(_)
            | Value::String(_)
            | Value::Array(_)
            | Value::Object(_)) => Ok(leaf),
        }
    }
}

impl Table {
    /// Whether the request field at `path` counts as unset: [`is_default`] holds, or the field is a
    /// struct whose members are all unset. A map with empty values is not unset, because a key
    /// alone requests something (`--tmpfs /x` is `{"/x": ""}`).
    fn is_unset(&self, path: &str, value: &Value, defaults: &[Default]) -> bool {
        is_default(value, defaults)
            || self.has_under(path, ".")
                && value.as_object().is_some_and(|members| {
                    members.iter().all(|(name, member)| {
                        self.is_unset(&format!("{path}.{name}"), member, defaults)
                    })
                })
    }
}

/// Applies `rule` to a request field, and returns whether the field stays in the checked request.
/// An unsupported field is dropped if it is unset, and is an error otherwise.
fn keep(
    path: &str,
    rule: Rule,
    value: &Value,
    is_unset: impl Fn(&[Default]) -> bool,
) -> Result<bool, Refused> {
    match rule {
        Rule::Honoured | Rule::Ignored => Ok(true),
        Rule::Weighed(check) => match check(value) {
            Ok(()) => Ok(true),
            Err(FieldRefusal::Never(reason)) => Err(Refused::never(path, reason)),
            Err(FieldRefusal::NotYet(reason)) => Err(Refused::not_yet(path, reason)),
        },
        Rule::Never(_, defaults) | Rule::NotYet(_, defaults) if is_unset(defaults) => Ok(false),
        Rule::Never(reason, _) => Err(Refused::never(path, reason)),
        Rule::NotYet(reason, _) => Err(Refused::not_yet(path, reason)),
        Rule::Within => Ok(false),
    }
}

/// Whether a value counts as unset, as Docker clients send it for options that were not specified.
fn is_default(value: &Value, defaults: &[Default]) -> bool {
    let empty = match value {
        Value::Null | Value::Bool(false) => true,
        Value::Bool(true) => false,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(members) => members.is_empty(),
    };
    empty
        || defaults.iter().any(|default| match default {
            Default::Text(text) => {
                value.as_str().is_some_and(|actual| actual.eq_ignore_ascii_case(text))
            }
            Default::Number(number) => value.as_i64() == Some(*number),
        })
}
