//! The state of a mount as metrics for Prometheus: for the text file collector of its node exporter (`luna status --metrics`), and over HTTP
//! (`luna mount -o metrics=ADDR:PORT`).
//!
//! Invariant: names and labels are an interface like the JSON keys: they are only ever added. `docs/monitoring.md` lists them.

use crate::ha::Ha;
use crate::protection::Protection;
use crate::replication::query::Readings;
use crate::replication::sets::{Replication, Set};
use luna_client::escape::escaped;
use luna_control::Status;
use luna_control::counters::{Latency, TimeOf};
use luna_control::disks::{Disks, OpenDisk};
use luna_control::state::{Link, MemberState};
use luna_control::status::{Member, Volume};
use luna_ha::report::{Vm, VmState};
use luna_protect::report::{JobReport, Report, State, VmReport};
use std::collections::HashSet;
use std::fmt::Error;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

type Labels = Vec<(&'static str, String)>;

/// The replies of the daemon to `status` and `disks`, and the replication sets.
#[derive(Debug)]
struct Reply {
    status: Status,
    disks: Disks,
    replication: Replication,
    protection: Protection,
    ha: Ha,
    health: u8,
}

/// The metrics as text. `health` is the state: 0 OK, 1 RECOVERING, 2 DEGRADED, 3 STOPPED.
pub fn text(status: Status, disks: Disks, Readings { replication, protection, ha }: Readings, health: u8) -> String {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(Reply { status, disks, replication, protection, ha, health }));
    let mut out = String::new();
    // writing to a string cannot fail
    let _ = prometheus_client::encoding::prometheus_text::encode(&mut out, &registry);
    out
}

/// Removes the label from replies to `status` if an earlier one has it for another volume. Their metrics then have the identity, and are not hidden.
pub fn drop_shared_labels(replies: Vec<&mut Status>) {
    let volumes: Vec<Volume> = replies.iter().map(|status| status.volume.clone()).collect();
    for (status, own) in replies.into_iter().zip(&volumes) {
        if volumes.iter().find(|first| first.label == own.label).is_some_and(|first| first.id != own.id) {
            status.volume.label.clear();
        }
    }
}

/// Joins the metrics of several mounts: the description of each metric must appear only once, before all of its values. Of a volume that is
/// mounted more than once, the first mount counts.
pub fn merge(texts: &[String]) -> String {
    let mut metrics = Vec::<(&str, String)>::new();
    let mut known = HashSet::new();
    for text in texts {
        // Only the start of a line counts, because a label may contain the same words.
        for part in text.trim_start_matches("# HELP ").split("\n# HELP ").filter(|part| !part.is_empty()) {
            let (name, _) = part.split_once(' ').unwrap_or((part, ""));
            let place = metrics.iter().position(|(metric, _)| *metric == name).unwrap_or_else(|| {
                let description = part.lines().enumerate().filter(|(n, line)| *n == 0 || line.starts_with('#'));
                metrics.push((name, description.fold("# HELP ".to_owned(), |all, (_, line)| all + line + "\n")));
                metrics.len() - 1
            });
            for line in part.lines().skip(1).filter(|line| !line.starts_with('#')) {
                // the name with its labels, without the value
                if known.insert(line.rsplit_once(' ').map_or(line, |(series, _)| series)) {
                    metrics[place].1.extend([line, "\n"]);
                }
            }
        }
    }
    metrics.into_iter().map(|(_, text)| text).collect()
}

/// Writes metrics, all with the label `volume`.
struct Writer<'a> {
    encoder: DescriptorEncoder<'a>,
    volume: String,
}

