//! The first half of a planned failover: sends the last recovery point of each VM, and gives up the primary role for it.
//!
//! Invariant: no VM is handed over while any of the selected ones is running or is known to lack a file.

use super::definitions::{Saving, save_one};
use super::policy::{Policies, Policy, Scope};
use super::report::OTHER_VOLUME;
use super::survey::Survey;
use super::worker::{send_options, wait_for_any};
use anyhow::{Context, Result, bail, ensure};
use luna_client::concurrent;
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::local_time::now_ms;
use luna_client::progress::{self, Progress};
use luna_client::snapshots::attribute::volume_of;
use luna_client::snapshots::users::require_unused;
use luna_inventory::defect::sentences;
use luna_inventory::jobs::{Job, JobKind, JobStore};
use luna_inventory::vms::selection::{Candidate, Reach, VmSelector};
use luna_replication::send::{Event, SendOptions, send_for_policy};
use serde::Serialize;
use std::cell::Cell;
use std::path::{Path, PathBuf};

const HANDED_OVER: &str = "it was handed over to the other site";

/// What has happened to one VM.
#[derive(Debug, Serialize)]
pub struct HandedOver {
    /// Its path within the volume.
    pub vm: String,
    /// The last one. `None` after a failure, or if the VM had been handed over before.
    pub recovery_point: Option<String>,
    /// Why this site is still its primary one.
    pub error: Option<String>,
}

struct Replicated<'a> {
    source: &'a PathBuf,
    policy: &'a Policy,
    job: Job,
}

/// `directory` may hold the VMs, or their replica directories.
fn select<'a>(survey: &'a Survey<'_>, directory: &Path, word: Option<&Path>) -> Result<Vec<Replicated<'a>>> {
    let store = survey.store;
    let mut selected = Vec::new();
    for (source, files) in &survey.vms {
        let vm = store.relative(source);
        let Scope::Covered(policy) = survey.policies.scope(&vm) else { continue };
        let is_inside =
            source.starts_with(directory) || policy.own_replica(&vm).is_some_and(|own| store.absolute(&own).starts_with(directory));
        if !is_inside || survey.test_copies.contains_key(source) {
            continue;
        }
        match policy.job(&vm, JobKind::Replication).filter(|_| !files.as_ref().is_ok_and(|files| files.is_all_excluded())) {
            Some(job) => selected.push(Replicated { source, policy, job }),
            None if word.is_none() => progress::warn(format!("{vm} is not replicated, so it stays at this site")),
            None => {}
        }
    }
    if let Some(word) = word {
        selected = Vec::from_iter(position_of(survey, &selected, word)?.map(|index| selected.swap_remove(index)));
    }
    ensure!(
        !selected.is_empty(),
        "no policy replicates such a VM in {}; at the site where the VMs are, set one with 'luna protect --replicate' first",
        escaped(directory)
    );
    Ok(selected)
}

fn position_of(survey: &Survey<'_>, vms: &[Replicated<'_>], word: &Path) -> Result<Option<usize>> {
    let descriptions = survey.inventory.catalog.descriptions();
    let candidate = |vm: &Replicated<'_>| Candidate {
        source: vm.job.source.clone().into(),
        names: descriptions.get(vm.source).map_or_default(|description| description.names.clone()),
        directory: vm.policy.own_replica(&vm.job.source).map(|replica| survey.store.absolute(&replica)),
        ..Candidate::default()
    };
    let candidates: Vec<Candidate> = vms.iter().map(candidate).collect();
    let guests = Vec::from_iter(descriptions.values().cloned());
    let selector = VmSelector { candidates: &candidates, reach: Reach::Single };
    let mut selected = selector.select(word)?;
    selector.require_agreement(word, &selected, &guests)?;
    // The path of a VM may also be given with the mount point.
    let index = selected.indexes.pop().or_else(|| vms.iter().position(|vm| vm.source == word));
    Ok(index.inspect(|index| selector.point_out_guest(word, &candidates[*index], &guests)))
}

