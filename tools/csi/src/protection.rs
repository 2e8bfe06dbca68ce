//! What `luna protect` does for an image that is about to move. Its policies and jobs go by paths.

use anyhow::{Result, ensure};
use luna_client::local_time::now_ms;
use luna_inventory::jobs::{JobKind, JobStore, Record, StoreLock, Trouble};
use luna_inventory::vms::POLICIES_FILE;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::path::{Path, PathBuf};

/// A part of the stored policies. All paths are relative to the root of the volume.
#[derive(Default, Deserialize)]
struct Policies {
    policies: Vec<Policy>,
    excluded: Vec<PathBuf>,
}

#[derive(Deserialize)]
struct Policy {
    directory: PathBuf,
    snapshots: Option<IgnoredAny>,
    backup: Option<IgnoredAny>,
    replication: Option<Replication>,
}

#[derive(Deserialize)]
struct Replication {
    directory: PathBuf,
}

impl Policies {
    fn covering(&self, path: &Path) -> Option<&Policy> {
        let mut reached = path.ancestors().take_while(|above| self.excluded.iter().all(|excluded| excluded != above));
        reached.find_map(|above| self.policies.iter().find(|policy| policy.directory == above))
    }
}

impl Policy {
    fn has(&self, kind: JobKind) -> bool {
        match kind {
            JobKind::Snapshot => self.snapshots.is_some(),
            JobKind::Backup => self.backup.is_some(),
            JobKind::Replication => self.replication.is_some(),
        }
    }
}

/// The jobs of an image. None of them runs while this exists.
pub(crate) struct PausedJobs {
    store: JobStore,
    source: PathBuf,
    policies: Policies,
    records: Vec<Record>,
    _locks: Vec<StoreLock>,
}

impl PausedJobs {
    pub(crate) fn of(mount: &Path, directory: &Path) -> Result<Self> {
        let store = JobStore { root: mount.to_owned() };
        let source = directory.strip_prefix(mount)?.to_owned();
        let mut records = store.records()?;
        records.retain(|record| Path::new(&record.job.source).starts_with(&source));
        let locks = records.iter().map(|record| store.lock_job(&record.job)).collect::<Result<_>>()?;
        Ok(Self { policies: store.read(POLICIES_FILE)?.unwrap_or_default(), store, source, records, _locks: locks })
    }

    /// Fails if the move would end a kind of copy, or undo a decision of an administrator.
    pub(crate) fn require_continuation_in(&self, destination: &Path) -> Result<()> {
        let Policies { policies, excluded } = &self.policies;
        let has_own = policies.iter().map(|policy| &policy.directory).chain(excluded).any(|path| path.starts_with(&self.source));
        ensure!(!has_own, "it has its own policy or exclusion; remove that with 'luna protect --remove', and set it again after the move");
        let next_policy = self.policies.covering(destination.strip_prefix(&self.store.root)?);
        let own_policy = self.policies.covering(&self.source);
        for record in self.records.iter().filter(|record| record.newest.is_some()) {
            let kind = record.job.kind;
            let would_end = own_policy.is_some_and(|policy| policy.has(kind)) && next_policy.is_none_or(|policy| !policy.has(kind));
            ensure!(!would_end, "it would get no {} there; add that to the namespace with 'luna protect'", kind.product());
            // It may have failed over. Under a new path, its stale data would be sent as a new primary.
            let is_stalled = record.troubles(now_ms()).iter().any(|trouble| matches!(trouble, Trouble::Failed(..) | Trouble::Late(..)));
            ensure!(kind != JobKind::Replication || !is_stalled, "its replication has failed or is late; see 'luna protect'");
        }
        Ok(())
    }

    /// Where they keep the snapshots that their next runs build on. These directories need not exist.
    pub(crate) fn snapshot_directories(&self) -> impl Iterator<Item = PathBuf> {
        self.records.iter().filter_map(|Record { job, .. }| match job.kind {
            JobKind::Snapshot => None,
            JobKind::Backup => Some(self.store.working_directory(job)),
            // A replica directory has the same name at both sites.
            JobKind::Replication => {
                let parent = &self.policies.covering(&self.source)?.replication.as_ref()?.directory;
                Some(self.store.root.join(parent).join(Path::new(&job.target).file_name()?))
            }
        })
    }
}