impl Writer<'_> {
    /// One metric with several label sets. Nothing if there are none.
    fn family(&mut self, name: &str, help: &str, kind: MetricType, rows: Vec<(Labels, f64)>) -> Result<(), Error> {
        if rows.is_empty() {
            return Ok(());
        }
        let mut metric = self.encoder.encode_descriptor(name, help, None, kind)?;
        for (mut labels, value) in rows {
            labels.push(("volume", self.volume.clone()));
            let mut row = metric.encode_family(&labels)?;
            match kind {
                MetricType::Counter => row.encode_counter::<Labels, _, u64>(&value, None)?,
                _ => row.encode_gauge(&value)?,
            }
        }
        Ok(())
    }

    /// A metric with one value; nothing if the daemon does not know it.
    fn gauge(&mut self, name: &str, help: &str, value: Option<f64>) -> Result<(), Error> {
        self.family(name, help, MetricType::Gauge, value.map(|v| (Labels::new(), v)).into_iter().collect())
    }

    /// Times as a histogram in seconds.
    fn times(&mut self, name: &str, help: &str, times: Option<&Latency>) -> Result<(), Error> {
        let Some(times) = times else { return Ok(()) };
        let mut buckets: Vec<(f64, u64)> = (0..).zip(&times.buckets).map(|(n, c)| (2_f64.powi(n) / 1e6, *c)).collect();
        if let Some(last) = buckets.last_mut() {
            last.0 = f64::MAX;
        }
        let sum = times.nanos as f64 / 1e9;
        let count = times.count;
        let mut metric: MetricEncoder<'_> = self.encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
        let labels: Labels = vec![("volume", self.volume.clone())];
        metric.encode_family(&labels)?.encode_histogram::<Labels>(sum, count, &buckets, None)
    }
}

impl Collector for Reply {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let s = &self.status;
        let volume = if s.volume.label.is_empty() { &s.volume.id } else { &s.volume.label }.clone();
        let mut w = Writer { encoder, volume };
        w.gauge("luna_health", "Health of the volume on this host: 0 OK, 1 RECOVERING, 2 DEGRADED, 3 STOPPED", Some(self.health.into()))?;
        let lease = s.lease.as_ref();
        let space = s.space.as_ref();
        let journal = s.journal.as_ref();
        w.gauge(
            "luna_lease_margin_seconds",
            "Time left on this host's lease; I/O is paused when it expires",
            lease.map(|l| l.margin_ms as f64 / 1000.0),
        )?;
        w.gauge("luna_lease_seconds", "Length of the lease", lease.map(|l| l.length_ms as f64 / 1000.0))?;
        w.gauge("luna_space_bytes", "Size of the volume", space.map(|s| s.total_bytes as f64))?;
        w.gauge("luna_space_free_bytes", "Free space on the volume", space.map(|s| s.free_bytes as f64))?;
        w.gauge("luna_space_retained_bytes", "Part of the free space that deleted images occupy", space.map(|s| s.retained_bytes as f64))?;
        let metadata_free = space.and_then(|s| s.metadata_free_bytes).map(|bytes| bytes as f64);
        w.gauge("luna_space_metadata_free_bytes", "Part of the free space that metadata can use", metadata_free)?;
        w.gauge("luna_journal_blocks", "Size of this host's journal in blocks", journal.map(|j| j.total_blocks as f64))?;
        w.gauge("luna_journal_used_blocks", "Blocks in use in this host's journal", journal.map(|j| j.used_blocks as f64))?;
        self.background(&mut w)?;
        self.hosts(&mut w)?;
        self.disks(&mut w)?;
        self.protection(&mut w)?;
        self.ha(&mut w)?;
        self.replication(&mut w)?;
        for (kind, name, help) in TIMES {
            w.times(name, help, s.times.as_ref().and_then(kind))?;
        }
        Ok(())
    }
}

