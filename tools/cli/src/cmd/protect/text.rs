//! The report of `luna protect` for people.

use crate::output::table::{self, fitted, right};
use luna_client::duration::{approximate, in_whole_units};
use luna_client::escape::escaped;
use luna_client::paste;
use luna_inventory::jobs::{JobKind, JobStore};
use luna_inventory::vms::selection::listed_source;
use luna_protect::policy::Policy;
use luna_protect::report::{JobReport, Report, VmReport};

/// The policies and the service, and with `lists_vms` all the rest.
pub(super) fn print(store: &JobStore, report: &Report, lists_vms: bool) {
    for policy in &report.policies {
        println!("policy   {} {}", paste::path(&store.absolute(&policy.directory)), escaped(options(policy).join(" ")));
    }
    if report.policies.is_empty() && report.is_excluded {
        println!("policy   none, because this path is excluded; --remove ends an exclusion");
    } else if report.policies.is_empty() {
        println!("policy   none applies here; set one with --snapshots, --backup or --replicate");
    } else if report.hosts.is_empty() && luna_client::system::is_active("luna-protect.service") {
        println!("service  running on this host; it takes up a new policy within a minute");
    } else if report.hosts.is_empty() {
        println!("service  not seen on any host yet; run 'luna setup LUN DIR' or 'systemctl enable --now luna-protect' on each");
    } else {
        println!("service  {}", report.hosts.iter().map(escaped).collect::<Vec<_>>().join(", "));
    }
    println!("VMs      {}", report.summary());
    if report.vms.iter().any(VmReport::lacks_definition) {
        println!("note     where no definition of Proxmox VE or libvirt is known, the files of a directory count as one VM");
    }
    report.notes.iter().for_each(|note| println!("note     {}", escaped(note)));
    report.errors.iter().for_each(|error| println!("error    {}", escaped(error)));
    if lists_vms && !report.vms.is_empty() {
        println!();
        let columns = [fitted("VM"), fitted("GUEST"), right("SNAPSHOT", 8), right("BACKUP", 8), right("REPLICA", 8), fitted("STATE")];
        table::print(columns, report.vms.iter().map(vm_cells));
    }
    if lists_vms && !report.other_jobs.is_empty() {
        println!();
        let columns = [fitted("OTHER JOB"), fitted("OF"), fitted("NAME"), right("AGE", 8), fitted("STATE")];
        table::print(columns, report.other_jobs.iter().map(job_cells));
    }
}

/// The options that set this policy.
fn options(policy: &Policy) -> Vec<String> {
    let mut options: Vec<String> = policy.snapshots.iter().map(|keep| format!("--snapshots {keep}")).collect();
    if let Some(backup) = &policy.backup {
        let minute = backup.start_minute;
        options.push(format!("--backup {} --backup-at {:02}:{:02}", paste::word(&backup.repository), minute / 60, minute % 60));
        options.extend(backup.keep_days.map(|days| format!("--backup-keep {days}")));
        options.extend(backup.keep_periods.iter().map(|(period, count)| format!("--backup-keep-{} {count}", period.name())));
        options.extend(backup.chain_days.map(|days| format!("--backup-chain {days}")));
        options.extend(backup.no_compress.then(|| "--no-compress".to_owned()));
        options.extend(backup.after_command.as_ref().map(|command| format!("--after-backup {}", paste::word(command))));
        options.extend(backup.after_timeout_seconds.map(|seconds| format!("--after-backup-timeout {}", in_whole_units(seconds))));
    }
    if let Some(replication) = &policy.replication {
        options.extend(replication.targets.iter().map(|target| format!("--replicate {}", paste::word(target))));
        options.push(format!("--every {}", in_whole_units(replication.interval_seconds)));
        options.extend(replication.via.as_ref().map(|via| format!("--via {}", paste::word(via))));
    }
    options.extend(policy.freeze.then(|| "--freeze".to_owned()));
    options.extend(policy.freeze_backups.then(|| "--freeze-backups".to_owned()));
    options
}

fn age(job: &JobReport) -> String {
    job.age_seconds.map_or_else(|| "none".to_owned(), approximate)
}

fn name(relative: &str) -> String {
    escaped(listed_source(relative))
}

/// The name of a libvirt domain, or that of a Proxmox VE guest, which follows its ID.
fn guest(vm: &VmReport) -> String {
    let is_proxmox = vm.definition.as_ref().is_some_and(|definition| definition.ends_with(".conf"));
    let name = if is_proxmox { vm.names.last() } else { vm.names.first() };
    escaped(name.map_or(if vm.lacks_definition() { "no definition" } else { "-" }, String::as_str))
}

fn vm_cells(vm: &VmReport) -> [String; 6] {
    let [snapshot, backup, replica] =
        JobKind::ALL.map(|kind| vm.jobs.iter().find(|report| report.job.kind == kind).map_or_else(|| "-".to_owned(), age));
    let remarks = [&vm.reasons[..], &vm.notes].concat().join("; ");
    let separator = if remarks.is_empty() { "" } else { ": " };
    [name(&vm.vm), guest(vm), snapshot, backup, replica, escaped(format!("{}{separator}{remarks}", vm.state.name()))]
}

fn job_cells(report: &JobReport) -> [String; 5] {
    let state = if report.problems.is_empty() { "ok".to_owned() } else { escaped(report.problems.join("; ")) };
    [report.job.kind.name().to_owned(), name(&report.job.source), escaped(&report.job.target), age(report), state]
}
