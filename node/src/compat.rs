//! Released paths of public items that have moved or were renamed. Each module `in_a_b` here is
//! re-exported, hidden, by the module `a::b` of this crate. New code uses the current paths.

use crate::keeper::decide::Keeper;
use crate::networks::Networks;
use crate::options::BlockedDestinations;
use crate::output::{ReadPosition, Readers};
use crate::session::{GenerationCheck, Outbox};
use crate::vm::migration::state_machine::MigrationDecision;
use crate::vm::migration::{MigrationRole, RunOwner};
use crate::vm::{ExecHandle, InspectionMarker, VmError, VmHandle};
use crate::volumes::backups::BackupStore;
use crate::volumes::job_client::JobClient;
use crate::volumes::mirror_copy::{CopyDirectory, MirrorCopy};
use berth_metrics::node::NodeMetrics;
use berth_model::availability::witness::HostConnectivity;
use berth_model::container::exec::ToExec;
use berth_model::network::{DirectoryUpdate, SwitchAddress};
use berth_model::{Bytes, EndpointId, ExecStatus, Fact, HostId, Shares};
use berth_node_base::clock::Millis;
use berth_node_switch::SwitchInfo;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;

pub mod in_root {
    pub use berth_node_base::{BUILD, clock, control, mounts};
    pub mod datastore {
        pub use berth_node_datastore::*;
        pub use berth_node_datastore::{DatastoreCheck as Look, DatastoreSurvey as Survey};
        pub mod locks {
            pub use berth_node_datastore::locks::LockProbeResults as Found;
            pub use berth_node_datastore::locks::*;
        }
    }
    pub mod hypervisor {
        pub use berth_node_hypervisor::*;
        pub use berth_node_hypervisor::{
            DiskExport as Shown, IncomingVm as Awaiting, Migratable as Mobile, ProcessEnd as Ended,
        };
        pub mod qemu {
            pub use berth_node_hypervisor::qemu::*;
            pub mod clones {
                pub use berth_node_hypervisor::qemu::clones::*;
                pub use berth_node_hypervisor::qemu::clones::{
                    ColdBootReason as Cold, NetworkBackend as Uplink, PoolLimits as Limits,
                    TemplateKind as Kind,
                };
            }
            pub mod command_line {
                pub use berth_node_hypervisor::qemu::clones::NetworkBackend as Uplink;
                pub use berth_node_hypervisor::qemu::command_line::*;
                pub use berth_node_hypervisor::qemu::command_line::{
                    BootSource as Beginning, ListenerFds as Listeners, MachineConfig as Machine,
                    MemoryBacking as Memory, VmNetdev as Wire, arguments as words,
                    arguments_from as words_from, probe_arguments as probe_words,
                    template_arguments as words_of_kind,
                };
            }
            pub mod confinement {
                pub use berth_node_hypervisor::qemu::confinement::*;
                pub use berth_node_hypervisor::qemu::confinement::{
                    Cgroups as Groups, CgroupsError as GroupsError,
                    CgroupsOptions as GroupsOptions, ConfinementGuard as Hold,
                    NumaBinding as Binding, ProcessConfinement as Entrance,
                };
            }
        }
    }
    pub mod images {
        pub use berth_node_images::*;
        pub use berth_node_images::{
            ArchiveOutcome as Outcome, DerivedImage as Recipe, IncomingArchive as Incoming,
            LayerEncoding as Form, SavePlan as Saving, TenantImageView as Shelf,
            TransferEvent as Told,
        };
    }
    pub mod registry {
        pub use berth_node_images::registry::*;
        pub use berth_node_images::registry::{
            ImagePlatform as PlatformOf, PlatformFit as Fit, RegistrySession as Session,
            SessionPurpose as Purpose, UploadStart as Begun,
        };
    }
    pub mod switch {
        pub use berth_node_base::nic::nic_socket_directory as cables;
        pub use berth_node_switch::*;
        pub use berth_node_switch::{
            DhcpLease as Lease, LeaseRequest as Wish, NetworkStateChange as Change,
            NicSocketSpec as Cable, SwitchInfo as Introduction, SwitchStatus as Seen,
            run_switch_client as attend,
        };
    }
}

