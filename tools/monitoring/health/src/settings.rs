//! The settings of a volume that say when it counts as nearly full, and who hears of its problems.
//!
//! They are a file on the volume. A verdict must not block and a host that has lost the volume must still find its administrator, so each
//! host works from a local copy, which every reading of the volume renews.

use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::replacement::{Durability, LockCheck, Replacement};
use luna_client::snapshots::attribute::volume_of;
use luna_client::snapshots::names::dir_of;
use luna_inventory::jobs::JobStore;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::fmt;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const FILE: &str = "monitoring.json";
pub(crate) const LOCAL_DIRECTORY: &str = "/var/lib/luna/monitoring";
const MAX_LOCK_WAIT: Duration = Duration::from_secs(10);
const MAX_LOW_SPACE_PERCENT: u8 = 99;

/// Where the messages go besides the journal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Recipient {
    /// Nowhere.
    Off,
    /// To these addresses or local users, by `sendmail`.
    Mail(Vec<String>),
    /// To this program.
    Program(PathBuf),
}

impl TryFrom<String> for Recipient {
    type Error = anyhow::Error;

    fn try_from(text: String) -> Result<Self> {
        let text = text.trim();
        let is_address = |word: &String| {
            let is_special = |letter: char| !letter.is_ascii_graphic() || "<>()[]\\\";:|/".contains(letter);
            word.split('@').all(|part| !part.is_empty()) && !word.starts_with('-') && word != "off" && !word.contains(is_special)
        };
        let addresses = Vec::from_iter(text.split(',').map(|address| address.trim().to_owned()));
        match text {
            _ if luna_client::switch::is_off(text) => Ok(Self::Off),
            _ if text.starts_with('/') && !text.contains(char::is_control) => Ok(Self::Program(text.into())),
            _ if addresses.iter().all(is_address) => Ok(Self::Mail(addresses)),
            _ => bail!(
                "notify must be off, mail addresses with commas between them, or the absolute path of a program, not '{}'",
                escaped(text)
            ),
        }
    }
}

impl From<Recipient> for String {
    fn from(recipient: Recipient) -> Self {
        recipient.to_string()
    }
}

impl fmt::Display for Recipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Off => f.write_str("off"),
            Self::Mail(addresses) => f.write_str(&addresses.join(",")),
            Self::Program(path) => write!(f, "{}", path.display()),
        }
    }
}

/// The names of the fields are those of the settings in `luna tune`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Monitoring {
    /// Who gets the messages of `luna notify`.
    pub notify: Recipient,
    /// With less free space than this percentage, the volume is nearly full.
    pub low_space: u8,
}

impl Default for Monitoring {
    fn default() -> Self {
        Self { notify: Recipient::Mail(vec!["root".into()]), low_space: 15 }
    }
}

fn local_copy(volume_id: &str) -> PathBuf {
    Path::new(LOCAL_DIRECTORY).join(format!("{volume_id}.json"))
}

/// The default if the file is missing or damaged.
pub(crate) fn read_local<T: DeserializeOwned + Default>(path: &Path) -> T {
    fs::read(path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
}

pub(crate) fn write_local(path: &Path, value: &impl Serialize) -> Result<()> {
    let write = || -> Result<()> {
        fs::create_dir_all(dir_of(Path::new(LOCAL_DIRECTORY)))?;
        DirBuilder::new().recursive(true).mode(0o700).create(LOCAL_DIRECTORY)?;
        let mut new = Replacement::hidden(dir_of(path), 0o600)?;
        std::io::Write::write_all(new.file(), &serde_json::to_vec(value)?)?;
        Ok(new.commit(path, Durability::Content, LockCheck::Skip)?)
    };
    write().with_context(|| format!("cannot write {}", escaped(path)))
}

impl Monitoring {
    /// Parses a value of the setting `low_space`.
    pub fn parse_low_space(text: &str) -> Result<u8> {
        let percent = text.trim().trim_suffix('%').trim_end().parse().ok().filter(|percent| (1..=MAX_LOW_SPACE_PERCENT).contains(percent));
        percent.with_context(|| format!("low_space must be a percentage from 1% to {MAX_LOW_SPACE_PERCENT}%, not '{}'", escaped(text)))
    }

    /// The least free space that is no problem.
    pub fn min_free_bytes(&self, total_bytes: u64) -> u64 {
        (u128::from(total_bytes) * u128::from(self.low_space) / 100) as u64
    }

    /// The settings as this host has last read them. This does not access the volume.
    pub fn remembered(volume_id: &str) -> Self {
        read_local(&local_copy(volume_id))
    }

    /// Renews this host's copy. It blocks while the volume does.
    pub fn refresh(store: &JobStore) -> Result<Self> {
        let settings: Self = store.read(FILE)?.unwrap_or_default();
        // This comes second, because the mount point would look like a volume with the defaults after an unmount.
        let volume_id = volume_of(&store.root)?;
        if settings != Self::remembered(&volume_id) {
            write_local(&local_copy(&volume_id), &settings)?;
        }
        Ok(settings)
    }

    /// Changes the settings that are given. It blocks while the volume does.
    pub fn change(store: &JobStore, notify: Option<Recipient>, low_space: Option<u8>) -> Result<()> {
        let lock = store.lock_within("monitoring", MAX_LOCK_WAIT)?;
        ensure!(lock.is_some(), "another command is changing these settings; try again");
        let old = Self::refresh(store).or_else(|_| volume_of(&store.root).map(|id| Self::remembered(&id)))?;
        store.write(FILE, &Self { notify: notify.unwrap_or(old.notify), low_space: low_space.unwrap_or(old.low_space) })?;
        Self::refresh(store).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recipient_can_become_neither_an_option_nor_a_header_nor_a_command() {
        let parsed = |text: &str| Recipient::try_from(text.to_owned()).map(String::from).ok();
        for (text, expected) in [(" a@example.org, root ", "a@example.org,root"), ("OFF", "off"), ("/opt/page me", "/opt/page me")] {
            assert_eq!(parsed(text).as_deref(), Some(expected));
        }
        for text in ["", "-oQ/tmp", "a,-t", "a,off", "a@", "a b", "a\nBcc: b", "|reboot", "./page", "a,/etc/passwd", "/a\nb"] {
            assert_eq!(parsed(text), None, "{text}");
        }
    }
}
