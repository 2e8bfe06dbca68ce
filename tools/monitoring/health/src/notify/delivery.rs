//! Hands a message to `sendmail` or to the administrator's program.

use super::ledger::Occasion;
use crate::settings::Recipient;
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::limited::{self, Outcome};
use mail_builder::MessageBuilder;
use mail_builder::headers::raw::Raw;
use rustix::fs::{Access, MemfdFlags, access, memfd_create};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{Read, Seek, Write};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_ERROR_BYTES: u64 = 500;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Message {
    pub subject: String,
    pub body: String,
    /// The first word of `luna status`.
    pub health: String,
    pub occasion: Occasion,
}

impl Recipient {
    /// The program that takes its messages. Fails if this host lacks it.
    pub fn program(&self) -> Result<Option<PathBuf>> {
        let is_executable = |path: &PathBuf| path.is_file() && access(path, Access::EXEC_OK).is_ok();
        match self {
            Self::Off => Ok(None),
            Self::Program(path) if is_executable(path) => Ok(Some(path.clone())),
            Self::Program(path) if path.is_file() => bail!("{} is not executable", escaped(path)),
            Self::Program(path) if path.to_string_lossy().contains(' ') => {
                bail!("this host has no program '{}'; one that needs arguments must be called from a script", escaped(path))
            }
            Self::Program(path) => bail!("this host has no program {}", escaped(path)),
            Self::Mail(_) => {
                let search_path = std::env::var_os("PATH").unwrap_or_default();
                let directories = std::env::split_paths(&search_path).chain(["/usr/sbin".into()]);
                directories.map(|directory| directory.join("sendmail")).find(is_executable).map(Some).context("this host has no sendmail")
            }
        }
    }
}

impl Message {
    pub(super) fn deliver(&self, recipient: &Recipient) -> Result<()> {
        let Some(program) = recipient.program()? else { return Ok(()) };
        let mut command = Command::new(&program);
        // Unlike pipes, files cannot block either side.
        let mut input = File::from(memfd_create("input", MemfdFlags::CLOEXEC)?);
        let mut errors = File::from(memfd_create("errors", MemfdFlags::CLOEXEC)?);
        if let Recipient::Mail(addresses) = recipient {
            let mail =
                MessageBuilder::new().to(addresses.clone()).subject(&*self.subject).header("Auto-Submitted", Raw::new("auto-generated"));
            // sendmail takes a text file of this host, and adds the sender.
            input.write_all(mail.text_body(&*self.body).write_to_string()?.replace("\r\n", "\n").as_bytes())?;
            command.args(["-i", "--"]).args(addresses);
        } else {
            input.write_all(self.body.as_bytes())?;
            command.arg(&self.subject).env("LUNA_HEALTH", &self.health).env("LUNA_EVENT", self.occasion.name());
        }
        input.rewind()?;
        let name = escaped(&program);
        let child = command.stdin(input).stdout(errors.try_clone()?).stderr(errors.try_clone()?).spawn();
        let child = child.with_context(|| format!("cannot run {name}; check its first line, which must not end in a carriage return"))?;
        let Outcome::Exited(status) = limited::wait(child, TIMEOUT)? else {
            bail!("{name} has not finished within {} s", TIMEOUT.as_secs());
        };
        let mut cause = Vec::new();
        errors.rewind()?;
        errors.take(MAX_ERROR_BYTES).read_to_end(&mut cause)?;
        let cause = escaped(String::from_utf8_lossy(&cause).trim());
        ensure!(status.success(), "{name} has failed ({status}){}{cause}", if cause.is_empty() { "" } else { ": " });
        Ok(())
    }
}
