//! The command line of `luna import`.

use clap::Args;
use std::path::PathBuf;

const HELP: &str = "FILE can be a VMDK of any kind (also with its extents in other files), VHD, VHDX, qcow2, raw or any other image that \
qemu-img reads, a block device, or an OVA, whose disks are read without unpacking it. The virtual machine that uses FILE must be off.

The new disk is thin: what is zero takes no space. It appears under its name when it is complete. An import that is interrupted leaves at \
most a hidden file .NAME.import-*, which the next import of the same disk removes.

A URL is first copied to the volume by curl, which continues after an interruption. curl reads ~/.netrc for the password, and ~/.curlrc \
for other options.

Examples:
  luna import web.vmdk /srv/vms/web.raw
  luna import web.ova /srv/vms/                  all disks of an OVA
  luna import web.ova /srv/vms/data.raw --only web-disk2.vmdk
  luna import 'https://esx1/folder/web/web.vmdk?dsName=datastore1' /srv/vms/
  luna import /dev/vg0/web /srv/vms/web.raw      a logical volume
  luna import /dev/mapper/old /srv/vms/          all files of a volume of format 0
  luna import vmfs:/dev/mapper/old               lists the machines on a datastore
  luna import vmfs:/dev/mapper/old --vm web /srv/vms               copies one
  luna import vmfs:/dev/mapper/old --vm web /srv/vms --start-now   runs it at once

A datastore (VMFS 5 or 6) is only read, and ESXi may go on using it. With --start-now, the machine runs from the old LUN while libvirt or Proxmox VE \
copies its data; the command prints the next steps. See vmware.md in the documentation.

Format 0 is the oldest format of Luna. Only the first version can mount such a volume, and 'luna mount' says so. The import only reads its LUN. If it is \
interrupted, start it again: it copies what is missing.

An image can name other files with its content. They are read if they are beside FILE, or if --allow names them. A \
block device is a raw disk unless --format says otherwise.

Before its first start on KVM, a guest of VMware or Hyper-V may need other drivers: see import.md in the documentation of Luna (/usr/share/doc/luna).";

/// Arguments of `luna import`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub struct ImportArgs {
    /// The disk to copy: a file, a block device, or the URL of a file (http or https); the LUN of a volume of format 0; or vmfs: and the LUNs of
    /// a datastore of VMware, with commas
    #[arg(value_name = "FILE|URL|vmfs:LUN")]
    pub source: String,
    /// The new disk, on a Luna mount; or a directory, for a disk with the name of FILE and the ending .raw
    pub disk: Option<PathBuf>,
    /// Format of FILE, for example vmdk, vhd, vhdx, qcow2 or raw [default: recognized by the content]
    #[arg(long)]
    pub format: Option<String>,
    /// Also read content from this file or directory if FILE names it, for example a template. The content of such files gets into the disk
    #[arg(long, value_name = "PATH")]
    pub allow: Vec<PathBuf>,
    /// Import only this disk of an OVA or of a machine; may be repeated
    #[arg(long, value_name = "NAME")]
    pub only: Vec<String>,
    /// Replace an existing disk that no program uses. With --start-now or --finish: go on although the disk has changed in VMware
    #[arg(long, short)]
    pub force: bool,
    /// What to do with a datastore.
    #[command(flatten)]
    pub vmfs: VmfsArgs,
}

/// The arguments of `luna import` that are only for a datastore.
#[derive(Debug, Args, Default, PartialEq, Eq)]
#[command(next_help_heading = "Options for vmfs:LUN")]
pub struct VmfsArgs {
    /// The machine: its name in VMware, or its directory. Without this option, the machines are listed
    #[arg(long, value_name = "NAME")]
    pub(super) vm: Option<String>,
    /// Copy nothing: prepare the machine to run at once, from the old LUN. May be repeated, also on other hosts
    #[arg(long, requires = "vm")]
    pub(super) start_now: bool,
    /// Switch the running machine to its copied disks, and remove what --start-now has made
    #[arg(long, requires = "vm", conflicts_with_all = ["start_now", "network", "vmid", "only"])]
    pub(super) finish: bool,
    /// A bridge, or a network of libvirt; once for each card of the machine. Further cards are not connected [default: default; Proxmox VE: vmbr0]
    #[arg(long, value_name = "NAME", requires = "vm")]
    pub(super) network: Vec<String>,
    /// Make the machine for Proxmox VE, with this number. The directory is that of the storage
    #[arg(long, value_name = "NUMBER", requires = "vm", value_parser = clap::value_parser!(u32).range(100..1_000_000_000))]
    pub(super) vmid: Option<u32>,
    /// Print the list as JSON
    #[arg(long, conflicts_with = "vm")]
    pub(super) json: bool,
}
