//! The findings of schedulers and nodes about their own machines. They are replicated, so that every scheduler
//! reports the same health.
//!
//! The order of the fields and variants is the stored format.

use crate::{DatastoreId, HostId, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The node checks its machine, and accepts [`FromScheduler::Time`](crate::session::FromScheduler::Time).
pub const CHECKS_LABEL: &str = "berth.checks";
/// A host has each of these labels while it has the problem.
pub const CERTIFICATE_LABEL: &str = "berth.problem.certificate";
pub const CLOCK_LABEL: &str = "berth.problem.clock";
pub const KEEPER_LABEL: &str = "berth.problem.keeper";
/// The names of the datastores that the keeper does not know, separated by commas.
pub const LEASES_LABEL: &str = "berth.problem.leases";
/// The short IDs of the container VMs that a disk error has paused, separated by commas.
pub const PAUSED_LABEL: &str = "berth.problem.paused";

/// Clocks that differ by more count as wrong.
pub const CLOCK_TOLERANCE_MS: u64 = 60_000;
/// A rotation of the CA takes planning.
pub const AUTHORITY_WARNING_MS: u64 = 180 * 86_400_000;
pub const EXPIRY_WARNING_MS: u64 = 30 * 86_400_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SchedulerReport {
    pub takes_backups: bool,
    /// The names of the hosts for which the scheduler has a fence command.
    pub fenced_hosts: BTreeSet<String>,
    pub problems: BTreeSet<SchedulerProblem>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SchedulerProblem {
    DiskLow,
    BackupStale,
    CertificateExpiring,
    ClockWrong,
    /// A secret cannot be decrypted, for this reason.
    KeyUnusable(String),
    PlannerDisagreement,
    HostRejected {
        name: String,
        reason: String,
    },
    /// At its current rate, the datastore is full within six hours.
    DatastoreFilling(DatastoreId),
    AuthorityExpiring,
    /// The next two are risks at most, depending on the other schedulers.
    NoAuthorityKey,
    BackupsLocal,
    /// The named controller has panicked within the last hour.
    ControllerPanicked(String),
    /// The host is connected, but the Docker sockets of its containers cannot be reached.
    SocketsUnserved(HostId),
    /// The certificate in `public_tls` needs attention, for this reason.
    PublicCertificate(String),
    /// The datastore's copies of images are in doubt, and listing them keeps failing.
    ImagesUnlisted(DatastoreId),
    /// Not a problem. The scheduler has several keys for secrets, as during a rotation, and one has this fingerprint.
    HasKey([u8; 8]),
}

/// The largest recent step of the cell's time. It was a wrong clock if the time later returns into it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockJump {
    pub from: Timestamp,
    pub to: Timestamp,
    /// The latest time that any rewind has left.
    pub reached: Timestamp,
}

pub const fn is_expiring(expires_at_ms: u64, now: Timestamp) -> bool {
    expires_at_ms < now.0.saturating_add(EXPIRY_WARNING_MS)
}
