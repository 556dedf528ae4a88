//! Tests of the commands and steps that apply rejects.

use super::*;
use berth_model::command::{NewContainer, RemovedImage};
use berth_model::secret::{Content, SecretMount};
use berth_model::service::{ServiceNetwork, ServiceStep};
use berth_model::{Change, FeatureLevel, ImageId, Record, ServiceId, Setting, SettingKind};

const OTHER: ServiceId = ServiceId::from_bytes([201; 32]);

fn with(change: impl FnOnce(&mut Template)) -> ServiceSpec {
    let mut changed = template(1, "");
    change(&mut changed);
    service_spec(1, changed)
}

/// Applies a command that must be rejected with this text, and must change nothing.
#[track_caller]
fn check(cell: &mut Cell, body: CommandBody, part: &str) {
    let (before, text) = (cell.fleet.clone(), cell.apply(body).unwrap_err().to_string());
    assert!(text.contains(part), "{text}");
    assert!(cell.fleet.services().eq(before.services()) && cell.fleet.rules().eq(before.rules()));
}

#[test]
fn services_and_secrets_need_their_feature_level() {
    let mut cell = Cell::with_networks(1);
    cell.raise_level(FeatureLevel::FILE_DISKS);
    for body in [create_web(web(1)), new_secret(1, "a", Content::Config(Vec::new()))] {
        assert!(matches!(cell.apply(body), Err(Rejection::LevelTooLow { .. })));
    }
    assert_eq!(cell.fleet.snapshot_version(), 8);
}

#[test]
fn invalid_specs_are_rejected() {
    let mut cell = Driver::new(1).cell;
    let missing = ServiceNetwork { network: network_id(9), aliases: Vec::new() };
    let path = "/run/secrets/a".to_owned();
    let mount = SecretMount { secret: secret_id(1), path, uid: 0, gid: 0, mode: 0o444 };
    for (spec, part) in [
        (ServiceSpec { name: "a b".to_owned(), ..web(1) }, "a b"),
        (ServiceSpec { name: "a".repeat(64), ..web(1) }, "length of a service name"),
        (web(ServiceSpec::REPLICAS_MAX + 1), "number of replicas"),
        (ServiceSpec { drain_ms: u64::MAX, ..web(1) }, "drain time"),
        (ServiceSpec { ports: vec![port(0, 0); 257], ..web(1) }, "number of published ports"),
        (ServiceSpec { document: " ".repeat(ServiceSpec::TEXT_MAX + 1), ..web(1) }, "size of"),
        (with(|it| it.image = ImageId::from_bytes([9; 32])), "no such image"),
        (with(|it| it.networks.push(missing)), "not found"),
        (with(|it| it.secrets.push(mount)), "not found"),
        (with(|it| it.placement.max_per_host = Some(0)), "at least 1"),
    ] {
        check(&mut cell, create_web(spec), part);
    }
    assert_eq!(cell.fleet.swarm(ENDPOINT), None);
}

#[test]
fn conflicting_commands_are_rejected() {
    let mut cell = Driver::new(1).deploy(web(0)).cell;
    let renamed = || ServiceSpec { name: "api".to_owned(), ..web(0) };
    let document = " ".repeat(65 << 10);
    for (command, part) in [
        (ServiceCommand::Create { id: OTHER, spec: web(0) }, "name `web` is in use"),
        (ServiceCommand::Create { id: WEB, spec: renamed() }, "service id"),
        (ServiceCommand::Update { id: WEB, version: None, spec: renamed() }, "cannot be renamed"),
        (ServiceCommand::RollBack { id: WEB, version: None }, "does not have a previous spec"),
        (ServiceCommand::Remove { id: OTHER }, "not found"),
        (ServiceCommand::EnableSwarm { document }, "size of a swarm's spec"),
    ] {
        check(&mut cell, service_command(command), part);
    }
}

#[test]
fn commands_for_an_earlier_version_are_rejected() {
    let mut driver = Driver::new(1).deploy(web(0));
    let (id, version) = (WEB, driver.service().version());
    driver.update(web(1));
    let expected = Err(Rejection::ConditionFailed { modified: driver.service().version() });
    for command in [
        ServiceCommand::Update { id, version: Some(version), spec: web(2) },
        ServiceCommand::RollBack { id, version: Some(version) },
        ServiceCommand::Advance { id, version, steps: Vec::new() },
    ] {
        assert_eq!(driver.apply(service_command(command)), expected);
    }
}

#[test]
fn another_endpoint_can_use_neither_the_service_nor_its_network() {
    let mut cell = Driver::new(1).deploy(web(1)).cell;
    let mut apply = |body| cell.apply_command(command(OTHER_ENDPOINT, body));
    for own in [
        ServiceCommand::Update { id: WEB, version: None, spec: web(2) },
        ServiceCommand::RollBack { id: WEB, version: None },
        ServiceCommand::Remove { id: WEB },
        ServiceCommand::Advance { id: WEB, version: 0, steps: Vec::new() },
    ] {
        assert!(matches!(apply(service_command(own)), Err(Rejection::NoSuchService(_))));
    }
    apply(new_image(&[], 100)).unwrap();
    let create = service_command(ServiceCommand::Create { id: OTHER, spec: web(1) });
    assert!(matches!(apply(create), Err(Rejection::NoSuchNetwork(_))));
    apply(service_command(ServiceCommand::DisableSwarm)).unwrap();
    assert_eq!(cell.fleet.ready_replicas(WEB), 1);
}

