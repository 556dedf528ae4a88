//! The public Rust paths that release fdc6c2a added to those of `rust_paths`.

#![allow(unused_imports, reason = "the imports are the check")]

#[rustfmt::skip]
const _: () = {
    { use berth_api::{SharedState, audit, controllers, translate, v1}; }
    { use berth_api::audit::{AuditLog, AuditOptions}; }
    { use berth_api::controllers::{Controllers, SUBMIT_DEADLINE, host_matching, host_on, image_gc,
        is_in_service, is_there, volume_schedules}; }
    { use berth_api::controllers::image_gc::{collect_if_full, free_space, is_full, run}; }
    { use berth_api::docker::{serve_with}; }
    { use berth_api::translate::{Invalid, cluster, cluster_reason, container, event, fields, filter,
        image, name, network, time, volume}; }
    { use berth_api::translate::cluster::{default_of, named, of_labels}; }
    { use berth_api::translate::cluster_reason::{cluster_reason}; }
    { use berth_api::translate::container::{DRIVER, InspectContext, archive, change,
        checked_request, command_line, confinement, detach, devices, exec, expansion, frame,
        has_run, health, host_config, inspect, labels, last_end, listing, log, placement,
        read_request, removal, request, restart, signal, spec, stats, status, tmpfs, top, update,
        volumes}; }
    { use berth_api::translate::container::archive::{path_stat}; }
    { use berth_api::translate::container::change::{apply}; }
    { use berth_api::translate::container::confinement::{UlimitRequest, cpus, highest_cpu,
        pids_limit, read}; }
    { use berth_api::translate::container::detach::{DetachKeys}; }
    { use berth_api::translate::container::devices::{DeviceMapping, read}; }
    { use berth_api::translate::container::exec::{ExecCreate, ExecStart, command, has_terminal,
        inspect, not_started, read, running, spec}; }
    { use berth_api::translate::container::expansion::{expand, pairs, words}; }
    { use berth_api::translate::container::frame::{Channel, LineFrames, LineTimes, PAYLOAD_MAX,
        frames}; }
    { use berth_api::translate::container::health::{HealthcheckRequest, of_image, show}; }
    { use berth_api::translate::container::host_config::{cpu_shares, show}; }
    { use berth_api::translate::container::listing::{FILTERS, Listing, name_pattern, summary}; }
    { use berth_api::translate::container::log::{LogConfigRequest, read}; }
    { use berth_api::translate::container::removal::{Conflict, Removal, RemovalContext, name_of,
        plan}; }
    { use berth_api::translate::container::request::{CommandWords, CreateRequest, HostConfig,
        NO_SWAP, NetworkingConfig, our_shares, size}; }
    { use berth_api::translate::container::restart::{RestartPolicyRequest, read, show}; }
    { use berth_api::translate::container::signal::{SIGHUP, SIGKILL, SIGTERM, parse, show}; }
    { use berth_api::translate::container::spec::{ContainerOptions, DiskSize, FOR_EVER, MEMORY_MIN,
        Merged, PlacementScope, STOP_TIMEOUT_SECONDS, check_demand, merge}; }
    { use berth_api::translate::container::stats::{nothing, show}; }
    { use berth_api::translate::container::tmpfs::{TmpfsOptions, read}; }
    { use berth_api::translate::container::top::{ColumnContext, show}; }
    { use berth_api::translate::container::update::{read, request}; }
    { use berth_api::translate::event::{FILTERS, Message, is_between, messages, passes, show}; }
    { use berth_api::translate::fields::{BODIES, COMMIT, CONTAINER_CREATE, Default, EXEC_CREATE,
        EXEC_START, Field, FieldRefusal, NETWORK_CONNECT, NETWORK_CREATE, NETWORK_DISCONNECT,
        QUERIES, Refused, Rule, Table, VOLUME_CREATE, check_commit, check_container_create,
        check_container_update, check_exec_create, check_exec_start, check_network_connect,
        check_network_create, check_network_disconnect, check_query, check_volume_create}; }
    { use berth_api::translate::filter::{Filters}; }
    { use berth_api::translate::image::{FILTERS, add_container, add_virtual_size, created, history,
        image_config, inspect, keep_named, layer_counts, parent, platform, reference, search,
        select, shared, summary, to_older, transfer}; }
    { use berth_api::translate::image::image_config::{ImageMetadata, committed, imported}; }
    { use berth_api::translate::image::platform::{check_incoming, check_stored}; }
    { use berth_api::translate::image::reference::{Reference, is_id_prefix, parse, repository}; }
    { use berth_api::translate::image::search::{SearchFilters, limit, split_term}; }
    { use berth_api::translate::image::transfer::{TransferDirection, error_line, layer, loaded,
        loading, pulling, pushed, status}; }
    { use berth_api::translate::name::{checked, generate}; }
    { use berth_api::translate::network::{DRIVER, EXTERNAL, FILTERS, Listed, NONE, NetworkRequest,
        all, default_network, is_predefined, nic, ports, predefined_id, read_address}; }
    { use berth_api::translate::network::nic::{AddressRequest, EndpointRequest, NicOptions,
        complete, endpoint_id, first_network, linked_name, network_mode, network_settings, rates,
        requested_networks, show_mac, show_to_older}; }
    { use berth_api::translate::network::ports::{Binding, bound, external_address, publishes, range,
        read, summary}; }
    { use berth_api::translate::time::{NEVER, duration_ns, moment, parse_ns, parse_past_ns, seconds,
        show, show_ns, span}; }
    { use berth_api::translate::volume::{ANONYMOUS, CAPACITY_LABEL, DRIVER, VolumeRequest,
        VolumeSettings, capacity, check_driver, mounts}; }
    { use berth_api::translate::volume::capacity::{read}; }
    { use berth_api::translate::volume::mounts::{BindRequest, DriverConfig, Mount, MountRequests,
        VolumeMountRequest, VolumeOptions, clean, read}; }
    { use berth_api::v1::{Limits, Options, document, errors, serve, serve_with}; }
    { use berth_api::v1::errors::{PROBLEM_JSON, Problem, ProblemKind}; }
    { use berth_cli_base::{clock, config, files, logging, pages, progress, tools, units}; }
    { use berth_cli_base::clock::{now, wait_until, wall}; }
    { use berth_cli_base::config::{ConfigError, Configuration, ENVIRONMENT_PREFIX, KeeperConfig,
        NodeConfig, Role, SchedulerConfig, SwitchConfig, keeper, listener, load, names, node, parse,
        scheduler, switch, tls}; }
    { use berth_cli_base::config::listener::{ListenerSection}; }
    { use berth_cli_base::config::names::{address, ip}; }
    { use berth_cli_base::config::scheduler::{AuditSection, BackupSection, ClusterSection,
        DockerSection, JoinSection, NodesSection, PlanningSection, RaftSection, RenewalSection,
        SchedulerConfig}; }
    { use berth_cli_base::config::tls::{TlsSection}; }
    { use berth_cli_base::files::{replace_file}; }
    { use berth_cli_base::logging::{FILTER_VARIABLE, LogFormat, start}; }
    { use berth_cli_base::pages::{all, all_of}; }
    { use berth_cli_base::progress::{Progress, line}; }
    { use berth_cli_base::tools::{IP, PROGRAMS, find, missing, require, require_assets,
        search_path}; }
    { use berth_cli_base::units::{accelerator, bytes, cpus, of, parse_bytes, parse_cpus, parse_days,
        parse_mib, parse_minutes, parse_positive_seconds, parse_seconds, parse_word, seconds, time,
        word}; }
    { use berth_client::{AuditQuery}; }
    { use berth_local_cell::{PrepareAssets, api, arguments, cell_file, down, identity, isolation,
        power, process_id, state, up}; }
    { use berth_local_cell::api::{stop_all, wait_ready}; }
    { use berth_local_cell::arguments::{Accelerator, DownArguments, Hypervisor, NetworkDriver,
        UpArguments}; }
    { use berth_local_cell::cell_file::{CellFile, DatastoreEntry, HostEntry, Kind, Process}; }
    { use berth_local_cell::down::{down, forget, remove_network, take_down}; }
    { use berth_local_cell::identity::{CellShape, HostIdentity, Identity, is_name}; }
    { use berth_local_cell::isolation::{Isolation, IsolationChoice, decide}; }
    { use berth_local_cell::power::{PowerArguments, kill, revive}; }
    { use berth_local_cell::process_id::{ProcessIdentity}; }
    { use berth_local_cell::state::{StateLock, default_directory, discard_unused, open}; }
    { use berth_metrics::{bundled, fleet, process}; }
    { use berth_metrics::bundled::{DASHBOARDS, DASHBOARD_FOLDER, DASHBOARD_PROVIDER, DATA_SOURCE,
        PROMETHEUS_URL, RULES}; }
    { use berth_metrics::fencing::{CONNECTIVITY_STATES}; }
    { use berth_metrics::fleet::{FleetMetrics, Gauges}; }
    { use berth_metrics::process::{register}; }
    { use berth_model::{DatastoreFault, DockerAction, DockerEvent, DockerEventBody,
        DockerEventSubject, EndpointPolicy, ExecStatus, FleetEventKind, HostAllocations, Placement,
        PlacementRefusal, PlacementSpec, PortRange, auth, builder, docker_event, endpoint_policy,
        files, monitoring, placement, shared_volume}; }
    { use berth_model::auth::{certificate, token}; }
    { use berth_model::auth::certificate::{Certificate, CertificateSubject, Revocation, Revocations,
        by_name}; }
    { use berth_model::auth::token::{Access, Credential, Digest, Grant, JoinToken, Joiner,
        NoCredential, NoJoinToken, Token}; }
    { use berth_model::availability::{AffectedVm, FailoverBlocker, HaPolicy, RecoveryState}; }
    { use berth_model::availability::witness::{HostConnectivity, LeaseObservation, LeaseStatus,
        LeaseWatch, WatchedLease}; }
    { use berth_model::builder::{BUILDER_LABEL, BUILDER_NAME, BuilderSettings, CACHE_VOLUME,
        CPU_LABEL, IMAGE_LABEL, MEMORY_LABEL, MEMORY_MIN, PREPARE_ENGINE}; }
    { use berth_model::cluster::{ClusterDrain, cpu, datastore, host}; }
    { use berth_model::cluster::cpu::{AUTO, CPU_LEVEL_LABEL, CPU_VENDOR_LABEL, CpuLevel,
        split_flags}; }
    { use berth_model::cluster::datastore::{DATASTORE_LABEL, Datastore, DatastoreFault}; }
    { use berth_model::cluster::host::{Accelerator, DatastoreFacts, Host, HostAllocations,
        HostFacts, HostState, NumaNode, NumaNodes, Supply}; }
    { use berth_model::command::{Relocation}; }
    { use berth_model::container::{FinishedRun, confinement, device, exec, guest_operation, health,
        log_driver, restart}; }
    { use berth_model::container::confinement::{Confinement, Limits, MASKED_PATHS, READ_ONLY_PATHS,
        Ulimit, UlimitResource}; }
    { use berth_model::container::device::{DEVICES_LABEL, Device, DeviceKind}; }
    { use berth_model::container::exec::{ExecSpec, ExecState, ExecStatus, FromExec, OUTPUT_WINDOW,
        ToExec, output_cost}; }
    { use berth_model::container::guest_operation::{ChangeKind, FileChange, GuestOperation,
        PathInfo, ProcessInfo}; }
    { use berth_model::container::health::{CheckResult, Health, HealthCheck, HealthReport}; }
    { use berth_model::container::log_driver::{LogDriver, Syslog, SyslogFormat, SyslogServer}; }
    { use berth_model::container::restart::{RestartPolicy, Restarts}; }
    { use berth_model::docker_event::{DockerAction, DockerEvent, DockerEventBody,
        DockerEventSubject}; }
    { use berth_model::endpoint::{PLACEMENT_LABELS, PRIVILEGED_LABEL}; }
    { use berth_model::endpoint_policy::{CLUSTER_LABEL, EndpointPolicy, PortRange}; }
    { use berth_model::event::{FleetEventKind}; }
    { use berth_model::files::{BindSource, FILES_LABEL, FILES_MAX, FILES_VOLUME, FileCopy, FileKind,
        FileState, FileVersion, FilesOperation, PLAN_MAX, PushPlan, PushReport, StoreRequest,
        StoredFile, TIME_ZONE_FILES, TREE, is_valid_path, is_within, overlap}; }
    { use berth_model::guest::{FILES_SINCE, GuestStatus, SHARED_VOLUMES_SINCE, UNASSIGNED_MAC,
        WARM_UP_ARGUMENT}; }
    { use berth_model::handover::{ExecChannelState, HandoverOffer, VmShape}; }
    { use berth_model::image::{reference, registry}; }
    { use berth_model::image::reference::{ImageName, parse, repository}; }
    { use berth_model::image::registry::{Credentials, Distribution, FoundRepository, LayerStep,
        Platform, PullOrder, PullSelector, PushOrder, RegistryErrorKind, Repository, SearchOrder}; }
    { use berth_model::mobility::{MigrationBlocker, MigrationOutcome, MigrationReason}; }
    { use berth_model::monitoring::{ListenAddress, METRICS_LABEL}; }
    { use berth_model::network::{EXTERNAL_MTU, ExternalNetwork, LinkTarget}; }
    { use berth_model::placement::{demand, explanation, reservation, rule}; }
    { use berth_model::placement::demand::{Demand, DiskDemand, Shares, guest_overhead,
        memory_class}; }
    { use berth_model::placement::explanation::{Explanation, Filter, PlacementRefusal, Relaxation};
        }
    { use berth_model::placement::reservation::{Placement, PlacementSpec, Reservation, Victim}; }
    { use berth_model::placement::rule::{DatastoreSelector, HostSelector, Rule, RuleKind, RuleSpec,
        Scope, Selector, Strength, Term}; }
    { use berth_model::shared_volume::{DIRECTORY, FILE_SERVER_LABEL, GATEWAY, READERS, SERVER,
        SHARED_OPTION, SHARED_VOLUMES_LABEL, SUBNET, StorageLink, WRITERS, client_place,
        has_shared_option, storage_links}; }
    { use berth_model::stream::{ImageTransferOrder, VolumeStreamRequest}; }
    { use berth_model::view::{AttentionView, AuditEntry, AuditView, CallerView, ClusterChoiceView,
        ClusterDrainRequest, ClusterDrainView, ClusterFitView, ClusterSummaryView,
        DockerAddressView, EndpointDeletionView, EndpointPolicyPatch, EndpointPolicyView,
        FailoverRequest, HeadroomView, LogLineView, LogsView, MapHostView, MapVmView,
        MigrationOptions, MonitorCertificateRequest, MonitorRevocationRequest,
        MonitorRevocationView, OverviewView, PlacementReasonsView, SampleView, TargetGroupView,
        WhatIfOptions}; }
    { use berth_model::volume::{default_store_of, is_manual_backup}; }
    { use berth_node::{keeper_link, vm_settings}; }
    { use berth_node::agent::{AgentContext, InspectVm, InspectionError, InspectionGuard,
        SetReportSink}; }
    { use berth_node::assignment_diff::{DiffStep, LocalVm, StopSent}; }
    { use berth_node::assignment_diff::migrations::{LocalMigration, LocalMigrationStage,
        MigrationDiffStep}; }
    { use berth_node::facts::{FactsCollector, FencingSafeguards, StaticHostFacts}; }
    { use berth_node::keeper::{KeeperStatus, LaunchPermit, NodeHeartbeat}; }
    { use berth_node::keeper::decide::{HealthChange, KeeperDecision, KeeperHealth, KeeperPolicy,
        KeeperStep, RunSurvey, SurveyedRun, health_changes}; }
    { use berth_node::keeper_link::{KeeperClient, run_keeper_client}; }
    { use berth_node::options::{BlockedDestinations}; }
    { use berth_node::output::{LogExtent, OutputChunk, ReadPosition, exit_path}; }
    { use berth_node::session::{AgentOrders, AssignmentVerdict, GenerationCheck, GenerationFloor,
        LeaderContact, SendObservations, SessionContext, WatchTerms}; }
    { use berth_node::streams::{StreamContext, volume_jobs}; }
    { use berth_node::streams::volume_jobs::{execute, keep_known}; }
    { use berth_node::vm::{ExecEvents, InspectionMarker, REFRESH_INTERVAL, VmPhase}; }
    { use berth_node::vm::lifecycle::{DeferredOrder, GuestAgentEvent, HypervisorEvent,
        LifecycleAction, LifecycleEvent, LifecycleState, MigrationEvent, OrderEvent, PowerOffCause,
        PreviousState, RunOutcome, RunOutcomeKind, TaskEvent}; }
    { use berth_node::vm::migration::{ChannelEnd, MigrationChannel, MigrationChannels,
        MigrationDecision, MigrationDirective, MigrationResult, MigrationRole, MigrationSide,
        RunOwner, state_machine}; }
    { use berth_node::vm::migration::state_machine::{MigrationAction, MigrationDecision,
        MigrationInput, MigrationMachineState, MigrationResult, MigrationSide, step}; }
    { use berth_node::vm_settings::{VmSettings}; }
    { use berth_node::volumes::{job_client, mirror_copy}; }
    { use berth_node::volumes::job_client::{JobClient}; }
    { use berth_node::volumes::mirror_copy::{CopyDirectory, MirrorCopy, has_arrived, has_left, of};
        }
    { use berth_node::witness::judge::{LeaseJudge, LeaseReading}; }
    { use berth_node_base::{BUILD, address, clock, control, error_chain, files, json_file, limits,
        mounts, nic, qcow2, randomness, readiness, state_file, syslog, tap, topology, validation}; }
    { use berth_node_base::address::{is_host_or_link_local, is_host_or_link_local_address}; }
    { use berth_node_base::clock::{Millis, boot_id, now, since_boot_ms}; }
    { use berth_node_base::control::{ControlError, ControlLink, bind, hello}; }
    { use berth_node_base::error_chain::{with_causes}; }
    { use berth_node_base::files::{found, is_full, read_bounded, sync_directory, write_durably}; }
    { use berth_node_base::json_file::{JsonFormat}; }
    { use berth_node_base::limits::{Limits}; }
    { use berth_node_base::mounts::{Mount, here, holding, parse}; }
    { use berth_node_base::nic::{cables, tap_name}; }
    { use berth_node_base::qcow2::{Header, header}; }
    { use berth_node_base::randomness::{jitter, number, word}; }
    { use berth_node_base::readiness::{register}; }
    { use berth_node_base::state_file::{StateFile}; }
    { use berth_node_base::syslog::{NearServer, SyslogOptions, url}; }
    { use berth_node_base::tap::{Trunk, existing, is_any_there, open}; }
    { use berth_node_base::topology::{Node, SYSTEM, Topology}; }
    { use berth_node_base::validation::{OptionsError, absolute, refuse, word}; }
    { use berth_node_datastore::{BASE_FORMAT, Datastore, DatastoreCheck, DatastoreError,
        DatastoreOptions, DatastoreSurvey, MARKER, Reached, ReachedReader, Registrar,
        RegistrarOptions, lease, locks}; }
    { use berth_node_datastore::lease::{APPLIED_FENCES_MAX, FRESH, LeaseRecord, read, withdraw,
        write}; }
    { use berth_node_datastore::locks::{LockProbeResults, OwnLock, lock_byte, probe}; }
    { use berth_node_hypervisor::{BootSlot, CONSOLE_FILE, CopiedDisk, DISK_FILE, Deadlines,
        DiskExport, GuestCpu, GuestStream, Hypervisor, IncomingVm, LaunchError, LaunchPlan, MIRROR,
        Migratable, Mirroring, MonitorError, OpenDisk, PIECE, ProcessEnd, ProcessUsage, RunningVm,
        StartGuard, VolumeDisk, disk_links, freezer, machine_name, overhead, qemu, simulated}; }
    { use berth_node_hypervisor::disk_links::{links, mirror_begins, mirror_ends}; }
    { use berth_node_hypervisor::freezer::{FREEZER, is_halted}; }
    { use berth_node_hypervisor::qemu::{AcceleratorChoice, Qemu, QemuOptions, check_jail,
        check_writes, clones, command_line, confinement, find_process, from_raw, nic_socket,
        number_of, revert, snapshots, version}; }
    { use berth_node_hypervisor::qemu::clones::{Clones, ClonesOptions, ColdBootReason,
        NetworkBackend, PoolLimits, TemplateKind}; }
    { use berth_node_hypervisor::qemu::command_line::{BootSource, CONTENTS, Disk, ListenerFds,
        MachineConfig, MemoryBacking, NetworkBackend, UserNetwork, VmNetdev, arguments,
        arguments_from, blank, cpu, doubled_commas, log_device, probe_arguments,
        processors_of_nodes, template_arguments, volumes}; }
    { use berth_node_hypervisor::qemu::command_line::cpu::{features, option}; }
    { use berth_node_hypervisor::qemu::command_line::volumes::{content, content_of, devices,
        storage_daemon}; }
    { use berth_node_hypervisor::qemu::confinement::{Cgroups, CgroupsError, CgroupsOptions,
        ConfinementGuard, Confiner, Gauges, NumaBinding, ProcessConfinement, forget,
        group_directories}; }
    { use berth_node_hypervisor::qemu::nic_socket::{FILE, NicSockets, discard, discard_of,
        socket_id_in, sweep, try_tap}; }
    { use berth_node_hypervisor::simulated::{Simulated}; }
    { use berth_node_images::{ArchiveOutcome, Collected, DerivedImage, IncomingArchive,
        LayerEncoding, LoadError, Loader, Progress, SavePlan, SavedFrom, TenantImageView,
        TransferError, TransferEvent, collect, registry, sweep}; }
    { use berth_node_images::registry::{DOCUMENT_MAX, Descriptor, ImagePlatform, Manifest,
        PlatformFit, PushedManifest, Registries, RegistryError, RegistryOptions, RegistrySession,
        SessionPurpose, UploadStart, chunk, distribution}; }
    { use berth_node_squashfs::{Catalog, CatalogError, DataArea, Extent, StoreError, finish,
        start_writing, tree, write_bare}; }
    { use berth_node_squashfs::tree::{BYTES_MAX, Inode, InodeSource, NAMES_MAX, Tree, TreeError}; }
    { use berth_node_switch::{Configuration, Counts, DhcpLease, FromSwitch, LeaseRequest,
        NetworkState, NetworkStateChange, NicSocketSpec, Options, SSH_PORT, SwitchError, SwitchInfo,
        SwitchStatus, ToSwitch, UplinkOptions, firewall_sees_bridges, hello, probe_kernel_driver,
        run, run_switch_client, socket}; }
    { use berth_raft::{FormerRole, MembershipChange, MembershipRefusal, PeerProgress, bootstrap}; }
    { use berth_raft::bootstrap::{GroupBootstrapError, GroupPosition, bootstrap_group, last_state,
        rebootstrap_group}; }
    { use berth_raft::stepped::{PendingAnswer, PendingChange, SteppedDisk, SteppedExit,
        SteppedPacket}; }
    { use berth_scheduler::{PlaceItemRequest, PlacedItem, WhatIfQuery, WhatIfResult}; }
    { use berth_scheduler::actor::{watchers}; }
    { use berth_scheduler::actor::machine::{Leadership, PublishedState}; }
    { use berth_scheduler::actor::watchers::{Fleets, WatchGuard, Watchers}; }
    { use berth_scheduler::backup::{BackupHeader}; }
    { use berth_scheduler::backup::restore::{RestoredCell}; }
    { use berth_scheduler::backup::schedule::{BackupFile, backup_files}; }
    { use berth_scheduler_core::{assignment, detection, directory, fleet, headroom, liveness,
        mobility, placement, planner, whatif}; }
    { use berth_scheduler_core::assignment::{assignment_for, run_order}; }
    { use berth_scheduler_core::detection::{Detector, DetectorAction, QUIET_MS, watch_for}; }
    { use berth_scheduler_core::directory::{SentDirectory, directory_for, hosts_concerned}; }
    { use berth_scheduler_core::fleet::{ClusterLoad, Compacted, DatastoreProblems, Departed, Diff,
        Fleet, HostCounts, HostLoad, LoadChange, NetworkLocations, ORPHAN_OF, Prefixed, ReplicaInfo,
        ReservationsByHost, RollCall, TRANSIENT, admit, format, rules, snapshot}; }
    { use berth_scheduler_core::fleet::admit::{AdmissionRequest, Delta, DiskAssignment, Disks,
        FILTERS, HostFilter, LoadBasis, kept_hosts, numa_share}; }
    { use berth_scheduler_core::fleet::format::{COMMAND_MAX, FormatError, decode_command,
        encode_command}; }
    { use berth_scheduler_core::fleet::rules::{Broken, Bucket, BucketCounts, BucketHosts, Counted,
        GroupCounts, GroupKey, HostPosition, MatchedRules, PlacedSubject, PlacementBuckets,
        RuleMatch, ScopeBuckets, allows, breaks, cost, datastore_breaks, datastore_matches,
        host_breaks, host_matches, least}; }
    { use berth_scheduler_core::headroom::{Capacity, Headroom, of_cluster, of_hosts}; }
    { use berth_scheduler_core::liveness::{Liveness}; }
    { use berth_scheduler_core::mobility::{Advice, DrainStatus, Leaving, MoveProposal, Mover, Usage,
        advise, drain_status, moves_for, moves_to_cluster}; }
    { use berth_scheduler_core::placement::{AdmissionRequest, DatastoreScore, Delta, FILTERS,
        Guides, HostFilter, LoadBasis, PlacementIndex, PlacementQuery, Score, Ticket, explain,
        failover_capacity, index, relocation, scan}; }
    { use berth_scheduler_core::placement::failover_capacity::{FailoverCapacity, MemberKey,
        MemberSpec, restart_plan, seed_of}; }
    { use berth_scheduler_core::placement::index::{PlacementIndex, Ticket}; }
    { use berth_scheduler_core::placement::relocation::{for_create, for_start, is_movable,
        room_by_cluster}; }
    { use berth_scheduler_core::placement::scan::{decide, decide_among, decide_datastore}; }
    { use berth_scheduler_core::planner::{ITEMS_MAX, Plan, PlanOutcome, Planner, Share, placing}; }
    { use berth_scheduler_core::planner::placing::{ExplainTask, Explained, FinishedJob, Now,
        PlaceAnswer, PlaceBatch, PlaceFailure, PlaceItemRequest, PlaceMode, PlacedItem,
        PlacementWorker, ReserveOutcome, ReserveProposal, WorkerCounts, WorkerLimits}; }
    { use berth_scheduler_core::whatif::{AfterLoss, ByCluster, Capacity, Move, MoveSubject, Moves,
        WhatIfQuery, WhatIfResult, answer}; }
    { use berth_scheduler_solvers::{balancing, failover, packing}; }
    { use berth_scheduler_solvers::balancing::{HostRow, Imbalance, Move, Plan, Settings,
        SettingsError, VmRow, imbalance, plan}; }
    { use berth_scheduler_solvers::failover::{ANY_HOST, Cluster, CpuMemory, Dedicated, Dimension,
        Failover, Handle, Host, Percentage, PlanningEffort, Shortfall, Slot, SlotPolicy, SlotSize,
        Tolerance, Vm}; }
    { use berth_scheduler_solvers::packing::{Budget, Guide, HostRow, Move, Plan, Settings,
        SettingsError, VmRow, lower_bound, plan_moves}; }
    { use berth_simulate::{BenchReport, simulation}; }
    { use berth_simulate::ha::{ScenarioReport, ScenarioVerdict}; }
    { use berth_simulate::history::{HistoryError, RegisterAction}; }
    { use berth_simulate::place::{FleetOptions, TenantsOptions, run_fleet, run_tenants}; }
    { use berth_simulate::plan::{ChurnResults}; }
    { use berth_simulate::simulation::{Options, SimulationReport, SimulationVerdict, Trace, outage,
        run, run_many}; }
    { use berth_simulate::simulation::outage::{Flaw, Outcome, run}; }
};
