//! The command line of `luna import`.

use crate::escape::escaped;
use clap::{
    Args,
    builder::{OsStringValueParser, TypedValueParser},
};
use std::{
    ffi::OsString,
    fmt,
    ops::Deref,
    path::{Path, PathBuf},
};

const HELP: &str = "FILE can be a VMDK, VHD, VHDX, qcow2 or raw image, any other format that qemu-img reads, a block device, an OVA, or the \
.ovf file of an exported VM. Files may be compressed with gzip. Shut down the VM that uses FILE first.

The disks of an OVA or OVF are verified against its manifest and its declared sizes before any image appears. Empty disks are created, and a \
disk that holds only changes is merged with its parent.

The result is a thin-provisioned raw image, which appears under its name only when it is complete. An interrupted import may leave a hidden \
file .NAME.import-*, which the next import of the same image removes.

A URL is first downloaded to the volume with curl, which resumes if the connection drops. curl reads the password from ~/.netrc and other \
options from ~/.curlrc.

Examples:
  luna import web.vmdk /srv/vms/web.raw
  luna import web.ova /srv/vms/                  import all disks of an OVA
  luna import export/web.ovf /srv/vms/           import all disks of an export folder
  luna import web.ova /srv/vms/data.raw --only web-disk2.vmdk
  luna import 'https://esx1/folder/web/web.vmdk?dsName=datastore1' /srv/vms/
  luna import /dev/vg0/web /srv/vms/web.raw      import a logical volume
  luna import /dev/mapper/old /srv/vms/          copy all files of a format 0 volume
  luna import vmfs:/dev/mapper/old               list the VMs on a datastore
  luna import vmfs:/dev/mapper/old --vm web /srv/vms               copy a VM offline
  luna import vmfs:/dev/mapper/old --vm web /srv/vms --start-now   migrate it online

A datastore (VMFS 5 or 6) is opened read-only, so ESXi can keep using it. With --start-now, the VM runs from the old LUN while libvirt or \
Proxmox VE copies its data; the command prints the next steps. See vmware.md in the documentation.

Format 0 is Luna's oldest on-disk format. Only the first version can mount it, and 'luna mount' reports such a volume. Its LUN is opened \
read-only. If the import is interrupted, run it again to copy the remaining files.

An image can reference other files, such as extents and backing files. They are read only if they are in the same directory as FILE, or \
are permitted with --allow. A block device is treated as raw unless you specify --format.

A VMware or Hyper-V guest may need different drivers before it first boots on KVM. See import.md in the documentation (/usr/share/doc/luna).";

/// Arguments of `luna import`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub struct ImportArgs {
    /// Source: a disk image, an OVA or OVF, a block device, an HTTP(S) URL, the LUN of a format 0 volume, or vmfs: followed by the comma-separated LUNs of
    /// a VMFS datastore
    #[arg(value_name = "FILE|URL|vmfs:LUN")]
    pub source: SourceArg,
    /// Destination on a Luna mount: the new image, or a directory, in which the image is named after FILE with the extension .raw
    pub disk: Option<PathBuf>,
    /// Format of FILE, for example vmdk, vhd, vhdx, qcow2 or raw [default: detected from the content]
    #[arg(long)]
    pub format: Option<String>,
    /// Allow FILE to reference this file or directory, such as a template. Data from it becomes part of the new image
    #[arg(long, value_name = "PATH")]
    pub allow: Vec<PathBuf>,
    /// Import only this disk of an OVA, an OVF or a VM; may be repeated
    #[arg(long, value_name = "NAME", value_parser = OsStringValueParser::new().map(|name| name.into_string().unwrap_or_else(escaped)))]
    pub only: Vec<String>,
    /// Only warn if an OVA or OVF fails the checks of its checksums, sizes and completeness. The images may then be damaged
    #[arg(long)]
    pub no_verify: bool,
    /// Replace an existing image that is not in use. With --start-now or --finish, proceed even if the disk has changed in VMware
    #[arg(long, short)]
    pub force: bool,
    /// The options for a VMFS datastore.
    #[command(flatten)]
    pub vmfs: VmfsArgs,
}

/// The source on the command line: a path of any bytes, or the text of a URL or of a list of LUNs. It dereferences to that text.
#[derive(Clone, Debug)]
pub struct SourceArg {
    path: PathBuf,
    text: String,
}

impl SourceArg {
    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

impl From<OsString> for SourceArg {
    fn from(argument: OsString) -> Self {
        Self { path: argument.clone().into(), text: argument.into_string().unwrap_or_else(escaped) }
    }
}

impl Deref for SourceArg {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

impl fmt::Display for SourceArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&escaped(&self.text))
    }
}

/// The arguments of `luna import` that apply only to a VMFS datastore.
#[derive(Debug, Args, Default, PartialEq, Eq)]
#[command(next_help_heading = "Options for vmfs:LUN")]
pub struct VmfsArgs {
    /// VM to import, by its name in VMware or its directory. Without this option, the VMs are listed
    #[arg(long, value_name = "NAME")]
    pub(super) vm: Option<String>,
    /// Prepare the VM to run from the old LUN, without copying its data first. Safe to run again, on any host
    #[arg(long, requires = "vm")]
    pub(super) start_now: bool,
    /// Switch the running VM to its copied images, and remove the overlays and devices that --start-now created
    #[arg(long, requires = "vm", conflicts_with_all = ["start_now", "network", "vmid", "only"])]
    pub(super) finish: bool,
    /// Bridge or libvirt network; specify one per NIC. Any remaining NICs are disconnected [default: default; Proxmox VE: vmbr0]
    #[arg(long, value_name = "NAME", requires = "vm")]
    pub(super) network: Vec<String>,
    /// Import the VM for Proxmox VE with this VMID. The destination must be the directory of the storage
    #[arg(long, value_name = "NUMBER", requires = "vm", value_parser = clap::value_parser!(u32).range(100..1_000_000_000))]
    pub(super) vmid: Option<u32>,
    /// Print the list as JSON
    #[arg(long, conflicts_with = "vm")]
    pub(super) json: bool,
}
