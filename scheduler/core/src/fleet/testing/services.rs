//! Test helpers for services, secrets and configs.

use super::*;
use berth_model::secret::{Content, Sealed, SecretCommand};
use berth_model::service::{
    NewTask, NewTasks, ServiceCommand, ServiceNetwork, ServiceSpec, ServiceStep, TaskPlacement,
    TaskRestart, Template, UpdatePolicy,
};
use berth_model::{Extension, HealthCheck, SecretId, ServiceId};

pub const WEB: ServiceId = ServiceId::from_bytes([200; 32]);

pub fn secret_id(n: u8) -> SecretId {
    SecretId::from_bytes([n; 32])
}

/// A template on network 1. In place of a request, it has the tasks' labels as `a=x,b=y`.
pub fn template(id: u64, labels: &str) -> Template {
    Template {
        id,
        image: IMAGE,
        image_reference: "busybox:latest".to_owned(),
        request: labels.to_owned(),
        networks: vec![ServiceNetwork { network: network_id(1), aliases: Vec::new() }],
        secrets: Vec::new(),
        placement: TaskPlacement::default(),
        restart: TaskRestart::default(),
    }
}

/// The service `web`, with the default policies.
pub fn service_spec(replicas: u32, template: Template) -> ServiceSpec {
    ServiceSpec {
        name: "web".to_owned(),
        labels: BTreeMap::new(),
        replicas,
        min_ready: None,
        drain_ms: ServiceSpec::DRAIN_MS,
        template: Arc::new(template),
        update: UpdatePolicy::default(),
        rollback: UpdatePolicy::default(),
        ports: Vec::new(),
        has_virtual_ip: true,
        document: String::new(),
    }
}

pub fn service_command(command: ServiceCommand) -> CommandBody {
    CommandBody::Service(Box::new(command))
}

pub fn create_web(spec: ServiceSpec) -> CommandBody {
    service_command(ServiceCommand::Create { id: WEB, spec })
}

pub fn add_tasks(template: &Template, tasks: Vec<NewTask>) -> ServiceStep {
    let (spec, extension) = (task_spec(template), Extension::EMPTY);
    ServiceStep::Add(Box::new(NewTasks { template: template.id, spec, extension, tasks }))
}

/// A task of a [`template`]. It has a health check unless it has the label `unchecked`, and one CPU
/// unless the label `cpus` sets another number.
pub fn task_spec(template: &Template) -> ContainerSpec {
    let nics = template.networks.iter().map(|it| nic(it.network.as_bytes()[0])).collect();
    let labels = labels(&template.request);
    let cpus: u64 = labels.get("cpus").map_or(1, |cpus| cpus.parse().unwrap());
    let demand = Demand { cpu: MilliCpus::whole(cpus), disk: Bytes::gib(1), ..demand() };
    let health = Some(Box::new(HealthCheck {
        command: vec!["true".to_owned()],
        interval_ms: 1000,
        timeout_ms: 1000,
        start_period_ms: 0,
        start_interval_ms: 1000,
        retries: 1,
    }));
    let health = health.filter(|_| !labels.contains_key("unchecked"));
    ContainerSpec { demand, labels, health, ..attached(nics, Vec::new()) }
}

pub fn sealed(key: u8) -> Sealed {
    Sealed { key: [key; 8], nonce: [1; 12], ciphertext: vec![key; 20] }
}

pub fn secret_command(command: SecretCommand) -> CommandBody {
    CommandBody::Secret(Box::new(command))
}

pub fn new_secret(n: u8, name: &str, content: Content) -> CommandBody {
    let (id, name, labels) = (secret_id(n), name.to_owned(), BTreeMap::new());
    secret_command(SecretCommand::Create { id, name, labels, content })
}
