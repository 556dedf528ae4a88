//! Every public Rust path that a release had. This file stops compiling when one of them is gone.
//!
//! Fields, methods and items that macros define are not listed.

#![allow(unused_imports, reason = "the imports are the check")]

#[rustfmt::skip]
const _: () = {
    { use berth_api::{Listener, ServeError, Serving, docker, listener, placement}; }
    { use berth_api::docker::{Options, fields, routes, serve, translate}; }
    { use berth_api::docker::fields::{BODIES, COMMIT, CONTAINER_CREATE, Default, EXEC_CREATE,
        EXEC_START, Field, NETWORK_CONNECT, NETWORK_CREATE, NETWORK_DISCONNECT, QUERIES, Refused,
        Rule, Table, VOLUME_CREATE, Verdict, check_commit, check_container_create,
        check_container_update, check_exec_create, check_exec_start, check_network_connect,
        check_network_create, check_network_disconnect, check_query, check_volume_create}; }
    { use berth_api::docker::routes::{Endpoint, Matched, ROUTES, Served, find}; }
    { use berth_api::docker::translate::{Invalid, archive, capacity, change, confinement, container,
        detach, devices, event, exec, expansion, filter, frame, health, host_config, image, listing,
        log, making, mounts, name, network, nic, platform, ports, reference, removal, request,
        restart, search, signal, spec, stats, time, tmpfs, top, transfer, update, volume}; }
    { use berth_api::docker::translate::archive::{path_stat}; }
    { use berth_api::docker::translate::capacity::{read}; }
    { use berth_api::docker::translate::change::{apply}; }
    { use berth_api::docker::translate::confinement::{UlimitWish, cpus, highest_cpu, pids_limit,
        read}; }
    { use berth_api::docker::translate::container::{DRIVER, Surroundings, checked_request,
        command_line, has_run, inspect, labels, last_end, placement, read_request, status, volumes};
        }
    { use berth_api::docker::translate::detach::{DetachKeys}; }
    { use berth_api::docker::translate::devices::{DeviceMapping, read}; }
    { use berth_api::docker::translate::event::{FILTERS, Message, is_between, messages, passes,
        show}; }
    { use berth_api::docker::translate::exec::{ExecCreate, ExecStart, command, has_terminal,
        inspect, not_started, read, running, spec}; }
    { use berth_api::docker::translate::expansion::{expand, pairs, words}; }
    { use berth_api::docker::translate::filter::{Filters}; }
    { use berth_api::docker::translate::frame::{Channel, LineFrames, LineTimes, PAYLOAD_MAX,
        frames}; }
    { use berth_api::docker::translate::health::{HealthWish, of_image, show}; }
    { use berth_api::docker::translate::host_config::{cpu_shares, show}; }
    { use berth_api::docker::translate::image::{FILTERS, add_container, add_virtual_size, created,
        history, inspect, keep_named, layer_counts, parent, select, shared, summary, to_older}; }
    { use berth_api::docker::translate::listing::{FILTERS, Listing, name_pattern, summary}; }
    { use berth_api::docker::translate::log::{LogWish, read}; }
    { use berth_api::docker::translate::making::{Words, committed, imported}; }
    { use berth_api::docker::translate::mounts::{DriverConfig, Mount, VolumeOptions, Wish, Wishes,
        clean, read}; }
    { use berth_api::docker::translate::name::{checked, made_up}; }
    { use berth_api::docker::translate::network::{DRIVER, EXTERNAL, FILTERS, Listed, NONE,
        NetworkRequest, all, default_network, is_predefined, predefined_id, read_address}; }
    { use berth_api::docker::translate::nic::{AddressRequest, EndpointRequest, NicWish, complete,
        endpoint_id, first_network, linked_name, network_mode, network_settings, rates, show_mac,
        show_to_older, wishes}; }
    { use berth_api::docker::translate::platform::{check_incoming, check_stored}; }
    { use berth_api::docker::translate::ports::{Binding, bound, own_place, publishes, range, read,
        summary}; }
    { use berth_api::docker::translate::reference::{Reference, is_id_prefix, parse, repository}; }
    { use berth_api::docker::translate::removal::{Around, Conflict, Removal, name_of, plan}; }
    { use berth_api::docker::translate::request::{CreateRequest, HostConfig, NO_SWAP,
        NetworkingConfig, Words, our_shares, size}; }
    { use berth_api::docker::translate::restart::{RestartWish, read, show}; }
    { use berth_api::docker::translate::search::{Wishes, limit, place}; }
    { use berth_api::docker::translate::signal::{SIGHUP, SIGKILL, SIGTERM, parse, show}; }
    { use berth_api::docker::translate::spec::{DiskSize, FOR_EVER, MEMORY_MIN, Merged,
        STOP_TIMEOUT_SECONDS, Wanted, Within, check_demand, merge}; }
    { use berth_api::docker::translate::stats::{nothing, show}; }
    { use berth_api::docker::translate::time::{NEVER, duration_ns, moment, parse_ns, parse_past_ns,
        seconds, show, show_ns, span}; }
    { use berth_api::docker::translate::tmpfs::{TmpfsOptions, read}; }
    { use berth_api::docker::translate::top::{Around, show}; }
    { use berth_api::docker::translate::transfer::{Way, layer, loaded, loading, pulling, pushed,
        status, trouble}; }
    { use berth_api::docker::translate::update::{read, request}; }
    { use berth_api::docker::translate::volume::{ANONYMOUS, CAPACITY_LABEL, DRIVER, VolumeRequest,
        VolumeWish, check_driver}; }
    { use berth_api::listener::{Listener, ServeError, Serving}; }
    { use berth_api::placement::{Limits, Options, document, errors, serve}; }
    { use berth_api::placement::errors::{Kind, PROBLEM_JSON, Problem}; }
    { use berth_assets::{assemble, cache, elf, install, kernel, packages, process, say}; }
    { use berth_assets::cache::{Cache, partial}; }
    { use berth_assets::elf::{is_static_program, section}; }
    { use berth_assets::install::{CURRENT, Installed, Source, install, is_pinned}; }
    { use berth_assets::kernel::{Kernel, newest_package, prepare}; }
    { use berth_assets::packages::{Apt, QEMU, Tool, dependency_of, is_known, is_root}; }
    { use berth_assets::process::{capture, command, find, search_path, succeed}; }
    { use berth_client::{Client, ClientError, EventsQuery, ListQuery, Security, WriteOptions, view};
        }
    { use berth_client::view::{AdmissionView, AdviceView, AfterLossView, AvailabilityPatch,
        AvailabilityPolicyView, AvailabilityView, BackupView, BreachView, CapacityRequest,
        CapacityView, CasualtyView, CellView, CertificateRequest, CertificateView, CertifiedRole,
        ClusterCapacityView, ClusterPolicyView, ClusterRequest, ClusterView,
        ContainerNetworkRequest, ContainerNetworkView, ContainerVmRequest, ContainerVmView,
        DatastoreChange, DatastoreView, DecisionView, DemandRequest, DemandView, DiskPlaceView,
        DiskRequest, DockerSettings, DomainView, DrainRequest, DrainView, DrainedVolumeView,
        EndpointPatch, EndpointRequest, EndpointSettings, EndpointView, EventPageView, EventView,
        EvidenceView, ExplanationView, ExtendRequest, GrantView, HostDrainView, HostPatch,
        HostRefusalView, HostView, ImageView, ImbalanceView, IncidentView, JobStateView,
        JoinRequest, JoinedView, LeavingState, LeavingView, LeftRunView, ListView, LossView,
        MemberRole, MemberView, MetaView, MigrationRequest, MigrationView, MigrationsView,
        MilestoneView, MoveView, NetworkKind, NetworkView, NewTokenView, NumaNodeView, PlaceView,
        PlacementItem, PlacementRequest, PlacementsView, PolicyRequest, PolicyView, PortHosts,
        ProblemView, ProposalView, ProposedMoveView, QuotaPatch, QuotaView, ReadinessView,
        ReplicaRequest, ReplicaView, ReplicasView, ReservationView, ResourcesView, RevisionView,
        RevocationRequest, RevocationView, RevocationsView, RollCallView, RuleKindView, RulePut,
        RuleRequest, RuleStatusView, RuleView, SYSTEM_ENDPOINT, ShutdownRequest, StateView,
        StopRequest, TermView, TokenRequest, TokenView, TrialView, UsageView, VictimView,
        VolumeAdoption, VolumeChange, VolumeJobRequest, VolumeJobView, VolumeScheduleRequest,
        VolumeScheduleView, VolumeSnapshotView, VolumeStoreRequest, VolumeStoreView, VolumeView,
        WhatIfRequest, WhatIfView, bounds}; }
    { use berth_client::view::bounds::{ADDRESS, ADDRESS_MAX, BACKUP, BACKUP_MAX, BANDWIDTH_MAX,
        BANDWIDTH_MIN, BATCH_MAX, CAPACITY_MAX, CERTIFIED, CERTIFIED_MAX, CONTAINER_NAME, COUNT_MAX,
        CPU_MAX, CPU_SUM_MAX, CREDENTIAL, DISKS_MAX, DISK_MAX, DISK_MIN, DNS_MAX, EVERY_MINUTES_MAX,
        EXPLAIN_MAX, EXPORT, EXPORT_MAX, FOLDER_MAX, HOLD_MAX, HOSTS_MAX, HOST_ID, HOST_NAME,
        HOST_NAME_MAX, IMAGE, IMAGE_MAX, IPV4, IPV4_MAX, ISOLATION_ADDRESSES_MAX, LABEL, LABELS_MAX,
        LABEL_MAX, LABEL_VALUE_MAX, MACHINE_MEMORY_MIN, MEMORY_MAX, MEMORY_MIN, NAME, NAME_MAX,
        NETWORKS_MAX, NUMBER, PATH, PATH_MAX, REPLICA_MAX, RESOURCES_MAX, RESOURCE_MAX, SCOPE,
        SIGNAL, SIGNING_REQUEST, SUBNET, SUBNET_MAX, SUM_MAX, TERMS_MAX, TERM_VALUE_MAX, USER,
        USES_MAX, VALUES_MAX, VARIABLE, VOLUME_MAX, WORD, WORDS_MAX, WORD_MAX, any_names, dns,
        docker_labels, isolation_addresses, label_terms, labels, networks, resources, some_hosts,
        values, variables, words}; }
    { use berth_lz4::{CompressError, DecompressError, compress, compress_into,
        compress_prepend_size, decompress, decompress_into, get_maximum_output_size,
        uncompressed_size}; }
    { use berth_metrics::{Error, IntCounter, IntGauge, Registry, api, backup, certificate, clones,
        disk, exposition, fencing, node, raft, scheduler, vm}; }
    { use berth_metrics::api::{ApiMetrics, DOCKER, NO_ROUTE, PLACEMENT, STREAM_KINDS}; }
    { use berth_metrics::backup::{BackupMetrics}; }
    { use berth_metrics::certificate::{register, register_with}; }
    { use berth_metrics::clones::{BOOTS, CloneMetrics, MADE, REASONS}; }
    { use berth_metrics::disk::{DiskMetrics}; }
    { use berth_metrics::exposition::{CONTENT_TYPE, text}; }
    { use berth_metrics::fencing::{FencingMetrics, STANDINGS}; }
    { use berth_metrics::node::{NodeMetrics, SESSION_STATES, STEPS, STREAM_KINDS, SWITCH_LOSSES,
        SWITCH_WAYS}; }
    { use berth_metrics::raft::{RaftMetrics}; }
    { use berth_metrics::scheduler::{AvailabilityMetrics, DatastoreMetrics, MigrationMetrics,
        PlacementOutcomes, PlacerMetrics, SchedulerMetrics}; }
    { use berth_metrics::vm::{END_PHASES, MIGRATION_OUTCOMES, MIGRATION_PHASES, MIGRATION_SIDES,
        OUTCOMES, PHASES, STATES, VmMetrics, VmSample}; }
    { use berth_model::{Access, Admission, Assignment, AssignmentUpdate, Attachments, BlobDigest,
        Bytes, CellId, Change, Cluster, ClusterId, ClusterPolicy, Command, CommandBody, Confinement,
        ContainerId, ContainerSpec, ContainerVm, Credential, Datastore, DatastoreId,
        DatastoreTrouble, Deed, Demand, DiskDemand, Endpoint, EndpointId, Epoch, Event, ExecId,
        ExecSpec, ExecStanding, ExecState, Exit, Explanation, Fact, FeatureLevel, Filter, FoundVm,
        GangId, Generation, Grant, Happening, Health, HealthCheck, HealthReport, Held, Host,
        HostFacts, HostId, HostPort, HostState, IdempotencyKey, Image, ImageId, Incarnation,
        JobReport, JobState, LayerId, Limits, LogDriver, Meta, MilliCpus, Named, Network, NetworkId,
        Nic, NumaNodes, Permille, Place, PlacementWish, Protocol, PublishedPort, Quota, Rates,
        Refusal, Rejection, Report, RequestId, Reservation, ReservationId, Resources, RestartPolicy,
        Restarts, Revision, Rule, RuleId, RuleKind, RuleSpec, RunOrder, Scope, Selector, Shares,
        Strategy, Strength, Subject, Subnet, Subnet6, Supply, SwitchAddress, Timestamp, Token,
        TokenId, Told, Trust, Usage, Victim, VmOrder, VmState, Volume, VolumeId, VolumeJob,
        VolumeMount, VolumePlace, VolumeSchedule, VolumeSnapshot, VolumeState, VolumeStore,
        VolumeWork, Want, What, assignment, availability, certificate, change, cluster, command,
        confinement, container, cpu, datastore, demand, device, endpoint, errand, event, exec,
        explanation, feature_level, guest, handover, happening, health, host, ids, image,
        log_driver, meta, migration, mobility, network, notation, reference, registry, rejection,
        report, reservation, restart, revision, rule, session, stream, token, units, view, volume};
        }
    { use berth_model::assignment::{Assignment, AssignmentUpdate, RunOrder, UpdateError, VmOrder,
        Want}; }
    { use berth_model::availability::{AvailabilityPolicy, Balancing, BalancingGoal, BalancingMode,
        Care, Casualty, DISK_IS_LOCKED, Dependency, Evidence, FENCES_LABEL, FENCES_STRONG,
        FENCES_WEAK, Fate, FenceNumber, Finding, Hindrance, Incident, IsolationResponse, Locks,
        MigrationLimits, Milestone, Mobility, Promise, Proof, Readiness, ShutdownPolicy, witness}; }
    { use berth_model::availability::witness::{Fence, FencedRun, LeaseSeen, MachineKind, Sighting,
        Standing, Watch, Watched}; }
    { use berth_model::certificate::{Certificate, Holder, Revocation, Revocations, by_name}; }
    { use berth_model::change::{Answer, Change}; }
    { use berth_model::cluster::{Admission, Cluster, ClusterPolicy, Strategy}; }
    { use berth_model::command::{Bootstrap, Command, CommandBody, Condition, ContainerUpdate,
        Decision, NewContainer, NewImage, NewNetwork, NewRule, NewToken, NewVolume, PlaceItem,
        Planned, Principal, RemovedImage, Reserve, ReserveItem}; }
    { use berth_model::confinement::{Confinement, Limits, MASKED_PATHS, READ_ONLY_PATHS, Ulimit,
        UlimitResource}; }
    { use berth_model::container::{BOOT_LABEL, COLD_BOOT, ContainerSpec, ContainerVm, Ended, Exit,
        NetworkMode, StopOrder, VmState, label_warnings}; }
    { use berth_model::cpu::{AUTO, CPU_LEVEL_LABEL, CPU_VENDOR_LABEL, CpuLevel, split_flags}; }
    { use berth_model::datastore::{DATASTORE_LABEL, Datastore, DatastoreTrouble}; }
    { use berth_model::demand::{Demand, DiskDemand, Shares, guest_overhead, memory_class}; }
    { use berth_model::device::{DEVICES_LABEL, Device, DeviceKind}; }
    { use berth_model::endpoint::{Endpoint, EndpointDefaults, Quota, Usage}; }
    { use berth_model::errand::{ChangeKind, Errand, FileChange, PathInfo, ProcessInfo}; }
    { use berth_model::event::{Event, Subject, What}; }
    { use berth_model::exec::{ExecSpec, ExecStanding, ExecState, FromExec, OUTPUT_WINDOW, ToExec,
        output_cost}; }
    { use berth_model::explanation::{Explanation, Filter, Refusal, Relaxation}; }
    { use berth_model::feature_level::{FeatureLevel}; }
    { use berth_model::guest::{AGENT_PORT, BASE_SERIAL, CAPABILITY_NAMES, CLOCKS_SINCE,
        Capabilities, DELTA_SERIAL, DEVICES_SINCE, ExitCause, ExitStatus, GuestLease, GuestNetwork,
        GuestNic, GuestNics, GuestSpec, GuestToHost, HALTS_SINCE, HostToGuest, LINGER_SECONDS,
        LOG_PORT, LOG_RESERVE, MODULE_CHUNK_MAX, ModuleChunk, ModuleRequest, NICS_SINCE,
        NOBODYS_MAC, PROTOCOL_MAX, PROTOCOL_MIN, ProcessSpec, REHEARSAL, STDIN_DATA_MAX,
        STDIN_WINDOW, Standing, StartFailure, Stdio, TmpfsMount, VOLUMES_SINCE}; }
    { use berth_model::handover::{AgentLink, Conversation, Handover, MACHINE_MODEL, MachineModel,
        MovedExec, Offer, Shape}; }
    { use berth_model::happening::{Deed, Happening, Named, Told}; }
    { use berth_model::health::{CheckResult, Health, HealthCheck, HealthReport}; }
    { use berth_model::host::{Accelerator, DatastoreFacts, Held, Host, HostFacts, HostState,
        NumaNode, NumaNodes, Supply}; }
    { use berth_model::ids::{Epoch, Generation, IdError}; }
    { use berth_model::image::{Image, ImageConfig, ImageLayer, is_digest}; }
    { use berth_model::log_driver::{LogDriver, Syslog, SyslogFormat, SyslogServer}; }
    { use berth_model::meta::{Meta}; }
    { use berth_model::migration::{Copies, MIGRATES_LABEL, MIRRORS_LABEL, MigrationCost,
        MigrationNumber, MigrationOrder, Progress, is_upgrade, q35_version}; }
    { use berth_model::mobility::{Cause, Drain, Manner, Migration, Move, Obstacle, Outcome, Reason,
        Shutdown}; }
    { use berth_model::network::{ADDRESSES_LABEL, Attachments, DEFAULT_NETWORK, Directory,
        DirectoryUpdate, GATEWAY_MAC, HostAddresses, HostPort, KeptAddresses, Linked, MTU,
        NETWORKS_LABEL, NICS_MAX, NUMBERS, NameServers, Neighbour, Network, Nic, OUTER_MTU,
        OWN_PORTS_LABEL, Outer, POOLS, PORTS_WHERE_IT_RUNS, ParseError, PortTarget, Protocol,
        PublishedPort, Rates, SWITCH_LABEL, Subnet, Subnet6, SwitchAddress, Trust, VXLAN_LABEL,
        mac_of}; }
    { use berth_model::notation::{duration, escape_line, escape_lines, rate, size}; }
    { use berth_model::reference::{ImageName, parse, repository}; }
    { use berth_model::registry::{Credentials, Distribution, FoundRepository, LayerStep, Platform,
        PullOrder, PushOrder, RegistryTrouble, Repository, SearchOrder, Wanted}; }
    { use berth_model::rejection::{NameKind, QuotaKind, Rejection}; }
    { use berth_model::report::{Fact, FoundVm, Report}; }
    { use berth_model::reservation::{Place, PlacementWish, Reservation, Victim}; }
    { use berth_model::restart::{RestartPolicy, Restarts}; }
    { use berth_model::revision::{Incarnation, OpaqueRevision, Revision, RevisionError}; }
    { use berth_model::rule::{DatastoreSelector, HostSelector, Rule, RuleKind, RuleSpec, Scope,
        Selector, Strength, Term}; }
    { use berth_model::session::{FromNode, FromScheduler, MESSAGE_MAX, PROTOCOL_MAX, PROTOCOL_MIN,
        Schedulers}; }
    { use berth_model::stream::{BringOrder, DATA_MAX, ExecRequest, FromNode, ImageRecipe,
        LoadedImage, MESSAGE_MAX, OutputFrom, OutputStream, PROTOCOL_MAX, PROTOCOL_MIN, Sample,
        SavedImage, StreamRefusal, StreamRequest, ToNode, VolumeAsk}; }
    { use berth_model::token::{Access, Credential, Digest, Grant, JoinToken, Joiner, NoCredential,
        NoJoinToken, Token}; }
    { use berth_model::units::{Permille, Resources, Timestamp}; }
    { use berth_model::view::{AdmissionView, AdviceView, AfterLossView, AvailabilityPatch,
        AvailabilityPolicyView, AvailabilityView, BackupView, BreachView, CapacityRequest,
        CapacityView, CasualtyView, CellView, CertificateRequest, CertificateView, CertifiedRole,
        ClusterCapacityView, ClusterPolicyView, ClusterRequest, ClusterView,
        ContainerNetworkRequest, ContainerNetworkView, ContainerVmRequest, ContainerVmView,
        DatastoreChange, DatastoreView, DecisionView, DemandRequest, DemandView, DiskPlaceView,
        DiskRequest, DockerSettings, DomainView, DrainRequest, DrainView, DrainedVolumeView,
        EndpointPatch, EndpointRequest, EndpointSettings, EndpointView, EventPageView, EventView,
        EvidenceView, ExplanationView, ExtendRequest, GrantView, HostDrainView, HostPatch,
        HostRefusalView, HostView, ImageView, ImbalanceView, IncidentView, JobStateView,
        JoinRequest, JoinedView, LeavingState, LeavingView, LeftRunView, ListView, LossView,
        MemberRole, MemberView, MetaView, MigrationRequest, MigrationView, MigrationsView,
        MilestoneView, MoveView, NetworkKind, NetworkView, NewTokenView, NumaNodeView, PlaceView,
        PlacementItem, PlacementRequest, PlacementsView, PolicyRequest, PolicyView, PortHosts,
        ProblemView, ProposalView, ProposedMoveView, QuotaPatch, QuotaView, ReadinessView,
        ReplicaRequest, ReplicaView, ReplicasView, ReservationView, ResourcesView, RevisionView,
        RevocationRequest, RevocationView, RevocationsView, RollCallView, RuleKindView, RulePut,
        RuleRequest, RuleStatusView, RuleView, SYSTEM_ENDPOINT, ShutdownRequest, StateView,
        StopRequest, TermView, TokenRequest, TokenView, TrialView, UsageView, VictimView,
        VolumeAdoption, VolumeChange, VolumeJobRequest, VolumeJobView, VolumeScheduleRequest,
        VolumeScheduleView, VolumeSnapshotView, VolumeStoreRequest, VolumeStoreView, VolumeView,
        WhatIfRequest, WhatIfView, bounds}; }
    { use berth_model::view::bounds::{ADDRESS, ADDRESS_MAX, BACKUP, BACKUP_MAX, BANDWIDTH_MAX,
        BANDWIDTH_MIN, BATCH_MAX, CAPACITY_MAX, CERTIFIED, CERTIFIED_MAX, CONTAINER_NAME, COUNT_MAX,
        CPU_MAX, CPU_SUM_MAX, CREDENTIAL, DISKS_MAX, DISK_MAX, DISK_MIN, DNS_MAX, EVERY_MINUTES_MAX,
        EXPLAIN_MAX, EXPORT, EXPORT_MAX, FOLDER_MAX, HOLD_MAX, HOSTS_MAX, HOST_ID, HOST_NAME,
        HOST_NAME_MAX, IMAGE, IMAGE_MAX, IPV4, IPV4_MAX, ISOLATION_ADDRESSES_MAX, LABEL, LABELS_MAX,
        LABEL_MAX, LABEL_VALUE_MAX, MACHINE_MEMORY_MIN, MEMORY_MAX, MEMORY_MIN, NAME, NAME_MAX,
        NETWORKS_MAX, NUMBER, PATH, PATH_MAX, REPLICA_MAX, RESOURCES_MAX, RESOURCE_MAX, SCOPE,
        SIGNAL, SIGNING_REQUEST, SUBNET, SUBNET_MAX, SUM_MAX, TERMS_MAX, TERM_VALUE_MAX, USER,
        USES_MAX, VALUES_MAX, VARIABLE, VOLUME_MAX, WORD, WORDS_MAX, WORD_MAX, any_names, dns,
        docker_labels, isolation_addresses, label_terms, labels, networks, resources, some_hosts,
        values, variables, words}; }
    { use berth_model::volume::{BACKUPS_LABEL, DEFAULT_STORE, JobReport, JobState, KNOWN, MANUAL,
        Mount, NfsExport, SIZE_MAX, SIZE_MIN, SNAPSHOTS_MAX, StorePlace, VOLUMES_LABEL, Volume,
        VolumeJob, VolumeMount, VolumePlace, VolumeSchedule, VolumeSnapshot, VolumeState,
        VolumeStore, VolumeWork, is_by_hand, series}; }
    { use berth_node::{BUILD, NodeError, agent, assignment_diff, clock, control, datastore, facts,
        hypervisor, images, keeper, metrics_server, mounts, networks, options, output, registry,
        run, run_with, session, streams, switch, vm, volumes, witness}; }
    { use berth_node::agent::{Agent, Introduce, ListRuns, Locate, Located, NoVisit, Surroundings,
        Visit, Visitor, sweep}; }
    { use berth_node::assignment_diff::{Ending, Local, Step, diff, migrations}; }
    { use berth_node::assignment_diff::migrations::{Known, Stage, Step, diff, migration_of}; }
    { use berth_node::clock::{now, since_boot_ms}; }
    { use berth_node::control::{ControlError, ControlLink, bind, hello}; }
    { use berth_node::datastore::{BASE_FORMAT, Datastore, DatastoreError, DatastoreOptions, Look,
        MARKER, Reached, ReachedReader, Registrar, Survey, locks}; }
    { use berth_node::datastore::locks::{Found, lock_byte, probe}; }
    { use berth_node::facts::{FactsError, Gatherer, Guard, Machine, boot_id, capacity, overhead}; }
    { use berth_node::hypervisor::{Awaiting, BootSlot, CONSOLE_FILE, CopiedDisk, Deadlines, Ended,
        GuestCpu, GuestStream, Hypervisor, LaunchError, LaunchPlan, MIRROR, Mirroring, Mobile,
        MonitorError, OpenDisk, PIECE, ProcessUsage, RunningVm, Shown, VolumeDisk, machine_name,
        qemu, simulated}; }
    { use berth_node::hypervisor::qemu::{AcceleratorChoice, Qemu, QemuOptions, check_jail,
        check_writes, clones, command_line, confinement, version}; }
    { use berth_node::hypervisor::qemu::clones::{Clones, ClonesOptions, Cold, Kind, Limits, Uplink};
        }
    { use berth_node::hypervisor::qemu::command_line::{Beginning, CONTENTS, Disk, Listeners,
        Machine, Memory, Uplink, UserNetwork, Wire, blank, cpu, doubled_commas, log_device,
        probe_words, processors_of_nodes, volumes, words, words_from, words_of_kind}; }
    { use berth_node::hypervisor::qemu::command_line::cpu::{features, option}; }
    { use berth_node::hypervisor::qemu::command_line::volumes::{content, content_of, devices,
        storage_daemon}; }
    { use berth_node::hypervisor::qemu::confinement::{Binding, Confiner, Entrance, Gauges, Groups,
        GroupsError, GroupsOptions, Hold, forget, group_directories}; }
    { use berth_node::hypervisor::simulated::{Simulated}; }
    { use berth_node::images::{Collected, Form, Incoming, LoadError, Loader, Outcome, Progress,
        Recipe, SavedFrom, Saving, Shelf, Told, TransferError, collect, sweep}; }
    { use berth_node::keeper::{Admission, Attendant, FromKeeper, KeeperError, Options, Status,
        Timers, ToKeeper, Word, admit, attend, decide, fences, guard_from_now_on, lease,
        mirror_begins, mirror_ends, name_host, run, socket, watchdog}; }
    { use berth_node::keeper::decide::{Activity, Decision, Judgement, Keeper, LeaseState, Millis,
        NodeState, Policy, Renewal, Run, RunId, Step, Survey, Turn, turns}; }
    { use berth_node::keeper::fences::{directory, list, write}; }
    { use berth_node::keeper::lease::{Lease, OBEYED_MAX, read, withdraw, write}; }
    { use berth_node::keeper::watchdog::{attribute, resets_in_time}; }
    { use berth_node::metrics_server::{MetricsServerError, serve}; }
    { use berth_node::mounts::{Mount, here, holding, parse}; }
    { use berth_node::networks::{Networks}; }
    { use berth_node::options::{BackupStoreOptions, CapacityOptions, CloneOptions, Closed,
        DeadlineOptions, GuestEgress, HypervisorKind, Limits, NetworkDriver, NumaOptions, Options,
        OptionsError, ReserveOptions, Settings, TlsOptions, replicas}; }
    { use berth_node::options::replicas::{deserialize, serialize}; }
    { use berth_node::output::{Extent, Logs, LogsRequest, OutputError, Piece, Place, Reader,
        Readers, forget_runs, is_log, log_path, syslog, trim}; }
    { use berth_node::output::syslog::{NearServer, SyslogOptions, forward}; }
    { use berth_node::registry::{Begun, DOCUMENT_MAX, Descriptor, Fit, Manifest, PlatformOf,
        Purpose, PushedManifest, Registries, RegistryError, RegistryOptions, Session, chunk,
        distribution}; }
    { use berth_node::session::{Contact, FLOOR, FactsGathered, Floor, KeptFile, Obedience, Orders,
        Outbox, Report, SCHEDULERS, Session, Surroundings, TERMS, Terms, Testify, Verdict}; }
    { use berth_node::streams::{Surroundings, serve}; }
    { use berth_node::switch::{Cable, Change, Configuration, Counts, FromSwitch, Introduction,
        Lease, NetworkState, Options, SSH_PORT, Seen, SwitchError, ToSwitch, UplinkOptions, Wish,
        attend, cables, hello, run, socket}; }
    { use berth_node::vm::{BEAT, Exec, ExecHandle, ExecHeard, ExecStdin, Phase, Presence,
        RecordedExit, VmError, VmFacts, VmHandle, VmSettings, adopt, exit_path, lifecycle,
        migration, receive, recorded_exit, saved_settings, start}; }
    { use berth_node::vm::lifecycle::{Action, Agent, Cause, Chore, Event, Kind, Left, Machine,
        Migrating, Order, State, Stopping, Timer, Verdict, Wish, step}; }
    { use berth_node::vm::migration::{Conduit, Decision, Migration, Outcome, Part, Passage,
        Passages, Side, Whereabouts, course, settle_without_run}; }
    { use berth_node::vm::migration::course::{Action, Decision, Event, Outcome, Side, State, step};
        }
    { use berth_node::volumes::{DISK_FILE, backups, claim, delete, describe, disks, find, remove,
        twins, work}; }
    { use berth_node::volumes::backups::{BackupStore, BackupStores}; }
    { use berth_node::volumes::twins::{Room, Twin, has_come, of}; }
    { use berth_node::volumes::work::{Client, carry_out, keep_known}; }
    { use berth_node::witness::{judge, run}; }
    { use berth_node::witness::judge::{FRESH, Judge, Reading}; }
    { use berth_raft::{Applied, Change, Group, GroupError, Joining, Members, Moment, Options,
        OptionsError, Past, ProposeError, ReadError, Refusal, Replica, ReplicaHandle, ReplicaId,
        Role, Seen, SnapshotError, StartError, StateMachine, Status, StopReason, Urgency, founding,
        log, stepped}; }
    { use berth_raft::founding::{FoundingError, Standing, found, found_again, last_state}; }
    { use berth_raft::log::{Durable, EngineLog, Failing, LogError, LogStore, MemoryLog, Position,
        SimulatedDisk, SimulatedFile, SimulatedFiles}; }
    { use berth_raft::stepped::{Answer, Asking, Disk, Ended, Letter, Stepped}; }
    { use berth_scheduler::{Accepted, Answer, BootstrapOptions, Consistency, Fleet, Fleets, Options,
        OptionsError, PlaceAnswer, PlaceMode, PlaceRequest, PlaceWish, Placed, Question, ReadError,
        Reading, Request, Scheduler, SpaceOptions, StartError, SubmitError, actor, assignment,
        backup, balancing, detection, directory, failover, fleet, liveness, mobility, options,
        packing, placement, planner, replicas, start, whatif}; }
    { use berth_scheduler::actor::{handle, machine, placer, start, watching}; }
    { use berth_scheduler::actor::handle::{Accepted, Consistency, ReadError, Reading, Request,
        Scheduler, SubmitError}; }
    { use berth_scheduler::actor::machine::{Published, Reign, SchedulerMachine}; }
    { use berth_scheduler::actor::placer::{PlaceRequest}; }
    { use berth_scheduler::actor::start::{StartError, start}; }
    { use berth_scheduler::actor::watching::{Fleets, Watchers, Watching}; }
    { use berth_scheduler::assignment::{assignment_for, run_order}; }
    { use berth_scheduler::backup::{Backup, BackupError, Header, read, restore, schedule, write}; }
    { use berth_scheduler::backup::restore::{Begun, RestoreError, recover, restore}; }
    { use berth_scheduler::backup::schedule::{BackupOptions, Kept, abandoned, draft, expired,
        is_due, kept, name, stamp}; }
    { use berth_scheduler::balancing::{HostRow, Imbalance, Move, Plan, Settings, SettingsError,
        VmRow, imbalance, plan}; }
    { use berth_scheduler::detection::{Detector, QUIET_MS, Step, watch_for}; }
    { use berth_scheduler::directory::{Sent, directory_for}; }
    { use berth_scheduler::failover::{ANY_HOST, Cluster, Dedicated, Dimension, Effort, Failover,
        Handle, Host, Percentage, Room, Shortfall, Slot, SlotPolicy, SlotSize, Tolerance, Vm}; }
    { use berth_scheduler::fleet::{ClusterLoad, Compacted, DatastoreTroubles, Departed, Diff, Fleet,
        HostCounts, HostLoad, LoadChange, ORPHAN_OF, Prefixed, ReservationsByHost, RollCall,
        Speaker, admit, format, rules, snapshot}; }
    { use berth_scheduler::fleet::admit::{Chosen, Delta, Disks, FILTERS, Filter, Load, Wish,
        kept_hosts, numa_share}; }
    { use berth_scheduler::fleet::format::{COMMAND_MAX, FormatError, decode_command,
        encode_command}; }
    { use berth_scheduler::fleet::rules::{Broken, Bucket, Counted, Group, GroupKey, Level, Matched,
        Members, Placed, Spoken, Stand, Tally, Where, allows, breaks, cost, datastore_breaks,
        datastore_matches, host_breaks, host_matches, least}; }
    { use berth_scheduler::fleet::snapshot::{}; }
    { use berth_scheduler::liveness::{Liveness}; }
    { use berth_scheduler::mobility::{Advice, DrainStatus, Leaving, Mover, Proposal, Usage, advise,
        drain_status, moves_for}; }
    { use berth_scheduler::options::{BootstrapOptions, FenceCommands, Options, OptionsError,
        SpaceOptions}; }
    { use berth_scheduler::packing::{Budget, Guide, HostRow, Move, Plan, Settings, SettingsError,
        VmRow, lower_bound, plan_moves}; }
    { use berth_scheduler::placement::{Ask, DatastoreScore, Delta, FILTERS, Filter, Guides, Load,
        Mirror, Score, Ticket, Wish, explain, keeping, mirror, scan}; }
    { use berth_scheduler::placement::keeping::{Keeping, Key, Newcomer, restart_plan, seed_of}; }
    { use berth_scheduler::placement::mirror::{Mirror, Ticket}; }
    { use berth_scheduler::placement::scan::{decide, decide_among, decide_datastore}; }
    { use berth_scheduler::planner::{ITEMS_MAX, Outcome, Plan, Planner, Share, placing}; }
    { use berth_scheduler::planner::placing::{Counts, Desk, Done, ExplainTask, Explained, Limits,
        Now, Outcome, PlaceAnswer, PlaceMode, PlaceTrouble, PlaceWish, Placed, Proposal, Wanted}; }
    { use berth_scheduler::replicas::{Change, Group, GroupError, Members, Refusal}; }
    { use berth_scheduler::whatif::{AfterLoss, Answer, ByCluster, Capacity, Move, Moves, Question,
        Subject, answer}; }
    { use berth_simulate::{Check, Figure, Line, Sheet, drs, failover, ha, history, host_size,
        network, pack, place, plan, rules, storage, storm, trace}; }
    { use berth_simulate::drs::{Options, run}; }
    { use berth_simulate::failover::{Options, run}; }
    { use berth_simulate::ha::{Event, Report, Scenario, Verdict, read, run, text}; }
    { use berth_simulate::history::{Deed, Fault, History, Operation, Span, Violation}; }
    { use berth_simulate::network::{NetworkError, Options, PORT, Pair, run}; }
    { use berth_simulate::pack::{Options, PackError, run}; }
    { use berth_simulate::place::{ITEMS_MAX, Options, PlaceError, SESSIONS_MAX, run,
        run_beside_etcd, run_replica, run_restart}; }
    { use berth_simulate::plan::{BENCH, Churn, Load, Measured, Options, PlanError, hosts_used, run,
        run_growth}; }
    { use berth_simulate::rules::{Options, RulesError, run}; }
    { use berth_simulate::storage::{Options, StorageError, run}; }
    { use berth_simulate::storm::{Options, Report, Trace, Verdict, outage, run, run_many}; }
    { use berth_simulate::storm::outage::{Flaw, Outcome, run}; }
    { use berth_simulate::trace::{Source, Trace, TraceError, alibaba, azure, huawei}; }
    { use berth_simulate::trace::alibaba::{Alibaba, GPU, Node, Pod}; }
    { use berth_simulate::trace::azure::{Azure, Event, Request, demand}; }
    { use berth_simulate::trace::huawei::{Grouped, Host, Huawei, RACK, Request}; }
    { use berth_tar::{TarEntry, TarError, TarKind, TarStream, TarWriter, entry}; }
    { use berth_wire::{channel, codec, envelope, frame, hello, identity, keepalive, link, nfs, pki,
        planted, presence, record, strangers, tls}; }
    { use berth_wire::channel::{ChannelError, Endpoint, Full, TO_GUEST_MESSAGE_MAX,
        TO_HOST_MESSAGE_MAX}; }
    { use berth_wire::codec::{CodecError, decode, encode}; }
    { use berth_wire::envelope::{EnvelopeError, Format, open, seal}; }
    { use berth_wire::frame::{FrameDecoder, FrameError, frame}; }
    { use berth_wire::hello::{Hello, HelloError, agree}; }
    { use berth_wire::identity::{Identity, IdentityError, Peer, Role}; }
    { use berth_wire::keepalive::{set}; }
    { use berth_wire::link::{DEFAULT_LIMIT, Link, LinkError, LinkReceiver, LinkSender}; }
    { use berth_wire::nfs::{ask}; }
    { use berth_wire::pki::{Authority, ISSUED_DAYS, PkiError, keep, prepare, request, request_for,
        rotation}; }
    { use berth_wire::pki::rotation::{begin, finish}; }
    { use berth_wire::planted::{Bug, carried, is, plant}; }
    { use berth_wire::presence::{Presence, unless_gone}; }
    { use berth_wire::record::{Damage, HEADER, PAYLOAD_MAX, Record, RecordEncoder, RecordError,
        RecordReader, Stream}; }
    { use berth_wire::strangers::{Stranger, Strangers}; }
    { use berth_wire::tls::{Identity, IdentityError, Peer, Pin, Revoked, Role, Tls, TlsError,
        TlsFiles, Trust, read_peer}; }
};
