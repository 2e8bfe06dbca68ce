//! `luna detach`: removes the block device that `luna attach` has made. The daemon does the work (`node/src/commands/attach/detach.rs`).

use anyhow::{Context, Result};
use luna_client::attach::Image;
use luna_client::escape::escaped;
use std::path::{Path, PathBuf};

/// Arguments of `luna detach`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  luna detach /srv/vms/web.raw
  luna detach /dev/mapper/luna-3f9a01c7-21532")]
pub struct DetachArgs {
    /// The disk image, or its block device
    #[arg(value_name = "IMAGE")]
    pub file: PathBuf,
}

/// Runs the command.
pub fn run(args: &DetachArgs) -> Result<()> {
    let is_device = args.file.parent() == Some(Path::new("/dev/mapper"));
    let image = if is_device { Image::of_device(&args.file)? } else { Image::find(&args.file)? };
    image.detach().with_context(|| format!("cannot detach {}", escaped(&args.file)))
}