/// The `times` of the status, with the name and the description of the metric.
const TIMES: [(TimeOf, &str, &str); 7] = [
    (|t| t.read.as_ref(), "luna_read_seconds", "Latency of application reads"),
    (|t| t.write.as_ref(), "luna_write_seconds", "Latency of application writes"),
    (|t| t.lock_wait.as_ref(), "luna_lock_wait_seconds", "Time spent waiting for locks that this host did not hold"),
    (|t| t.journal_wait.as_ref(), "luna_journal_wait_seconds", "Time spent waiting for journal commits"),
    (|t| t.lun_read.as_ref(), "luna_lun_read_seconds", "Latency of reads from the LUN"),
    (|t| t.lun_write.as_ref(), "luna_lun_write_seconds", "Latency of writes to the LUN, excluding FUA writes"),
    (|t| t.lun_flush.as_ref(), "luna_lun_flush_seconds", "Latency of flushes and FUA writes to the LUN"),
];

impl Reply {
    fn ha(&self, w: &mut Writer<'_>) -> Result<(), Error> {
        if self.ha.is_unused() {
            return Ok(());
        }
        let report = &self.ha.report;
        w.gauge("luna_ha_known", "1 if this host could read the state of high availability in time", Some(report.is_enabled.into()))?;
        let has_reserve = report.is_enabled.then(|| report.shortfalls.is_empty().into());
        w.gauge("luna_ha_reserve", "1 if the other hosts have room for the VMs of any one host", has_reserve)?;
        let problems = report.hosts.iter().map(|host| (vec![("host", escaped(&host.name))], host.problems.len() as f64));
        w.family(
            "luna_ha_host_problems",
            "What a host lacks for high availability, and its VMs in trouble",
            MetricType::Gauge,
            problems.collect(),
        )?;
        let labels = |vm: &Vm| vec![("vm", escaped(&vm.name)), ("uuid", escaped(&vm.uuid))];
        let covered = report.vms.iter().filter(|vm| vm.state != VmState::Uncovered);
        let down = covered.map(|vm| (labels(vm), (!matches!(vm.state, VmState::Running | VmState::Stopped)).into()));
        w.family("luna_vm_down", "1 if a VM should run, but does not yet", MetricType::Gauge, down.collect())?;
        let restarts = report.vms.iter().filter_map(|vm| Some((labels(vm), vm.restarted_ms? as f64 / 1000.0)));
        w.family("luna_vm_restarted_timestamp_seconds", "When a VM came back from its last failure", MetricType::Gauge, restarts.collect())
    }

    fn protection(&self, w: &mut Writer<'_>) -> Result<(), Error> {
        if self.protection.is_unused() {
            return Ok(());
        }
        let Report { vms, other_jobs, errors, .. } = &self.protection.report;
        let is_known = self.protection.unknown.is_none() && errors.is_empty();
        w.gauge("luna_protection_known", "1 if this host could read all policies and jobs in time", Some(is_known.into()))?;
        let state = |vm: &VmReport| {
            let number =
                [State::Protected, State::Pending, State::Unprotected, State::Removed].iter().position(|state| *state == vm.state)?;
            Some((vec![("vm", escaped(&vm.vm))], number as f64))
        };
        let help = "State of a VM under a policy: 0 protected, 1 pending, 2 unprotected, 3 removed";
        w.family("luna_vm_protection", help, MetricType::Gauge, vms.iter().filter_map(state).collect())?;
        let labels = |JobReport { job, .. }: &JobReport| {
            vec![("kind", job.kind.name().to_owned()), ("source", escaped(&job.source)), ("target", escaped(&job.target))]
        };
        let ages = vms.iter().flat_map(|vm| &vm.jobs).chain(other_jobs).filter_map(|job| Some((labels(job), job.age_seconds? as f64)));
        w.family("luna_job_age_seconds", "Age of the newest copy that a recurring job has made", MetricType::Gauge, ages.collect())?;
        let problems = other_jobs.iter().map(|job| (labels(job), job.problems.len() as f64));
        w.family("luna_job_problems", "Problems of a snapshot schedule or backup outside a policy", MetricType::Gauge, problems.collect())
    }

