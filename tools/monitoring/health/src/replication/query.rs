//! Gets the replication sets and the protection of a mount without ever blocking on the volume.
//!
//! Invariants:
//! - Only the reader, a child process, accesses the volume, and it is not started if the daemon reports that it would block.
//! - Figures are fresh or unknown. The only thing that is remembered is that a volume had no sets at the last reading, which keeps
//!   replication out of its status during an outage. The reader's lock file then contains the ID of the volume. A second file has
//!   that ID if the volume had policies or jobs, and a third if it had high availability.

use super::reader::Message;
use super::sets::{Reading, Replication, Set};
use crate::ha::Ha;
use crate::lost_writes::LostWrites;
use crate::protection::Protection;
use crate::replication::reader_lock::{self, TIME_LIMIT};
use anyhow::{Context, Result, bail};
use luna_client::escape::escaped;
use luna_client::looking::why_blocked;
use luna_client::{failure, limited, mounts};
use luna_control::Status;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

/// Set by programs that only need to know whether the volume is usable, such as the Proxmox VE plugin.
const SKIP_VARIABLE: &str = "LUNA_STATUS_NO_REPLICATION";

/// What the reader has found.
#[derive(Debug, Default)]
pub struct Readings {
    /// The replication sets.
    pub replication: Replication,
    /// The VMs and the recurring jobs.
    pub protection: Protection,
    /// The VMs that are restarted after a failure.
    pub ha: Ha,
    /// The files that have lost buffered data.
    pub lost_writes: LostWrites,
}

impl Readings {
    /// The whole output of a [`reader`](super::reader) of the mount on `dir`, which the caller has run without a time limit.
    pub fn parse(bytes: Vec<u8>, dir: &Path) -> Result<Self> {
        let output = limited::Output { bytes, is_finished: true };
        let report = messages(&output).find_map(|message| if let Message::Protection(report) = message { Some(report) } else { None });
        let report = report.context("the policies and jobs cannot be read")?;
        Ok(Self {
            replication: parse(&output, dir)?,
            protection: Protection { report, ..Protection::default() },
            ha: ha_in(Ok(&output), false),
            lost_writes: lost_writes_in(&output).unwrap_or_default(),
        })
    }
}

/// Reads the mount on `dir`, whose daemon has replied `status`.
pub fn of(dir: &Path, status: &Status) -> Readings {
    // A standalone mount is usually an array snapshot, whose sets would all be late.
    if status.standalone.is_some() || std::env::var_os(SKIP_VARIABLE).is_some_and(|value| !value.is_empty()) {
        return Readings::default();
    }
    let Ok(Some(mount)) = mounts::at(dir) else {
        return Readings { replication: Replication::unknown("the volume is no longer mounted"), ..Readings::default() };
    };
    let memory = reader_lock::lock_path(&mount.device);
    let result = why_blocked(status).map_or_else(|| read(&mount.device), |why| bail!(why));
    let output = result.as_ref().map(|(output, _)| output);
    let protection = remembering(&memory.with_extension("jobs"), status, |was_used| protection_in(output, was_used), Protection::is_unused);
    let ha = remembering(&memory.with_extension("ha"), status, |was_used| ha_in(output, was_used), Ha::is_unused);
    let unlisted = if status.has_lost_writes { LostWrites::Unlisted } else { LostWrites::Unknown };
    let lost_writes = output.ok().and_then(lost_writes_in).unwrap_or(unlisted);
    let replication = remember_sets(result.and_then(|(output, dir)| parse(&output, &dir)), &memory, status);
    Readings { replication, protection, ha, lost_writes }
}

fn lost_writes_in(output: &limited::Output) -> Option<LostWrites> {
    messages(output).find_map(|message| if let Message::LostWrites(files) = message { Some(LostWrites::Listed(files)) } else { None })
}