pub mod in_agent {
    pub use crate::agent::{
        AgentContext as Surroundings, InspectVm as Visit, InspectionError as NoVisit,
        InspectionGuard as Visitor, SetReportSink as Introduce,
    };
}

pub mod in_assignment_diff {
    pub use crate::assignment_diff::{DiffStep as Step, LocalVm as Local, StopSent as Ending};
}

pub mod in_facts {
    pub use crate::facts::{
        FactsCollector as Gatherer, FencingSafeguards as Guard, StaticHostFacts as Machine,
    };
    pub use berth_node_base::clock::boot_id;
}

pub mod in_keeper {
    pub use crate::keeper::{
        KeeperStatus as Status, LaunchPermit as Admission, NodeHeartbeat as Word,
    };
    pub use crate::keeper_link::{KeeperClient as Attendant, run_keeper_client as attend};
    pub use berth_node_hypervisor::disk_links::{mirror_begins, mirror_ends};
    pub mod lease {
        pub use berth_node_datastore::lease::*;
        pub use berth_node_datastore::lease::{
            APPLIED_FENCES_MAX as OBEYED_MAX, LeaseRecord as Lease,
        };
    }
}

pub mod in_options {
    pub use crate::options::BlockedDestinations as Closed;
    pub use berth_node_base::validation::OptionsError;
}

pub mod in_output {
    pub use crate::output::{LogExtent as Extent, OutputChunk as Piece, ReadPosition as Place};
}

pub mod in_session {
    pub use crate::session::{
        AgentOrders as Orders, AssignmentVerdict as Verdict, GenerationCheck as Obedience,
        GenerationFloor as Floor, LeaderContact as Contact, SendObservations as Testify,
        SessionContext as Surroundings, WatchTerms as Terms,
    };
    pub use berth_node_base::state_file::StateFile as KeptFile;
}

pub mod in_streams {
    pub use crate::streams::StreamContext as Surroundings;
}

pub mod in_vm {
    pub use crate::output::exit_path;
    pub use crate::vm::{
        ExecEvents as ExecHeard, InspectionMarker as Presence, REFRESH_INTERVAL as BEAT,
        VmPhase as Phase,
    };
}

pub mod in_volumes {
    pub mod twins {
        pub use crate::volumes::mirror_copy::*;
        pub use crate::volumes::mirror_copy::{
            CopyDirectory as Room, MirrorCopy as Twin, mark_arrived as has_come,
        };
    }
    pub mod work {
        pub use crate::streams::volume_jobs::execute as carry_out;
        pub use crate::streams::volume_jobs::*;
        pub use crate::volumes::job_client::JobClient as Client;
    }
}

pub mod in_assignment_diff_migrations {
    pub use crate::assignment_diff::migrations::{
        LocalMigration as Known, LocalMigrationStage as Stage, MigrationDiffStep as Step,
    };
}

pub mod in_keeper_decide {
    pub use crate::keeper::decide::{
        HealthChange as Turn, KeeperDecision as Decision, KeeperHealth as Judgement,
        KeeperPolicy as Policy, KeeperStep as Step, RunSurvey as Survey, SurveyedRun as Run,
        health_changes as turns,
    };
}

pub mod in_output_syslog {
    pub use berth_node_base::syslog::SyslogOptions;
}

pub mod in_vm_lifecycle {
    pub use crate::vm::lifecycle::{
        DeferredOrder as Wish, GuestAgentEvent as Agent, HypervisorEvent as Machine,
        LifecycleAction as Action, LifecycleEvent as Event, LifecycleState as State,
        MigrationEvent as Migrating, OrderEvent as Order, PowerOffCause as Cause,
        PreviousState as Left, RunOutcome as Verdict, RunOutcomeKind as Kind, TaskEvent as Chore,
    };
}

pub mod in_vm_migration {
    pub use crate::vm::migration::{
        ChannelEnd as Conduit, MigrationChannel as Passage, MigrationChannels as Passages,
        MigrationDecision as Decision, MigrationDirective as Migration, MigrationResult as Outcome,
        MigrationRole as Part, MigrationSide as Side, RunOwner as Whereabouts,
    };
    pub mod course {
        pub use crate::vm::migration::state_machine::*;
        pub use crate::vm::migration::state_machine::{
            MigrationAction as Action, MigrationInput as Event, MigrationMachineState as State,
        };
        pub use crate::vm::migration::{
            MigrationDecision as Decision, MigrationResult as Outcome, MigrationSide as Side,
        };
    }
}