#[test]
fn stale_steps_are_rejected() {
    let mut driver = Driver::new(2).deploy(web(3));
    let tasks = driver.active();
    driver.cell.create(1, 100, demand());
    let mut add = |id, slot| add_tasks(&template(id, ""), vec![driver.new_task(slot, 0)]);
    let reason = String::new;
    let steps = [
        (add(1, 1), "already filled"),
        (add(1, 4), "no such template or slot"),
        (add(2, 1), "no such template or slot"),
        (ServiceStep::Remove(tasks[0]), "running"),
        (ServiceStep::Retire(vm_id(1)), "no such container"),
        (ServiceStep::Fail { slot: 1 }, "no update or rollback"),
        (ServiceStep::Pause { reason: reason() }, "no update or rollback"),
        (ServiceStep::RollBack { reason: reason() }, "no update is running"),
        (ServiceStep::Complete, "no update or rollback"),
    ];
    for (step, part) in steps {
        let text = driver.advance(WEB, vec![step]).unwrap().to_string();
        assert!(text.contains(part), "{text}");
    }
    let harmless = vec![ServiceStep::Stop(tasks[0]), ServiceStep::Start(tasks[0])];
    assert_eq!(driver.advance(WEB, harmless), None);
    driver.assert_converged();
    let refused = driver.advance(WEB, tasks.into_iter().map(ServiceStep::Retire).collect());
    assert!(refused.unwrap().to_string().contains("no ready replica to spare"));
    assert_eq!(driver.status().ready, 2);
}

#[test]
fn slot_holds_at_most_two_templates() {
    let mut driver = Driver::new(1).deploy(web(1));
    driver.update(start_first(service_spec(1, template(2, "fault=hang"))));
    driver.settle();
    driver.update(start_first(service_spec(1, template(3, ""))));
    let add = add_tasks(&template(3, ""), vec![driver.new_task(1, 0)]);
    assert!(matches!(driver.advance(WEB, vec![add]), Some(Rejection::ServiceConflict(_))));
}

#[test]
fn clients_cannot_change_the_rules_or_task_settings_of_a_service() {
    let mut driver = Driver::new(1).deploy(web(1));
    let task = driver.active()[0];
    let setting = Setting::Task(*driver.vm(task).task().unwrap());
    let own = driver.cell.fleet.rules().next().cloned().unwrap();
    assert_eq!(driver.cell.fleet.service_of_rule(own.id), Some(driver.service()));
    let cell = &mut driver.cell;
    check(cell, CommandBody::RemoveRule { id: own.id }, "belongs to service web");
    let replace = CommandBody::ReplaceRule { id: own.id, spec: own.spec.clone() };
    check(cell, replace, "belongs to service web");
    let (record, remove) = (Record::ContainerVm(task), vec![SettingKind::Task]);
    let change = CommandBody::ChangeSettings { record, set: Default::default(), remove };
    assert!(cell.apply_as_system(change).unwrap_err().to_string().contains("only a service"));
    let new = Box::new(NewContainer {
        id: vm_id(1),
        name: "vm-1".to_owned(),
        spec: spec(demand()),
        labels: labels(""),
        reservation: None,
    });
    let create = CommandBody::CreateExtendedContainer { new, extension: setting.into() };
    check(cell, create, "only a service");
}

#[test]
fn replaced_task_cannot_be_started() {
    let mut driver = Driver::new(1).deploy(web(1));
    let id = driver.active()[0];
    driver.exit(id, 1);
    driver.settle();
    for body in
        [CommandBody::StartContainer { id }, CommandBody::RestartContainer { id, order: None }]
    {
        check(&mut driver.cell, body, "no longer a replica");
    }
}

#[test]
fn image_and_network_of_a_service_cannot_be_removed() {
    let mut cell = Driver::new(1).deploy(web(0)).cell;
    let references = vec!["busybox:latest".to_owned()];
    let image = RemovedImage { id: IMAGE, references, whole: true, force: true };
    let removals = [
        CommandBody::RemoveImage(Box::new(image)),
        CommandBody::RemoveNetwork { id: network_id(1) },
    ];
    for body in &removals {
        check(&mut cell, body.clone(), "in use: service web");
    }
    cell.apply(service_command(ServiceCommand::Remove { id: WEB })).unwrap();
    for body in removals {
        cell.apply(body).unwrap();
    }
}

#[test]
fn service_blocks_the_removal_of_its_endpoint_but_not_a_purge() {
    let mut driver = Driver::new(2).deploy(ServiceSpec { ports: vec![port(80, 80)], ..web(2) });
    driver.cell.apply(new_secret(1, "a", Content::Secret(sealed(1)))).unwrap();
    let refused = driver.apply(CommandBody::RemoveEndpoint { id: ENDPOINT }).unwrap_err();
    assert!(refused.to_string().contains("service web"), "{refused}");
    let purge = || CommandBody::PurgeEndpoint { id: ENDPOINT, remove_volumes: true };
    driver.apply(purge()).unwrap();
    assert!(driver.cell.apply(create_web(web(1))).is_err());
    driver.settle();
    assert_eq!(driver.apply(purge()), Ok(Change::EndpointRemoved { endpoint: ENDPOINT }));
    let fleet = &driver.cell.fleet;
    assert_eq!((fleet.services().len(), fleet.secrets().len(), fleet.rules().len()), (0, 0, 0));
    assert_eq!(fleet.swarm(ENDPOINT), None);
}
