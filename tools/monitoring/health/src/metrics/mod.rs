//! The state of a mount as metrics for Prometheus: for the text file collector of its node exporter (`luna status --metrics`), and over HTTP
//! (`luna mount -o metrics=ADDR:PORT`).

pub mod catalog;

use crate::replication::query::Readings;
use crate::replication::sets::Set;
use catalog::Metric;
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
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

type Labels = Vec<(&'static str, String)>;
/// The values of a metric's labels, in their order, and its own value.
type Row = (Vec<String>, f64);

/// All that the metrics of one mount are made from.
#[derive(Debug, Default)]
pub struct Sample {
    /// The reply of the daemon to `status`.
    pub status: Status,
    /// The reply of the daemon to `disks`.
    pub disks: Disks,
    /// The state of replication, protection and high availability.
    pub readings: Readings,
    /// The state: 0 OK, 1 RECOVERING, 2 DEGRADED, 3 STOPPED.
    pub health: u8,
}

/// The metrics of these mounts as text. Of a volume that is mounted more than once, the first mount counts.
pub fn text(samples: &[Sample]) -> String {
    let mut writer = Writer::default();
    for sample in samples {
        sample.write(&mut writer);
    }
    let mut registry = Registry::default();
    registry.register_collector(Box::new(writer));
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

#[derive(Debug)]
enum Value {
    Number(f64),
    Times(Latency),
}

/// Collects the series of all mounts, because the description of each metric must appear only once, before all of its values.
#[derive(Debug, Default)]
struct Writer {
    families: Vec<(&'static Metric, Vec<(Labels, Value)>)>,
    known: HashSet<(&'static str, Labels)>,
    /// The label `volume` of the series that are added.
    volume: String,
}

impl Writer {
    fn add(&mut self, metric: &'static Metric, label_values: Vec<String>, value: Value) {
        debug_assert_eq!(label_values.len(), metric.labels.len(), "{metric:?}");
        let labels: Labels = metric.labels.iter().copied().zip(label_values).chain([("volume", self.volume.clone())]).collect();
        if !self.known.insert((metric.name, labels.clone())) {
            return;
        }
        match self.families.iter_mut().find(|(known, _)| known.name == metric.name) {
            Some((_, series)) => series.push((labels, value)),
            None => self.families.push((metric, vec![(labels, value)])),
        }
    }

    /// One metric with several label sets. Nothing if there are none.
    fn family(&mut self, metric: &'static Metric, rows: Vec<Row>) {
        for (label_values, value) in rows {
            self.add(metric, label_values, Value::Number(value));
        }
    }

    /// A metric with one value; nothing if the daemon does not know it.
    fn single(&mut self, metric: &'static Metric, value: Option<f64>) {
        if let Some(value) = value {
            self.add(metric, Vec::new(), Value::Number(value));
        }
    }
}

impl Collector for Writer {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        for (metric, series) in &self.families {
            let mut family = encoder.encode_descriptor(metric.name, metric.help, None, metric.kind)?;
            for (labels, value) in series {
                let mut row = family.encode_family(labels)?;
                match (value, metric.kind) {
                    (Value::Times(times), _) => {
                        row.encode_histogram::<Labels>(times.nanos as f64 / 1e9, times.count, &buckets(times), None)?
                    }
                    (Value::Number(value), MetricType::Counter) => row.encode_counter::<Labels, _, u64>(value, None)?,
                    (Value::Number(value), _) => row.encode_gauge(value)?,
                }
            }
        }
        Ok(())
    }
}

/// The buckets of a histogram, each with its upper bound in seconds.
fn buckets(times: &Latency) -> Vec<(f64, u64)> {
    let mut buckets: Vec<(f64, u64)> = (0..).zip(&times.buckets).map(|(n, c)| (2_f64.powi(n) / 1e6, *c)).collect();
    if let Some(last) = buckets.last_mut() {
        last.0 = f64::MAX;
    }
    buckets
}

/// The `times` of the status, with their metrics.
const TIMES: [(TimeOf, &Metric); 7] = [
    (|t| t.read.as_ref(), catalog::READ_SECONDS),
    (|t| t.write.as_ref(), catalog::WRITE_SECONDS),
    (|t| t.lock_wait.as_ref(), catalog::LOCK_WAIT_SECONDS),
    (|t| t.journal_wait.as_ref(), catalog::JOURNAL_WAIT_SECONDS),
    (|t| t.lun_read.as_ref(), catalog::LUN_READ_SECONDS),
    (|t| t.lun_write.as_ref(), catalog::LUN_WRITE_SECONDS),
    (|t| t.lun_flush.as_ref(), catalog::LUN_FLUSH_SECONDS),
];

impl Sample {
    fn write(&self, w: &mut Writer) {
        let s = &self.status;
        w.volume = if s.volume.label.is_empty() { &s.volume.id } else { &s.volume.label }.clone();
        w.single(catalog::HEALTH, Some(self.health.into()));
        let lease = s.lease.as_ref();
        let space = s.space.as_ref();
        let journal = s.journal.as_ref();
        w.single(catalog::LEASE_MARGIN_SECONDS, lease.map(|l| l.margin_ms as f64 / 1000.0));
        w.single(catalog::LEASE_SECONDS, lease.map(|l| l.length_ms as f64 / 1000.0));
        w.single(catalog::SPACE_BYTES, space.map(|s| s.total_bytes as f64));
        w.single(catalog::SPACE_FREE_BYTES, space.map(|s| s.free_bytes as f64));
        w.single(catalog::SPACE_RETAINED_BYTES, space.map(|s| s.retained_bytes as f64));
        let metadata_free = space.and_then(|s| s.metadata_free_bytes).map(|bytes| bytes as f64);
        w.single(catalog::SPACE_METADATA_FREE_BYTES, metadata_free);
        w.single(catalog::JOURNAL_BLOCKS, journal.map(|j| j.total_blocks as f64));
        w.single(catalog::JOURNAL_USED_BLOCKS, journal.map(|j| j.used_blocks as f64));
        self.background(w);
        self.hosts(w);
        self.disks(w);
        self.protection(w);
        self.ha(w);
        self.replication(w);
        for (kind, metric) in TIMES {
            if let Some(times) = s.times.as_ref().and_then(kind) {
                w.add(metric, Vec::new(), Value::Times(times.clone()));
            }
        }
    }

    fn ha(&self, w: &mut Writer) {
        if self.readings.ha.is_unused() {
            return;
        }
        let report = &self.readings.ha.report;
        w.single(catalog::HA_KNOWN, Some(report.is_enabled.into()));
        let has_reserve = report.is_enabled.then(|| report.shortfalls.is_empty().into());
        w.single(catalog::HA_RESERVE, has_reserve);
        let problems = report.hosts.iter().map(|host| (vec![escaped(&host.name)], host.problems.len() as f64));
        w.family(catalog::HA_HOST_PROBLEMS, problems.collect());
        let labels = |vm: &Vm| vec![escaped(&vm.name), escaped(&vm.uuid)];
        let covered = report.vms.iter().filter(|vm| vm.state != VmState::Uncovered);
        let down = covered.map(|vm| (labels(vm), (!matches!(vm.state, VmState::Running | VmState::Stopped)).into()));
        w.family(catalog::VM_DOWN, down.collect());
        let restarts = report.vms.iter().filter_map(|vm| Some((labels(vm), vm.restarted_ms? as f64 / 1000.0)));
        w.family(catalog::VM_RESTARTED_TIMESTAMP_SECONDS, restarts.collect());
    }

    fn protection(&self, w: &mut Writer) {
        if self.readings.protection.is_unused() {
            return;
        }
        let Report { vms, other_jobs, errors, .. } = &self.readings.protection.report;
        let is_known = self.readings.protection.unknown.is_none() && errors.is_empty();
        w.single(catalog::PROTECTION_KNOWN, Some(is_known.into()));
        let state = |vm: &VmReport| {
            let number =
                [State::Protected, State::Pending, State::Unprotected, State::Removed].iter().position(|state| *state == vm.state)?;
            Some((vec![escaped(&vm.vm)], number as f64))
        };
        w.family(catalog::VM_PROTECTION, vms.iter().filter_map(state).collect());
        let labels = |JobReport { job, .. }: &JobReport| vec![job.kind.name().to_owned(), escaped(&job.source), escaped(&job.target)];
        let ages = vms.iter().flat_map(|vm| &vm.jobs).chain(other_jobs).filter_map(|job| Some((labels(job), job.age_seconds? as f64)));
        w.family(catalog::JOB_AGE_SECONDS, ages.collect());
        let problems = other_jobs.iter().map(|job| (labels(job), job.problems.len() as f64));
        w.family(catalog::JOB_PROBLEMS, problems.collect());
    }

    fn background(&self, w: &mut Writer) {
        let Some(counters) = self.status.counters.as_ref().and_then(|counters| counters.files.as_ref()) else { return };
        let used_bytes = counters.cache_extent_bytes + counters.cache_metadata_bytes + counters.cache_write_bytes;
        let values = [
            (catalog::CACHE_BYTES, counters.cache_budget_bytes),
            (catalog::CACHE_USED_BYTES, used_bytes),
            (catalog::FREEING_BACKLOG_BYTES, counters.freeing_backlog_bytes),
            (catalog::DISCARD_BACKLOG_BYTES, counters.discard_backlog_bytes),
            (catalog::DEFRAG_BACKLOG_BYTES, counters.defrag_backlog_bytes),
            (catalog::CACHE_MISSES, counters.cache_misses),
            (catalog::CACHE_EVICTIONS, counters.cache_evictions),
        ];
        for (metric, value) in values {
            w.single(metric, Some(value as f64));
        }
    }

    fn hosts(&self, w: &mut Writer) {
        let members = &self.status.members;
        let host = |m: &Member| vec![m.name.clone()];
        let in_state = |state: MemberState| members.iter().filter(|m| m.state == state).count() as f64;
        w.single(catalog::HOSTS, Some(in_state(MemberState::Member)));
        let failed = [MemberState::Evicted, MemberState::Fenced].map(|state| (vec![state.to_string()], in_state(state)));
        w.family(catalog::FAILED_HOSTS, failed.into());
        let ages = members.iter().filter_map(|m| Some((host(m), m.beat_age_ms? as f64 / 1000.0))).collect();
        w.family(catalog::HOST_HEARTBEAT_AGE_SECONDS, ages);
        let others = members.iter().filter(|m| m.state == MemberState::Member && m.link != Link::Own);
        let links = others.map(|m| (host(m), f64::from(u8::from(m.link == Link::Tcp)))).collect();
        w.family(catalog::HOST_CONNECTED, links);
    }

    /// A set that could not be read has no figures. Role, peer and error are labels of one metric only, so that the others keep their series.
    fn replication(&self, w: &mut Writer) {
        if self.readings.replication.is_unused() {
            return;
        }
        let is_known = f64::from(u8::from(self.readings.replication.unknown.is_none()));
        w.single(catalog::REPLICATION_KNOWN, Some(is_known));
        let sets = &self.readings.replication.sets;
        let info = |set: &Set| {
            let peer = set.report().and_then(|report| report.peer.as_ref()).map_or_default(escaped);
            let error = set.short_error().unwrap_or_default();
            (vec![set.name.clone(), set.role().to_owned(), peer, error], 1.0)
        };
        w.family(catalog::REPLICATION_INFO, sets.iter().map(info).collect());
        let rows = |value: fn(&Set) -> Option<u64>| -> Vec<Row> {
            sets.iter().filter_map(|set| Some((vec![set.name.clone()], value(set)? as f64))).collect()
        };
        for (rows, metric) in [
            (rows(|set| Some(set.health()? as u64)), catalog::REPLICATION_HEALTH),
            (rows(Set::unprotected_seconds), catalog::REPLICATION_LAG_SECONDS),
            (rows(|set| set.report()?.interval_seconds), catalog::REPLICATION_INTERVAL_SECONDS),
            (rows(|set| Some(set.report()?.recovery_points as u64)), catalog::REPLICATION_RECOVERY_POINTS),
        ] {
            w.family(metric, rows);
        }
    }

    /// The disk images that this host has open.
    fn disks(&self, w: &mut Writer) {
        let conflicts = self.status.conflicts.len();
        w.single(catalog::DISKS_WITH_TWO_WRITERS, Some(conflicts as f64));
        let deleted = self.status.deleted_in_use.len();
        w.single(catalog::DISKS_DELETED_IN_USE, Some(deleted as f64));
        w.single(catalog::FILES_WITH_LOST_WRITES, self.readings.lost_writes.count().map(|count| count as f64));
        let own: Vec<&OpenDisk> = self.disks.disks.iter().filter(|d| Some(d.slot) == self.status.slot).collect();
        let names = disk_labels(&own);
        let rows = |value: fn(&OpenDisk) -> Option<u64>| -> Vec<Row> {
            own.iter().zip(&names).filter_map(|(d, name)| Some((vec![name.clone()], value(d)? as f64))).collect()
        };
        for (rows, metric) in [
            (rows(|d| Some(d.read.count)), catalog::DISK_READS),
            (rows(|d| Some(d.read.bytes)), catalog::DISK_READ_BYTES),
            (rows(|d| Some(d.write.count)), catalog::DISK_WRITES),
            (rows(|d| Some(d.write.bytes)), catalog::DISK_WRITTEN_BYTES),
            (rows(|d| d.size), catalog::DISK_SIZE_BYTES),
            (rows(|d| d.allocated), catalog::DISK_ALLOCATED_BYTES),
        ] {
            w.family(metric, rows);
        }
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
    use crate::replication::sets::Replication;
    use serde_json::json;

    fn read(json: serde_json::Value) -> Status {
        serde_json::from_value(json).expect("a status")
    }

    #[test]
    fn a_volume_does_not_hide_another_with_the_same_label() {
        let volumes = [("1", "vms"), ("2", "vms"), ("3", "iso"), ("3", "iso")];
        let mut replies = volumes.map(|(id, label)| read(json!({ "volume": { "id": id, "label": label } })));
        drop_shared_labels(replies.iter_mut().collect());
        let all = text(&Vec::from_iter((0..).zip(replies).map(|(health, status)| Sample { status, health, ..Sample::default() })));
        let rows: Vec<&str> = all.lines().filter_map(|line| line.strip_prefix("luna_health")).collect();
        assert_eq!(rows, ["{volume=\"vms\"} 0.0", "{volume=\"2\"} 1.0", "{volume=\"iso\"} 2.0"]);
    }

    #[test]
    fn the_name_of_an_image_neither_forges_nor_repeats_a_series() {
        let names = ["a# HELP luna_health \"\n\r", "\u{fffd}", "\u{fffd}"];
        let disk = |(inode, name): (u64, &str)| OpenDisk { inode, file: Some(name.into()), ..OpenDisk::default() };
        let status = read(json!({ "slot": 0, "volume": { "label": "v" } }));
        let one = text(&[Sample { status, disks: Disks { disks: (1..).zip(names).map(disk).collect() }, ..Sample::default() }]);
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
        let readings = Readings { replication: Replication::new(sets, Some("slow".into())), ..Readings::default() };
        let all = text(&[Sample { status: read(json!({ "volume": { "label": "v" } })), readings, ..Sample::default() }]);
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
        let stopped = read(json!({ "volume": { "label": "two" } }));
        let mounts = [(status("one"), 0), (stopped, 3), (status("one"), 0), (status("three"), 2)];
        let all = text(&mounts.map(|(status, health)| Sample { status, health, ..Sample::default() }));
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
