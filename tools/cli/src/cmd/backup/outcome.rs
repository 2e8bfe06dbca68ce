//! Prints what a command has done with each VM.

use crate::output::print_json;
use anyhow::{Result, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_inventory::vms::selection::shown_source;
use serde::Serialize;

/// The outcome for one VM.
pub(crate) trait Outcome: Serialize {
    fn text(&self) -> String;

    /// What the VM lacks, which counts as a failure.
    fn missing(&self) -> &[String] {
        &[]
    }

    /// What else keeps it from starting.
    fn defect(&self) -> Option<&String> {
        None
    }
}

#[derive(Serialize)]
struct VmJson<T> {
    vm: String,
    #[serde(flatten)]
    outcome: Option<T>,
    error: Option<String>,
}

/// Prints the outcomes as they arrive, or as one JSON array.
pub(crate) fn report<T: Outcome>(results: impl Iterator<Item = (String, Result<T>)>, is_json: bool) -> Result<()> {
    let mut all = Vec::new();
    for (vm, result) in results {
        let shown = shown_source(&vm);
        let error = match &result {
            Ok(outcome) if outcome.missing().is_empty() => {
                outcome.defect().map(|defect| escaped(format!("{shown} cannot start: {defect}")))
            }
            Ok(outcome) => Some(escaped(format!("the backup of {shown} is incomplete: {}", outcome.missing().join("; ")))),
            Err(error) => Some(one_line(error)),
        };
        result.iter().filter(|_| !is_json).for_each(|outcome| println!("{}: {}", escaped(shown), outcome.text()));
        error.iter().for_each(|error| eprintln!("luna: {error}"));
        all.push(VmJson { vm, outcome: result.ok(), error });
    }
    if is_json {
        print_json(&all);
    }
    let failed = all.iter().filter(|vm| vm.error.is_some()).count();
    ensure!(failed == 0, "the command has failed for {failed} of {} VMs", all.len());
    Ok(())
}
