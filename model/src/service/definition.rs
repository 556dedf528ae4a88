//! A service as its client defines it. The service operations resolve it to a [`super::ServiceSpec`].

use super::{TaskRestart, UpdatePolicy};
use crate::container::definition::ContainerDefinition;
use crate::secret::SecretMount;
use crate::{Bytes, PublishedPort};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceDefinition {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub replicas: u32,
    /// The container of each task, without its networks. Its texts may contain placeholders.
    pub container: ContainerDefinition,
    /// The options of each tmpfs as they were written, by path. The template's ID depends on them.
    pub tmpfs_options: BTreeMap<String, WrittenTmpfs>,
    /// The name or ID of each network, with the service's aliases on it.
    pub networks: Vec<(String, Vec<String>)>,
    /// A relative path is below /run/secrets.
    pub secrets: Vec<SecretMount>,
    pub configs: Vec<SecretMount>,
    /// Expressions such as `node.labels.tier==gold`.
    pub constraints: Vec<String>,
    /// Attributes such as `node.labels.rack`.
    pub spread: Vec<String>,
    pub max_per_host: Option<u32>,
    pub restart: TaskRestart,
    pub update: UpdatePolicy,
    pub rollback: UpdatePolicy,
    pub ports: Vec<PublishedPort>,
    pub dns_round_robin: bool,
    /// A change of this number replaces the tasks.
    pub forced_updates: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WrittenTmpfs {
    pub read_only: bool,
    pub size: Option<Bytes>,
    /// Such as `exec` and `mode=700`. They may repeat the other fields.
    pub options: Vec<String>,
}
