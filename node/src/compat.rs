//! Released paths of public items that have moved or were renamed. Each module `in_a_b` here is
//! re-exported, hidden, by the module `a::b` of this crate. New code uses the current paths.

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
