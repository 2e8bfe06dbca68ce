# Alert rules for Luna volumes. Add this file to `rule_files` in prometheus.yml. docs/reference/metrics.md lists the metrics.
groups:
  - name: luna
    rules:
      - alert: LunaStopped
        expr: luna_health == 3
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has stopped using the volume {{ $labels.volume }}"
          description: "VMs on this host that use the volume get I/O errors, or the volume is not mounted. Run 'luna status' on the host for the recommended action."
      - alert: LunaNoMetrics
        # Fires for one day. Silence it after a planned unmount. Without a daemon, a volume has another name and is only ever stopped.
        expr: min_over_time(luna_health[1d]) < 3 unless luna_health
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has stopped reporting metrics for the volume {{ $labels.volume }}"
          description: "The volume is no longer mounted on this host, or its daemon is not responding."
      - alert: LunaMetricsOld
        # Applies only to the node exporter's textfile collector.
        expr: time() - node_textfile_mtime_seconds{file=~".*luna.prom"} > 600
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has not updated its Luna metrics for 10 minutes"
          description: "The job that runs 'luna status --metrics' has stopped or is hung, so the reported state is stale."
      - alert: LunaDegraded
        expr: luna_health == 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The volume {{ $labels.volume }} needs attention on {{ $labels.instance }}"
          description: "Run 'luna status' on this host for the cause and the recommended action."
      - alert: LunaLeaseShort
        # Normally about two thirds of the lease remain. When it expires, all I/O to the volume is paused on that host.
        expr: min_over_time(luna_lease_margin_seconds[2m]) < 0.25 * luna_lease_seconds
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} almost lost its lease on the volume {{ $labels.volume }}"
          description: "Its heartbeats are delayed. Check the paths and the latency of the LUN."
      - alert: LunaWaitsForLun
        expr: luna_lease_margin_seconds <= 0 and on (instance, volume) luna_health == 2
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot reach the LUN of the volume {{ $labels.volume }}"
          description: "I/O from its VMs is paused. Check the paths and the array."
      - alert: LunaHostFailed
        expr: sum by (volume) (max by (volume, state) (luna_failed_hosts)) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A failed host of the volume {{ $labels.volume }} has not been recovered yet"
          description: "The files it was writing are blocked. Run 'luna status' on another host to see what is delaying recovery."
      - alert: LunaHostUnreachable
        expr: luna_host_connected == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no connection to {{ $labels.host }}"
          description: "Messages go through the LUN, which slows down locking. Check the network and the firewall."
      - alert: LunaTwoWriters
        expr: max by (volume) (luna_disks_with_two_writers) > 0
        labels: {severity: critical}
        annotations:
          summary: "Two hosts are writing to the same image on the volume {{ $labels.volume }}"
          description: "The image is being corrupted, unless the VMs share it on purpose. Run 'luna status' to see which image it is."
      - alert: LunaImageDeletedInUse
        expr: max by (volume) (luna_disks_deleted_in_use) > 0
        labels: {severity: critical}
        annotations:
          summary: "The image of a running VM was deleted on the volume {{ $labels.volume }}"
          description: "Keep the VM running, or its data may be lost. Run 'luna status' for the command that restores the image."
      - alert: LunaLostWrites
        expr: max by (volume) (luna_files_with_lost_writes) > 0
        labels: {severity: critical}
        annotations:
          summary: "A file on the volume {{ $labels.volume }} has lost writes"
          description: "A copy or an import is incomplete, so keep its source. Run 'luna status' to see which file it is."
      - alert: LunaSpaceLow
        expr: min by (volume) (luna_space_free_bytes / luna_space_bytes) < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The volume {{ $labels.volume }} has less than 10% free space"
          description: "VMs will get write errors when it is full. Run 'luna disks' to see what uses the space."
      - alert: LunaMetadataSpaceLow
        expr: min by (volume) (luna_space_metadata_free_bytes / luna_space_bytes) < 0.02
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The volume {{ $labels.volume }} has less than 2% left for metadata"
          description: "VMs will get write errors without it. Delete old snapshots and run 'luna defrag --in-place', or grow the volume."
      - alert: LunaSpaceFillsUp
        expr: predict_linear(luna_space_free_bytes[6h], 2 * 86400) < 0 and luna_space_free_bytes < 0.3 * luna_space_bytes
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The volume {{ $labels.volume }} will be full within two days"
          description: "Extend the LUN and run 'luna grow', or delete snapshots."
      - alert: LunaOvercommitted
        # Counts only open images.
        expr: >-
          sum by (volume) (max by (volume, disk) (luna_disk_size_bytes - luna_disk_allocated_bytes))
          > 3 * max by (volume) (luna_space_free_bytes)
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "The images on the volume {{ $labels.volume }} can grow by more than three times its free space"
          description: "This is normal with thin provisioning. Keep an eye on the free space."
      - alert: LunaJournalFull
        expr: luna_journal_used_blocks > 0.9 * luna_journal_blocks
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The journal of {{ $labels.instance }} on the volume {{ $labels.volume }} is nearly full"
          description: "Metadata changes are waiting for journal write-back. The LUN is too slow for this load."
      - alert: LunaLunSlow
        expr: histogram_quantile(0.99, rate(luna_lun_read_seconds_bucket[5m])) > 0.1 or histogram_quantile(0.99, rate(luna_lun_flush_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The LUN of the volume {{ $labels.volume }} is slow on {{ $labels.instance }}"
          description: "The 99th percentile latency is above 100 ms. Check the array and the paths."
  # All hosts of a site report the same sets, so these rules drop the instance. last_over_time keeps an alert firing while its set is briefly
  # unknown. Luna computes luna_replication_health with the same rule as the verdict of 'luna status'.
  - name: luna-replication
    rules:
      - alert: LunaReplicationLate
        expr: max by (volume, set) (last_over_time(luna_replication_health[5m]) == 1)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Replication of {{ $labels.set }} on the volume {{ $labels.volume }} is late"
          description: "Its lag exceeds three intervals plus a minute, or 30 hours without a schedule. Run 'luna status' for the last error, and check 'luna protect'."
      - alert: LunaReplicationNoFirstCopy
        expr: max by (volume, set) (last_over_time(luna_replication_health[5m]) == 2)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.set }} on the volume {{ $labels.volume }} has not completed its first copy"
          description: "A failover is not possible yet. Run 'luna status' for the last error, and check 'luna protect'."
      - alert: LunaReplicationSuperseded
        expr: max by (volume, set) (last_over_time(luna_replication_health[5m]) == 3)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Another site has taken over {{ $labels.set }} on the volume {{ $labels.volume }}"
          description: "The images on this volume are outdated. Do not run their VMs here until you have failed back."
      - alert: LunaReplicationUnreadable
        expr: max by (volume, set) (last_over_time(luna_replication_health[5m]) == 4)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The replication state of {{ $labels.set }} on the volume {{ $labels.volume }} cannot be read"
          description: "Run 'luna status' for the error."
      - alert: LunaReplicationSplitBrain
        expr: max by (volume, set) (last_over_time(luna_replication_health[5m]) == 5)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A VM of {{ $labels.set }} on the volume {{ $labels.volume }} is running at the replica site"
          description: "Nothing replicates its writes. Find it with 'luna disks' at the replica site, and stop it."
      - alert: LunaReplicationIncomplete
        expr: max by (volume, set) (last_over_time(luna_replication_health[5m]) == 6)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The newest recovery point of {{ $labels.set }} on the volume {{ $labels.volume }} is incomplete"
          description: "Its VM could not start after a failover. Run 'luna status' for what is missing."
      - alert: LunaReplicationDiskDeparted
        expr: max by (volume, set) (last_over_time(luna_replication_health[5m]) == 7)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A disk has left {{ $labels.set }} on the volume {{ $labels.volume }}"
          description: "It is no longer replicated. Run 'luna status' for its name, and for how to acknowledge that."
      - alert: LunaReplicationWrongClock
        expr: max by (volume, set) (last_over_time(luna_replication_health[5m]) == 8)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A wrong clock affects the replication of {{ $labels.set }} on the volume {{ $labels.volume }}"
          description: "The lag cannot be trusted. Check the time synchronization at both sites."
      - alert: LunaReplicationLowSpace
        expr: max by (volume, set) (last_over_time(luna_replication_health[5m]) == 9)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The replica site of {{ $labels.set }} on the volume {{ $labels.volume }} is nearly full"
          description: "Enlarge its volume or quota, or delete old recovery points with 'luna replica prune'."
      - alert: LunaReplicationUnknown
        expr: max by (volume) (luna_replication_known) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The replication lag on the volume {{ $labels.volume }} is unknown"
          description: "No host could read all replication sets for 15 minutes. Run 'luna status' for the cause."
  - name: luna-protection
    rules:
      - alert: LunaVmUnprotected
        expr: max by (volume, vm) (last_over_time(luna_vm_protection[5m]) >= 2)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The VM in {{ $labels.vm }} on the volume {{ $labels.volume }} is not protected"
          description: "Run 'luna protect' for the reason."
      - alert: LunaJobFailing
        expr: max by (volume, kind, source) (last_over_time(luna_job_problems[5m]) > 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.kind }} job for {{ $labels.source }} on the volume {{ $labels.volume }} needs attention"
          description: "It is late, has failed, or lacks a file. Run 'luna protect' for the reason."
      - alert: LunaProtectionUnknown
        expr: max by (volume) (luna_protection_known) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The protection of the VMs on the volume {{ $labels.volume }} is unknown"
          description: "No host could read all policies and jobs for 15 minutes. Run 'luna protect' for the cause."
  - name: luna-ha
    rules:
      - alert: LunaVmDown
        expr: max by (volume, vm) (luna_vm_down) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The VM {{ $labels.vm }} on the volume {{ $labels.volume }} is down"
          description: "Run 'luna ha' for the reason."
      - alert: LunaHaHostProblem
        expr: max by (volume, host) (luna_ha_host_problems) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "High availability is at risk on {{ $labels.host }}, for the volume {{ $labels.volume }}"
          description: "The host lacks something, or one of its VMs is in trouble. Run 'luna ha' for the reason."
      - alert: LunaHaNoReserve
        expr: max by (volume) (luna_ha_reserve) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Not all VMs on the volume {{ $labels.volume }} would come back after a host failure"
          description: "Run 'luna ha' to see which would stay down."
      - alert: LunaHaUnknown
        expr: max by (volume) (luna_ha_known) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The state of the VMs on the volume {{ $labels.volume }} is unknown"
          description: "No host could read it for 5 minutes. Run 'luna status' for the cause."
