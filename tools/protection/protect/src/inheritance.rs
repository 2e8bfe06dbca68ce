//! A policy follows the one above it in all that it has not set itself. No I/O.
//!
//! Invariant: each policy is stored complete, so that its jobs need not know where a value came from.

use super::policy::{Policies, Policy};
use luna_backup::long_term::Period;
use std::collections::BTreeSet;
use std::path::Path;

/// All counts of the snapshots. A policy can also own single periods, such as `hourly`.
pub(crate) const SNAPSHOTS: &str = "snapshots";
pub(crate) const FREEZE: &str = "freeze";
pub(crate) const BACKUP: &str = "backup";
pub(crate) const BACKUP_AT: &str = "backup-at";
pub(crate) const BACKUP_KEEP: &str = "backup-keep";
pub(crate) const BACKUP_CHAIN: &str = "backup-chain";
pub(crate) const AFTER_BACKUP: &str = "after-backup";
pub(crate) const AFTER_BACKUP_TIMEOUT: &str = "after-backup-timeout";
pub(crate) const COMPRESS: &str = "compress";
/// The targets, and the way to them.
pub(crate) const REPLICATE: &str = "replicate";
pub(crate) const EVERY: &str = "every";

pub(crate) fn backup_keep(period: Period) -> String {
    format!("{BACKUP_KEEP}-{}", period.name())
}

/// The options of the jobs that a policy has turned on.
fn options_in_use(policy: &Policy) -> impl Iterator<Item = String> + use<> {
    let backup = policy.backup.clone().unwrap_or_default();
    let groups: [(bool, &[&str]); 5] = [
        (backup.after_command.is_some(), &[AFTER_BACKUP, AFTER_BACKUP_TIMEOUT]),
        (policy.snapshots.is_some(), &[SNAPSHOTS]),
        (policy.freeze || policy.freeze_backups, &[FREEZE]),
        (policy.backup.is_some(), &[BACKUP, BACKUP_AT, BACKUP_KEEP, BACKUP_CHAIN, COMPRESS]),
        (policy.replication.is_some(), &[REPLICATE, EVERY]),
    ];
    let options = groups.into_iter().filter(|(is_used, _)| *is_used).flat_map(|(_, options)| options).map(|option| (*option).to_owned());
    options.chain(backup.keep_periods.into_keys().map(backup_keep))
}

fn above(all: &Policies, index: usize) -> Option<Policy> {
    let directory = Path::new(&all.policies[index].directory);
    directory.ancestors().skip(1).find_map(|above| all.policies.iter().find(|policy| Path::new(&policy.directory) == above)).cloned()
}

/// Before a change: a topmost policy owns all that it uses. One of an earlier release also owns what it has turned off.
pub(crate) fn settle(all: &mut Policies) {
    for index in 0..all.policies.len() {
        let above = above(all, index);
        let policy = &mut all.policies[index];
        if above.is_none() || policy.own_options.is_none() {
            let options = options_in_use(policy).chain(above.iter().flat_map(options_in_use));
            policy.own_options.get_or_insert_default().extend(options);
        }
    }
}

/// After a change: passes the values down. The policies are sorted, so each comes after the one above it.
pub(crate) fn propagate(all: &mut Policies) {
    for index in 0..all.policies.len() {
        if let Some((above, own)) = above(all, index).zip(all.policies[index].own_options.clone()) {
            inherit(&mut all.policies[index], &above, &own);
        }
    }
}

fn inherit(policy: &mut Policy, above: &Policy, own: &BTreeSet<String>) {
    let inherits = |option: &str| !own.contains(option);
    if inherits(SNAPSHOTS) {
        let own_counts = policy.counts().filter(|counts| !counts.periods().all(inherits));
        let merged = own_counts.map(|own_counts| own_counts.with_counts_of(above.counts().unwrap_or(own_counts), inherits));
        policy.snapshots = merged.or(above.counts()).map(|counts| counts.to_string());
    }
    if inherits(FREEZE) {
        policy.freeze = above.freeze;
        policy.freeze_backups = above.freeze_backups;
    }
    if let Some((backup, above)) = policy.backup.as_mut().zip(above.backup.as_ref()) {
        copy_if(inherits(BACKUP), &mut backup.repository, &above.repository);
        copy_if(inherits(BACKUP_AT), &mut backup.start_minute, &above.start_minute);
        copy_if(inherits(BACKUP_KEEP), &mut backup.keep_days, &above.keep_days);
        copy_if(inherits(BACKUP_CHAIN), &mut backup.chain_days, &above.chain_days);
        backup.keep_periods.retain(|period, _| !inherits(&backup_keep(*period)));
        backup.keep_periods.extend(above.keep_periods.iter().filter(|(period, _)| inherits(&backup_keep(**period))));
        copy_if(inherits(AFTER_BACKUP), &mut backup.after_command, &above.after_command);
        copy_if(inherits(AFTER_BACKUP_TIMEOUT), &mut backup.after_timeout_seconds, &above.after_timeout_seconds);
        copy_if(inherits(COMPRESS), &mut backup.compress, &above.compress);
        copy_if(inherits(COMPRESS), &mut backup.no_compress, &above.no_compress);
    } else {
        copy_if(inherits(BACKUP), &mut policy.backup, &above.backup);
    }
    if let Some((replication, above)) = policy.replication.as_mut().zip(above.replication.as_ref()) {
        copy_if(inherits(REPLICATE), &mut replication.targets, &above.targets);
        copy_if(inherits(REPLICATE), &mut replication.via, &above.via);
        copy_if(inherits(EVERY), &mut replication.interval_seconds, &above.interval_seconds);
    } else {
        copy_if(inherits(REPLICATE), &mut policy.replication, &above.replication);
    }
}

fn copy_if<T: Clone>(inherits: bool, value: &mut T, above: &T) {
    if inherits {
        value.clone_from(above);
    }
}
