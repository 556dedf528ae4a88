//! Tests of adopted runs, whose earlier orders the new node process does not know.

use super::*;
use crate::vm::lifecycle::{RunOutcome, RunOutcomeKind};
use berth_model::{Exit, Shares, Timestamp, VolumeState};

#[actix_rt::test]
async fn stop_reaches_container_paused_by_previous_node() {
    let mut fixture = Fixture::new("forever");
    let handle = fixture.start();
    fixture.started().await;
    handle.freeze(true);
    handle.await_frozen(true).await.unwrap();
    drop(handle);
    let handle = fixture.adopt();
    fixture.started().await;
    handle.stop(GRACE);
    assert_eq!(fixture.exited().await.code, 143);
    fixture.wait_for_end(&handle).await;
}

#[actix_rt::test]
async fn limits_are_resent_to_adopted_run() {
    let mut fixture = Fixture::new("forever");
    let limits = fixture.settings().order.spec.limits();
    let handle = fixture.start();
    fixture.started().await;
    handle.limit(limits.clone());
    assert_eq!(handle.orders.borrow().limits, None, "the run was started with these limits");
    drop(handle);
    let handle = fixture.adopt();
    fixture.started().await;
    handle.limit(limits.clone());
    assert_eq!(
        handle.orders.borrow().limits,
        Some(limits),
        "an adopted run's limits may have changed since its start"
    );
    handle.kill();
    fixture.exited().await;
}

#[actix_rt::test]
async fn volume_grow_is_ordered_on_size_change_and_after_adoption() {
    let (machine, mut fixture) = (crate::test_host::Machine::new(), Fixture::new("forever"));
    let mut volumes = vec![machine.volume(1, 1)];
    let settings = VmSettings { volumes: volumes.clone(), ..fixture.settings() };
    let (hypervisor, fact_sender, metrics) =
        (fixture.hypervisor.clone(), fixture.fact_sender.clone(), fixture.metrics.clone());
    let handle = start(
        settings.clone(),
        hypervisor.clone(),
        networks(),
        fact_sender.clone(),
        metrics.clone(),
    );
    fixture.started().await;
    volumes[0].volume.state = VolumeState::Ready;
    handle.grow(volumes.clone());
    assert_eq!(handle.orders.borrow().volumes, None, "the run was started with this volume size");
    volumes[0].volume.size = Bytes::gib(2);
    handle.grow(volumes.clone());
    assert_eq!(handle.orders.borrow().volumes.as_ref(), Some(&volumes));
    drop(handle);
    let handle = adopt(settings, hypervisor, networks(), fact_sender, metrics);
    fixture.started().await;
    handle.grow(volumes.clone());
    assert_eq!(handle.orders.borrow().volumes.as_ref(), Some(&volumes));
    handle.kill();
    fixture.exited().await;
}

#[actix_rt::test]
async fn exit_unreported_by_previous_node_is_reported_once_and_frees_volume() {
    for recorded in [false, true] {
        let (machine, mut fixture) =
            (crate::test_host::Machine::new(), Fixture::new("sleep 5; exit 9"));
        let first = VmSettings { volumes: vec![machine.volume(1, 1)], ..fixture.settings() };
        let (hypervisor, fact_sender, metrics) =
            (fixture.hypervisor.clone(), fixture.fact_sender.clone(), fixture.metrics.clone());
        let handle = start(
            first.clone(),
            hypervisor.clone(),
            networks(),
            fact_sender.clone(),
            metrics.clone(),
        );
        fixture.started().await;
        let running = handle.machine().unwrap();
        drop(handle);
        tokio::time::sleep(Duration::from_secs(6)).await;
        running.power_off().await;
        running.ended().await;
        if recorded {
            let exit = Exit { code: 9, oom_killed: false, error: String::new() };
            let verdict =
                RunOutcome { kind: RunOutcomeKind::Exited, exit, finished_at: Timestamp(2) };
            let (container, epoch, started_at) = (first.container, first.epoch, Some(Timestamp(1)));
            let exit = RecordedExit { container, epoch, started_at, verdict };
            records::record_exit(&first.directory, &exit, true).unwrap();
        }
        let handle = adopt(
            first.clone(),
            hypervisor.clone(),
            networks(),
            fact_sender.clone(),
            metrics.clone(),
        );
        assert_eq!(fixture.exited().await.code, 9);
        fixture.wait_for_end(&handle).await;

        let run_directory = first.run_directory.with_file_name("2");
        let volumes = vec![machine.volume(1, 2)];
        let next = VmSettings { epoch: Epoch(2), run_directory, volumes, ..first };
        let handle = start(next, hypervisor, networks(), fact_sender, metrics);
        fixture.started().await;
        assert_eq!(fixture.exited().await.code, 9);
        fixture.wait_for_end(&handle).await;
    }
}

async fn assert_shares_applied(fixture: &Fixture, handle: &VmHandle, cpu: u16) {
    handle.set_cpu_shares(Shares { cpu: Some(cpu), memory: None });
    let mut shares = fixture.hypervisor.shares_in(&fixture.settings().run_directory).unwrap();
    let applied = shares.wait_for(|shares| shares.cpu == Some(cpu));
    tokio::time::timeout(TIMEOUT, applied)
        .await
        .expect("the CPU shares are applied in time")
        .unwrap();
}

#[actix_rt::test]
async fn cpu_shares_apply_to_started_and_adopted_runs() {
    let mut fixture = Fixture::new("forever");
    let handle = fixture.start();
    // Set the CPU shares before the VM has launched, to check that they are applied once it has.
    handle.set_cpu_shares(Shares { cpu: Some(50), memory: None });
    fixture.started().await;
    assert_shares_applied(&fixture, &handle, 50).await;
    assert_shares_applied(&fixture, &handle, 60).await;
    drop(handle);
    let handle = fixture.adopt();
    fixture.started().await;
    assert_shares_applied(&fixture, &handle, 70).await;
    handle.kill();
    fixture.exited().await;
}