pub mod in_witness_judge {
    pub use crate::witness::judge::{LeaseJudge as Judge, LeaseReading as Reading};
}

#[doc(hidden)]
impl Keeper {
    pub fn hear(&mut self, standing: HostConnectivity, lease_ms: Option<Millis>, now: Millis) {
        self.record_heartbeat(standing, lease_ms, now)
    }
}

#[doc(hidden)]
impl Networks {
    pub fn close_off(&self, closed: &BlockedDestinations) {
        self.block_destinations(closed)
    }

    pub fn close(&self, schedulers: &BTreeMap<u64, SocketAddr>) {
        self.block_schedulers(schedulers)
    }

    pub fn learn(&self, update: DirectoryUpdate) {
        self.update_directory(update)
    }

    pub async fn moved(&self, known: Option<SwitchAddress>) {
        self.wait_for_address_change(known).await
    }

    pub fn introduction(&self) -> Option<SwitchInfo> {
        self.switch_info()
    }

    pub async fn introduced(&self) {
        self.wait_for_switch().await
    }

    pub async fn attend(self, metrics: NodeMetrics) {
        self.run(metrics).await
    }
}

#[doc(hidden)]
impl Readers {
    pub fn need_from(&self, length: u64, max_lag: u64) -> u64 {
        self.oldest_needed_offset(length, max_lag)
    }
}

#[doc(hidden)]
impl ReadPosition {
    pub fn come_to(&self, offset: u64) {
        self.advance_to(offset)
    }
}

#[doc(hidden)]
impl GenerationCheck {
    pub fn told(&mut self) {
        self.roll_call_committed()
    }
}

#[doc(hidden)]
impl Outbox {
    pub fn keep(&mut self, last: u64) -> usize {
        self.acknowledge(last)
    }
}

#[doc(hidden)]
impl InspectionMarker {
    pub fn beat(&mut self) -> bool {
        self.refresh()
    }
}

#[doc(hidden)]
impl ExecHandle {
    pub fn standing(&self) -> ExecStatus {
        self.status()
    }

    pub async fn say(&self, to_exec: ToExec) -> Result<(), VmError> {
        self.send(to_exec).await
    }
}

#[doc(hidden)]
impl VmHandle {
    pub async fn left_for(&self) -> Option<HostId> {
        self.migration_target().await
    }
}

#[doc(hidden)]
impl VmHandle {
    pub async fn tell(&self, fact: Fact) {
        self.report_fact(fact).await
    }

    pub async fn went_to(&self) -> Option<HostId> {
        self.migrated_to().await
    }

    pub fn whereabouts(&self) -> RunOwner {
        self.owner()
    }

    pub fn is_ours(&self, is_ours: bool) {
        self.set_is_ours(is_ours)
    }

    pub fn weigh(&self, shares: Shares) {
        self.set_cpu_shares(shares)
    }
}

#[doc(hidden)]
impl MigrationRole {
    pub fn whereabouts(&self, decision: MigrationDecision) -> RunOwner {
        self.owner_after(decision)
    }
}

#[doc(hidden)]
impl BackupStore {
    pub async fn check_room(&self, endpoint: EndpointId) -> Result<(), String> {
        self.check_manual_limit(endpoint).await
    }
}

#[doc(hidden)]
impl JobClient {
    pub async fn while_there<T>(
        &self,
        work: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        self.until_disconnected(work).await
    }

    pub fn tell(&self, done: Bytes, total: Bytes) {
        self.report_progress(done, total)
    }
}

pub mod in_volumes_mirror_copy {
    pub use crate::volumes::mirror_copy::mark_arrived as has_arrived;
}

#[doc(hidden)]
impl CopyDirectory {
    pub fn give_up(self) -> io::Result<()> {
        self.discard()
    }
}

#[doc(hidden)]
impl MirrorCopy {
    pub fn make_room(self) -> io::Result<CopyDirectory> {
        self.create_directory()
    }

    pub fn leaves(&self) -> io::Result<()> {
        self.mark_leaving()
    }
}