fn messages(output: &limited::Output) -> impl Iterator<Item = Message> {
    serde_json::Deserializer::from_slice(&output.bytes).into_iter().map_while(Result::ok)
}

/// Tells `read` whether the volume has used a feature at the last reading, and notes whether it does now.
fn remembering<T>(memory: &Path, status: &Status, read: impl FnOnce(bool) -> T, is_unused: fn(&T) -> bool) -> T {
    let was_used = fs::read(memory).is_ok_and(|id| !id.is_empty() && id == status.volume.id.as_bytes());
    let reading = read(was_used);
    if is_unused(&reading) == was_used {
        // The note only decides whether the next outage shows a row.
        let _ = if was_used { fs::remove_file(memory) } else { fs::write(memory, &status.volume.id) };
    }
    reading
}

fn ha_in(output: Result<&limited::Output, &anyhow::Error>, was_enabled: bool) -> Ha {
    let unknown = |why| Ha { unknown: Some(why), is_unexplained: output.is_ok(), ..Ha::default() };
    let incomplete = || unknown(output.map_or_else(failure::one_line, why_incomplete));
    let readings = output.into_iter().flat_map(messages).filter_map(|message| match message {
        Message::HasHa => Some(incomplete()),
        Message::Ha(report) => Some(report.map_or_else(unknown, |report| Ha { report, ..Ha::default() })),
        _ => None,
    });
    readings.last().or_else(|| was_enabled.then(incomplete)).unwrap_or_default()
}

fn protection_in(output: Result<&limited::Output, &anyhow::Error>, had_jobs: bool) -> Protection {
    let unknown = Protection { unknown: Some(output.map_or_else(failure::one_line, why_incomplete)), ..Protection::default() };
    let mut protection = if had_jobs { unknown.clone() } else { Protection::default() };
    for message in output.into_iter().flat_map(messages) {
        match message {
            Message::HasJobs => protection = Protection { is_unexplained: true, ..unknown.clone() },
            Message::Protection(report) => protection = Protection { report, ..Protection::default() },
            _ => {}
        }
    }
    protection
}

fn why_incomplete(output: &limited::Output) -> String {
    match output.is_finished {
        true => "the process that reads the sets has failed".to_owned(),
        false => format!("reading the volume took more than {} s", TIME_LIMIT.as_secs()),
    }
}

fn remember_sets(result: Result<Replication>, memory: &Path, status: &Status) -> Replication {
    let had_no_sets = fs::read(memory).is_ok_and(|id| !id.is_empty() && id == status.volume.id.as_bytes());
    match result {
        Ok(replication) => {
            if replication.is_unused() != had_no_sets {
                // Without this note, the next outage only shows one more row.
                let _ = fs::write(memory, if had_no_sets { "" } else { &status.volume.id });
            }
            replication
        }
        Err(_) if had_no_sets => Replication::default(),
        Err(e) => Replication::unknown(failure::one_line(&e)),
    }
}

/// Returns the output of the reader, and the mount point that it has read.
fn read(device: &str) -> Result<(limited::Output, PathBuf)> {
    let deadline = Instant::now() + TIME_LIMIT;
    // The command may have been given a bind mount of a subdirectory.
    let mount = mounts::whole(device)?.context("the root directory of the volume is not mounted here")?;
    let lock = reader_lock::lock(device, deadline).context("cannot open the lock file in /run/luna/mounts")?;
    let lock = lock.context("an earlier query is still waiting for the volume")?;
    let mut command = limited::own_command(reader_lock::COMMAND);
    // The working directory of this process may be on a mount, which the reader would keep busy.
    command.arg(&mount.dir).arg(device).current_dir("/");
    let output = limited::output_until(&mut command, lock.into(), deadline).context("cannot start the process that reads the sets")?;
    Ok((output, mount.dir))
}

