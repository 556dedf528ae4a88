# Recording rules for the dashboards and alerts. They need the target labels of berth's service discovery.
groups:
  - name: berth-capacity
    rules:
      - record: cluster:berth_cpu_allocated:ratio
        expr: |-
          max by (cell, cluster) (berth_cluster_cpu_allocated_cores)
          / max by (cell, cluster) (berth_cluster_cpu_allocatable_cores > 0)
      - record: cluster:berth_memory_allocated:ratio
        expr: |-
          max by (cell, cluster) (berth_cluster_memory_allocated_bytes)
          / max by (cell, cluster) (berth_cluster_memory_allocatable_bytes > 0)
      - record: datastore:berth_space_used:ratio
        expr: |-
          1 - max by (cell, datastore) (berth_datastore_free_bytes)
          / max by (cell, datastore) (berth_datastore_capacity_bytes > 0)
      - record: endpoint_resource:berth_quota_used:ratio
        expr: |-
          max by (cell, endpoint, resource) (berth_endpoint_usage)
          / max by (cell, endpoint, resource) (berth_endpoint_quota > 0)
  - name: berth-usage
    # Adds the endpoint's name to per-container series, so that a dashboard can select one endpoint's series.
    rules:
      - record: container:berth_vm:info
        expr: |-
          berth_node_vm_info
          * on (cell, endpoint_id) group_left (endpoint) max by (cell, endpoint_id, endpoint) (last_over_time(berth_endpoint_info[5m]))
      - record: container:berth_vm_cpu_seconds:rate5m
        expr: |-
          rate(berth_node_vm_cpu_seconds_total[5m])
          * on (cell, host, container) group_left (endpoint) container:berth_vm:info
      - record: container:berth_vm_memory:bytes
        expr: |-
          berth_node_vm_memory_bytes
          * on (cell, host, container) group_left (endpoint) container:berth_vm:info
      - record: cluster:berth_vm_cpu_seconds:rate5m
        expr: sum by (cell, cluster) (container:berth_vm_cpu_seconds:rate5m)
      - record: cluster:berth_vm_memory:bytes
        expr: sum by (cell, cluster) (container:berth_vm_memory:bytes)
      - record: endpoint:berth_vm_cpu_seconds:rate5m
        expr: sum by (cell, endpoint) (container:berth_vm_cpu_seconds:rate5m)
      - record: endpoint:berth_vm_memory:bytes
        expr: sum by (cell, endpoint) (container:berth_vm_memory:bytes)
