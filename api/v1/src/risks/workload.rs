//! The protection of one container VM or service.

use super::assessor::Assessment;
use super::texts;
use crate::call::Call;
use crate::errors::Problem;
use crate::request::{reading, with_freshness};
use crate::{lookup, services};
use actix_web::HttpResponse;
use berth_model::ContainerVm;
use berth_model::view::{LossOutcomeView, ProtectionView, VolumeProtectionView};
use berth_scheduler::Fleet;
use berth_scheduler_core::whatif::protection::Outcomes;
use std::collections::BTreeSet;

pub async fn of_container_vm(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let vm = lookup::container_vm(&call.caller, fleet, call.path("container"))?;
    let assessment = call.api.assessor.current(fleet).await?;
    let view = view(fleet, &assessment, assessment.protection.vms.get(&vm.id), &[vm]);
    Ok(with_freshness(HttpResponse::Ok().json(view), &reading))
}

pub async fn of_service(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let id = services::find(&call, fleet)?.id;
    let assessment = call.api.assessor.current(fleet).await?;
    let tasks: Vec<_> = fleet.tasks_of(id).filter(|vm| vm.state.charged().is_some()).collect();
    let view = view(fleet, &assessment, assessment.protection.services.get(&id), &tasks);
    Ok(with_freshness(HttpResponse::Ok().json(view), &reading))
}

fn view(
    fleet: &Fleet,
    assessment: &Assessment,
    outcomes: Option<&Outcomes>,
    vms: &[&ContainerVm],
) -> ProtectionView {
    let losses = outcomes.into_iter().flatten().map(|(loss, outcome)| LossOutcomeView {
        loss: texts::loss_name(&loss.scope),
        outcome: texts::outcome_name(*outcome).to_owned(),
        reason: texts::finding(&assessment.fleet, "", &loss.scope, *outcome)
            .into_iter()
            .chain(vms.first().and_then(|vm| texts::empty_disk(fleet, vm, loss, *outcome)))
            .map(|it| it.reason)
            .reduce(|all, next| format!("{all}; {next}")),
    });
    let datastores_of = |vm: &&ContainerVm| -> BTreeSet<_> {
        let image = fleet.image(vm.endpoint(), vm.spec.image).filter(|it| it.datastores.len() == 1);
        let volumes = vm.spec.all_volumes().filter_map(|id| fleet.volume(id)?.datastore());
        volumes
            .chain(vm.datastore)
            .chain(image.and_then(|it| it.datastores.first().copied()))
            .collect()
    };
    let common = vms.iter().map(datastores_of).reduce(|all, own| &all & &own).unwrap_or_default();
    let volumes: BTreeSet<_> = vms.iter().flat_map(|vm| vm.spec.all_volumes()).collect();
    let volumes =
        volumes.into_iter().filter_map(|id| fleet.volume(id)).map(|it| VolumeProtectionView {
            name: it.name.clone(),
            backed_up_at_ms: fleet.newest_backup(it).map(|at| at.0),
        });
    ProtectionView {
        assessed_at_ms: assessment.began_at.0,
        losses: losses.collect(),
        datastores: common
            .into_iter()
            .filter_map(|id| Some(fleet.datastore(id)?.name.clone()))
            .collect(),
        volumes: volumes.collect(),
    }
}
