# Each alert has a case in tests.yml and an entry in docs/runbook.md.
groups:
  - name: berth-alerts
    rules:
      - alert: BerthNoLeader
        expr: count by (cell) (up{component="scheduler"}) unless on (cell) berth_raft_role{role="leader"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cell }} has no leader, so nothing can start or fail over."
          runbook: docs/runbook.md#berthnoleader
      # Prometheus discovers its targets through the schedulers. If it starts while all are down,
      # it has no series for the other alerts to examine.
      - alert: BerthNoSchedulerFound
        expr: absent(up{component="scheduler"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus has found no scheduler, so all of them may be down."
          runbook: docs/runbook.md#berthnoschedulerfound
      - alert: BerthSchedulerDown
        expr: max by (cell, replica) (up{component="scheduler"}) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape scheduler {{ $labels.replica }}."
          runbook: docs/runbook.md#berthschedulerdown
      - alert: BerthNodeDown
        expr: |-
          max by (cell, cluster, host) (up{component="node"}) == 0
          unless on (cell, host) berth_host_condition{condition=~"dead|unheard|maintenance"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape the node of host {{ $labels.host }}."
          runbook: docs/runbook.md#berthnodedown
      - alert: BerthHostDead
        expr: max by (cell, cluster, host) (berth_host_condition{condition=~"dead|unheard"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "Host {{ $labels.host }} in cluster {{ $labels.cluster }} is dead."
          runbook: docs/runbook.md#berthhostdead
      - alert: BerthHostDegraded
        expr: |-
          max by (cell, cluster, host, condition) (berth_host_condition{condition!~"connected|maintenance|dead|unheard"}) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Host {{ $labels.host }} is in condition {{ $labels.condition }}."
          runbook: docs/runbook.md#berthhostdegraded
      - alert: BerthBrakeEngaged
        expr: max by (cell, cluster) (berth_cluster_brake_engaged) == 1
        labels: {severity: critical}
        annotations:
          summary: "The brake has suspended failover in cluster {{ $labels.cluster }}."
          runbook: docs/runbook.md#berthbrakeengaged
      - alert: BerthFailoverCapacityGone
        expr: |-
          max by (cell, cluster) (berth_risk_objects{cause="capacity", loss="host"} or berth_risk_objects{cause="reserve-used"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The load of cluster {{ $labels.cluster }} would not fit after a host failure."
          runbook: docs/runbook.md#berthfailovercapacitygone
      - alert: BerthRiskOpen
        expr: max by (cell, risk) (berth_risk_objects{cause!="reserve-used"} unless berth_risk_objects{cause="capacity", loss="host"})
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The risk {{ $labels.risk }} is neither removed nor accepted."
          runbook: docs/runbook.md#berthriskopen
      - alert: BerthDatastoreFilling
        expr: |-
          datastore:berth_space_used:ratio > 0.9
          or (datastore:berth_space_used:ratio > 0.7
          and on (cell, datastore) predict_linear(datastore:berth_space_used:ratio[1h], 6 * 3600) > 1)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Datastore {{ $labels.datastore }} is over 90% full, or will be full within six hours."
          runbook: docs/runbook.md#berthdatastorefilling
      - alert: BerthDatastoreLocksBroken
        expr: max by (cell, datastore) (berth_datastore_locks_broken) == 1
        labels: {severity: critical}
        annotations:
          summary: "File locks on datastore {{ $labels.datastore }} do not work across hosts."
          runbook: docs/runbook.md#berthdatastorelocksbroken
      - alert: BerthBackupStale
        expr: |-
          time() - max by (cell) (berth_backup_newest_timestamp_seconds) > 2 * max by (cell) (berth_backup_interval_seconds)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The newest backup of {{ $labels.cell }} is older than twice the backup interval."
          runbook: docs/runbook.md#berthbackupstale
      - alert: BerthVolumeBackupOverdue
        expr: max by (cell) (berth_api_volumes_overdue) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Scheduled snapshots or backups of volumes in {{ $labels.cell }} are late."
          runbook: docs/runbook.md#berthvolumebackupoverdue
      - alert: BerthCertificateExpiring
        expr: berth_certificate_expires_timestamp_seconds - time() < 30 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of the {{ $labels.component }} at {{ $labels.instance }} expires within 30 days."
          runbook: docs/runbook.md#berthcertificateexpiring
      - alert: BerthContainerVmsUnplaced
        expr: max by (cell, endpoint) (berth_endpoint_unplaced_container_vms) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Container VMs of endpoint {{ $labels.endpoint }} are waiting for a host or a datastore."
          runbook: docs/runbook.md#berthcontainervmsunplaced
      - alert: BerthContainerVmsDown
        expr: |-
          sum by (cell, endpoint) (max by (cell, endpoint, reason) (berth_endpoint_down_container_vms{reason=~"lost|unknown|recovering|failed"})) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Container VMs of endpoint {{ $labels.endpoint }} are down after a host failure."
          runbook: docs/runbook.md#berthcontainervmsdown
      - alert: BerthContainerVmsRestarting
        expr: max by (cell, endpoint) (max_over_time(berth_endpoint_down_container_vms{reason="restarting"}[3m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Container VMs of endpoint {{ $labels.endpoint }} keep exiting."
          runbook: docs/runbook.md#berthcontainervmsrestarting
      # A stop-first rollout lacks replicas by design, so the next two alerts ignore a rollout that advances.
      - alert: BerthServiceReplicasMissing
        expr: |-
          max by (cell, endpoint, service) (berth_service_desired_replicas - berth_service_ready_replicas) > 0
          unless on (cell, endpoint, service) delta(berth_service_updated_replicas[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Service {{ $labels.service }} of endpoint {{ $labels.endpoint }} is missing replicas."
          runbook: docs/runbook.md#berthservicereplicasmissing
      - alert: BerthServiceBelowMinimum
        expr: |-
          max by (cell, endpoint, service) (
            berth_service_ready_replicas < clamp_min(berth_service_minimum_replicas, 1) and berth_service_desired_replicas > 0
          )
          unless on (cell, endpoint, service) delta(berth_service_updated_replicas[5m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Service {{ $labels.service }} of endpoint {{ $labels.endpoint }} has too few ready replicas."
          runbook: docs/runbook.md#berthservicebelowminimum
      - alert: BerthServiceRolloutPaused
        expr: max by (cell, endpoint, service) (berth_service_rollout_paused) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The rollout of service {{ $labels.service }} of endpoint {{ $labels.endpoint }} is paused."
          runbook: docs/runbook.md#berthservicerolloutpaused
      - alert: BerthRuleViolated
        expr: max by (cell, endpoint) (berth_endpoint_violated_rules) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A required rule of endpoint {{ $labels.endpoint }} is violated."
          runbook: docs/runbook.md#berthruleviolated
      - alert: BerthRollingMaintenanceStopped
        expr: max by (cell, cluster) (berth_cluster_rolling_maintenance{state="stopped"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The rolling maintenance of cluster {{ $labels.cluster }} has stopped."
          runbook: docs/runbook.md#berthrollingmaintenancestopped
      - alert: BerthPlannerDisagreement
        expr: sum by (cell) (increase(berth_scheduler_plan_disagreements_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "The planner of {{ $labels.cell }} has made decisions that validation rejects."
          runbook: docs/runbook.md#berthplannerdisagreement
      - alert: BerthControllerPanicked
        expr: sum by (cell, controller) (increase(berth_controller_panics_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.controller }} controller of {{ $labels.cell }} has panicked."
          runbook: docs/runbook.md#berthcontrollerpanicked
      - alert: BerthSchedulerDiskLow
        expr: max by (cell, replica) (berth_data_low) == 1
        labels: {severity: critical}
        annotations:
          summary: "Scheduler {{ $labels.replica }} refuses new work because its disk is nearly full."
          runbook: docs/runbook.md#berthschedulerdisklow
