//! The public Rust paths that release 85e4e92 added to those of earlier releases.

#![allow(unused_imports, reason = "the imports are the check")]

#[rustfmt::skip]
const _: () = {
    { use berth_api::audit::{AuditRecord, LateOutcome}; }
    { use berth_api::controllers::{can_serve_volumes, host_among}; }
    { use berth_api::controllers::volume_schedules::{name_at}; }
    { use berth_api::listener::{stopped}; }
    { use berth_api::translate::{POD_ADVICE, dockerfile, service, version}; }
    { use berth_api::translate::container::{secret_labels}; }
    { use berth_api::translate::container::listing::{annotations, link_names, links}; }
    { use berth_api::translate::container::request::{ThrottleDevice, check_namespace_modes}; }
    { use berth_api::translate::container::secret_labels::{Entry, parse}; }
    { use berth_api::translate::container::spec::{check_not_builder}; }
    { use berth_api::translate::container::stats::{empty_stats}; }
    { use berth_api::translate::container::update::{check, request_after}; }
    { use berth_api::translate::dockerfile::{BuildOptions, LENGTH_MAX, context_name,
        needed_images}; }
    { use berth_api::translate::event::{exists_in}; }
    { use berth_api::translate::image::{add_unset_config}; }
    { use berth_api::translate::image::reference::{looks_like_id, parse_new_tag, with_tag}; }
    { use berth_api::translate::network::{ICC_OPTION, Ipam, IpamConfig, LOCAL_SCOPE, MTU_OPTION,
        OVERLAY, SWARM_SCOPE, find, host_gateway, ignored_options_warning, is_overlay}; }
    { use berth_api::translate::network::host_gateway::{ADDRESS, KEYWORD, resolve, show}; }
    { use berth_api::translate::service::{DRAIN_LABEL, Draft, EndpointObjects, FILTERS,
        MIN_READY_LABEL, node, passes, placeholders, request, show, show_status, swarm, task}; }
    { use berth_api::translate::service::node::{FILTERS, Node}; }
    { use berth_api::translate::service::placeholders::{TaskNames, expand}; }
    { use berth_api::translate::service::request::{Amounts, ConfigReference, ContainerSpec,
        DnsConfig, EndpointSpec, FileTarget, LogDriver, Mode, NetworkAttachment, Placement,
        Platform, Port, Preference, Replicated, Resources, RestartPolicy, SecretReference,
        ServiceRequest, Spread, TaskTemplate, UpdateConfig}; }
    { use berth_api::translate::service::swarm::{InitRequest, show}; }
    { use berth_api::translate::service::task::{FILTERS, ListedTask, UP_TO_DATE, host_of, missing,
        select, show, show_list}; }
    { use berth_api::translate::version::{API_VERSION, API_VERSION_MIN, ApiVersion, ENGINE_VERSION,
        NEWEST, VersionRefused}; }
    { use berth_api::translate::volume::{bind}; }
    { use berth_api::translate::volume::bind::{BoundDirectory, of, read}; }
    { use berth_assets::{print_progress}; }
    { use berth_assets::kernel::{fetch}; }
    { use berth_client::{CapacityOptions, EventsOptions, ListOptions, Listed, LogStream, LogsQuery,
        TerminalOutput, TerminalReceiver, TerminalSender}; }
    { use berth_client::view::{ApplyView, AttentionView, AuditEntry, AuditView, BEARER_PROTOCOL,
        CallerView, CellBalancingView, CellPlanView, ClusterChoiceView, ClusterDrainRequest,
        ClusterDrainView, ClusterFitView, ClusterSummaryView, ContainerVmOptions, ContainerVmPatch,
        DeviceRequest, DiskLimitsView, DockerAddressView, DrainedDeltaView, EndpointDeletionView,
        EndpointNetworkView, EndpointPolicyPatch, EndpointPolicyView, ExecOptions, ExecProcess,
        ExecResultView, FailoverRequest, FieldChangeView, FileReference, HaGuarantee, HaMigration,
        HaRequest, HeadroomView, HealthCheckRequest, HostChange, HostDrainsView, HostPhase,
        HostsView, LeavingStorageView, LogLineView, LogRequest, LogsView, MapHostView, MapVmView,
        MigrationOptions, MonitorCertificateRequest, MonitorRevocationRequest,
        MonitorRevocationView, MountKind, MountRequest, NetworkAttachment, NewNetworkRequest,
        NewVolumeRequest, NicRequest, NicView, ObjectChangeView, OverviewView, PlacementReasonsView,
        PlannedMoveKind, PlannedMoveView, PodView, PolicyOptions, PortProtocol, PortRequest,
        PublishedPortView, PullPolicy, PullProgressView, PullRequest, RegistryCredentials,
        RenameRequest, RestartKind, RestartRequest, RollingAction, RollingHostRequest,
        RollingHostView, RollingPatch, RollingRequest, RollingState, RollingView,
        RolloutFailureAction, RolloutOrder, RolloutPolicy, RolloutView, SampleView, ScaleRequest,
        SecretRequest, SecretRotationView, SecretView, ServiceNetworkRequest, ServicePortRequest,
        ServiceRequest, ServiceSettings, ServiceView, SignalRequest, StrandedItemView, StrandedView,
        TERMINAL_PROTOCOL, TERMINAL_STDERR, TERMINAL_STDOUT, TargetGroupView, TaskRestartCondition,
        TaskRestartPolicy, TaskView, TerminalControl, TerminalEnd, TerminalRequest, UlimitRequest,
        VirtualIpView, WhatIfOptions}; }
    { use berth_client::view::bounds::{ARCHIVE_BYTES_MAX, ARGUMENT_MAX, CPUSET, CREATE_BYTES_MAX,
        EXEC_BYTES_MAX, EXEC_OUTPUT_MAX, EXPOSED_PORT, HEALTH_MS_MAX, HOSTS, LIST_MAX, MOUNTS_MAX,
        PORTS_MAX, SECRET_MAX, TEXT, command, host_selectors, label_changes}; }
    { use berth_model::{ChangedPart, Extension, Record, SecretId, ServiceId, Setting, SettingKind,
        cell_balancing, disk_copy, extension, file_disk, pod, rolling, secret, service,
        system_vm}; }
    { use berth_model::availability::{RETENTION_LABEL}; }
    { use berth_model::builder::{ENGINE_IMAGE, UNPINNED_ENGINE_IMAGE}; }
    { use berth_model::cell_balancing::{CellBalancing}; }
    { use berth_model::cluster::cpu::{CPU_LACKS_LABEL, CPU_PROTECTIONS_LABEL}; }
    { use berth_model::container::{RESERVATION_LABEL, disk_limits}; }
    { use berth_model::container::disk_limits::{BYTES_MIN, DISK_LIMITS_LABEL, DiskLimits, LABELS,
        OPERATIONS_MIN, RATE_MAX}; }
    { use berth_model::container::guest_operation::{FORWARDED_MAX, OfflineAccess, OfflineMount}; }
    { use berth_model::disk_copy::{COPIES_DISKS_LABEL, DiskCopy, DiskCopyReport, FileChunk,
        StoredDisk, failed_copy_epoch, is_failed_copy, migration_token}; }
    { use berth_model::event::{ChangedPart}; }
    { use berth_model::extension::{Extension, Record}; }
    { use berth_model::file_disk::{DIRECTORY_OPTION, FILE_DISKS_LABEL, NAME_PREFIX, directory_of,
        owner}; }
    { use berth_model::files::{FileTime, INTERRUPTED, MountChanges, OFFLINE_COPIES_LABEL,
        PIPE_DIGEST, WATCHERS_LABEL}; }
    { use berth_model::guest::{FILE_DISKS_SINCE, FLUSH_SECONDS, FLUSH_SINCE, SECRETS_SINCE,
        WATCHERS_SINCE}; }
    { use berth_model::migration::{MOVES_DISKS_LABEL, is_rhel_upgrade}; }
    { use berth_model::mobility::{DiskMove}; }
    { use berth_model::network::{ADDRESS_RANGES_LABEL, AddressRanges, AddressRangesUpdate}; }
    { use berth_model::placement::explanation::{ClosedReason}; }
    { use berth_model::pod::{DIRECTORY_LABEL, ENGINE_SOCKET, POD_LABEL, PROJECT_LABEL}; }
    { use berth_model::rolling::{HostPhase, HostStep, RollingHost, RollingMaintenance,
        RollingOptions, RollingState, RollingStep}; }
    { use berth_model::secret::{Content, Deliveries, MOUNTED_BYTES_MAX, MOUNTS_MAX, Plaintext,
        SECRET_FILES_LABEL, Sealed, Secret, SecretCommand, SecretKind, SecretMount,
        SecretsUpdate}; }
    { use berth_model::service::{Backend, BackendNic, Constraint, FailureAction, Frontend, NewTask,
        NewTasks, RestartCondition, Rollout, RolloutState, SERVICES_LABEL, SERVICE_ID_LABEL,
        SERVICE_NAME_LABEL, SLOT_LABEL, Service, ServiceCommand, ServiceDirectory,
        ServiceDirectoryUpdate, ServiceNetwork, ServiceSpec, ServiceStep, Swarm, TASK_ID_LABEL,
        TASK_NAME_LABEL, TEMPLATE_LABEL, Task, TaskPhase, TaskPlacement, TaskRestart, Template,
        UpdateOrder, UpdatePolicy, VirtualAddress}; }
    { use berth_model::system_vm::{DRAIN_WAIT_MS, IN_USE_LABEL, LEASE_MS}; }
    { use berth_model::view::{ApplyView, BEARER_PROTOCOL, CellBalancingView, CellPlanView,
        ContainerVmOptions, ContainerVmPatch, DeviceRequest, DiskLimitsView, DrainedDeltaView,
        EndpointNetworkView, ExecOptions, ExecProcess, ExecResultView, FieldChangeView,
        FileReference, HaGuarantee, HaMigration, HaRequest, HealthCheckRequest, HostChange,
        HostDrainsView, HostPhase, HostsView, LeavingStorageView, LogRequest, MountKind,
        MountRequest, NetworkAttachment, NewNetworkRequest, NewVolumeRequest, NicRequest, NicView,
        ObjectChangeView, PlannedMoveKind, PlannedMoveView, PodView, PolicyOptions, PortProtocol,
        PortRequest, PublishedPortView, PullPolicy, PullProgressView, PullRequest,
        RegistryCredentials, RenameRequest, RestartKind, RestartRequest, RollingAction,
        RollingHostRequest, RollingHostView, RollingPatch, RollingRequest, RollingState,
        RollingView, RolloutFailureAction, RolloutOrder, RolloutPolicy, RolloutView, ScaleRequest,
        SecretRequest, SecretRotationView, SecretView, ServiceNetworkRequest, ServicePortRequest,
        ServiceRequest, ServiceSettings, ServiceView, SignalRequest, StrandedItemView, StrandedView,
        TERMINAL_PROTOCOL, TERMINAL_STDERR, TERMINAL_STDOUT, TaskRestartCondition,
        TaskRestartPolicy, TaskView, TerminalControl, TerminalEnd, TerminalRequest, UlimitRequest,
        VirtualIpView}; }
    { use berth_model::view::bounds::{ARCHIVE_BYTES_MAX, ARGUMENT_MAX, CPUSET, CREATE_BYTES_MAX,
        EXEC_BYTES_MAX, EXEC_OUTPUT_MAX, EXPOSED_PORT, HEALTH_MS_MAX, HOSTS, LIST_MAX, MOUNTS_MAX,
        PORTS_MAX, SECRET_MAX, TEXT, command, host_selectors, label_changes}; }
    { use berth_node::keeper::{mark_exactly_one}; }
    { use berth_node::keeper::watchdog::{weakness}; }
    { use berth_node::streams::volume_jobs::{retain_storable}; }
    { use berth_node::vm::{flush_and_power_off}; }
    { use berth_node::volumes::mirror_copy::{mark_arrived}; }
    { use berth_node_base::nic::{nic_socket_directory}; }
    { use berth_node_base::tap::{any_exists}; }
    { use berth_node_datastore::locks::{exclude_writers}; }
    { use berth_node_hypervisor::{MirrorOptions}; }
    { use berth_node_hypervisor::qemu::{connect_to_agent, kvm_protections, last_cpu_model,
        snapshot_id}; }
    { use berth_node_switch::{MigrationLink}; }
    { use berth_scheduler::{secret_keys}; }
    { use berth_scheduler::replicas::{MembershipChange, MembershipRefusal}; }
    { use berth_scheduler::secret_keys::{FILE_NAME, KeyError, KeyFile, KeyRing, import,
        prepend_key}; }
    { use berth_scheduler_core::{services}; }
    { use berth_scheduler_core::directory::{SentRanges, SentServices, ranges_for, services_for}; }
    { use berth_scheduler_core::fleet::{Downtime, FileServerStep}; }
    { use berth_scheduler_core::fleet::admit::{Anchor, Origin, failover_hosts}; }
    { use berth_scheduler_core::mobility::{EvacuationStep, PlannedMove, Route, StoredObject,
        advise_until, drain_status_until, moves_to_datastore, plan_cell, plan_evacuation}; }
    { use berth_scheduler_core::placement::failover_capacity::{check, domains_of,
        restart_targets}; }
    { use berth_scheduler_core::services::{BATCH_MAX, ServicePlan, ServiceStatus, Vacancy, plan,
        status, task_problem}; }
    { use berth_scheduler_core::whatif::{CapacityScope, Effort, Trial, answer_with, trial}; }
    { use berth_simulate::{cell_balance, maintenance}; }
    { use berth_simulate::cell_balance::{run}; }
    { use berth_simulate::maintenance::{Options, run}; }
    { use berth_simulate::place::{WorkloadOptions, run_workload}; }
    { use berth_simulate::simulation::{swarm}; }
    { use berth_simulate::simulation::swarm::{Coverage, Outcome, run, run_many}; }
    { use berth_wire::nfs::{ping}; }
};
