//! Verifies the stored backups of a volume within a daily time budget, least recently verified first.
//!
//! Invariants:
//! - A checksum covers a whole export, so the last one of a day can exceed the budget. The following days make up for that.
//! - An export that has expired meanwhile, or a share that has gone away, is not damage.

use super::manifest::{DAY_MS, Export};
use super::repository::Repository;
use super::set::BackupSet;
use super::verify::{self, IntactTemplates, Verified};
use anyhow::Result;
use luna_client::failure::one_line;
use luna_client::local_time::now_ms;
use luna_client::progress::{self, Progress};
use luna_client::snapshots::attribute::volume_of;
use luna_inventory::jobs::JobStore;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// A share that was hanging must not suspend the verification for months.
const MAX_DEBT_DAYS: u32 = 7;

/// What all hosts of the volume have used of the budget.
#[derive(Default, Serialize, Deserialize)]
struct Account {
    day: i64,
    spent: Duration,
    is_finished: bool,
    /// The exports whose reading has hung or failed, each with the day. They wait for the next one.
    unread: BTreeMap<PathBuf, i64>,
}

impl Account {
    fn today(store: &JobStore, repository: &Repository, budget: Duration) -> Self {
        let stored: Self = store.read(&repository.key("scrub")).ok().flatten().unwrap_or_default();
        let day = now_ms().div_euclid(DAY_MS);
        if stored.day == day {
            return stored;
        }
        Self { day, spent: stored.spent.saturating_sub(budget).min(budget * MAX_DEBT_DAYS), is_finished: false, ..stored }
    }
}

/// Whether today's verification has yet to finish. It never touches the repository.
pub fn is_due(store: &JobStore, repository: &Repository, budget: Duration) -> bool {
    !budget.is_zero() && !Account::today(store, repository, budget).is_finished
}

/// Of the exports that have never been verified, those of the newest backups come first.
fn in_order(sets: &[BackupSet], today: i64) -> Vec<(&BackupSet, &Export)> {
    let mut queue = Vec::new();
    for set in sets {
        let verified = Verified::read(set);
        let last_use: BTreeMap<&Export, i64> =
            set.backups.iter().flat_map(|backup| backup.exports().map(|export| (export, backup.time_ms))).collect();
        for (export, needed_ms) in last_use {
            // A wrong clock must not exempt an export.
            let verified_day = verified.time_ms(export).map(|time_ms| time_ms.div_euclid(DAY_MS)).filter(|day| *day <= today);
            queue.extend((verified_day != Some(today)).then_some(((verified_day, Reverse(needed_ms.div_euclid(DAY_MS))), (set, export))));
        }
    }
    // If the budget never suffices, the same VMs must not be the last ones every day.
    fastrand::shuffle(&mut queue);
    queue.sort_by_key(|(rank, _)| *rank);
    queue.into_iter().map(|(_, entry)| entry).collect()
}

/// Does nothing if it is not due, or if another host is doing it.
pub fn run(store: &JobStore, repository: &Repository, budget: Duration) -> Result<()> {
    let key = repository.key("scrub");
    let Some(_lock) = store.try_lock(&key)?.filter(|_| is_due(store, repository, budget)) else { return Ok(()) };
    repository.require_own(store)?;
    let mut account = Account::today(store, repository, budget);
    let sets = repository.sets_of(&volume_of(&store.root)?, |_| true)?;
    let mut templates = IntactTemplates::default();
    for (set, export) in in_order(&sets, account.day) {
        if account.spent >= budget {
            break;
        }
        let path = set.directory.join(&export.file);
        let failed_day = account.unread.insert(path.clone(), account.day);
        if failed_day == Some(account.day) {
            continue;
        }
        store.write(&key, &account)?;
        let begun = Instant::now();
        match templates.verify(set, export, &Progress::begin("verifying", export.bytes)) {
            // A soft mount may have timed out.
            Err(error) if failed_day.is_none() && error.is::<std::io::Error>() => {
                progress::warn(format!("{}; trying again tomorrow", one_line(&error)))
            }
            result => {
                note_result(store, repository, set, export, &result)?;
                account.unread.remove(&path);
            }
        }
        account.spent += begun.elapsed();
    }
    account.unread.retain(|path, _| path.exists());
    store.write(&key, &Account { is_finished: true, ..account })
}

fn note_result(store: &JobStore, repository: &Repository, set: &BackupSet, export: &Export, result: &Result<()>) -> Result<()> {
    let Err(damage) = result else {
        verify::note_result(set, export, true);
        return Ok(());
    };
    repository.require_own(store)?;
    if !set.directory.join(&export.file).try_exists()? {
        return Ok(());
    }
    progress::warn(one_line(damage));
    verify::note_result(set, export, false);
    let current = BackupSet::read(&set.directory)?;
    if let Some(newest) = current.backups.last().filter(|newest| newest.exports().any(|needed| needed == export)) {
        // If the job is running, its next check finds the mark.
        let _ = verify::record_damage(&current, newest, damage);
    }
    Ok(())
}
