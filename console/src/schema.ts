// Generated from the OpenAPI document by scripts/build.js.
export type paths = Record<string, never>;
export type webhooks = Record<string, never>;
export interface components {
    schemas: {
        Accelerator: "kvm" | "tcg" | "simulated";
        Access: "viewer" | "operator" | "admin";
        AdmissionView: {
            mode: "off";
        } | {
            count: number;
            mode: "host-failures";
        } | {
            cpu_permille: number;
            memory_permille: number;
            mode: "percentage";
        } | {
            hosts: string[];
            mode: "failover-hosts";
        } | {
            cpu_millis: number;
            failures: number;
            memory_bytes: number;
            mode: "slots";
        };
        AdviceView: {
            after: components["schemas"]["ImbalanceView"];
            before: components["schemas"]["ImbalanceView"];
            cell: string;
            cluster: string;
            could_be_emptied: string[];
            goal: components["schemas"]["BalancingGoal"];
            mode: components["schemas"]["BalancingMode"];
            proposals: components["schemas"]["ProposalView"][];
            revision: components["schemas"]["OpaqueRevision"];
        };
        AttentionView: {
            critical: boolean;
            kind: string;
            name: string;
            summary: string;
        };
        AvailabilityPolicyView: {
            armed: boolean;
            balancing: components["schemas"]["BalancingMode"];
            balancing_goal: components["schemas"]["BalancingGoal"];
            balancing_hold_seconds: number;
            balancing_moves_per_hour: number;
            balancing_threshold: number;
            isolation: components["schemas"]["IsolationResponse"];
            isolation_addresses: string[];
            lease_seconds: number;
            migration_bandwidth_bytes?: number | null;
            migration_seconds: number;
            migrations_per_cluster: number;
            migrations_per_datastore: number;
            migrations_per_host: number;
            move_back: boolean;
            restarts_per_datastore: number;
            restarts_per_host: number;
            shutdown: components["schemas"]["ShutdownPolicy"];
            unheard_seconds: number;
        };
        AvailabilityView: {
            braked_since_ms?: number | null;
            cell: string;
            cluster: string;
            created: components["schemas"]["OpaqueRevision"];
            created_at_ms: number;
            endpoint: string;
            id: string;
            labels: {
                [key: string]: string;
            };
            modified: components["schemas"]["OpaqueRevision"];
            policy: components["schemas"]["AvailabilityPolicyView"];
            silent_hosts: string[];
        };
        BalancingGoal: "reservations" | "use" | "pack";
        BalancingMode: "off" | "automatic" | "advise";
        BreachView: {
            at?: string | null;
            each?: string | null;
            who: string[];
        };
        CallerView: {
            cell: string;
            endpoint?: string | null;
            name: string;
            role: components["schemas"]["Access"];
        };
        CasualtyView: {
            decided_at_ms: number;
            detected_at_ms: number;
            epoch: number;
            fate: string;
            fenced_at_ms?: number | null;
            fresh_delta: boolean;
            id: string;
            name: string;
            overlapped_until_ms?: number | null;
            proof?: string | null;
            restarted_at_ms?: number | null;
            restarted_on?: string | null;
            waits?: string | null;
        };
        Cause: "operator" | "balance" | "drain" | "rule" | "move-back" | "found";
        CellBalancingView: {
            clusters?: components["schemas"]["BalancingMode"];
            space_threshold_percent?: number;
            storage?: components["schemas"]["BalancingMode"];
        };
        CellPlanView: {
            cell: string;
            moves: components["schemas"]["PlannedMoveView"][];
            revision: components["schemas"]["OpaqueRevision"];
        };
        ClusterDrainRequest: {
            move_pinned?: boolean;
            to_cluster?: string | null;
        };
        ClusterSummaryView: {
            allocatable: components["schemas"]["ResourcesView"];
            allocated: components["schemas"]["ResourcesView"];
            headroom?: components["schemas"]["HeadroomView"] | null;
            hosts: {
                [key: string]: number;
            };
            name: string;
            placed: number;
        };
        ClusterView: {
            capacity: components["schemas"]["ResourcesView"];
            cell: string;
            cell_balancing: components["schemas"]["CellBalancingView"];
            charged: components["schemas"]["ResourcesView"];
            created: components["schemas"]["OpaqueRevision"];
            created_at_ms: number;
            draining?: boolean;
            endpoint: string;
            failover_clusters?: string[] | null;
            hosts: number;
            id: string;
            labels: {
                [key: string]: string;
            };
            modified: components["schemas"]["OpaqueRevision"];
            name: string;
            placed: number;
            policy: components["schemas"]["PolicyView"];
            rolling_maintenance?: components["schemas"]["RollingState"] | null;
        };
        ContainerVmRequest: {
            auto_remove?: boolean;
            capabilities_add?: string[];
            capabilities_drop?: string[];
            command?: string[];
            cpuset?: string | null;
            demand?: components["schemas"]["DemandRequest"];
            device_rules?: string[];
            devices?: components["schemas"]["DeviceRequest"][];
            dns?: string[];
            dns_options?: string[];
            dns_search?: string[];
            domain_name?: string | null;
            endpoint?: string | null;
            entrypoint?: string[];
            environment?: string[];
            exposed_ports?: string[];
            extra_hosts?: string[];
            groups?: string[];
            ha?: components["schemas"]["HaRequest"] | null;
            health_check?: components["schemas"]["HealthCheckRequest"] | null;
            hostname?: string | null;
            image: string;
            init?: boolean;
            labels?: {
                [key: string]: string;
            };
            log?: components["schemas"]["LogRequest"] | null;
            masked_paths?: string[] | null;
            mounts?: components["schemas"]["MountRequest"][];
            name?: string | null;
            network?: components["schemas"]["NetworkKind"] | null;
            networks?: components["schemas"]["NetworkAttachment"][];
            no_new_privileges?: boolean;
            oom_score_adjustment?: number | null;
            open_stdin?: boolean;
            pids_limit?: number | null;
            ports?: components["schemas"]["PortRequest"][];
            privileged?: boolean;
            publish_all?: boolean;
            pull?: components["schemas"]["PullPolicy"] | null;
            read_only_paths?: string[] | null;
            read_only_root?: boolean;
            registry_credentials?: components["schemas"]["RegistryCredentials"] | null;
            reservation?: string | null;
            restart?: components["schemas"]["RestartRequest"] | null;
            shm_bytes?: number | null;
            start?: boolean;
            stdin_once?: boolean;
            stop_signal?: string | null;
            stop_timeout_seconds?: number | null;
            sysctls?: {
                [key: string]: string;
            };
            tty?: boolean;
            ulimits?: components["schemas"]["UlimitRequest"][];
            user?: string | null;
            volumes_from?: string[];
            working_directory?: string | null;
        };
        ContainerVmView: {
            addresses?: string[];
            cell: string;
            cluster?: string | null;
            command: string[];
            condition?: string | null;
            created: components["schemas"]["OpaqueRevision"];
            created_at_ms: number;
            datastore?: string | null;
            demand: components["schemas"]["DemandView"];
            displaced?: boolean;
            endpoint: string;
            entrypoint: string[];
            epoch: number;
            health?: string | null;
            host?: string | null;
            id: string;
            image: string;
            image_reference: string;
            labels: {
                [key: string]: string;
            };
            last_loss?: components["schemas"]["LossView"] | null;
            migration?: components["schemas"]["MigrationView"] | null;
            modified: components["schemas"]["OpaqueRevision"];
            name: string;
            nics?: components["schemas"]["NicView"][];
            numa_nodes?: number[];
            paused?: boolean;
            ports?: string[];
            promise?: components["schemas"]["Promise"] | null;
            published_ports?: components["schemas"]["PublishedPortView"][];
            reservation?: string | null;
            restart_count?: number | null;
            spec?: components["schemas"]["ContainerVmRequest"] | null;
            state: components["schemas"]["StateView"];
        };
        DatastoreView: {
            alarm?: string | null;
            capacity_bytes: number;
            cell: string;
            charged_bytes: number;
            class: string;
            created: components["schemas"]["OpaqueRevision"];
            created_at_ms: number;
            endpoint: string;
            free_bytes: number;
            hosts: string[];
            id: string;
            labels: {
                [key: string]: string;
            };
            lock_retention_seconds?: number | null;
            locks?: string | null;
            maintenance: boolean;
            modified: components["schemas"]["OpaqueRevision"];
            name: string;
            recovery_seconds?: number | null;
        };
        DemandRequest: {
            cluster?: string | null;
            cpu_millis?: number | null;
            cpu_shares?: number | null;
            datastore?: string | null;
            datastore_labels?: {
                [key: string]: string;
            };
            disk_bytes?: number | null;
            host?: string | null;
            host_labels?: {
                [key: string]: string;
            };
            machine_memory_bytes?: number | null;
            memory_bytes?: number | null;
            memory_reservation_bytes?: number | null;
            memory_shares?: number | null;
            numa?: number | null;
            priority?: number | null;
            resources?: {
                [key: string]: number;
            };
        };
        DemandView: {
            cluster?: string | null;
            cpu_millis: number;
            cpu_shares?: number | null;
            datastore?: string | null;
            datastore_labels?: {
                [key: string]: string;
            };
            disk_bytes: number;
            disks?: components["schemas"]["DiskRequest"][];
            host?: string | null;
            host_labels?: {
                [key: string]: string;
            };
            machine_memory_bytes?: number | null;
            memory_bytes: number;
            memory_reservation_bytes?: number;
            memory_shares?: number | null;
            networks?: string[];
            numa?: number | null;
            priority: number;
            resources?: {
                [key: string]: number;
            };
        };
        DeviceRequest: {
            path?: string | null;
            permissions?: string | null;
            source: string;
        };
        DiskLimitsView: {
            read_bytes_per_second?: number | null;
            reads_per_second?: number | null;
            write_bytes_per_second?: number | null;
            writes_per_second?: number | null;
        };
        DiskMoveView: {
            from: string;
            kind: string;
            name: string;
            to: string;
        };
        DiskPlaceView: {
            datastore: string;
            name: string;
        };
        DiskRequest: {
            datastore?: string | null;
            labels?: {
                [key: string]: string;
            };
            name: string;
            size_bytes: number;
        };
        DomainView: {
            level: string;
            name: string;
        };
        DrainRequest: {
            to?: string | null;
        };
        EndpointNetworkView: {
            cell: string;
            container_vms: number;
            created: components["schemas"]["OpaqueRevision"];
            created_at_ms: number;
            endpoint: string;
            gateway: string;
            id: string;
            internal: boolean;
            ipv6_subnet?: string | null;
            labels: {
                [key: string]: string;
            };
            modified: components["schemas"]["OpaqueRevision"];
            mtu: number;
            name: string;
            range: string;
            subnet: string;
            trust: components["schemas"]["Trust"];
            uplink?: string | null;
        };
        EndpointPolicyView: {
            clusters: string[];
            default_cluster?: string | null;
            max_image_bytes?: number | null;
            max_images?: number | null;
            max_networks?: number | null;
            port_ranges: string[];
            registries: string[];
            requests_per_second?: number | null;
        };
        EndpointView: {
            builder_cpu_millis: number;
            builder_image: string;
            builder_memory_bytes: number;
            cell: string;
            cold_boot: boolean;
            container_vms: number;
            created: components["schemas"]["OpaqueRevision"];
            created_at_ms: number;
            default_cpu_millis: number;
            default_disk_bytes: number;
            default_memory_bytes: number;
            deleting?: boolean;
            disk_limits: components["schemas"]["DiskLimitsView"];
            docker_socket: boolean;
            endpoint: string;
            id: string;
            image_bytes: number;
            image_store?: string | null;
            images: number;
            labels: {
                [key: string]: string;
            };
            modified: components["schemas"]["OpaqueRevision"];
            name: string;
            networks: number;
            placement_labels: boolean;
            policy: components["schemas"]["EndpointPolicyView"];
            privileged: boolean;
            quota: components["schemas"]["QuotaView"];
            usage: components["schemas"]["UsageView"];
        };
        EventPageView: {
            after: components["schemas"]["OpaqueRevision"];
            cell: string;
            items: components["schemas"]["EventView"][];
            more: boolean;
        };
        EventView: {
            at_ms: number;
            detail?: string | null;
            endpoint: string;
            id: string;
            kind: string;
            name?: string | null;
            phase?: string | null;
            revision: components["schemas"]["OpaqueRevision"];
            what: string;
        };
        EvidenceView: {
            datastore: string;
            lease: string;
            says?: string | null;
            witness: string;
        };
        ExplanationView: {
            considered: number;
            hosts: components["schemas"]["HostRefusalView"][];
            refused: {
                [key: string]: number;
            };
            relaxation?: string | null;
            summary: string;
        };
        FileReference: {
            gid?: number | null;
            mode?: string | null;
            name: string;
            path?: string | null;
            uid?: number | null;
        };
        Finding: "suspect" | "agent-down" | "partitioned" | "isolated" | "dead" | "unheard" | "datastore-lost";
        GrantView: {
            kind: "api";
            role: components["schemas"]["Access"];
        } | {
            host?: string | null;
            kind: "join-node";
            uses?: number;
        } | {
            kind: "join-scheduler";
            replica: number;
        };
        HaGuarantee: "exactly-one" | "at-least-one" | "off";
        HaMigration: "live" | "cold" | "never";
        HaRequest: {
            after?: string[];
            expendable_delta?: boolean | null;
            failback?: boolean | null;
            guarantee?: components["schemas"]["HaGuarantee"] | null;
            isolation?: components["schemas"]["IsolationResponse"] | null;
            migration?: components["schemas"]["HaMigration"] | null;
            relocations?: number | null;
            restart_unhealthy?: boolean | null;
            restarts?: number | null;
        };
        HeadroomView: {
            cpu_millis: number;
            memory_bytes: number;
        };
        HealthCheckRequest: {
            command?: string[];
            disabled?: boolean;
            interval_ms?: number | null;
            retries?: number | null;
            start_interval_ms?: number | null;
            start_period_ms?: number | null;
            timeout_ms?: number | null;
        };
        HostDrainView: {
            cell: string;
            frozen: string[];
            host: string;
            left: components["schemas"]["LeavingView"][];
            placements: string[];
            revision: components["schemas"]["OpaqueRevision"];
            shutdown?: components["schemas"]["ShutdownPolicy"] | null;
            since_ms?: number | null;
        };
        HostPhase: "pending" | "draining" | "working" | "done" | "skipped" | "failed" | "drained" | "returning";
        HostRefusalView: {
            filter: string;
            host: string;
            reason: string;
        };
        HostView: {
            accelerator: components["schemas"]["Accelerator"];
            build: string;
            capacity: components["schemas"]["ResourcesView"];
            cell: string;
            charged: components["schemas"]["ResourcesView"];
            cluster: string;
            condition: string;
            condition_since_ms?: number | null;
            cores: number;
            cpu_mismatch?: string | null;
            created: components["schemas"]["OpaqueRevision"];
            created_at_ms: number;
            datastores: string[];
            domain: components["schemas"]["DomainView"][];
            endpoint: string;
            evidence?: components["schemas"]["EvidenceView"][];
            fences?: string | null;
            hypervisor: string;
            id: string;
            incident?: number | null;
            kernel: string;
            labels: {
                [key: string]: string;
            };
            maintenance: boolean;
            modified: components["schemas"]["OpaqueRevision"];
            name: string;
            networks: string[];
            numa: components["schemas"]["NumaNodeView"][];
            placed: number;
            reserved_memory_bytes: number;
            resources: {
                [key: string]: number;
            };
            resources_held: {
                [key: string]: number;
            };
            shares: boolean;
            state: string;
            state_since_ms: number;
            stream_address: string;
            threads: number;
            vm_overhead_bytes: number;
        };
        ImageView: {
            architecture: string;
            cell: string;
            created: components["schemas"]["OpaqueRevision"];
            created_at_ms: number;
            datastores: string[];
            endpoint: string;
            id: string;
            labels: {
                [key: string]: string;
            };
            modified: components["schemas"]["OpaqueRevision"];
            references: string[];
            size_bytes: number;
        };
        ImbalanceView: {
            cpu_millionths: number;
            memory_millionths: number;
        };
        IncidentView: {
            began_at_ms: number;
            casualties: components["schemas"]["CasualtyView"][];
            cell: string;
            cluster: string;
            ended_at_ms?: number | null;
            evidence: components["schemas"]["EvidenceView"][];
            finding: components["schemas"]["Finding"];
            found_at_ms: number;
            host: string;
            left: components["schemas"]["LeftRunView"][];
            number: number;
            off?: string | null;
            open: boolean;
            timeline: components["schemas"]["MilestoneView"][];
        };
        IsolationResponse: "leave" | "shut-down" | "power-off";
        JobStateView: "going" | "done" | "failed" | "cancelled";
        LeavingState: "moving" | "waiting" | "failed" | "held";
        LeavingView: {
            id: string;
            manner?: components["schemas"]["Manner"] | null;
            name: string;
            state: components["schemas"]["LeavingState"];
            to?: string | null;
            why?: string | null;
        };
        LeftRunView: {
            id: string;
            name: string;
            reason: string;
        };
        LogLineView: {
            at_ms: number;
            stream: string;
            text: string;
        };
        LogRequest: {
            driver: string;
            options?: {
                [key: string]: string;
            };
        };
        LossOutcomeView: {
            loss: string;
            outcome: string;
            reason?: string | null;
        };
        LossView: {
            at_ms: number;
            fate: string;
            fresh_delta: boolean;
            host: string;
            incident: number;
        };
        Manner: "live" | "cold";
        MapHostView: {
            allocatable: components["schemas"]["ResourcesView"];
            allocated: components["schemas"]["ResourcesView"];
            condition: string;
            container_vms: components["schemas"]["MapVmView"][];
            domain: string[];
            name: string;
            omitted: number;
        };
        MapVmView: {
            endpoint: string;
            name: string;
            peer?: string | null;
            state: string;
        };
        MemberRole: "leader" | "voter" | "learner" | "leaving";
        MemberView: {
            address: string;
            behind?: number | null;
            id: number;
            replaces?: number | null;
            role: components["schemas"]["MemberRole"];
            running?: boolean | null;
        };
        MigrationRequest: {
            allow_cold?: boolean;
            cold?: boolean;
            datastore?: string | null;
            to?: string | null;
            to_cluster?: string | null;
        };
        MigrationView: {
            began_at_ms: number;
            cause: components["schemas"]["Cause"];
            cell: string;
            container: string;
            downtime_ms?: number | null;
            ended_at_ms?: number | null;
            endpoint: string;
            from: string;
            left_bytes?: number | null;
            manner: components["schemas"]["Manner"];
            name: string;
            number: number;
            reason: string;
            sent_bytes?: number | null;
            state: string;
            to: string;
            total_bytes?: number | null;
            why?: string | null;
        };
        MigrationsView: {
            migrations: components["schemas"]["MigrationView"][];
        };
        MilestoneView: {
            at_ms: number;
            summary: string;
            what: string;
        };
        MountKind: "volume" | "tmpfs" | "files";
        MountRequest: {
            kind?: components["schemas"]["MountKind"] | null;
            no_copy?: boolean;
            options?: string[];
            path: string;
            read_only?: boolean;
            size_bytes?: number | null;
            source?: string | null;
            subpath?: string | null;
        };
        MoveView: {
            explanation?: components["schemas"]["ExplanationView"] | null;
            from: string;
            id: string;
            kind: string;
            name?: string | null;
            to?: components["schemas"]["PlaceView"] | null;
        };
        NetworkAttachment: {
            address?: string | null;
            aliases?: string[];
            gateway_priority?: number | null;
            in_bytes_per_second?: number | null;
            links?: string[];
            mac_address?: string | null;
            network: string;
            out_bytes_per_second?: number | null;
        };
        NetworkKind: "none" | "egress" | "attached";
        NewTokenView: {
            cell: string;
            created: components["schemas"]["OpaqueRevision"];
            created_at_ms: number;
            endpoint: string;
            expires_at_ms?: number | null;
            grant: components["schemas"]["GrantView"];
            id: string;
            labels: {
                [key: string]: string;
            };
            modified: components["schemas"]["OpaqueRevision"];
            name: string;
            secret: string;
        };
        NicView: {
            address?: string | null;
            mac_address: string;
            network: string;
        };
        NumaNodeView: {
            capacity: components["schemas"]["ResourcesView"];
            charged: components["schemas"]["ResourcesView"];
            id: number;
        };
        OpaqueRevision: string;
        OverviewView: {
            attention: components["schemas"]["AttentionView"][];
            attention_omitted: number;
            cell: string;
            clusters: components["schemas"]["ClusterSummaryView"][];
            container_vms: {
                [key: string]: number;
            };
            hosts: {
                [key: string]: number;
            };
            migrations: number;
        };
        PlaceView: {
            cluster: string;
            datastore?: string | null;
            disks?: components["schemas"]["DiskPlaceView"][];
            host: string;
            numa_nodes?: number[];
        };
        PlacementReasonsView: {
            reasons: string[];
        };
        PlannedMoveKind: "cluster" | "host" | "delta-disk" | "volume";
        PlannedMoveView: {
            bytes: number;
            from: string;
            kind: components["schemas"]["PlannedMoveKind"];
            load_after_millionths: number;
            load_before_millionths: number;
            migrations?: number[];
            name: string;
            reason: string;
            refused?: string | null;
            started?: boolean;
            to: string;
        };
        PodView: {
            cell: string;
            cluster?: string | null;
            condition?: string | null;
            cpu_millis: number;
            created: components["schemas"]["OpaqueRevision"];
            created_at_ms: number;
            endpoint: string;
            host?: string | null;
            id: string;
            labels: {
                [key: string]: string;
            };
            memory_bytes: number;
            modified: components["schemas"]["OpaqueRevision"];
            name: string;
            paused?: boolean;
            ports?: string[];
            project?: string | null;
            published_ports?: components["schemas"]["PublishedPortView"][];
            state: components["schemas"]["StateView"];
        };
        PolicyView: {
            admission: components["schemas"]["AdmissionView"];
            cpu_model: string;
            cpu_overcommit_permille: number;
            cpu_reserve_permille: number;
            disk_overcommit_permille: number;
            disk_reserve_permille: number;
            failure_domain?: string | null;
            memory_overcommit_permille: number;
            memory_reserve_permille: number;
            preemption: boolean;
            published_ports: components["schemas"]["PortHosts"];
            strategy: components["schemas"]["Strategy"];
        };
        PortHosts: "every-host" | "where-it-runs";
        PortProtocol: "tcp" | "udp";
        PortRequest: {
            host_address?: string | null;
            host_port?: number | null;
            host_port_last?: number | null;
            port: number;
            protocol?: components["schemas"]["PortProtocol"] | null;
        };
        PreviewRequest: {
            hosts: string[];
            kind: "drain";
        } | {
            host: string;
            kind: "shutdown";
            options: components["schemas"]["ShutdownRequest"];
        } | {
            cluster: string;
            kind: "cluster-drain";
            options: components["schemas"]["ClusterDrainRequest"];
        } | {
            cluster: string;
            kind: "rolling-maintenance";
            options: components["schemas"]["RollingRequest"];
        } | {
            cluster?: string | null;
            kind: "balance";
        } | {
            hosts: string[];
            kind: "maintenance";
        } | {
            datastore: string;
            kind: "datastore-drain";
            options: components["schemas"]["DrainRequest"];
        } | {
            container: string;
            kind: "migration";
            options: components["schemas"]["MigrationRequest"];
        };
        PreviewView: {
            disks: components["schemas"]["DiskMoveView"][];
            moves: components["schemas"]["MoveView"][];
            obstacles: string[];
            risks: components["schemas"]["RiskView"][];
        };
        ProblemView: {
            at?: string | null;
            code: string;
            detail: string;
            explanation?: components["schemas"]["ExplanationView"] | null;
            request_id: string;
            status: number;
            title: string;
            type: string;
        };
        Promise: "exactly-one" | "at-least-one";
        ProposalView: {
            begun?: number[];
            cause: components["schemas"]["Cause"];
            moves: components["schemas"]["ProposedMoveView"][];
            reason: string;
            refused?: string | null;
        };
        ProposedMoveView: {
            from: string;
            id: string;
            manner: components["schemas"]["Manner"];
            name: string;
            to: string;
        };
        ProtectionView: {
            assessed_at_ms: number;
            datastores: string[];
            losses: components["schemas"]["LossOutcomeView"][];
            volumes: components["schemas"]["VolumeProtectionView"][];
        };
        PublishedPortView: {
            host_address: string;
            host_port: number;
            port: number;
            protocol: components["schemas"]["PortProtocol"];
        };
        PullPolicy: "never" | "always" | "missing";
        PullProgressView: {
            current_bytes?: number | null;
            layer: string;
            step: string;
            total_bytes?: number | null;
        };
        QuotaView: {
            container_vms?: number | null;
            cpu_millis?: number | null;
            disk_bytes?: number | null;
            memory_bytes?: number | null;
        };
        RegistryCredentials: {
            identity_token?: string | null;
            password?: string | null;
            registry_token?: string | null;
            username?: string | null;
        };
        ReplicasView: {
            items: components["schemas"]["MemberView"][];
            leader?: number | null;
        };
        ResourcesView: {
            cpu_millis: number;
            memory_bytes: number;
        };
        RestartKind: "no" | "on-failure" | "always" | "unless-stopped";
        RestartRequest: {
            max_retries?: number | null;
            policy: components["schemas"]["RestartKind"];
        };
        RiskView: {
            accepted: boolean;
            affected: string[];
            cause: string;
            count: number;
            id: string;
            loss?: string | null;
            remedy: string;
            summary: string;
        };
        RisksView: {
            assessed_at_ms: number;
            cell: string;
            items: components["schemas"]["RiskView"][];
        };
        RollingHostView: {
            host: string;
            phase: components["schemas"]["HostPhase"];
            reason?: string | null;
            since_ms: number;
            worker?: string | null;
        };
        RollingRequest: {
            from?: string | null;
            hosts?: string[];
            parallel?: number | null;
            settle_seconds?: number | null;
            timeout_seconds?: number | null;
            use_failover_capacity?: boolean;
        };
        RollingState: "running" | "done" | "cancelled" | "paused" | "stopped";
        RollingView: {
            cell: string;
            cluster: string;
            hosts: components["schemas"]["RollingHostView"][];
            parallel: number;
            reason?: string | null;
            revision: components["schemas"]["OpaqueRevision"];
            settle_seconds: number;
            started_at_ms: number;
            state: components["schemas"]["RollingState"];
            timeout_seconds: number;
            use_failover_capacity: boolean;
        };
        RolloutFailureAction: "pause" | "continue" | "rollback";
        RolloutOrder: "stop-first" | "start-first";
        RolloutPolicy: {
            delay_ms?: number | null;
            max_failure_permille?: number | null;
            monitor_ms?: number | null;
            on_failure?: components["schemas"]["RolloutFailureAction"] | null;
            order?: components["schemas"]["RolloutOrder"] | null;
            parallelism?: number | null;
        };
        RolloutView: {
            completed_at_ms?: number | null;
            reason?: string | null;
            started_at_ms: number;
            state: string;
        };
        RuleKindView: {
            kind: "together";
            scope: string;
        } | {
            kind: "apart";
            scope: string;
            unless_same?: string | null;
        } | {
            count: number;
            kind: "at-most";
            scope: string;
        } | {
            kind: "spread";
            max_skew: number;
            scope: string;
        } | {
            kind: "near";
            scope: string;
            with: components["schemas"]["TermView"][];
        } | {
            from: components["schemas"]["TermView"][];
            kind: "away";
            scope: string;
        } | {
            clusters?: string[];
            kind: "hosts";
            labels?: components["schemas"]["TermView"][];
            names?: string[];
            not?: boolean;
        } | {
            class?: string | null;
            kind: "datastores";
            labels?: components["schemas"]["TermView"][];
            names?: string[];
            not?: boolean;
        };
        RuleStatusView: {
            broken: components["schemas"]["BreachView"][];
            kept: boolean;
            subjects: number;
        };
        RuleView: {
            cell: string;
            created: components["schemas"]["OpaqueRevision"];
            created_at_ms: number;
            each?: string | null;
            endpoint: string;
            id: string;
            labels: {
                [key: string]: string;
            };
            modified: components["schemas"]["OpaqueRevision"];
            name: string;
            rule: components["schemas"]["RuleKindView"];
            select: components["schemas"]["TermView"][];
            status?: components["schemas"]["RuleStatusView"] | null;
            weight?: number | null;
        };
        SampleView: {
            at_ms: number;
            cpu_microseconds: number;
            disk_read_bytes: number;
            disk_written_bytes: number;
            epoch: number;
            memory_bytes: number;
            memory_limit_bytes: number;
            processes: number;
            received_bytes: number;
            sent_bytes: number;
        };
        ServiceNetworkRequest: {
            aliases?: string[];
            network: string;
        };
        ServicePortRequest: {
            host_port?: number | null;
            port: number;
            protocol?: components["schemas"]["PortProtocol"] | null;
        };
        ServiceSettings: {
            command?: string[];
            configs?: components["schemas"]["FileReference"][];
            constraints?: string[];
            cpu_millis?: number | null;
            dns_round_robin?: boolean;
            drain_ms?: number | null;
            entrypoint?: string[];
            environment?: string[];
            health_check?: components["schemas"]["HealthCheckRequest"] | null;
            image: string;
            labels?: {
                [key: string]: string;
            };
            max_per_host?: number | null;
            memory_bytes?: number | null;
            min_ready?: number | null;
            mounts?: components["schemas"]["MountRequest"][];
            networks?: components["schemas"]["ServiceNetworkRequest"][];
            ports?: components["schemas"]["ServicePortRequest"][];
            replicas?: number | null;
            restart?: components["schemas"]["TaskRestartPolicy"] | null;
            rollback?: components["schemas"]["RolloutPolicy"] | null;
            secrets?: components["schemas"]["FileReference"][];
            spread?: string[];
            stop_timeout_seconds?: number | null;
            task_labels?: {
                [key: string]: string;
            };
            update?: components["schemas"]["RolloutPolicy"] | null;
            user?: string | null;
        };
        ServiceView: {
            cell: string;
            converged: boolean;
            created: components["schemas"]["OpaqueRevision"];
            created_at_ms: number;
            endpoint: string;
            has_previous_spec: boolean;
            id: string;
            image: string;
            labels: {
                [key: string]: string;
            };
            min_ready: number;
            modified: components["schemas"]["OpaqueRevision"];
            name: string;
            ports?: components["schemas"]["PublishedPortView"][];
            problem?: string | null;
            ready: number;
            replicas: number;
            rollout?: components["schemas"]["RolloutView"] | null;
            spec?: components["schemas"]["ServiceSettings"] | null;
            up_to_date: number;
            updated_at_ms: number;
            version: number;
            virtual_ips?: components["schemas"]["VirtualIpView"][];
            warnings?: string[];
        };
        ShutdownPolicy: "conditional" | "freeze" | "failover" | "migrate";
        ShutdownRequest: {
            policy?: components["schemas"]["ShutdownPolicy"] | null;
            reboot?: boolean;
        };
        SignInStartView: {
            check: string;
            expires_in_seconds: number;
            interval_seconds: number;
            secret: string;
            url: string;
        };
        SignInView: {
            cell: string;
            docker_port?: number | null;
            docker_tls: boolean;
            provider?: string | null;
        };
        SignedInView: {
            endpoints: string[];
            slow_down: boolean;
            token?: components["schemas"]["NewTokenView"] | null;
        };
        StateView: {
            phase: "pending";
            refused?: components["schemas"]["ExplanationView"] | null;
        } | {
            phase: "created";
        } | {
            phase: "waiting";
            refused?: components["schemas"]["ExplanationView"] | null;
        } | {
            phase: "starting";
            stopping: boolean;
        } | {
            phase: "running";
            started_at_ms: number;
            stopping: boolean;
        } | {
            error?: string;
            exit_code: number;
            finished_at_ms: number;
            oom_killed: boolean;
            phase: "exited";
            started_at_ms?: number | null;
        } | {
            phase: "removing";
        };
        Strategy: "pack" | "spread" | "balance";
        TaskRestartCondition: "none" | "on-failure" | "any";
        TaskRestartPolicy: {
            condition?: components["schemas"]["TaskRestartCondition"] | null;
            delay_ms?: number | null;
            max_attempts?: number | null;
            window_ms?: number | null;
        };
        TaskView: {
            cell: string;
            created: components["schemas"]["OpaqueRevision"];
            created_at_ms: number;
            draining: boolean;
            endpoint: string;
            host?: string | null;
            id: string;
            image: string;
            labels: {
                [key: string]: string;
            };
            modified: components["schemas"]["OpaqueRevision"];
            name: string;
            phase: string;
            problem?: string | null;
            ready: boolean;
            service: string;
            slot: number;
            state: components["schemas"]["StateView"];
            up_to_date: boolean;
        };
        TermView: {
            label: string;
            op: "exists";
        } | {
            label: string;
            op: "absent";
        } | {
            label: string;
            op: "in";
            values: string[];
        } | {
            label: string;
            op: "not-in";
            values: string[];
        };
        Trust: "closed" | "outbound" | "peers" | "published" | "open";
        UlimitRequest: {
            hard?: number | null;
            name: string;
            soft?: number | null;
        };
        UsageView: {
            container_vms: number;
            cpu_millis: number;
            disk_bytes: number;
            memory_bytes: number;
        };
        VirtualIpView: {
            address: string;
            network: string;
        };
        VolumeJobView: {
            error?: string | null;
            kind: string;
            note?: string | null;
            percent: number;
            since: string;
            state: components["schemas"]["JobStateView"];
        };
        VolumeProtectionView: {
            backed_up_at_ms?: number | null;
            name: string;
        };
        VolumeSnapshotView: {
            name: string;
            taken_at: string;
        };
        VolumeView: {
            backups: {
                [key: string]: string;
            };
            cell: string;
            created: components["schemas"]["OpaqueRevision"];
            created_at_ms: number;
            datastore?: string | null;
            endpoint: string;
            holder?: string | null;
            id: string;
            job?: components["schemas"]["VolumeJobView"] | null;
            labels: {
                [key: string]: string;
            };
            modified: components["schemas"]["OpaqueRevision"];
            name: string;
            place: string;
            shared?: boolean;
            size_bytes: number;
            snapshots: components["schemas"]["VolumeSnapshotView"][];
            state: string;
            store: string;
            users: string[];
        };
        WhatIfView: {
            cell: string;
            moves: components["schemas"]["MoveView"][];
            placed: number;
            refused: number;
            revision: components["schemas"]["OpaqueRevision"];
            suspended?: string[];
        };
    };
    responses: never;
    parameters: never;
    requestBodies: never;
    headers: never;
    pathItems: never;
}
export type $defs = Record<string, never>;
export type operations = Record<string, never>;