    fn background(&self, w: &mut Writer<'_>) -> Result<(), Error> {
        let files = self.status.counters.as_ref().and_then(|counters| counters.files.as_ref());
        // A daemon of an earlier release reports none of these.
        let Some(counters) = files.filter(|counters| counters.cache_budget_bytes > 0) else { return Ok(()) };
        let used_bytes = counters.cache_extent_bytes + counters.cache_metadata_bytes + counters.cache_write_bytes;
        let gauges = [
            ("luna_cache_bytes", "Memory limit of this host's caches", counters.cache_budget_bytes),
            ("luna_cache_used_bytes", "Memory in use by this host's caches", used_bytes),
            ("luna_freeing_backlog_bytes", "Deleted data that this host has yet to free, estimated", counters.freeing_backlog_bytes),
            ("luna_discard_backlog_bytes", "Free space that this host has yet to discard", counters.discard_backlog_bytes),
            ("luna_defrag_backlog_bytes", "Parts of images that this host has yet to defragment", counters.defrag_backlog_bytes),
        ];
        gauges.into_iter().try_for_each(|(name, help, bytes)| w.gauge(name, help, Some(bytes as f64)))?;
        let totals = [
            ("luna_cache_misses", "Random reads and writes whose extent was not cached", counters.cache_misses),
            ("luna_cache_evictions", "Parts of extent maps that were evicted for lack of memory", counters.cache_evictions),
        ];
        totals.into_iter().try_for_each(|(name, help, count)| w.family(name, help, MetricType::Counter, vec![(Vec::new(), count as f64)]))
    }

    fn hosts(&self, w: &mut Writer<'_>) -> Result<(), Error> {
        let members = &self.status.members;
        let host = |m: &Member| vec![("host", m.name.clone())];
        let in_state = |state: MemberState| members.iter().filter(|m| m.state == state).count() as f64;
        w.gauge("luna_hosts", "Hosts that have the volume mounted", Some(in_state(MemberState::Member)))?;
        let failed = [MemberState::Evicted, MemberState::Fenced].map(|state| (vec![("state", state.to_string())], in_state(state)));
        w.family("luna_failed_hosts", "Failed hosts that have not been recovered yet", MetricType::Gauge, failed.into())?;
        let ages = members.iter().filter_map(|m| Some((host(m), m.beat_age_ms? as f64 / 1000.0))).collect();
        w.family("luna_host_heartbeat_age_seconds", "Time since each host's last heartbeat", MetricType::Gauge, ages)?;
        let others = members.iter().filter(|m| m.state == MemberState::Member && m.link != Link::Own);
        let links = others.map(|m| (host(m), f64::from(u8::from(m.link == Link::Tcp)))).collect();
        w.family("luna_host_connected", "1 if this host has a TCP connection to the other host", MetricType::Gauge, links)
    }

    /// A set that could not be read has no figures. Role, peer and error are labels of one metric only, so that the others keep their series.
    fn replication(&self, w: &mut Writer<'_>) -> Result<(), Error> {
        if self.replication.is_unused() {
            return Ok(());
        }
        let is_known = f64::from(u8::from(self.replication.unknown.is_none()));
        w.gauge("luna_replication_known", "1 if this host could read all replication sets in time", Some(is_known))?;
        let sets = &self.replication.sets;
        let info = |set: &Set| {
            let peer = set.report().and_then(|report| report.peer.as_ref()).map(escaped).unwrap_or_default();
            let error = set.short_error().unwrap_or_default();
            (vec![("set", set.name.clone()), ("role", set.role().to_owned()), ("peer", peer), ("error", error)], 1.0)
        };
        let help = "Role of this site, peer and last error of a replication set";
        w.family("luna_replication_info", help, MetricType::Gauge, sets.iter().map(info).collect())?;
        let rows = |value: fn(&Set) -> Option<u64>| -> Vec<(Labels, f64)> {
            sets.iter().filter_map(|set| Some((vec![("set", set.name.clone())], value(set)? as f64))).collect()
        };
        for (rows, name, help) in [
            (
                rows(|set| Some(set.health()? as u64)),
                "luna_replication_health",
                "State of a replication set: 0 OK, 1 late, 2 no first copy, 3 superseded, 4 unreadable, 5 split brain, 6 incomplete, \
                7 disk departed, 8 wrong clock, 9 low space",
            ),
            (
                rows(Set::unprotected_seconds),
                "luna_replication_lag_seconds",
                "Age of the newest recovery point on the replica site, or the time spent waiting for the first one",
            ),
            (rows(|set| set.report()?.interval_seconds), "luna_replication_interval_seconds", "Scheduled time between recovery points"),
            (rows(|set| Some(set.report()?.recovery_points as u64)), "luna_replication_recovery_points", "Recovery points on this site"),
        ] {
            w.family(name, help, MetricType::Gauge, rows)?;
        }
        Ok(())
    }

