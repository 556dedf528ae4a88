//! Loses a rack, drains a cluster and kills the leader, and times each recovery.

use super::super::super::PlaceError;
use super::super::client::{Client, parse, send};
use super::super::servers::wait_until;
use super::{Fleet, Mark};
use crate::report::BenchReport;
use crate::synthetic::{RACK_HOSTS, cluster_name};
use berth_model::HostId;
use berth_model::view::{ClusterDrainView, OverviewView};
use reqwest::Method;
use serde_json::json;

pub async fn run(fleet: &mut Fleet, report: &mut BenchReport) -> Result<(), PlaceError> {
    lose_rack(fleet, report).await?;
    if fleet.options.clusters > 1 {
        drain_cluster(fleet, report).await?;
    }
    if fleet.options.replicas > 1 {
        kill_leader(fleet, report).await?;
    }
    Ok(())
}

async fn lose_rack(fleet: &Fleet, report: &mut BenchReport) -> Result<(), PlaceError> {
    let (tally, mark) = (&fleet.servers.tally, fleet.mark());
    let before = tally.running.get();
    fleet.synthetic.hosts().take(RACK_HOSTS as usize).for_each(|(id, _)| tally.power_off(id));
    report.figure("lose rack", "vms", (before - tally.running.get()) as f64, "VMs");
    fleet.wait_until_all_run().await?;
    recovered(fleet, report, "lose rack", &mark).await
}

/// Drains the last cluster, and then returns it to service.
async fn drain_cluster(fleet: &Fleet, report: &mut BenchReport) -> Result<(), PlaceError> {
    let name = cluster_name(fleet.options.clusters - 1);
    let hosts = fleet.synthetic.hosts().filter(|(_, facts)| facts.cluster == name);
    let hosts: Vec<HostId> = hosts.map(|(id, _)| id).collect();
    let left = || hosts.iter().map(|id| fleet.servers.tally.running_on(*id)).sum::<u64>();
    report.figure("drain cluster", "vms", left() as f64, "VMs");
    let post = |verb| fleet.api.request(Method::POST, &format!("/v1/clusters/{name}/{verb}"));
    let mark = fleet.mark();
    send(post("drain").json(&json!({"move_pinned": true}))).await?;
    while let before @ 1.. = left() {
        if wait_until(async || left() < before, "").await.is_err() {
            let status =
                send(fleet.api.request(Method::GET, &format!("/v1/clusters/{name}/drain"))).await?;
            let first = parse::<ClusterDrainView>(&status)?.left.into_iter().next();
            return Err(PlaceError::TimedOut(format!("the drain makes no progress: {first:?}")));
        }
    }
    fleet.wait_until_all_run().await?;
    recovered(fleet, report, "drain cluster", &mark).await?;
    send(post("undrain")).await.map(drop)
}

async fn kill_leader(fleet: &mut Fleet, report: &mut BenchReport) -> Result<(), PlaceError> {
    const CASE: &str = "kill leader";
    let leader = fleet.servers.leader_position().await?;
    let [survivor, _] = fleet.servers.apis((leader + 1) % fleet.options.replicas as usize);
    fleet.api = Client::new(survivor)?;
    let tally = std::rc::Rc::clone(&fleet.servers.tally);
    let (sessions, lost, mark) = (tally.sessions.get(), tally.lost.get(), fleet.mark());
    fleet.servers.kill(leader).await?;
    let write = async || {
        let request = fleet
            .api
            .request(Method::POST, "/v1/endpoints")
            .header("Idempotency-Key", CASE.replace(' ', "-"));
        send(request.json(&json!({"name": "late"}))).await.is_ok()
    };
    wait_until(write, "no write was accepted").await?;
    report.figure(CASE, "next_write_seconds", mark.at.elapsed().as_secs_f64(), "s");
    let are_back = async || {
        tally.lost.get() >= lost + sessions
            && tally.sessions.get() == sessions
            && connected(&fleet.api).await.is_ok_and(|count| count == sessions)
    };
    wait_until(are_back, "not all hosts have reconnected").await?;
    recovered(fleet, report, CASE, &mark).await?;

    let mark = fleet.mark();
    fleet.servers.restart(leader).await?;
    // This read is linearizable, so it succeeds only once the replica has the whole state.
    let restarted = Client::new(fleet.servers.apis(leader)[0])?;
    wait_until(async || restarted.cell().await.is_ok(), "the replica has not caught up").await?;
    report.figure("restart replica", "seconds", mark.at.elapsed().as_secs_f64(), "s");
    Ok(())
}

async fn connected(api: &Client) -> Result<u64, PlaceError> {
    let overview: OverviewView = parse(&send(api.request(Method::GET, "/v1/overview")).await?)?;
    Ok(overview.hosts.get("connected").copied().unwrap_or(0))
}

async fn recovered(
    fleet: &Fleet,
    report: &mut BenchReport,
    case: &str,
    mark: &Mark,
) -> Result<(), PlaceError> {
    report.figure(case, "seconds", mark.at.elapsed().as_secs_f64(), "s");
    report.figure(case, "mib_to_nodes", fleet.settle(mark).await? / f64::from(1 << 20), "MiB");
    Ok(())
}