impl Replicated<'_> {
    fn require_ready(&self, survey: &Survey<'_>) -> Result<()> {
        ensure!(self.policy.volume == volume_of(&survey.store.root)?, OTHER_VOLUME);
        let files = survey.inventory.vm(self.source, JobKind::Replication)?;
        ensure!(files.defects.is_empty(), "{}", sentences(&files.defects).join("; "));
        files.notes.iter().for_each(|note| progress::warn(format!("{}: {note}", self.job.source)));
        files.disks().try_for_each(|disk| require_unused(&disk.path))?;
        let guest = survey.inventory.catalog.descriptions().get(self.source);
        let Some(guest) = guest.filter(|guest| !guest.copies.is_empty()) else { return Ok(()) };
        save_one(survey.store, self.source)?.into_iter().try_for_each(Err)?;
        if let Some(host) = luna_guests::Hosts::read(survey.store)?.running(guest).first() {
            bail!(
                "{host} has not saved its firmware state since it has stopped; wait five minutes, or run 'luna protect --run' there. If that \
                host is lost, run 'luna vm register DIR VM' here"
            );
        }
        Ok(())
    }

    fn send_last_point(&self, store: &JobStore) -> Result<Option<String>> {
        let _lock = wait_for_any(store, &[self.job.key()])?;
        let point = Cell::new(None);
        let sent =
            send_for_policy(&SendOptions { is_final: true, ..send_options(store, self.policy, self.source)? }, &|event| match event {
                Event::Delivered(delivered) => point.set(Some(delivered.point.name)),
                Event::Failed(error) => progress::warn(format!("{}: {}", self.job.source, one_line(error))),
            });
        record_failure(store, &self.job, sent.as_ref().map_or_else(one_line, |()| HANDED_OVER.into()));
        sent.map(|()| point.take())
    }
}

/// Hands over the VMs in and below a directory, or the one with this ID, name or path. It can be repeated.
pub fn hand_over(store: &JobStore, directory: &Path, word: Option<&Path>) -> Result<Vec<HandedOver>> {
    Saving::of_policies(store, &Survey::of_policies(store, &store.root)?.inventory.catalog).finish();
    let survey = Survey::of_policies(store, &store.root)?;
    let vms = select(&survey, directory, word)?;
    let check = |vm: &Replicated<'_>| vm.require_ready(&survey).with_context(|| escaped(&vm.job.source)).err();
    let obstacles: Vec<_> = concurrent::map(vms.iter().filter(|vm| !survey.is_standby(vm.source)), check).into_iter().flatten().collect();
    obstacles.iter().for_each(|obstacle| progress::warn(one_line(obstacle)));
    ensure!(obstacles.is_empty(), "nothing was handed over, because {} of {} VMs are not ready; see above", obstacles.len(), vms.len());
    let hosts = luna_guests::Hosts::read(store)?;
    for guest in vms.iter().filter_map(|vm| survey.inventory.catalog.descriptions().get(vm.source)) {
        if hosts.have_saved_memory(guest) {
            progress::warn(format!("the saved memory of guest {} stays here, so it will boot as after a power failure", guest.name()));
        }
    }
    let progress = Progress::begin("handing over", vms.len() as u64);
    Ok(concurrent::map(&vms, |vm| {
        let sent = if survey.is_standby(vm.source) { Ok(None) } else { vm.send_last_point(store) };
        progress.advance(1);
        HandedOver { vm: vm.job.source.clone(), error: sent.as_ref().err().map(one_line), recovery_point: sent.ok().flatten() }
    }))
}

/// Tells the policy of a VM, if it has one, that `luna send --final` has handed it over.
pub fn note_final_send(source: &Path) -> Result<()> {
    let (store, source) = JobStore::holding(source)?;
    let vm = store.relative(&source);
    if let Scope::Covered(policy) = Policies::read(&store)?.scope(&vm)
        && let Some(job) = policy.job(&vm, JobKind::Replication).filter(|job| store.record(job).newest.is_some())
    {
        let _lock = store.lock_job(&job)?;
        record_failure(&store, &job, HANDED_OVER.into());
    }
    Ok(())
}

/// A survey looks at the role of a set only if its job has failed. Otherwise the next round finds out.
fn record_failure(store: &JobStore, job: &Job, reason: String) {
    let mut record = store.record(job);
    record.fail(reason, now_ms());
    store.save(&record).unwrap_or_else(|error| progress::warn(one_line(&error)));
}
