//! `luna import`: chooses one of three importers by the kind of source.
//!
//! - `image` converts a VMware, Hyper-V or QEMU disk image to a raw image on a Luna mount.
//! - `vmfs` imports a whole VM from a VMFS datastore.
//! - `format0` copies all files of a Luna volume in format 0.
//!
//! The importers share `args` (the command line), `target` (checks of the destination), `part` (the temporary file), `program` (running
//! qemu-img and curl), `origin` (the recorded source), `report` (warnings) and `vmdk` (VMDK descriptors).
//!
//! Invariant: an imported file appears under its name only when it is complete and durable (`part`).

mod args;
mod format0;
mod image;
mod origin;
mod part;
mod program;
mod report;
mod target;
mod vmdk;
mod vmfs;

use crate::lun_check::require_lun_of;
use anyhow::{Result, ensure};
pub use args::ImportArgs;

/// Runs the command.
pub fn run(args: &ImportArgs) -> Result<()> {
    if let Some(luns) = args.source.strip_prefix(vmfs::PREFIX).filter(|_| !args.source.path().exists()) {
        return vmfs::run(args, luns);
    }
    ensure!(
        args.vmfs == args::VmfsArgs::default(),
        "these options apply only to a VMFS datastore; specify it as {}{}",
        vmfs::PREFIX,
        args.source
    );
    let Some(disk) = &args.disk else {
        let text = "the destination is missing: luna import FILE DISK (for a VMFS datastore: luna import vmfs:LUN)\n";
        clap::Error::raw(clap::error::ErrorKind::MissingRequiredArgument, text).exit()
    };
    let _lun = require_lun_of(disk, None)?;
    if args.format.is_none() && format0::import(args.source.path(), disk, args.force)? {
        return Ok(());
    }
    image::run(args, disk)?;
    println!("next: add the image to a VM in raw format with cache=none (see import.md in the documentation)");
    Ok(())
}
