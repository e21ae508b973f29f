# Alert rules for the job in prometheus.yml.
groups:
  - name: swarmlet
    rules:
      - alert: SwarmletNotDiscovered
        expr: absent(up{job="swarmlet"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus has discovered no nodes. Check its token and the discovery URLs."

      - alert: SwarmletNodeDown
        expr: up{job="swarmlet"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} cannot be scraped. Run 'swarmlet machine ls'."

      - alert: SwarmletNoLeader
        expr: max by (cluster) (swarmlet_raft_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No scraped node of {{ $labels.cluster }} is the leader. Run 'swarmlet status'."

      - alert: SwarmletStorageFailed
        expr: swarmlet_storage_failed == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} cannot write to its data directory."

      - alert: SwarmletStoreNearlyFull
        expr: max by (cluster) (swarmlet_store_size_bytes / swarmlet_store_size_bytes_max) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The cluster state uses {{ $value | humanizePercentage }} of its quota."

      - alert: SwarmletTasksUnplaceable
        expr: sum by (cluster, service) (swarmlet_unplaceable_tasks) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "No node can take some tasks of {{ $labels.service }}. Run 'swarmlet diagnose'."

      - alert: SwarmletTasksFailing
        expr: max_over_time(swarmlet_tasks{phase="backoff"}[5m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Tasks keep failing on {{ $labels.node }}. Run 'swarmlet diagnose'."

      - alert: SwarmletHighErrorRate
        expr: >-
          sum by (cluster, service) (rate(swarmlet_ingress_requests_total{status="5xx"}[5m]))
          / sum by (cluster, service) (rate(swarmlet_ingress_requests_total[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.service }} fails {{ $value | humanizePercentage }} of its requests."

      - alert: SwarmletVolumeFault
        expr: max by (cluster, volume, kind) (swarmlet_volume_fault) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Volume {{ $labels.volume }} has the fault {{ $labels.kind }}. Run 'swarmlet volume ls'."

      - alert: SwarmletVolumeNearlyFull
        expr: swarmlet_volume_free_bytes / swarmlet_volume_capacity_bytes < 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of volume {{ $labels.volume }} on {{ $labels.node }} is over 90 % full."

      - alert: SwarmletBackupFailed
        expr: max by (cluster, volume, step) (swarmlet_backup_failed) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The last {{ $labels.step }} of volume {{ $labels.volume }} failed."