    /// The disk images that this host has open.
    fn disks(&self, w: &mut Writer<'_>) -> Result<(), Error> {
        let conflicts = self.status.conflicts.len();
        w.gauge("luna_disks_with_two_writers", "Disk images that several hosts are writing to concurrently", Some(conflicts as f64))?;
        let deleted = self.status.deleted_in_use.len();
        w.gauge("luna_disks_deleted_in_use", "Disk images that were deleted while VMs use them", Some(deleted as f64))?;
        let own: Vec<&OpenDisk> = self.disks.disks.iter().filter(|d| Some(d.slot) == self.status.slot).collect();
        let names = disk_labels(&own);
        let rows = |value: fn(&OpenDisk) -> Option<u64>| -> Vec<(Labels, f64)> {
            own.iter().zip(&names).filter_map(|(d, name)| Some((vec![("disk", name.clone())], value(d)? as f64))).collect()
        };
        for (rows, name, help) in [
            (rows(|d| Some(d.read.count)), "luna_disk_reads", "Reads from a disk image since this host opened it"),
            (rows(|d| Some(d.read.bytes)), "luna_disk_read_bytes", "Bytes read from a disk image since this host opened it"),
            (rows(|d| Some(d.write.count)), "luna_disk_writes", "Writes to a disk image since this host opened it"),
            (rows(|d| Some(d.write.bytes)), "luna_disk_written_bytes", "Bytes written to a disk image since this host opened it"),
        ] {
            w.family(name, help, MetricType::Counter, rows)?;
        }
        for (rows, name, help) in [
            (rows(|d| d.size), "luna_disk_size_bytes", "Size of a disk image that this host has open"),
            (rows(|d| d.allocated), "luna_disk_allocated_bytes", "Space allocated to a disk image that this host has open"),
        ] {
            w.family(name, help, MetricType::Gauge, rows)?;
        }
        Ok(())
    }
}

