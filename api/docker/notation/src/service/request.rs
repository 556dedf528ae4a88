//! Docker's `ServiceSpec`, as clients send it and as a service stores it for inspect.
//!
//! Guarantees: a stored document reads back as the request from which it was made.

use crate::Invalid;
use crate::container::health::HealthcheckRequest;
use crate::fields;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

const SECOND_NS: i64 = 1_000_000_000;

/// The fields whose keys the client chooses. An entry counts even if its value is empty.
const MAPS: [&str; 5] = ["Config", "DriverOpts", "Labels", "Options", "Sysctls"];

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceRequest {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub task_template: TaskTemplate,
    pub mode: Mode,
    pub update_config: Option<UpdateConfig>,
    pub rollback_config: Option<UpdateConfig>,
    /// The older place of [`TaskTemplate::networks`], which takes precedence.
    pub networks: Vec<NetworkAttachment>,
    pub endpoint_spec: Option<EndpointSpec>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskTemplate {
    pub container_spec: ContainerSpec,
    pub resources: Option<Resources>,
    pub restart_policy: Option<RestartPolicy>,
    pub placement: Option<Placement>,
    pub networks: Vec<NetworkAttachment>,
    pub log_driver: Option<LogDriver>,
    pub force_update: u64,
    pub runtime: String,
}

/// The untyped fields have the form of a container's settings, and are checked as such.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerSpec {
    pub image: String,
    pub labels: BTreeMap<String, String>,
    /// Replaces the image's entrypoint.
    pub command: Vec<String>,
    pub args: Vec<String>,
    pub hostname: String,
    pub env: Vec<String>,
    pub dir: String,
    pub user: String,
    pub groups: Vec<String>,
    pub privileges: Option<Map<String, Value>>,
    #[serde(rename = "TTY")]
    pub tty: Option<bool>,
    pub open_stdin: Option<bool>,
    pub read_only: Option<bool>,
    pub mounts: Vec<Map<String, Value>>,
    pub stop_signal: String,
    pub stop_grace_period: Option<i64>,
    /// The API document spells this field `HealthCheck`, but Docker Engine does not.
    #[serde(alias = "HealthCheck")]
    pub healthcheck: Option<HealthcheckRequest>,
    /// Lines of `/etc/hosts`: an address, and then its names.
    pub hosts: Vec<String>,
    #[serde(rename = "DNSConfig")]
    pub dns_config: Option<DnsConfig>,
    pub secrets: Vec<SecretReference>,
    pub configs: Vec<ConfigReference>,
    pub oom_score_adj: Option<i64>,
    pub isolation: String,
    pub init: Option<bool>,
    pub sysctls: BTreeMap<String, String>,
    pub capability_add: Vec<String>,
    pub capability_drop: Vec<String>,
    pub ulimits: Vec<Map<String, Value>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DnsConfig {
    pub nameservers: Vec<String>,
    pub search: Vec<String>,
    pub options: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SecretReference {
    pub file: Option<FileTarget>,
    #[serde(rename = "SecretID")]
    pub secret_id: String,
    pub secret_name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ConfigReference {
    pub file: Option<FileTarget>,
    #[serde(rename = "ConfigID")]
    pub config_id: String,
    pub config_name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FileTarget {
    pub name: String,
    #[serde(rename = "UID")]
    pub uid: String,
    #[serde(rename = "GID")]
    pub gid: String,
    pub mode: Option<u32>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Resources {
    pub limits: Option<Amounts>,
    pub reservations: Option<Amounts>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Amounts {
    #[serde(rename = "NanoCPUs")]
    pub nano_cpus: Option<i64>,
    pub memory_bytes: Option<i64>,
    pub pids: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestartPolicy {
    pub condition: String,
    pub delay: Option<i64>,
    pub max_attempts: Option<u64>,
    pub window: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Placement {
    pub constraints: Vec<String>,
    pub preferences: Vec<Preference>,
    pub max_replicas: Option<u64>,
    pub platforms: Vec<Platform>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Preference {
    pub spread: Spread,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Spread {
    pub spread_descriptor: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Platform {
    pub architecture: String,
    #[serde(rename = "OS")]
    pub os: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkAttachment {
    pub target: String,
    pub aliases: Vec<String>,
    pub driver_opts: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LogDriver {
    pub name: String,
    pub options: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Mode {
    pub replicated: Replicated,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Replicated {
    pub replicas: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateConfig {
    pub parallelism: u64,
    pub delay: Option<i64>,
    pub failure_action: String,
    pub monitor: Option<i64>,
    pub max_failure_ratio: f64,
    pub order: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EndpointSpec {
    pub mode: String,
    pub ports: Vec<Port>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Port {
    pub name: String,
    pub protocol: String,
    pub target_port: u32,
    pub published_port: Option<u32>,
    pub publish_mode: String,
}

impl Default for Replicated {
    fn default() -> Self {
        Replicated { replicas: 1 }
    }
}

impl Default for UpdateConfig {
    fn default() -> Self {
        UpdateConfig {
            parallelism: 1,
            delay: None,
            failure_action: "pause".to_owned(),
            monitor: None,
            max_failure_ratio: 0.0,
            order: "stop-first".to_owned(),
        }
    }
}

impl Default for EndpointSpec {
    fn default() -> Self {
        EndpointSpec { mode: "vip".to_owned(), ports: Vec::new() }
    }
}

impl Default for Port {
    fn default() -> Self {
        Port {
            name: String::new(),
            protocol: "tcp".to_owned(),
            target_port: 0,
            published_port: None,
            publish_mode: "ingress".to_owned(),
        }
    }
}

impl RestartPolicy {
    /// Fills in the values that Docker Engine shows for every policy.
    pub(super) fn complete(&mut self) {
        if self.condition.is_empty() {
            self.condition = "any".to_owned();
        }
        self.max_attempts.get_or_insert(0);
    }
}

impl ServiceRequest {
    /// Checks the fields of a client's spec, and [completes](Self::completed) it.
    pub fn read(spec: Value) -> Result<ServiceRequest, Invalid> {
        if !spec.is_object() {
            return Err(Invalid::bad("a service's spec must be a JSON object"));
        }
        let mut checked = fields::check_service_spec(spec)?;
        prune(&mut checked, is_absent);
        let request: ServiceRequest = serde_json::from_value(checked)
            .map_err(|error| Invalid::bad(format!("invalid service spec: {error}")))?;
        Ok(request.completed())
    }

    /// Fills in the values that Docker Engine always shows.
    pub fn completed(mut self) -> ServiceRequest {
        let task = &mut self.task_template;
        task.restart_policy.iter_mut().for_each(RestartPolicy::complete);
        task.runtime = "container".to_owned();
        task.container_spec.isolation = "default".to_owned();
        if task.networks.is_empty() {
            task.networks.clone_from(&self.networks);
        }
        self
    }

    /// Reads the [document](Self::document) of a stored spec, in order to change it.
    pub fn decode(document: &str) -> Result<ServiceRequest, Invalid> {
        serde_json::from_str(document).map_err(|error| {
            Invalid::Conflict(format!(
                "the service's stored spec cannot be read: {error}; replace it with `docker stack \
                 deploy`, or remove the service"
            ))
        })
    }

    /// Reads a stored spec for a list, in which an unreadable spec is empty.
    pub fn stored(document: &str) -> ServiceRequest {
        Self::decode(document).unwrap_or_default()
    }

    /// Returns the spec as inspect shows it.
    pub fn document(&self) -> Value {
        let mut document = serde_json::json!(self);
        prune(&mut document, is_absent);
        document["Labels"] = serde_json::json!(self.labels);
        document
    }

    /// Spells out the defaults, for `insertDefaults`.
    pub fn insert_defaults(&mut self) {
        let task = &mut self.task_template;
        task.container_spec.stop_grace_period.get_or_insert(10 * SECOND_NS);
        task.container_spec.dns_config.get_or_insert_default();
        task.resources.get_or_insert_default();
        task.placement.get_or_insert_default();
        let restart = task.restart_policy.get_or_insert_default();
        restart.delay.get_or_insert(5 * SECOND_NS);
        restart.complete();
        for config in [&mut self.update_config, &mut self.rollback_config] {
            let config = config.get_or_insert_default();
            config.monitor = config.monitor.filter(|ns| *ns > 0).or(Some(5 * SECOND_NS));
        }
    }
}

/// Whether Docker Engine treats a field with this value like a missing field.
fn is_absent(value: &Value) -> bool {
    value.is_null() || value.as_str() == Some("") || value.as_array().is_some_and(Vec::is_empty)
}

/// Removes empty maps and the fields for which `is_unset` holds, innermost first.
pub(super) fn prune(value: &mut Value, is_unset: fn(&Value) -> bool) {
    if let Value::Array(items) = value {
        items.retain(|item| !item.is_null());
        items.iter_mut().for_each(|item| prune(item, is_unset));
    } else if let Value::Object(members) = value {
        members.retain(|name, member| {
            if let Value::Object(map) = member
                && MAPS.contains(&name.as_str())
            {
                map.values_mut().filter(|it| it.is_null()).for_each(|it| *it = Value::from(""));
                return !map.is_empty();
            }
            prune(member, is_unset);
            !is_unset(member)
        });
    }
}
