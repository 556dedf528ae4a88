//! Volume store setup, and the volume operations of a fake node, which has no real disks.

use super::{Cell, WAIT_TIMEOUT};
use berth_model::command::{CommandBody, Principal};
use berth_model::stream::{FromNode, OutputStream, StreamRefusal, VolumeStreamRequest};
use berth_model::volume::StorePlace;
use berth_model::{
    Bytes, EndpointId, Epoch, FeatureLevel, JobReport, JobState, RequestId, Volume, VolumeId,
    VolumeSnapshot, VolumeStore, VolumeWork,
};
use berth_scheduler::Request;
use berth_wire::codec;
use berth_wire::link::LinkSender;
use serde::Serialize;
use std::collections::{BTreeMap, VecDeque};
use std::net::Ipv4Addr;
use std::sync::Mutex;
use tokio::sync::watch;

pub const NFS_SERVER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 5);

/// A fault to inject into a volume job.
pub enum JobFault {
    Refused,
    Hangs,
}

/// The volume jobs that a fake node received, and the faults to inject into its next jobs.
#[derive(Default)]
pub struct Jobs {
    pub received: watch::Sender<Vec<Volume>>,
    pub faults: Mutex<VecDeque<JobFault>>,
}

impl Jobs {
    /// Records a job request and injects the next queued fault. Returns true if a fault was
    /// injected, in which case the request is already answered.
    pub async fn inject_fault(
        &self,
        request: &VolumeStreamRequest,
        sender: &mut LinkSender,
    ) -> bool {
        let (VolumeStreamRequest::Work { volume, .. }
        | VolumeStreamRequest::DetailedWork { volume, .. }) = request
        else {
            return false;
        };
        self.received.send_modify(|all| all.push(Volume::clone(volume)));
        let fault = self.faults.lock().unwrap().pop_front();
        match fault {
            None => false,
            Some(JobFault::Refused) => {
                let refusal = StreamRefusal::Other("not now".to_owned());
                let _ = sender.send(&FromNode::Refused(refusal)).await;
                true
            }
            Some(JobFault::Hangs) => {
                let _ = sender.send(&FromNode::Accepted).await;
                std::future::pending().await
            }
        }
    }
}

/// Returns the replies to a volume request. Every volume uses 2 MiB.
pub fn reply_to(
    deleted: &mut BTreeMap<VolumeId, Epoch>,
    request: VolumeStreamRequest,
) -> Vec<FromNode> {
    match request {
        VolumeStreamRequest::Sizes(volumes) => {
            vec![FromNode::DiskUse(vec![Bytes::mib(2); volumes.len()])]
        }
        VolumeStreamRequest::Remove { volume, epoch } => {
            deleted.insert(volume, epoch);
            Vec::new()
        }
        VolumeStreamRequest::KeepCopy { .. } => Vec::new(),
        VolumeStreamRequest::Find => vec![encode_output(&Vec::<Volume>::new())],
        VolumeStreamRequest::Work { volume, .. }
        | VolumeStreamRequest::DetailedWork { volume, .. }
        | VolumeStreamRequest::LimitedWork { volume, .. } => {
            vec![encode_output(&finish_job(&volume))]
        }
    }
}

pub fn no_containers() -> Vec<FromNode> {
    vec![encode_output(&Vec::<berth_model::ContainerId>::new())]
}

/// Returns a fixed list of volume backups, for any endpoint and any volume store.
pub fn backups() -> Vec<FromNode> {
    vec![encode_output(&Vec::from(["data/nightly-20261217T084123Z"]))]
}

/// Simulates probing an NFS server. Only `NFS_SERVER` responds.
pub fn nfs_server(server: Ipv4Addr) -> Vec<FromNode> {
    if server == NFS_SERVER { Vec::new() } else { vec![FromNode::Failed("timed out".to_owned())] }
}

/// Completes a job immediately, or reports it as failed if it was cancelled.
fn finish_job(volume: &Volume) -> JobReport {
    let job = volume.job.as_ref().unwrap();
    let mut snapshots = volume.snapshots.clone();
    if job.state == JobState::Cancelled {
        let state = JobState::Failed { why: "it was cancelled".to_owned() };
        return JobReport { state, snapshots: Some(snapshots) };
    }
    if let VolumeWork::Snapshot { name, .. } = &job.work {
        snapshots.push(VolumeSnapshot { name: name.clone(), taken_at: job.since });
    } else if let VolumeWork::DropSnapshot { name } = &job.work {
        snapshots.retain(|snapshot| snapshot.name != *name);
    }
    JobReport { state: JobState::Done { note: "played".to_owned() }, snapshots: Some(snapshots) }
}

fn encode_output(value: &impl Serialize) -> FromNode {
    FromNode::Output { stream: OutputStream::Stdout, time_ns: 0, data: codec::encode(value) }
}

impl Cell {
    /// Sets the volume store `label` of the `default` endpoint to `place`.
    pub async fn set_store(&self, label: &str, place: StorePlace) {
        self.set_store_with_quota(label, place, None).await;
    }

    pub async fn set_store_with_quota(&self, label: &str, place: StorePlace, quota: Option<Bytes>) {
        let mut fleets = self.scheduler.watch();
        let knows_volumes = |fleet: &std::sync::Arc<berth_scheduler::Fleet>| {
            fleet.feature_level() >= FeatureLevel::VOLUMES
        };
        fleets.wait_for(knows_volumes).await.unwrap();
        let endpoint = fleets.borrow().endpoint_named("default").unwrap().id;
        let store = Some(Box::new(VolumeStore { place, capacity: Bytes::gib(1), quota }));
        let request = Request {
            principal: Principal::Local,
            endpoint: EndpointId::SYSTEM,
            key: None,
            request_id: RequestId::random(&mut rand::rng()),
            traceparent: None,
            deadline: WAIT_TIMEOUT,
            condition: None,
            body: CommandBody::SetVolumeStore { endpoint, label: label.to_owned(), store },
        };
        self.scheduler.submit(request).await.unwrap();
    }
}
