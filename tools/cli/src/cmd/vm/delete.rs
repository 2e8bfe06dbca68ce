//! `luna vm delete`.

use super::volume::Volume;
use crate::cmd::user_agrees;
use crate::output::print_json;
use anyhow::{Context, Result, ensure};
use luna_client::duration::in_whole_units;
use luna_client::escape::escaped;
use luna_client::images::MIN_IMAGE_BYTES;
use luna_client::local_time::now_ms;
use luna_client::{daemon, paste};
use luna_format::cluster::RETENTION_KEY;
use luna_guests::recovery::{Deletion, KeptFile, NamedVm};
use luna_inventory::disks::human_or_unknown;
use luna_inventory::jobs::{JobKind, JobStore};
use luna_protect::change::forget_jobs;
use serde::Serialize;
use std::fmt::Write;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};

/// Arguments of `luna vm delete`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Stop the VM first, and run the command on its host. It shows what goes and what stays, and asks. It keeps each file \
that another VM or an overlay needs, shareable and read-only disks, and backing files outside the VM's own directory. It touches no backup \
and no replica. A stopped VM of another host is known only if a policy has saved its definition. If the command is interrupted, run it again. On Proxmox VE, use 'qm destroy'.

Examples:
  luna vm delete /srv/vms web-test
  luna vm delete /srv/vms web-test --yes"
)]
pub struct DeleteArgs {
    /// Mount point of the volume, or a directory on it
    dir: PathBuf,
    /// The name, UUID or path of the VM
    vm: PathBuf,
    /// Do not ask; a script needs this
    #[arg(short, long)]
    yes: bool,
    /// Show what would be done, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct DeletionJson<'a> {
    vm: &'a str,
    dry_run: bool,
    images: Vec<String>,
    snapshots: Vec<String>,
    kept: &'a [KeptFile],
    other_hosts: &'a [String],
    reclaimable: Option<u64>,
    undelete_seconds: u64,
    repositories: Vec<&'a str>,
    definition: String,
}

impl DeletionJson<'_> {
    fn text(&self, root: &Path) -> String {
        let mut text = String::new();
        for image in &self.images {
            let is_small = std::fs::metadata(image).is_ok_and(|file| file.len() < MIN_IMAGE_BYTES);
            let _ = writeln!(text, "delete   {}{}", escaped(image), if is_small { ", for good, because it is small" } else { "" });
        }
        if !self.snapshots.is_empty() {
            let count = self.snapshots.len();
            let _ = writeln!(text, "delete   {count} snapshot file{}, for good", if count == 1 { "" } else { "s" });
        }
        for KeptFile { path, reason } in self.kept {
            let _ = writeln!(text, "keep     {}, because {reason}", escaped(path));
        }
        for host in self.other_hosts {
            let _ = writeln!(text, "warning  {} has defined it too; if it is still needed there, do not go on", escaped(host));
        }
        for repository in &self.repositories {
            let _ = writeln!(text, "keep     its backups in {}", escaped(repository));
        }
        let _ = writeln!(text, "keep     its definition as {}, beside its firmware state", escaped(&self.definition));
        let freed = human_or_unknown(self.reclaimable);
        let _ = match self.undelete_seconds {
            0 => writeln!(text, "free     {freed}, now; the images cannot be undeleted"),
            seconds => {
                let time = in_whole_units(seconds);
                writeln!(
                    text,
                    "free     {freed}; for up to {time}, the images can be brought back with: luna undelete {}",
                    paste::path(root)
                )
            }
        };
        text
    }
}

fn confirm(name: &str) -> Result<()> {
    ensure!(std::io::stdin().is_terminal(), "nothing was deleted; add --yes to delete {name} without a question");
    ensure!(user_agrees(&format!("Delete the VM {name}?"))?, "nothing was deleted");
    Ok(())
}

fn carry_out(store: &JobStore, vm: &NamedVm, deletion: &Deletion<'_>) -> Result<()> {
    let name = escaped(vm.name());
    deletion.apply().with_context(|| format!("cannot delete {name}"))?;
    if !deletion.jobs.is_empty() {
        let advice =
            || format!("{name} is deleted, but its jobs remain until you run 'luna protect {} --forget'", paste::path(&vm.source()));
        forget_jobs(store, &vm.source(), |job| deletion.jobs.contains(job), now_ms()).with_context(advice)?;
    }
    Ok(())
}

/// Runs the command.
pub fn run(args: &DeleteArgs) -> Result<()> {
    let volume = Volume::open(&args.dir)?;
    let vm = volume.named(&args.vm)?;
    let name = escaped(vm.name());
    let context = || format!("cannot delete {name}");
    let deletion =
        vm.require_libvirt(|tool, id| format!("{tool} destroy {id} --purge")).and_then(|()| Deletion::plan(&vm)).with_context(context)?;
    let texts = |paths: &[PathBuf]| paths.iter().map(|path| path.to_string_lossy().into_owned()).collect();
    let summary = DeletionJson {
        vm: vm.name(),
        dry_run: args.dry_run,
        images: texts(&deletion.images),
        snapshots: texts(&deletion.snapshots),
        kept: &deletion.kept,
        other_hosts: deletion.other_hosts(),
        reclaimable: deletion.freed_bytes(),
        undelete_seconds: daemon::status(&volume.store.root)?.setting(RETENTION_KEY),
        repositories: deletion.jobs.iter().filter(|job| job.kind == JobKind::Backup).map(|job| job.target.as_str()).collect(),
        definition: deletion.last_definition().to_string_lossy().into_owned(),
    };
    let must_ask = !args.dry_run && !args.yes;
    if !args.json {
        print!("{}", summary.text(&volume.store.root));
    } else if must_ask {
        eprint!("{}", summary.text(&volume.store.root));
    }
    if must_ask {
        confirm(&name)?;
        // The question may have been open for hours.
        let vm = Volume::open(&args.dir)?.named(&args.vm)?;
        let current = Deletion::plan(&vm).with_context(context)?;
        let is_unchanged = current.images == deletion.images && current.kept == deletion.kept;
        ensure!(is_unchanged, "nothing was deleted, because the files of {name} or their users have changed; run the command again");
        carry_out(&volume.store, &vm, &current)?;
    } else if !args.dry_run {
        carry_out(&volume.store, &vm, &deletion)?;
    }
    if args.json {
        print_json(&summary);
    } else {
        println!("{name}: {}", if args.dry_run { "would be deleted" } else { "deleted" });
    }
    Ok(())
}
