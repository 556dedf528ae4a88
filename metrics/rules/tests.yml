# Run with `promtool test rules tests.yml`. Each alert is checked before and after its condition occurs.
rule_files: [recording.yml, alerts.yml]
evaluation_interval: 1m
group_eval_order: [berth-capacity, berth-usage, berth-alerts]
tests:
  - name: BerthNoLeader
    interval: 1m
    input_series:
      - {series: 'up{cell="c",component="scheduler",replica="1"}', values: '1x30'}
      - {series: 'berth_raft_role{cell="c",role="leader",replica="1"}', values: '1x4 0x25'}
      - {series: 'up{cell="ok",component="scheduler",replica="1"}', values: '1x30'}
      - {series: 'berth_raft_role{cell="ok",role="leader",replica="1"}', values: '1x30'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BerthNoLeader}
      - eval_time: 20m
        alertname: BerthNoLeader
        exp_alerts:
          - exp_labels: {cell: 'c', severity: 'critical'}
            exp_annotations:
              summary: c has no leader, so nothing can start or fail over.
              runbook: docs/runbook.md#berthnoleader
  - name: BerthNoSchedulerFound
    interval: 1m
    input_series:
      - {series: 'up{cell="c",component="scheduler",replica="1"}', values: '1x4 stale'}
      - {series: 'up{job="other"}', values: '1x30'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BerthNoSchedulerFound}
      - eval_time: 20m
        alertname: BerthNoSchedulerFound
        exp_alerts:
          - exp_labels: {component: 'scheduler', severity: 'critical'}
            exp_annotations:
              summary: Prometheus has found no scheduler, so all of them may be down.
              runbook: docs/runbook.md#berthnoschedulerfound
  - name: BerthSchedulerDown
    interval: 1m
    input_series:
      - {series: 'up{cell="c",component="scheduler",replica="2"}', values: '1x4 0x25'}
      - {series: 'up{cell="c",component="node",host="h1"}', values: '0x30'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BerthSchedulerDown}
      - eval_time: 20m
        alertname: BerthSchedulerDown
        exp_alerts:
          - exp_labels: {cell: 'c', replica: '2', severity: 'warning'}
            exp_annotations:
              summary: Prometheus cannot scrape scheduler 2.
              runbook: docs/runbook.md#berthschedulerdown
  - name: BerthNodeDown
    interval: 1m
    input_series:
      - {series: 'up{cell="c",component="node",cluster="east",host="h1"}', values: '1x4 0x25'}
      - {series: 'up{cell="c",component="node",cluster="east",host="h2"}', values: '0x30'}
      - {series: 'berth_host_condition{cell="c",cluster="east",host="h2",condition="dead"}', values: '1x30'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BerthNodeDown}
      - eval_time: 20m
        alertname: BerthNodeDown
        exp_alerts:
          - exp_labels: {cell: 'c', cluster: 'east', host: 'h1', severity: 'warning'}
            exp_annotations:
              summary: Prometheus cannot scrape the node of host h1.
              runbook: docs/runbook.md#berthnodedown
  - name: BerthHostDead
    interval: 1m
    input_series:
      - {series: 'berth_host_condition{cell="c",cluster="east",host="h2",condition="dead"}', values: '_x5 1x25'}
      - {series: 'berth_host_condition{cell="c",cluster="east",host="h1",condition="suspect"}', values: '1x30'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BerthHostDead}
      - eval_time: 20m
        alertname: BerthHostDead
        exp_alerts:
          - exp_labels: {cell: 'c', cluster: 'east', host: 'h2', severity: 'critical'}
            exp_annotations:
              summary: Host h2 in cluster east is dead.
              runbook: docs/runbook.md#berthhostdead
  - name: BerthHostDegraded
    interval: 1m
    input_series:
      - {series: 'berth_host_condition{cell="c",cluster="east",host="h2",condition="isolated"}', values: '_x5 1x25'}
      - {series: 'berth_host_condition{cell="c",cluster="east",host="h1",condition="maintenance"}', values: '1x30'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BerthHostDegraded}
      - eval_time: 20m
        alertname: BerthHostDegraded
        exp_alerts:
          - exp_labels: {cell: 'c', cluster: 'east', host: 'h2', condition: 'isolated', severity: 'warning'}
            exp_annotations:
              summary: Host h2 is in condition isolated.
              runbook: docs/runbook.md#berthhostdegraded
  - name: BerthBrakeEngaged
    interval: 1m
    input_series:
      - {series: 'berth_cluster_brake_engaged{cell="c",cluster="east"}', values: '0x4 1x25'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BerthBrakeEngaged}
      - eval_time: 20m
        alertname: BerthBrakeEngaged
        exp_alerts:
          - exp_labels: {cell: 'c', cluster: 'east', severity: 'critical'}
            exp_annotations:
              summary: The brake has suspended failover in cluster east.
              runbook: docs/runbook.md#berthbrakeengaged
  - name: BerthFailoverCapacityGone
    interval: 1m
    input_series:
      - {series: 'berth_risk_objects{cell="c",cluster="east",cause="capacity",loss="host",risk="capacity/east/host"}', values: '_x4 2x70'}
      - {series: 'berth_risk_objects{cell="c",cluster="west",cause="pinned",loss="host",risk="pinned/west/host"}', values: '1x74'}
      - {series: 'berth_risk_objects{cell="c",cluster="north",cause="reserve-used",risk="reserve-used/north"}', values: '_x4 1x70'}
    alert_rule_test:
      - {eval_time: 50m, alertname: BerthRiskOpen}
      - eval_time: 70m
        alertname: BerthRiskOpen
        exp_alerts:
          - exp_labels: {cell: 'c', risk: 'pinned/west/host', severity: 'warning'}
            exp_annotations:
              summary: The risk pinned/west/host is neither removed nor accepted.
              runbook: docs/runbook.md#berthriskopen
      - {eval_time: 4m, alertname: BerthFailoverCapacityGone}
      - eval_time: 20m
        alertname: BerthFailoverCapacityGone
        exp_alerts:
          - exp_labels: {cell: 'c', cluster: 'east', severity: 'warning'}
            exp_annotations:
              summary: The load of cluster east would not fit after a host failure.
              runbook: docs/runbook.md#berthfailovercapacitygone
          - exp_labels: {cell: 'c', cluster: 'north', severity: 'warning'}
            exp_annotations:
              summary: The load of cluster north would not fit after a host failure.
              runbook: docs/runbook.md#berthfailovercapacitygone
  - name: BerthDatastoreFilling
    interval: 1m
    input_series:
      - {series: 'berth_datastore_capacity_bytes{cell="c",datastore="full"}', values: '100x30'}
      - {series: 'berth_datastore_free_bytes{cell="c",datastore="full"}', values: '50x4 5x25'}
      - {series: 'berth_datastore_capacity_bytes{cell="c",datastore="steady"}', values: '100x30'}
      - {series: 'berth_datastore_free_bytes{cell="c",datastore="steady"}', values: '20x30'}
      - {series: 'berth_datastore_capacity_bytes{cell="c",datastore="growing"}', values: '100x30'}
      - {series: 'berth_datastore_free_bytes{cell="c",datastore="growing"}', values: '32-0.5x30'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BerthDatastoreFilling}
      - eval_time: 20m
        alertname: BerthDatastoreFilling
        exp_alerts:
          - exp_labels: {cell: 'c', datastore: 'full', severity: 'warning'}
            exp_annotations:
              summary: Datastore full is over 90% full, or will be full within six hours.
              runbook: docs/runbook.md#berthdatastorefilling
          - exp_labels: {cell: 'c', datastore: 'growing', severity: 'warning'}
            exp_annotations:
              summary: Datastore growing is over 90% full, or will be full within six hours.
              runbook: docs/runbook.md#berthdatastorefilling
  - name: BerthDatastoreLocksBroken
    interval: 1m
    input_series:
      - {series: 'berth_datastore_locks_broken{cell="c",datastore="nfs"}', values: '0x4 1x25'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BerthDatastoreLocksBroken}
      - eval_time: 20m
        alertname: BerthDatastoreLocksBroken
        exp_alerts:
          - exp_labels: {cell: 'c', datastore: 'nfs', severity: 'critical'}
            exp_annotations:
              summary: File locks on datastore nfs do not work across hosts.
              runbook: docs/runbook.md#berthdatastorelocksbroken
  - name: BerthBackupStale
    interval: 1m
    input_series:
      - {series: 'berth_backup_newest_timestamp_seconds{cell="c"}', values: '0x30'}
      - {series: 'berth_backup_interval_seconds{cell="c"}', values: '150x30'}
      - {series: 'berth_backup_newest_timestamp_seconds{cell="ok"}', values: '0+60x30'}
      - {series: 'berth_backup_interval_seconds{cell="ok"}', values: '60x30'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BerthBackupStale}
      - eval_time: 20m
        alertname: BerthBackupStale
        exp_alerts:
          - exp_labels: {cell: 'c', severity: 'warning'}
            exp_annotations:
              summary: The newest backup of c is older than twice the backup interval.
              runbook: docs/runbook.md#berthbackupstale
  - name: BerthVolumeBackupOverdue
    interval: 1m
    input_series:
      - {series: 'berth_api_volumes_overdue{cell="c"}', values: '0x4 2x25'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BerthVolumeBackupOverdue}
      - eval_time: 20m
        alertname: BerthVolumeBackupOverdue
        exp_alerts:
          - exp_labels: {cell: 'c', severity: 'warning'}
            exp_annotations:
              summary: Scheduled snapshots or backups of volumes in c are late.
              runbook: docs/runbook.md#berthvolumebackupoverdue
  - name: BerthCertificateExpiring
    interval: 1m
    input_series:
      - {series: 'berth_certificate_expires_timestamp_seconds{cell="c",component="node",instance="a:1"}', values: '2592300x30'}
      - {series: 'berth_certificate_expires_timestamp_seconds{cell="c",component="node",instance="b:1"}', values: '9000000x30'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BerthCertificateExpiring}
      - eval_time: 20m
        alertname: BerthCertificateExpiring
        exp_alerts:
          - exp_labels: {cell: 'c', component: 'node', instance: 'a:1', severity: 'warning'}
            exp_annotations:
              summary: The certificate of the node at a:1 expires within 30 days.
              runbook: docs/runbook.md#berthcertificateexpiring
  - name: BerthContainerVmsUnplaced
    interval: 1m
    input_series:
      - {series: 'berth_endpoint_unplaced_container_vms{cell="c",endpoint="team"}', values: '0x4 3x25'}
      - {series: 'berth_endpoint_unplaced_container_vms{cell="c",endpoint="busy"}', values: '0x17 3x12'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BerthContainerVmsUnplaced}
      - eval_time: 20m
        alertname: BerthContainerVmsUnplaced
        exp_alerts:
          - exp_labels: {cell: 'c', endpoint: 'team', severity: 'warning'}
            exp_annotations:
              summary: Container VMs of endpoint team are waiting for a host or a datastore.
              runbook: docs/runbook.md#berthcontainervmsunplaced
  - name: BerthContainerVmsDown
    interval: 1m
    input_series:
      - {series: 'berth_endpoint_down_container_vms{cell="c",endpoint="red",reason="unknown"}', values: '_x5 1x2 stale'}
      - {series: 'berth_endpoint_down_container_vms{cell="c",endpoint="red",reason="lost"}', values: '_x8 1x22'}
      - {series: 'berth_endpoint_down_container_vms{cell="c",endpoint="blue",reason="unplaced"}', values: '1x30'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BerthContainerVmsDown}
      - eval_time: 20m
        alertname: BerthContainerVmsDown
        exp_alerts:
          - exp_labels: {cell: 'c', endpoint: 'red', severity: 'critical'}
            exp_annotations:
              summary: Container VMs of endpoint red are down after a host failure.
              runbook: docs/runbook.md#berthcontainervmsdown
  - name: BerthContainerVmsRestarting
    interval: 1m
    input_series:
      - {series: 'berth_endpoint_down_container_vms{cell="c",endpoint="red",reason="restarting"}', values: '_x5 1 1 stale 1 1 stale 1x20'}
      - {series: 'berth_endpoint_down_container_vms{cell="c",endpoint="blue",reason="restarting"}', values: '1 1 stale'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BerthContainerVmsRestarting}
      - eval_time: 20m
        alertname: BerthContainerVmsRestarting
        exp_alerts:
          - exp_labels: {cell: 'c', endpoint: 'red', severity: 'warning'}
            exp_annotations:
              summary: Container VMs of endpoint red keep exiting.
              runbook: docs/runbook.md#berthcontainervmsrestarting
  - name: BerthServiceReplicasMissing
    interval: 1m
    input_series:
      - {series: 'berth_service_desired_replicas{cell="c",endpoint="red",service="web"}', values: '3x30'}
      - {series: 'berth_service_ready_replicas{cell="c",endpoint="red",service="web"}', values: '3x4 2x25'}
      - {series: 'berth_service_desired_replicas{cell="c",endpoint="red",service="recovered"}', values: '3x30'}
      - {series: 'berth_service_ready_replicas{cell="c",endpoint="red",service="recovered"}', values: '2x12 3x17'}
      - {series: 'berth_service_desired_replicas{cell="c",endpoint="red",service="advancing"}', values: '50x30'}
      - {series: 'berth_service_ready_replicas{cell="c",endpoint="red",service="advancing"}', values: '49x30'}
      - {series: 'berth_service_updated_replicas{cell="c",endpoint="red",service="advancing"}', values: '0+1x30'}
      - {series: 'berth_service_desired_replicas{cell="c",endpoint="red",service="stalled"}', values: '50x30'}
      - {series: 'berth_service_ready_replicas{cell="c",endpoint="red",service="stalled"}', values: '49x30'}
      - {series: 'berth_service_updated_replicas{cell="c",endpoint="red",service="stalled"}', values: '0+1x3 3x26'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BerthServiceReplicasMissing}
      - eval_time: 20m
        alertname: BerthServiceReplicasMissing
        exp_alerts:
          - exp_labels: {cell: 'c', endpoint: 'red', service: 'web', severity: 'warning'}
            exp_annotations:
              summary: Service web of endpoint red is missing replicas.
              runbook: docs/runbook.md#berthservicereplicasmissing
          - exp_labels: {cell: 'c', endpoint: 'red', service: 'stalled', severity: 'warning'}
            exp_annotations:
              summary: Service stalled of endpoint red is missing replicas.
              runbook: docs/runbook.md#berthservicereplicasmissing
  - name: BerthServiceBelowMinimum
    interval: 1m
    input_series:
      - {series: 'berth_service_desired_replicas{cell="c",endpoint="red",service="web"}', values: '3x30'}
      - {series: 'berth_service_ready_replicas{cell="c",endpoint="red",service="web"}', values: '3x4 1x25'}
      - {series: 'berth_service_minimum_replicas{cell="c",endpoint="red",service="web"}', values: '2x30'}
      - {series: 'berth_service_desired_replicas{cell="c",endpoint="red",service="single"}', values: '1x30'}
      - {series: 'berth_service_ready_replicas{cell="c",endpoint="red",service="single"}', values: '1x4 0x25'}
      - {series: 'berth_service_minimum_replicas{cell="c",endpoint="red",service="single"}', values: '0x30'}
      - {series: 'berth_service_desired_replicas{cell="c",endpoint="red",service="at-minimum"}', values: '3x30'}
      - {series: 'berth_service_ready_replicas{cell="c",endpoint="red",service="at-minimum"}', values: '2x30'}
      - {series: 'berth_service_minimum_replicas{cell="c",endpoint="red",service="at-minimum"}', values: '2x30'}
      - {series: 'berth_service_desired_replicas{cell="c",endpoint="red",service="scaled-to-zero"}', values: '0x30'}
      - {series: 'berth_service_ready_replicas{cell="c",endpoint="red",service="scaled-to-zero"}', values: '0x30'}
      - {series: 'berth_service_minimum_replicas{cell="c",endpoint="red",service="scaled-to-zero"}', values: '0x30'}
      - {series: 'berth_service_desired_replicas{cell="c",endpoint="red",service="advancing"}', values: '50x30'}
      - {series: 'berth_service_ready_replicas{cell="c",endpoint="red",service="advancing"}', values: '45x30'}
      - {series: 'berth_service_minimum_replicas{cell="c",endpoint="red",service="advancing"}', values: '49x30'}
      - {series: 'berth_service_updated_replicas{cell="c",endpoint="red",service="advancing"}', values: '0+1x30'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BerthServiceBelowMinimum}
      - eval_time: 20m
        alertname: BerthServiceBelowMinimum
        exp_alerts:
          - exp_labels: {cell: 'c', endpoint: 'red', service: 'web', severity: 'critical'}
            exp_annotations:
              summary: Service web of endpoint red has too few ready replicas.
              runbook: docs/runbook.md#berthservicebelowminimum
          - exp_labels: {cell: 'c', endpoint: 'red', service: 'single', severity: 'critical'}
            exp_annotations:
              summary: Service single of endpoint red has too few ready replicas.
              runbook: docs/runbook.md#berthservicebelowminimum
  - name: BerthServiceRolloutPaused
    interval: 1m
    input_series:
      - {series: 'berth_service_rollout_paused{cell="c",endpoint="red",service="web"}', values: '0x4 1x25'}
      - {series: 'berth_service_rollout_paused{cell="c",endpoint="red",service="resumed"}', values: '1x3 0x26'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BerthServiceRolloutPaused}
      - eval_time: 20m
        alertname: BerthServiceRolloutPaused
        exp_alerts:
          - exp_labels: {cell: 'c', endpoint: 'red', service: 'web', severity: 'warning'}
            exp_annotations:
              summary: The rollout of service web of endpoint red is paused.
              runbook: docs/runbook.md#berthservicerolloutpaused
  - name: BerthRuleViolated
    interval: 1m
    input_series:
      - {series: 'berth_endpoint_violated_rules{cell="c",endpoint="red"}', values: '0x4 1x25'}
      - {series: 'berth_endpoint_violated_rules{cell="c",endpoint="blue"}', values: '1x3 0x26'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BerthRuleViolated}
      - eval_time: 20m
        alertname: BerthRuleViolated
        exp_alerts:
          - exp_labels: {cell: 'c', endpoint: 'red', severity: 'warning'}
            exp_annotations:
              summary: A required rule of endpoint red is violated.
              runbook: docs/runbook.md#berthruleviolated
  - name: BerthRollingMaintenanceStopped
    interval: 1m
    input_series:
      - {series: 'berth_cluster_rolling_maintenance{cell="c",cluster="east",state="stopped"}', values: '0x4 1x25'}
      - {series: 'berth_cluster_rolling_maintenance{cell="c",cluster="west",state="paused"}', values: '1x30'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BerthRollingMaintenanceStopped}
      - eval_time: 20m
        alertname: BerthRollingMaintenanceStopped
        exp_alerts:
          - exp_labels: {cell: 'c', cluster: 'east', severity: 'warning'}
            exp_annotations:
              summary: The rolling maintenance of cluster east has stopped.
              runbook: docs/runbook.md#berthrollingmaintenancestopped
  - name: BerthPlannerDisagreement
    interval: 1m
    input_series:
      - {series: 'berth_scheduler_plan_disagreements_total{cell="c",replica="1"}', values: '0x4 1x25'}
      - {series: 'berth_scheduler_plan_disagreements_total{cell="ok",replica="1"}', values: '0x30'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BerthPlannerDisagreement}
      - eval_time: 20m
        alertname: BerthPlannerDisagreement
        exp_alerts:
          - exp_labels: {cell: 'c', severity: 'warning'}
            exp_annotations:
              summary: The planner of c has made decisions that validation rejects.
              runbook: docs/runbook.md#berthplannerdisagreement
  - name: BerthControllerPanicked
    interval: 1m
    input_series:
      - {series: 'berth_controller_panics_total{cell="c",controller="services"}', values: '0x4 1x25'}
      - {series: 'berth_controller_panics_total{cell="c",controller="image_gc"}', values: '0x30'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BerthControllerPanicked}
      - eval_time: 20m
        alertname: BerthControllerPanicked
        exp_alerts:
          - exp_labels: {cell: 'c', controller: 'services', severity: 'warning'}
            exp_annotations:
              summary: The services controller of c has panicked.
              runbook: docs/runbook.md#berthcontrollerpanicked
  - name: BerthSchedulerDiskLow
    interval: 1m
    input_series:
      - {series: 'berth_data_low{cell="c",replica="3"}', values: '0x4 1x25'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BerthSchedulerDiskLow}
      - eval_time: 20m
        alertname: BerthSchedulerDiskLow
        exp_alerts:
          - exp_labels: {cell: 'c', replica: '3', severity: 'critical'}
            exp_annotations:
              summary: Scheduler 3 refuses new work because its disk is nearly full.
              runbook: docs/runbook.md#berthschedulerdisklow
  - name: capacity ratios
    interval: 1m
    input_series:
      - {series: 'berth_cluster_cpu_allocated_cores{cell="c",cluster="east"}', values: '1x10'}
      - {series: 'berth_cluster_cpu_allocatable_cores{cell="c",cluster="east"}', values: '4x10'}
      - {series: 'berth_cluster_memory_allocated_bytes{cell="c",cluster="east"}', values: '6x10'}
      - {series: 'berth_cluster_memory_allocatable_bytes{cell="c",cluster="east"}', values: '8x10'}
      - {series: 'berth_cluster_memory_allocated_bytes{cell="c",cluster="off"}', values: '6x10'}
      - {series: 'berth_cluster_memory_allocatable_bytes{cell="c",cluster="off"}', values: '0x10'}
      - {series: 'berth_datastore_free_bytes{cell="c",datastore="nfs"}', values: '2x10'}
      - {series: 'berth_datastore_capacity_bytes{cell="c",datastore="nfs"}', values: '8x10'}
      - {series: 'berth_endpoint_usage{cell="c",endpoint="team",resource="images"}', values: '5x10'}
      - {series: 'berth_endpoint_quota{cell="c",endpoint="team",resource="images"}', values: '10x10'}
      - {series: 'berth_endpoint_usage{cell="c",endpoint="team",resource="networks"}', values: '1x10'}
    promql_expr_test:
      - expr: cluster:berth_cpu_allocated:ratio
        eval_time: 10m
        exp_samples:
          - {labels: 'cluster:berth_cpu_allocated:ratio{cell="c",cluster="east"}', value: 0.25}
      - expr: cluster:berth_memory_allocated:ratio
        eval_time: 10m
        exp_samples:
          - {labels: 'cluster:berth_memory_allocated:ratio{cell="c",cluster="east"}', value: 0.75}
      - expr: datastore:berth_space_used:ratio
        eval_time: 10m
        exp_samples:
          - {labels: 'datastore:berth_space_used:ratio{cell="c",datastore="nfs"}', value: 0.75}
      - expr: endpoint_resource:berth_quota_used:ratio
        eval_time: 10m
        exp_samples:
          - {labels: 'endpoint_resource:berth_quota_used:ratio{cell="c",endpoint="team",resource="images"}', value: 0.5}
  - name: usage by endpoint, across a change of leader
    interval: 1m
    input_series:
      - {series: 'berth_endpoint_info{cell="c",endpoint="team",endpoint_id="e1",replica="1"}', values: '1x7 stale'}
      - {series: 'berth_endpoint_info{cell="c",endpoint="team",endpoint_id="e1",replica="2"}', values: '_x9 1x1'}
      - {series: 'berth_node_vm_info{cell="c",cluster="east",host="h1",container="a",endpoint_id="e1"}', values: '1x10'}
      - {series: 'berth_node_vm_cpu_seconds_total{cell="c",cluster="east",host="h1",container="a"}', values: '0+30x10'}
      - {series: 'berth_node_vm_memory_bytes{cell="c",cluster="east",host="h1",container="a"}', values: '100x10'}
      - {series: 'berth_node_vm_info{cell="c",cluster="east",host="h2",container="b",endpoint_id="e1"}', values: '1x10'}
      - {series: 'berth_node_vm_cpu_seconds_total{cell="c",cluster="east",host="h2",container="b"}', values: '0+60x10'}
      - {series: 'berth_node_vm_memory_bytes{cell="c",cluster="east",host="h2",container="b"}', values: '200x10'}
    promql_expr_test:
      - expr: container:berth_vm:info
        eval_time: 10m
        exp_samples:
          - {labels: 'container:berth_vm:info{cell="c",cluster="east",host="h1",container="a",endpoint="team",endpoint_id="e1"}', value: 1}
          - {labels: 'container:berth_vm:info{cell="c",cluster="east",host="h2",container="b",endpoint="team",endpoint_id="e1"}', value: 1}
      - expr: container:berth_vm_cpu_seconds:rate5m
        eval_time: 10m
        exp_samples:
          - {labels: 'container:berth_vm_cpu_seconds:rate5m{cell="c",cluster="east",host="h1",container="a",endpoint="team"}', value: 0.5}
          - {labels: 'container:berth_vm_cpu_seconds:rate5m{cell="c",cluster="east",host="h2",container="b",endpoint="team"}', value: 1}
      - expr: container:berth_vm_memory:bytes
        eval_time: 10m
        exp_samples:
          - {labels: 'container:berth_vm_memory:bytes{cell="c",cluster="east",host="h1",container="a",endpoint="team"}', value: 100}
          - {labels: 'container:berth_vm_memory:bytes{cell="c",cluster="east",host="h2",container="b",endpoint="team"}', value: 200}
      - expr: cluster:berth_vm_cpu_seconds:rate5m
        eval_time: 10m
        exp_samples:
          - {labels: 'cluster:berth_vm_cpu_seconds:rate5m{cell="c",cluster="east"}', value: 1.5}
      - expr: cluster:berth_vm_memory:bytes
        eval_time: 10m
        exp_samples:
          - {labels: 'cluster:berth_vm_memory:bytes{cell="c",cluster="east"}', value: 300}
      - expr: endpoint:berth_vm_cpu_seconds:rate5m
        eval_time: 10m
        exp_samples:
          - {labels: 'endpoint:berth_vm_cpu_seconds:rate5m{cell="c",endpoint="team"}', value: 1.5}
      - expr: endpoint:berth_vm_memory:bytes
        eval_time: 10m
        exp_samples:
          - {labels: 'endpoint:berth_vm_memory:bytes{cell="c",endpoint="team"}', value: 300}