/// The values of the label `disk`. Prometheus rejects a series that appears twice, so images whose names look the same get their inode number.
fn disk_labels(disks: &[&OpenDisk]) -> Vec<String> {
    // The text format has its own escape for a line break, but none for other control characters.
    let name = |disk: &&OpenDisk| disk.file.as_deref().unwrap_or_default().split('\n').map(escaped).collect::<Vec<_>>().join("\n");
    let names: Vec<String> = disks.iter().map(name).collect();
    let mut seen = HashSet::new();
    let repeated: HashSet<&String> = names.iter().filter(|name| !seen.insert(*name)).collect();
    let label =
        |(disk, name): (&&OpenDisk, &String)| if repeated.contains(name) { format!("{name} (inode {})", disk.inode) } else { name.clone() };
    disks.iter().zip(&names).map(label).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn read(json: serde_json::Value) -> Status {
        serde_json::from_value(json).expect("a status")
    }

    #[test]
    fn a_volume_does_not_hide_another_with_the_same_label() {
        let volumes = [("1", "vms"), ("2", "vms"), ("3", "iso"), ("3", "iso")];
        let mut replies = volumes.map(|(id, label)| read(json!({ "volume": { "id": id, "label": label } })));
        drop_shared_labels(replies.iter_mut().collect());
        let all = merge(
            &(0..).zip(replies).map(|(health, status)| text(status, Disks::default(), Readings::default(), health)).collect::<Vec<_>>(),
        );
        let rows: Vec<&str> = all.lines().filter_map(|line| line.strip_prefix("luna_health")).collect();
        assert_eq!(rows, ["{volume=\"vms\"} 0.0", "{volume=\"2\"} 1.0", "{volume=\"iso\"} 2.0"]);
    }

    #[test]
    fn the_name_of_an_image_neither_forges_nor_repeats_a_series() {
        let names = ["a# HELP luna_health \"\n\r", "\u{fffd}", "\u{fffd}"];
        let disk = |(inode, name): (u64, &str)| OpenDisk { inode, file: Some(name.into()), ..OpenDisk::default() };
        let status = read(json!({ "slot": 0, "volume": { "label": "v" } }));
        let one = text(status, Disks { disks: (1..).zip(names).map(disk).collect() }, Readings::default(), 0);
        assert_eq!(merge(std::slice::from_ref(&one)), one);
        let label = |line: &str| Some(line.strip_prefix("luna_disk_reads_total{disk=\"")?.split_once("\",volume")?.0.to_owned());
        let labels: Vec<String> = one.lines().filter_map(label).collect();
        assert_eq!(labels, [r#"a# HELP luna_health \"\n\\r"#, "\u{fffd} (inode 2)", "\u{fffd} (inode 3)"]);
    }

    #[test]
    fn the_texts_of_a_replication_set_stay_inside_their_labels() {
        let hostile = Set::sample("a\"\n", |report| {
            report.peer = Some("b\\".into());
            report.error = Some("\"} 1\nluna_health 0\x1b".into());
        });
        let sets = Set::samples().into_iter().chain([hostile]).collect();
        let all = text(
            read(json!({ "volume": { "label": "v" } })),
            Disks::default(),
            Readings { replication: Replication::new(sets, Some("slow".into())), ..Readings::default() },
            0,
        );
        assert_eq!(merge(std::slice::from_ref(&all)), all);
        for line in [
            r#"luna_replication_info{set="a\"\\n",role="primary",peer="b\\",error="\"} 1\\nluna_health 0\\u{1b}",volume="v"} 1.0"#,
            r#"luna_replication_known{volume="v"} 0.0"#,
            r#"luna_replication_lag_seconds{set="new",volume="v"} 3600.0"#,
            r#"luna_replication_health{set="old",volume="v"} 3.0"#,
        ] {
            assert!(all.lines().any(|found| found == line), "{line}: {all}");
        }
        assert_eq!(all.matches("set=\"slow\"").count(), 1, "an unknown set has no figures: {all}");
    }

    #[test]
    fn metrics_of_several_mounts_are_joined() {
        let status = |label: &str| {
            read(json!({ "volume": { "label": label }, "lease": { "margin_ms": 7000 }, "times": { "read": { "buckets": [1, 2] } } }))
        };
        let one = text(status("one"), Disks::default(), Readings::default(), 0);
        let stopped = text(read(json!({ "volume": { "label": "two" } })), Disks::default(), Readings::default(), 3);
        let all = merge(&[one.clone(), stopped, one.clone(), text(status("three"), Disks::default(), Readings::default(), 2)]);
        assert_eq!(merge(std::slice::from_ref(&one)), one);
        let mut described: Vec<&str> = all.lines().filter(|line| line.starts_with("# TYPE")).collect();
        let count = described.len();
        described.dedup();
        described.sort_unstable();
        described.dedup();
        assert_eq!(described.len(), count, "{all}");
        for row in ["luna_health{volume=\"one\"} 0", "luna_health{volume=\"two\"} 3", "luna_health{volume=\"three\"} 2"] {
            assert_eq!(all.lines().filter(|line| line.starts_with(row)).count(), 1, "{row}: {all}");
        }
        assert_eq!(all.matches("luna_read_seconds_count").count(), 2, "{all}");
    }
}
