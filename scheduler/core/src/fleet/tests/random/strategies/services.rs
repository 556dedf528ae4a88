//! Proptest strategies for services, secrets and configs. Tasks have the IDs of ordinary container
//! VMs, so that the other commands reach them.

use super::*;
use crate::fleet::Fleet;
use crate::fleet::testing::services as fixtures;
use berth_model::ServiceId;
use berth_model::secret::{Content, SecretCommand, SecretMount};
use berth_model::service::{NewTask, ServiceCommand, ServiceSpec, ServiceStep, Template};

/// Mostly one ID, so that commands find the service. Neither collides with the ID of a rule or VM.
fn service_id() -> impl Strategy<Value = ServiceId> {
    prop_oneof![4 => Just(fixtures::WEB), 1 => Just(ServiceId::from_bytes([201; 32]))]
}

fn any_template() -> impl Strategy<Value = Template> {
    let flag = || prop::bool::weighted(0.2);
    (1..3_u64, flag(), flag(), prop::option::of(0..3_u32)).prop_map(
        |(id, has_network, has_secret, max_per_host)| {
            let mut template = fixtures::template(id, "a=x");
            template.networks.retain(|_| has_network);
            let (secret, path) = (fixtures::secret_id(1), "/a".to_owned());
            let mount = SecretMount { secret, path, uid: 0, gid: 0, mode: 0o444 };
            template.secrets.extend(has_secret.then_some(mount));
            template.placement.max_per_host = max_per_host;
            template
        },
    )
}

fn any_spec() -> impl Strategy<Value = ServiceSpec> {
    let ports = prop::collection::vec(prop_oneof![Just(port(0, 0)), Just(port(80, 81))], 0..3);
    (1..4_u32, any_template(), prop::bool::weighted(0.8), ports).prop_map(
        |(replicas, template, is_web, ports)| {
            let name = if is_web { "web" } else { "api" }.to_owned();
            ServiceSpec { name, ports, ..fixtures::service_spec(replicas, template) }
        },
    )
}

fn any_step() -> impl Strategy<Value = ServiceStep> {
    let task = || vm().prop_map(vm_id);
    prop_oneof![
        6 => (any_template(), task(), 1..4_u32).prop_map(|(template, id, slot)| {
            fixtures::add_tasks(&template, vec![NewTask { id, slot, attempt: 0 }])
        }),
        4 => task().prop_map(ServiceStep::Start),
        1 => task().prop_map(ServiceStep::Stop),
        2 => task().prop_map(ServiceStep::Retire),
        1 => task().prop_map(ServiceStep::Remove),
        3 => prop::sample::select(vec![
            ServiceStep::Fail { slot: 1 },
            ServiceStep::Pause { reason: "a".to_owned() },
            ServiceStep::RollBack { reason: "a".to_owned() },
            ServiceStep::Complete,
            ServiceStep::Report(Some("a".to_owned())),
        ]),
    ]
}

pub fn service_commands() -> impl Strategy<Value = CommandBody> {
    let service = prop_oneof![
        1 => Just(ServiceCommand::EnableSwarm { document: "{}".to_owned() }),
        1 => Just(ServiceCommand::DisableSwarm),
        8 => (service_id(), any_spec()).prop_map(|(id, spec)| ServiceCommand::Create { id, spec }),
        3 => (service_id(), any_spec()).prop_map(|(id, spec)| {
            ServiceCommand::Update { id, version: None, spec }
        }),
        1 => service_id().prop_map(|id| ServiceCommand::RollBack { id, version: None }),
        1 => service_id().prop_map(|id| ServiceCommand::Remove { id }),
        10 => (service_id(), prop::collection::vec(any_step(), 1..5)).prop_map(|(id, steps)| {
            ServiceCommand::Advance { id, version: 0, steps }
        }),
    ];
    let secret = (1..3_u8, 0..5_u8).prop_map(|(n, choice)| {
        let (id, sealed) = (fixtures::secret_id(n), fixtures::sealed(choice));
        let (name, labels) = ("a".to_owned(), BTreeMap::new());
        match choice {
            0 => SecretCommand::Create { id, name, labels, content: Content::Secret(sealed) },
            1 => SecretCommand::Create { id, name, labels, content: Content::Config(vec![n]) },
            2 => SecretCommand::Label { id, version: None, labels },
            3 => SecretCommand::Reseal { id, sealed },
            _ => SecretCommand::Remove { id },
        }
    });
    prop_oneof![
        6 => service.prop_map(fixtures::service_command),
        1 => secret.prop_map(fixtures::secret_command),
    ]
}

/// Gives the steps of a service its current version, which a strategy cannot know.
pub fn with_service_version(fleet: &Fleet, mut command: Command) -> Command {
    if let CommandBody::Service(own) = &mut command.body
        && let ServiceCommand::Advance { id, version, .. } = &mut **own
    {
        *version = fleet.service(*id).map_or(0, |service| service.version());
    }
    command
}
