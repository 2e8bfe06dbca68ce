//! After a cold start, asks the other site about all replicated VMs at once, so that none waits for a transfer.

use crate::store::Survey;
use crate::volume::Volume;
use luna_client::failure::one_line;
use luna_client::{concurrent, progress};
use luna_ha_core::{Doubt, Record};
use luna_replication::inquiry::ask;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::thread::JoinHandle;
use std::time::Duration;

const RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Answers {
    /// The replica directories whose targets have answered.
    answered: BTreeSet<Option<PathBuf>>,
    has_warned: bool,
}

#[derive(Default)]
pub(super) struct Inquiry(Option<JoinHandle<Answers>>);

impl Answers {
    fn ask_for_rest(&mut self, volume: &Volume) -> anyhow::Result<()> {
        let mut sets = luna_protect::worker::replicated_sets(&volume.store.jobs)?;
        sets.retain(|set| !self.answered.contains(&set.directory));
        let mut result = Ok(());
        for (answer, set) in concurrent::map(sets, |set| (ask(&set), set)) {
            self.answered.extend(answer.is_ok().then_some(set.directory));
            result = result.and(answer);
        }
        result
    }
}

impl Inquiry {
    /// Never blocks.
    pub(super) fn advance(&mut self, volume: &Volume, survey: &Survey) {
        if self.0.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return;
        }
        let mut answers = self.0.take().and_then(|thread| thread.join().ok()).unwrap_or_default();
        let waits = |record: &Record| matches!(record.doubt, Some(Doubt::ColdStart { .. })) && record.is_wanted;
        if !survey.cluster.records.values().any(waits) {
            return;
        }
        let volume = volume.clone();
        self.0 = Some(std::thread::spawn(move || {
            if let Err(error) = answers.ask_for_rest(&volume)
                && !std::mem::replace(&mut answers.has_warned, true)
            {
                progress::warn(format!("replicated VMs are waiting for the other site: {}", one_line(&error)));
            }
            std::thread::sleep(RETRY_DELAY);
            answers
        }));
    }
}
