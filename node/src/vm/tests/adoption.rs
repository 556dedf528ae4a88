//! Tests of adopted runs, whose earlier orders the new node process does not know.

use super::*;
use crate::vm::lifecycle::{RunOutcome, RunOutcomeKind};
use berth_model::{Exit, Shares, Timestamp, VolumeState};

#[actix_rt::test]
async fn what_an_earlier_node_paused_hears_a_stop() {
    let mut bench = Bench::new("forever");
    let handle = bench.start();
    bench.started().await;
    handle.freeze(true);
    handle.await_frozen(true).await.unwrap();
    drop(handle);
    let handle = bench.adopt();
    bench.started().await;
    handle.stop(GRACE);
    assert_eq!(bench.exited().await.code, 143);
    bench.over(&handle).await;
}

#[actix_rt::test]
async fn limits_are_told_once_to_what_an_earlier_node_started() {
    let mut bench = Bench::new("forever");
    let limits = bench.settings().order.spec.limits();
    let handle = bench.start();
    bench.started().await;
    handle.limit(limits.clone());
    assert_eq!(handle.wishes.borrow().limits, None, "it was started with them");
    drop(handle);
    let handle = bench.adopt();
    bench.started().await;
    handle.limit(limits.clone());
    assert_eq!(handle.wishes.borrow().limits, Some(limits), "others may have been told since");
    handle.kill();
    bench.exited().await;
}

#[actix_rt::test]
async fn a_volume_grows_when_it_is_larger_and_whenever_that_may_not_have_been_done() {
    let (machine, mut bench) = (crate::stage::Machine::new(), Bench::new("forever"));
    let mut volumes = vec![machine.volume(1, 1)];
    let settings = VmSettings { volumes: volumes.clone(), ..bench.settings() };
    let (hypervisor, tell, metrics) =
        (bench.hypervisor.clone(), bench.tell.clone(), bench.metrics.clone());
    let handle =
        start(settings.clone(), hypervisor.clone(), networks(), tell.clone(), metrics.clone());
    bench.started().await;
    volumes[0].volume.state = VolumeState::Ready;
    handle.grow(volumes.clone());
    assert_eq!(handle.wishes.borrow().volumes, None, "it was started with that size");
    volumes[0].volume.size = Bytes::gib(2);
    handle.grow(volumes.clone());
    assert_eq!(handle.wishes.borrow().volumes.as_ref(), Some(&volumes));
    drop(handle);
    let handle = adopt(settings, hypervisor, networks(), tell, metrics);
    bench.started().await;
    handle.grow(volumes.clone());
    assert_eq!(handle.wishes.borrow().volumes.as_ref(), Some(&volumes));
    handle.kill();
    bench.exited().await;
}

#[actix_rt::test]
async fn an_end_that_was_cut_short_at_any_step_is_told_once_and_the_next_run_has_the_volume() {
    for recorded in [false, true] {
        let (machine, mut bench) = (crate::stage::Machine::new(), Bench::new("sleep 5; exit 9"));
        let first = VmSettings { volumes: vec![machine.volume(1, 1)], ..bench.settings() };
        let (hypervisor, tell, metrics) =
            (bench.hypervisor.clone(), bench.tell.clone(), bench.metrics.clone());
        let handle =
            start(first.clone(), hypervisor.clone(), networks(), tell.clone(), metrics.clone());
        bench.started().await;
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
        let handle =
            adopt(first.clone(), hypervisor.clone(), networks(), tell.clone(), metrics.clone());
        assert_eq!(bench.exited().await.code, 9);
        bench.over(&handle).await;

        let run_directory = first.run_directory.with_file_name("2");
        let volumes = vec![machine.volume(1, 2)];
        let next = VmSettings { epoch: Epoch(2), run_directory, volumes, ..first };
        let handle = start(next, hypervisor, networks(), tell, metrics);
        bench.started().await;
        assert_eq!(bench.exited().await.code, 9);
        bench.over(&handle).await;
    }
}

async fn weighs(bench: &Bench, handle: &VmHandle, cpu: u16) {
    handle.weigh(Shares { cpu: Some(cpu), memory: None });
    let mut shares = bench.hypervisor.shares_in(&bench.settings().run_directory).unwrap();
    let weighed = shares.wait_for(|shares| shares.cpu == Some(cpu));
    tokio::time::timeout(LIMIT, weighed).await.expect("it weighs so much").unwrap();
}

#[actix_rt::test]
async fn what_runs_is_weighed_anew_whoever_started_it() {
    let mut bench = Bench::new("forever");
    let handle = bench.start();
    // Set the shares before the VM exists.
    handle.weigh(Shares { cpu: Some(50), memory: None });
    bench.started().await;
    weighs(&bench, &handle, 50).await;
    weighs(&bench, &handle, 60).await;
    drop(handle);
    let handle = bench.adopt();
    bench.started().await;
    weighs(&bench, &handle, 70).await;
    handle.kill();
    bench.exited().await;
}