fn parse(output: &limited::Output, mount_dir: &Path) -> Result<Replication> {
    let mut sets: Option<Vec<Set>> = None;
    for message in messages(output) {
        match message {
            Message::HasJobs | Message::Protection(_) | Message::HasHa | Message::Ha(_) | Message::LostWrites(_) => {}
            Message::Failed(error) => return Ok(Replication { has_listing_failed: true, ..Replication::unknown(error) }),
            Message::Directories(directories) => sets = Some(unread_sets(&directories, mount_dir)),
            Message::Set { index, report } => {
                let set = sets.as_mut().and_then(|sets| sets.get_mut(index)).context("the reader has reported an unlisted set")?;
                set.reading = report;
            }
        }
    }
    let cause = why_incomplete(output);
    let Some(sets) = sets else { bail!(cause) };
    let unread = sets.iter().filter(|set| set.health().is_none()).count();
    let unknown = (unread > 0).then(|| format!("{cause}, which left {unread} of {} sets unread", sets.len()));
    Ok(Replication::new(sets, unknown))
}

/// Prometheus rejects a series that appears twice, so directories whose escaped names look the same are numbered.
fn unread_sets(directories: &[Vec<u8>], mount_dir: &Path) -> Vec<Set> {
    let unread = |bytes: &Vec<u8>| {
        let path = OsStr::from_bytes(bytes);
        Set { name: escaped(path), directory: mount_dir.join(path), reading: Reading::Unknown }
    };
    let mut sets: Vec<Set> = directories.iter().map(unread).collect();
    let mut in_order: Vec<&mut Set> = sets.iter_mut().collect();
    in_order.sort_by(|a, b| a.directory.cmp(&b.directory));
    let mut uses = HashMap::new();
    for set in in_order {
        let count = uses.entry(set.name.clone()).or_insert(0);
        *count += 1;
        if *count > 1 {
            // No path has two slashes in a row, so this cannot be the name of another set.
            set.name = format!("{}//{count}", set.name);
        }
    }
    sets
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn parsed(messages: &[Message]) -> Result<Replication> {
        let bytes = messages.iter().flat_map(|message| format!("{}\n", json!(message)).into_bytes()).collect();
        parse(&limited::Output { bytes, is_finished: false }, Path::new("/srv/vms"))
    }

    #[test]
    fn sets_that_were_not_read_in_time_are_unknown() {
        assert!(parsed(&[]).is_err());
        assert!(parsed(&[Message::Directories(Vec::new())]).expect("a list").is_unused());
        let report = Set::sample("b", |_| {}).reading;
        let directories = Message::Directories(vec![b"a\xff".to_vec(), b"b".to_vec(), br"a\xff".to_vec()]);
        let replication = parsed(&[directories, Message::Set { index: 1, report }]).expect("a list");
        let sets: Vec<String> = replication.sets.iter().map(|set| format!("{} {}", set.name, set.role())).collect();
        assert_eq!(sets, [r"a\xff unknown", r"a\xff//2 unknown", "b primary"]);
        assert!(replication.unknown.is_some_and(|why| why.ends_with("2 of 3 sets unread")));
    }

    #[test]
    fn a_volume_that_would_block_is_not_read() {
        let why = |key: &str, value: Value| {
            let mut status = json!({ "state": "member", "space": {}, "members": [{ "state": "member" }] });
            status[key] = value;
            why_blocked(&serde_json::from_value(status).expect("a status")).unwrap_or_default()
        };
        assert_eq!(why("damage", json!(true)), "");
        assert!(why("state", json!("paused")).contains("unreachable") && why("silent_luns", json!([{}])).contains("unreachable"));
        assert!(why("state", json!("withdrawn")).contains("not using") && why("freeze", json!({})).contains("frozen"));
        for host in [json!({ "state": "evicted" }), json!({ "state": "fenced" }), json!({ "state": "member", "silent": true })] {
            assert!(why("members", json!([host])).contains("failed host"));
        }
        assert!(why("members", json!([{ "state": "member", "data_waits": true }])).contains("full LUN"));
    }
}
