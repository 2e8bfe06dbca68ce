//! What the commands print about a recovery.

use luna_client::escape::{escaped, lossy_optional_path, lossy_path};
use luna_recovery::{Action, Standing};
use serde::Serialize;
use std::path::PathBuf;

/// What happens to one file.
#[derive(Debug, Serialize)]
pub struct RestoredFile {
    /// Where it is.
    #[serde(serialize_with = "lossy_path")]
    pub path: PathBuf,
    /// It did not exist.
    pub created: bool,
    /// It had other content.
    pub replaced: bool,
    /// The snapshot of that content.
    #[serde(serialize_with = "lossy_optional_path")]
    pub kept_as: Option<PathBuf>,
}

impl RestoredFile {
    /// Before anything has been kept.
    pub fn planned(path: PathBuf, action: Action) -> Self {
        Self { path, created: action == Action::Create, replaced: action == Action::Replace, kept_as: None }
    }

    /// Whether it is created or replaced.
    pub fn is_written(&self) -> bool {
        self.created || self.replaced
    }

    /// For the text output.
    pub fn line(&self, is_dry_run: bool) -> String {
        let action = match &self.kept_as {
            Some(kept) => &format!("replaced; its old content is in {}", escaped(kept.file_name().unwrap_or_default())),
            None if self.replaced => "to be replaced",
            None if self.created && is_dry_run => "to be created",
            None if self.created => "created",
            None => "unchanged",
        };
        format!("{}: {action}", escaped(&self.path))
    }
}

/// What has become of one definition.
#[derive(Debug, Serialize)]
pub struct Registration {
    /// Its ID in Proxmox VE, or its name in libvirt.
    pub guest: String,
    /// What remains to be done.
    pub state: Standing,
    /// A file that the platform accepts as it is.
    #[serde(serialize_with = "lossy_path")]
    pub definition: PathBuf,
}

/// What a recovery has done beyond its files, or would do. The field names are JSON keys.
#[derive(Debug, Default, Serialize)]
pub struct Outcome {
    /// One for each definition.
    pub guests: Vec<Registration>,
    /// A sentence for each step.
    pub steps: Vec<String>,
    /// These have been printed as warnings.
    pub warnings: Vec<String>,
    /// A sentence for each thing that still keeps a registered guest from starting.
    #[serde(skip)]
    pub defects: Vec<String>,
}

impl Outcome {
    /// For the text output.
    pub fn lines(&self, is_dry_run: bool) -> Vec<String> {
        let describe = |registration: &Registration| {
            let definition = registration.definition.display();
            let state = match registration.state {
                Standing::Registered if is_dry_run => "would be defined on this host".into(),
                Standing::Registered => "is now defined on this host".into(),
                Standing::Unchanged => "already has the restored definition".into(),
                Standing::Unknown => {
                    format!("is not defined on this host; its definition is {definition}, which 'luna vm register' installs")
                }
                Standing::Different => format!("keeps its current definition, which differs from the restored one in {definition}"),
            };
            escaped(format!("guest {} {state}", registration.guest))
        };
        self.steps.iter().cloned().chain(self.guests.iter().map(describe)).collect()
    }
}
