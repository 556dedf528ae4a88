//! Field table for the body of `POST /swarm/init`.

use super::Default::Number;
use super::Field;
use super::Rule::{Honoured, Never, Within};

const TUNNEL: &str = "hosts exchange frames through berth's own tunnel; leave --data-path-port out";
const SUBNETS: &str = "berth has its own address pools; give a network its subnet with docker \
     network create --subnet";
const HISTORY: &str = "a service keeps its last five failed tasks; leave --task-history-limit out";
const SCHEDULERS: &str =
    "the schedulers replicate the state and watch the hosts; set this in their configuration";
const AUTHORITY: &str = "the cell has its own certificate authority; leave this option out";
pub const AUTOLOCK: &str =
    "the schedulers keep the key of the secrets outside their log; leave --autolock out";
const LOG_DRIVER: &str = "a swarm has no default log driver; set --log-driver for each service";

pub const SWARM_INIT: &[Field] = &[
    // The three addresses need no handling, because no node joins through the Docker API.
    Field("ListenAddr", Honoured),
    Field("AdvertiseAddr", Honoured),
    Field("DataPathAddr", Honoured),
    Field("DataPathPort", Never(TUNNEL, &[Number(4789)])),
    Field("DefaultAddrPool", Never(SUBNETS, &[])),
    Field("ForceNewCluster", Honoured),
    Field("SubnetSize", Never(SUBNETS, &[Number(24)])),
    Field("Spec", Honoured),
    Field("Spec.Name", Honoured),
    Field("Spec.Labels", Honoured),
    Field("Spec.Orchestration", Never(HISTORY, &[Number(5)])),
    Field("Spec.Orchestration.TaskHistoryRetentionLimit", Within),
    Field("Spec.Raft", Never(SCHEDULERS, &[])),
    Field("Spec.Raft.SnapshotInterval", Within),
    Field("Spec.Raft.KeepOldSnapshots", Within),
    Field("Spec.Raft.LogEntriesForSlowFollowers", Within),
    Field("Spec.Raft.ElectionTick", Within),
    Field("Spec.Raft.HeartbeatTick", Within),
    Field("Spec.Dispatcher", Never(SCHEDULERS, &[])),
    Field("Spec.Dispatcher.HeartbeatPeriod", Within),
    Field("Spec.CAConfig", Never(AUTHORITY, &[])),
    Field("Spec.CAConfig.NodeCertExpiry", Within),
    Field("Spec.CAConfig.ExternalCAs", Within),
    Field("Spec.CAConfig.ExternalCAs[].Protocol", Within),
    Field("Spec.CAConfig.ExternalCAs[].URL", Within),
    Field("Spec.CAConfig.ExternalCAs[].Options", Within),
    Field("Spec.CAConfig.ExternalCAs[].CACert", Within),
    Field("Spec.CAConfig.SigningCACert", Within),
    Field("Spec.CAConfig.SigningCAKey", Within),
    Field("Spec.CAConfig.ForceRotate", Within),
    Field("Spec.EncryptionConfig", Never(AUTOLOCK, &[])),
    Field("Spec.EncryptionConfig.AutoLockManagers", Within),
    Field("Spec.TaskDefaults", Never(LOG_DRIVER, &[])),
    Field("Spec.TaskDefaults.LogDriver", Within),
    Field("Spec.TaskDefaults.LogDriver.Name", Within),
    Field("Spec.TaskDefaults.LogDriver.Options", Within),
];
