# Tests of the alert rules: promtool test rules luna-alerts-test.yml
rule_files: [luna-alerts.yml]
evaluation_interval: 1m
tests:
  - name: a healthy host causes no alert
    interval: 1m
    input_series:
      - {series: 'luna_health{instance="a", volume="vms"}', values: '0x60'}
      - {series: 'luna_lease_seconds{instance="a", volume="vms"}', values: '12x60'}
      - {series: 'luna_lease_margin_seconds{instance="a", volume="vms"}', values: '10.7x60'}
      - {series: 'luna_failed_hosts{instance="a", volume="vms", state="evicted"}', values: '0x60'}
      - {series: 'luna_host_connected{instance="a", volume="vms", host="b"}', values: '1x60'}
      - {series: 'luna_space_bytes{instance="a", volume="vms"}', values: '1000x60'}
      - {series: 'luna_space_free_bytes{instance="a", volume="vms"}', values: '500x60'}
      - {series: 'luna_disk_size_bytes{instance="a", volume="vms", disk="d"}', values: '400x60'}
      - {series: 'luna_disk_allocated_bytes{instance="a", volume="vms", disk="d"}', values: '100x60'}
      - {series: 'luna_journal_blocks{instance="a", volume="vms"}', values: '1000x60'}
      - {series: 'luna_journal_used_blocks{instance="a", volume="vms"}', values: '300x60'}
      - {series: 'luna_disks_deleted_in_use{instance="a", volume="vms"}', values: '0x60'}
      - {series: 'luna_files_with_lost_writes{instance="a", volume="vms"}', values: '0x60'}
      - {series: 'luna_disks_with_two_writers{instance="a", volume="vms"}', values: '0x60'}
    alert_rule_test:
      - {eval_time: 1h, alertname: LunaStopped}
      - {eval_time: 1h, alertname: LunaNoMetrics}
      - {eval_time: 1h, alertname: LunaDegraded}
      - {eval_time: 1h, alertname: LunaLeaseShort}
      - {eval_time: 1h, alertname: LunaHostFailed}
      - {eval_time: 1h, alertname: LunaHostUnreachable}
      - {eval_time: 1h, alertname: LunaTwoWriters}
      - {eval_time: 1h, alertname: LunaImageDeletedInUse}
      - {eval_time: 1h, alertname: LunaLostWrites}
      - {eval_time: 1h, alertname: LunaSpaceLow}
      - {eval_time: 1h, alertname: LunaSpaceFillsUp}
      - {eval_time: 1h, alertname: LunaOvercommitted}
      - {eval_time: 1h, alertname: LunaJournalFull}
      - {eval_time: 1h, alertname: LunaLunSlow}
  - name: one host has stopped, another one is gone
    interval: 1m
    input_series:
      - {series: 'luna_health{instance="a", volume="vms"}', values: '3x30'}
      - {series: 'luna_health{instance="b", volume="vms"}', values: '0x9 _x20'}
      - {series: 'luna_health{instance="late", volume="UUID=1"}', values: '3x2 _x28'}
      - {series: 'luna_health{instance="late", volume="vms"}', values: '_x3 0x27'}
    alert_rule_test:
      - eval_time: 10m
        alertname: LunaStopped
        exp_alerts:
          - exp_labels: {severity: critical, instance: a, volume: vms}
            exp_annotations:
              summary: a has stopped using the volume vms
              description: "VMs on this host that use the volume get I/O errors, or the volume is not mounted. Run 'luna status' on the host for the recommended action."
      - eval_time: 20m
        alertname: LunaNoMetrics
        exp_alerts:
          - exp_labels: {severity: critical, instance: b, volume: vms}
            exp_annotations:
              summary: b has stopped reporting metrics for the volume vms
              description: The volume is no longer mounted on this host, or its daemon is not responding.
  - name: the free space goes down
    interval: 5m
    input_series:
      - {series: 'luna_space_bytes{instance="a", volume="vms"}', values: '1000x200'}
      - {series: 'luna_space_free_bytes{instance="a", volume="vms"}', values: '290-1x200'}
      - {series: 'luna_space_metadata_free_bytes{instance="a", volume="vms"}', values: '50x100 10x99'}
    alert_rule_test:
      - eval_time: 10h
        alertname: LunaSpaceFillsUp
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, volume: vms}
            exp_annotations:
              summary: The volume vms will be full within two days
              description: "Extend the LUN and run 'luna grow', or delete snapshots."
      - {eval_time: 8h, alertname: LunaMetadataSpaceLow}
      - eval_time: 10h
        alertname: LunaMetadataSpaceLow
        exp_alerts:
          - exp_labels: {severity: warning, volume: vms}
            exp_annotations:
              summary: "The volume vms has less than 2% left for metadata"
              description: "VMs will get write errors without it. Delete old snapshots and run 'luna defrag --in-place', or grow the volume."
      - eval_time: 16h30m
        alertname: LunaSpaceLow
        exp_alerts:
          - exp_labels: {severity: warning, volume: vms}
            exp_annotations:
              summary: The volume vms has less than 10% free space
              description: "VMs will get write errors when it is full. Run 'luna disks' to see what uses the space."
  - name: the job that writes the metrics has stopped
    interval: 1m
    input_series:
      # the exporter keeps serving the stale file
      - {series: 'luna_health{instance="a", volume="vms"}', values: '0x30'}
      - {series: 'node_textfile_mtime_seconds{instance="a", file="/var/lib/prometheus/node-exporter/luna.prom"}', values: '0x30'}
      - {series: 'node_textfile_mtime_seconds{instance="b", file="/var/lib/prometheus/node-exporter/luna.prom"}', values: '0+60x30'}
      - {series: 'node_textfile_mtime_seconds{instance="c", file="/var/lib/prometheus/node-exporter/other.prom"}', values: '0x30'}
    alert_rule_test:
      - {eval_time: 20m, alertname: LunaStopped}
      - {eval_time: 20m, alertname: LunaNoMetrics}
      - eval_time: 20m
        alertname: LunaMetricsOld
        exp_alerts:
          - exp_labels: {severity: critical, instance: a, file: /var/lib/prometheus/node-exporter/luna.prom}
            exp_annotations:
              summary: "a has not updated its Luna metrics for 10 minutes"
              description: "The job that runs 'luna status --metrics' has stopped or is hung, so the reported state is stale."
  - name: each replication set causes one alert, however many hosts report it
    interval: 1m
    input_series:
      - {series: 'luna_replication_health{instance="a", volume="vms", set="fine"}', values: '0x30'}
      - {series: 'luna_replication_health{instance="b", volume="vms", set="fine"}', values: '0x30'}
      - {series: 'luna_replication_health{instance="a", volume="vms", set="web"}', values: '1x30'}
      - {series: 'luna_replication_health{instance="b", volume="vms", set="web"}', values: '1x30'}
      - {series: 'luna_replication_health{instance="a", volume="vms", set="new"}', values: '2x30'}
      - {series: 'luna_replication_health{instance="b", volume="vms", set="new"}', values: '2x30'}
      - {series: 'luna_replication_health{instance="a", volume="vms", set="old"}', values: '3x30'}
      - {series: 'luna_replication_health{instance="b", volume="vms", set="old"}', values: '3x30'}
      - {series: 'luna_replication_health{instance="a", volume="vms", set="damaged"}', values: '4x30'}
      - {series: 'luna_replication_health{instance="b", volume="vms", set="damaged"}', values: '4x30'}
      - {series: 'luna_replication_health{instance="a", volume="vms", set="vm5"}', values: '5x30'}
      - {series: 'luna_replication_health{instance="a", volume="vms", set="vm6"}', values: '6x30'}
      - {series: 'luna_replication_health{instance="a", volume="vms", set="vm7"}', values: '7x30'}
      - {series: 'luna_replication_health{instance="a", volume="vms", set="vm8"}', values: '8x30'}
      - {series: 'luna_replication_health{instance="a", volume="vms", set="vm9"}', values: '9x30'}
    alert_rule_test:
      - eval_time: 20m
        alertname: LunaReplicationLate
        exp_alerts:
          - exp_labels: {severity: warning, volume: vms, set: web}
            exp_annotations:
              summary: "Replication of web on the volume vms is late"
              description: "Its lag exceeds three intervals plus a minute, or 30 hours without a schedule. Run 'luna status' for the last error, and check 'luna protect'."
      - eval_time: 20m
        alertname: LunaReplicationNoFirstCopy
        exp_alerts:
          - exp_labels: {severity: warning, volume: vms, set: new}
            exp_annotations:
              summary: "new on the volume vms has not completed its first copy"
              description: "A failover is not possible yet. Run 'luna status' for the last error, and check 'luna protect'."
      - eval_time: 20m
        alertname: LunaReplicationSuperseded
        exp_alerts:
          - exp_labels: {severity: warning, volume: vms, set: old}
            exp_annotations:
              summary: "Another site has taken over old on the volume vms"
              description: "The images on this volume are outdated. Do not run their VMs here until you have failed back."
      - eval_time: 20m
        alertname: LunaReplicationUnreadable
        exp_alerts:
          - exp_labels: {severity: warning, volume: vms, set: damaged}
            exp_annotations:
              summary: "The replication state of damaged on the volume vms cannot be read"
              description: "Run 'luna status' for the error."
      - eval_time: 20m
        alertname: LunaReplicationSplitBrain
        exp_alerts:
          - exp_labels: {severity: critical, volume: vms, set: vm5}
            exp_annotations:
              summary: "A VM of vm5 on the volume vms is running at the replica site"
              description: "Nothing replicates its writes. Find it with 'luna disks' at the replica site, and stop it."
      - eval_time: 20m
        alertname: LunaReplicationIncomplete
        exp_alerts:
          - exp_labels: {severity: warning, volume: vms, set: vm6}
            exp_annotations:
              summary: "The newest recovery point of vm6 on the volume vms is incomplete"
              description: "Its VM could not start after a failover. Run 'luna status' for what is missing."
      - eval_time: 20m
        alertname: LunaReplicationDiskDeparted
        exp_alerts:
          - exp_labels: {severity: warning, volume: vms, set: vm7}
            exp_annotations:
              summary: "A disk has left vm7 on the volume vms"
              description: "It is no longer replicated. Run 'luna status' for its name, and for how to acknowledge that."
      - eval_time: 20m
        alertname: LunaReplicationWrongClock
        exp_alerts:
          - exp_labels: {severity: warning, volume: vms, set: vm8}
            exp_annotations:
              summary: "A wrong clock affects the replication of vm8 on the volume vms"
              description: "The lag cannot be trusted. Check the time synchronization at both sites."
      - eval_time: 20m
        alertname: LunaReplicationLowSpace
        exp_alerts:
          - exp_labels: {severity: warning, volume: vms, set: vm9}
            exp_annotations:
              summary: "The replica site of vm9 on the volume vms is nearly full"
              description: "Enlarge its volume or quota, or delete old recovery points with 'luna replica prune'."
  - name: a late set stays late while it is briefly unknown, and recovers
    interval: 1m
    input_series:
      - {series: 'luna_replication_health{instance="a", volume="vms", set="web"}', values: '0x4 1x4 stale _x2 1x4 0x9'}
    alert_rule_test:
      - {eval_time: 4m, alertname: LunaReplicationLate}
      - eval_time: 12m
        alertname: LunaReplicationLate
        exp_alerts:
          - exp_labels: {severity: warning, volume: vms, set: web}
            exp_annotations:
              summary: "Replication of web on the volume vms is late"
              description: "Its lag exceeds three intervals plus a minute, or 30 hours without a schedule. Run 'luna status' for the last error, and check 'luna protect'."
      - {eval_time: 19m, alertname: LunaReplicationLate}
  - name: the lag is unknown only if no host can read it
    interval: 1m
    input_series:
      - {series: 'luna_replication_known{instance="a", volume="vms"}', values: '0x60'}
      - {series: 'luna_replication_known{instance="b", volume="vms"}', values: '1x29 0x30'}
    alert_rule_test:
      - {eval_time: 40m, alertname: LunaReplicationUnknown}
      - eval_time: 50m
        alertname: LunaReplicationUnknown
        exp_alerts:
          - exp_labels: {severity: warning, volume: vms}
            exp_annotations:
              summary: "The replication lag on the volume vms is unknown"
              description: "No host could read all replication sets for 15 minutes. Run 'luna status' for the cause."
  - name: LunaVmUnprotected fires after 15 minutes
    interval: 1m
    input_series:
      - {series: 'luna_vm_protection{volume="vms", vm="images/100"}', values: '1x29 2x30'}
    alert_rule_test:
      - {eval_time: 40m, alertname: LunaVmUnprotected}
      - eval_time: 50m
        alertname: LunaVmUnprotected
        exp_alerts:
          - exp_labels: {severity: warning, volume: vms, vm: images/100}
            exp_annotations:
              summary: "The VM in images/100 on the volume vms is not protected"
              description: "Run 'luna protect' for the reason."
  - name: LunaJobFailing fires after 15 minutes
    interval: 1m
    input_series:
      - {series: 'luna_job_problems{volume="vms", kind="backup", source="images/100"}', values: '0x29 1x30'}
    alert_rule_test:
      - {eval_time: 40m, alertname: LunaJobFailing}
      - eval_time: 50m
        alertname: LunaJobFailing
        exp_alerts:
          - exp_labels: {severity: warning, volume: vms, kind: backup, source: images/100}
            exp_annotations:
              summary: "The backup job for images/100 on the volume vms needs attention"
              description: "It is late, has failed, or lacks a file. Run 'luna protect' for the reason."
  - name: LunaProtectionUnknown fires after 15 minutes
    interval: 1m
    input_series:
      - {series: 'luna_protection_known{volume="vms"}', values: '1x29 0x30'}
    alert_rule_test:
      - {eval_time: 40m, alertname: LunaProtectionUnknown}
      - eval_time: 50m
        alertname: LunaProtectionUnknown
        exp_alerts:
          - exp_labels: {severity: warning, volume: vms}
            exp_annotations:
              summary: "The protection of the VMs on the volume vms is unknown"
              description: "No host could read all policies and jobs for 15 minutes. Run 'luna protect' for the cause."
  - name: LunaVmDown fires after 2 minutes
    interval: 1m
    input_series:
      - {series: 'luna_vm_down{volume="vms", vm="db1"}', values: '0x29 1x30'}
    alert_rule_test:
      - {eval_time: 31m, alertname: LunaVmDown}
      - eval_time: 50m
        alertname: LunaVmDown
        exp_alerts:
          - exp_labels: {severity: critical, volume: vms, vm: db1}
            exp_annotations:
              summary: "The VM db1 on the volume vms is down"
              description: "Run 'luna ha' for the reason."
  - name: LunaHaHostProblem fires after 5 minutes
    interval: 1m
    input_series:
      - {series: 'luna_ha_host_problems{volume="vms", host="kvm1"}', values: '0x29 1x30'}
    alert_rule_test:
      - {eval_time: 33m, alertname: LunaHaHostProblem}
      - eval_time: 50m
        alertname: LunaHaHostProblem
        exp_alerts:
          - exp_labels: {severity: warning, volume: vms, host: kvm1}
            exp_annotations:
              summary: "High availability is at risk on kvm1, for the volume vms"
              description: "The host lacks something, or one of its VMs is in trouble. Run 'luna ha' for the reason."
  - name: LunaHaNoReserve fires after 15 minutes
    interval: 1m
    input_series:
      - {series: 'luna_ha_reserve{volume="vms"}', values: '1x29 0x30'}
    alert_rule_test:
      - {eval_time: 40m, alertname: LunaHaNoReserve}
      - eval_time: 50m
        alertname: LunaHaNoReserve
        exp_alerts:
          - exp_labels: {severity: warning, volume: vms}
            exp_annotations:
              summary: "Not all VMs on the volume vms would come back after a host failure"
              description: "Run 'luna ha' to see which would stay down."
  - name: LunaHaUnknown fires after 5 minutes
    interval: 1m
    input_series:
      - {series: 'luna_ha_known{volume="vms"}', values: '1x29 0x30'}
    alert_rule_test:
      - {eval_time: 33m, alertname: LunaHaUnknown}
      - eval_time: 50m
        alertname: LunaHaUnknown
        exp_alerts:
          - exp_labels: {severity: warning, volume: vms}
            exp_annotations:
              summary: "The state of the VMs on the volume vms is unknown"
              description: "No host could read it for 5 minutes. Run 'luna status' for the cause."
