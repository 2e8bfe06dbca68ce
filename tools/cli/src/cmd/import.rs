//! `luna import`: chooses an importer by the kind of source, and prints its results.

use crate::cmd::overrides::OVERRIDES;
use crate::output::table::padding;
use anyhow::{Context, Result, ensure};
use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use std::cell::RefCell;
use std::collections::BTreeSet;
use unicode_width::UnicodeWidthStr;

use luna_client::escape::escaped;
use luna_client::lun_check::require_lun_of;
use luna_client::paste;
use luna_client::progress::warn;
use luna_client::size::human;
use luna_import::vmfs::{self, ListedDatastore, ListedDisk, ListedVm, Listing, printable};
use luna_import::{Event, ImageOptions, SourceName, VmAction, VmOptions, format0, image};
use std::path::PathBuf;

const HELP: &str = "FILE can be a VMDK, VHD, VHDX, qcow2 or raw image, any other format that qemu-img reads, a block device, an OVA, or the \
.ovf file of an exported VM. Files may be compressed with gzip. Shut down the VM that uses FILE first.

The disks of an OVA or OVF are verified against its manifest and its declared sizes before any image appears. Empty disks are created, and a \
disk that holds only changes is merged with its parent.

The result is a thin-provisioned raw image, which only you can read. It appears under its name only when it is complete. \
An interrupted import may leave a hidden \
file .NAME.import-*, which the next import of the same image removes.

A URL is first downloaded to the volume with curl, which resumes if the connection drops. curl reads the password from ~/.netrc and other \
options from ~/.curlrc.

Examples:
  luna import web.vmdk /srv/vms/web.raw
  luna import web.ova /srv/vms/                # all disks of an OVA
  luna import export/web.ovf /srv/vms/         # all disks of an export folder
  luna import web.ova /srv/vms/data.raw --only web-disk2.vmdk
  luna import 'https://esx1/folder/web/web.vmdk?dsName=datastore1' /srv/vms/
  luna import /dev/vg0/web /srv/vms/web.raw    # a logical volume
  luna import /dev/mapper/old /srv/vms/        # all files of a format 0 volume
  luna import vmfs:/dev/mapper/old             # list the VMs on a datastore
  luna import vmfs:/dev/mapper/old --vm web /srv/vms              # copy offline
  luna import vmfs:/dev/mapper/old --vm web /srv/vms --start-now  # migrate online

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
    pub source: SourceName,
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
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
    pub no_verify: bool,
    /// Import a file even if a snapshot delta or an overlay is based on it, whose data the image then lacks
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
    pub ignore_overlays: bool,
    /// Replace an existing image that is not in use. With --start-now or --finish, proceed even if the disk has changed in VMware
    #[arg(long, short)]
    pub force: bool,
    /// The options for a VMFS datastore.
    #[command(flatten)]
    pub vmfs: VmfsArgs,
}

/// The arguments of `luna import` that apply only to a VMFS datastore.
#[derive(Debug, Args, Default, PartialEq, Eq)]
#[command(next_help_heading = "Options for vmfs:LUN")]
pub struct VmfsArgs {
    /// VM to import, by its name in VMware or its directory. Without this option, the VMs are listed, as a dry run of their import
    #[arg(long, value_name = "NAME")]
    vm: Option<String>,
    /// Prepare the VM to run from the old LUN, without copying its data first. Safe to run again, on any host
    #[arg(long, requires = "vm")]
    start_now: bool,
    /// Switch the running VM to its copied images, and remove the overlays and devices that --start-now created
    #[arg(long, requires = "vm", conflicts_with_all = ["start_now", "network", "vmid", "only"])]
    finish: bool,
    /// Bridge or libvirt network; specify one per NIC. Any remaining NICs are disconnected [default: default; Proxmox VE: vmbr0]
    #[arg(long, value_name = "NAME", requires = "vm")]
    network: Vec<String>,
    /// Import the VM for Proxmox VE with this VMID. The destination must be the directory of the storage
    #[arg(long, value_name = "NUMBER", requires = "vm", value_parser = clap::value_parser!(u32).range(100..1_000_000_000))]
    vmid: Option<u32>,
    /// Print the list as JSON
    #[arg(long, conflicts_with = "vm")]
    json: bool,
}

/// Runs the command.
pub fn run(args: &ImportArgs) -> Result<()> {
    if let Some(luns) = args.source.strip_prefix(vmfs::PREFIX).filter(|_| !args.source.path().exists()) {
        return run_vmfs(args, luns);
    }
    ensure!(
        args.vmfs == VmfsArgs::default(),
        "these options apply only to a VMFS datastore; specify it as {}{}",
        vmfs::PREFIX,
        args.source
    );
    let Some(disk) = &args.disk else {
        let text = "the destination is missing: luna import FILE DISK (for a VMFS datastore: luna import vmfs:LUN)\n";
        clap::Error::raw(clap::error::ErrorKind::MissingRequiredArgument, text).exit()
    };
    let _lun = require_lun_of(disk, None)?;
    if args.format.is_none() && format0::import(args.source.path(), disk, args.force, &print_event)? {
        return Ok(());
    }
    let options = ImageOptions {
        source: args.source.clone(),
        format: args.format.clone(),
        allow: args.allow.clone(),
        only: args.only.clone(),
        no_verify: args.no_verify,
        ignores_overlays: args.ignore_overlays,
        force: args.force,
    };
    let formats = RefCell::new(BTreeSet::new());
    image::import(&options, disk, &|event| {
        if let Event::ImageImported { inner_format, .. } = event {
            formats.borrow_mut().insert(inner_format.unwrap_or("raw"));
        }
        print_event(event);
    })?;
    let format = Vec::from_iter(formats.take()).join(" or ");
    // Only the administrator knows whether a guest could have written the header.
    let condition = if format == "raw" { "" } else { ", but only if the original disk had that format," };
    println!("next: add the image to a VM in {format} format{condition} with cache=none (see import.md in the documentation)");
    Ok(())
}

fn run_vmfs(args: &ImportArgs, luns: &str) -> Result<()> {
    ensure!(args.format.is_none() && args.allow.is_empty(), "--format and --allow apply to disk images, not to a datastore");
    ensure!(!args.no_verify, "--no-verify applies to OVF packages, not to a datastore");
    ensure!(!args.ignore_overlays, "--ignore-overlays applies to disk images, not to a datastore");
    let Some(vm) = &args.vmfs.vm else {
        ensure!(
            args.disk.is_none() && args.only.is_empty(),
            "specify a VM with --vm; 'luna import {}' lists them",
            paste::word(&args.source)
        );
        return print_listing(args, &vmfs::list(luns)?);
    };
    let dir = args.disk.as_deref().context("the destination is missing; specify a directory on a Luna mount")?;
    let action = match args.vmfs {
        VmfsArgs { start_now: true, .. } => VmAction::Start,
        VmfsArgs { finish: true, .. } => VmAction::Finish,
        _ => VmAction::Copy,
    };
    let options = VmOptions {
        luns: luns.into(),
        vm: vm.clone(),
        action,
        only: args.only.clone(),
        network: args.vmfs.network.clone(),
        vmid: args.vmfs.vmid,
        force: args.force,
    };
    vmfs::import(&options, dir, &print_event)
}

fn print_event(event: Event<'_>) {
    match event {
        Event::ImageImported { path, bytes, allocated_bytes, elapsed, .. } => {
            let seconds = elapsed.as_secs_f64();
            println!("{}: {}, {} allocated, imported in {seconds:.1} s", escaped(path), human(bytes), human(allocated_bytes));
        }
        Event::VolumeImported { path, files, data_bytes, elapsed } => {
            let seconds = elapsed.as_secs_f64();
            println!("{}: {files} files and directories, {} of data, imported in {seconds:.1} s", escaped(path), human(data_bytes));
        }
        Event::DiskCopied { path, bytes, allocated_bytes } => {
            println!("{}: {}, {} allocated", escaped(path), human(bytes), human(allocated_bytes))
        }
        Event::VmCopied { vm, elapsed } => println!("{vm}: imported in {:.1} s", elapsed.as_secs_f64()),
        Event::VmDefined { command } => {
            println!("next, to run it: {command}");
            println!("keep the old VM powered off: the two VMs no longer share their data");
        }
        Event::OverlayReady { path, bytes, device } => println!("{}: {}, reads {}", escaped(path), human(bytes), escaped(device)),
        Event::OverlayGone { path } => println!("{}: no longer exists; Proxmox VE has moved or removed it", escaped(path)),
        Event::AlreadyMigrated { path } => println!("{}: already migrated", escaped(path)),
        Event::VmReady { vm, elapsed } => println!("{vm}: ready after {:.1} s", elapsed.as_secs_f64()),
        Event::VmRunning { vm, copying, disks } => {
            println!("{vm} runs on this host; a block copy has been started for {copying} of its {disks} disks")
        }
        Event::DefinitionEdited { path, wrong_image, xml } => {
            warn(format!("{} was edited and refers to {}; change that disk to:", path.display(), wrong_image.display()));
            eprintln!("{xml}");
        }
        Event::NextSteps { run, copies, finish } => {
            if let Some(run) = run {
                println!("next, to run it:        {run}");
            }
            copies.iter().for_each(|copy| println!("then, to copy its data: {copy}"));
            println!("finally:                {finish}");
            println!("keep the old VM powered off and do not touch its files: the new VM reads them");
        }
        Event::VmSwitched { vm, pause } => println!("{vm}: switched to its copy, with a pause of {:.1} s", pause.as_secs_f64()),
        Event::VmPaused { vm } => println!("{vm} is paused; 'virsh resume {vm}' resumes it"),
        Event::VmMigrated { vm } => println!("{vm} no longer needs the old LUN"),
        Event::DevicesLeft { hosts, devices } => {
            let devices: Vec<_> = devices.iter().map(|device| paste::word(device)).collect();
            println!("on {}, unless rebooted since, run: dmsetup remove {}", hosts.join(" and "), devices.join(" "));
        }
    }
}

fn print_listing(args: &ImportArgs, listing: &Listing) -> Result<()> {
    listing.errors.iter().for_each(warn);
    if args.vmfs.json {
        println!("{}", serde_json::to_string_pretty(listing)?);
        return Ok(());
    }
    for ListedDatastore { name, version, bytes, .. } in &listing.datastores {
        println!("{}: VMFS {version}, {}, opened read-only", printable(name), human(*bytes));
    }
    if listing.machines.is_empty() {
        println!("no VMs: no .vmx file was found. If this datastore holds only disks, add the LUN that holds their VM: vmfs:LUN,LUN");
        return Ok(());
    }
    print_table(&listing.machines);
    print_substitutions(&listing.machines);
    if let Some(vm) = &listing.first_ready {
        println!("next, for example: luna import {} --vm {} DIR --start-now", paste::word(&args.source), paste::word(vm));
    }
    Ok(())
}

/// One line for each kind, because most VMs of a datastore have the same devices.
fn print_substitutions(rows: &[ListedVm]) {
    let kinds = BTreeSet::from_iter(rows.iter().flat_map(|row| &row.substitutions));
    for kind in &kinds {
        let names = Vec::from_iter(rows.iter().filter(|row| row.substitutions.contains(kind)).map(|row| row.name.as_str()));
        println!("{kind} in: {}", names.join(", "));
    }
    if !kinds.is_empty() {
        println!("before you shut down these VMs, give them the drivers for their new devices (see vmware.md in the documentation)");
    }
}

fn cells(row: &ListedVm) -> [String; 7] {
    let disk = |disk: &ListedDisk| format!("{}{}", printable(&disk.file), disk.bytes.map_or_default(|bytes| format!(" {}", human(bytes))));
    let data = row.disks.iter().map(|disk| disk.data_bytes).sum::<Option<u64>>().map_or("-".into(), human);
    let state = if row.obstacles.is_empty() { "ready".into() } else { row.obstacles.join(". ") };
    let disks = row.disks.iter().map(disk).collect::<Vec<_>>().join(", ");
    [row.name.clone(), disks, data, row.firmware.into(), human(row.memory_bytes), row.cards.to_string(), state]
}

fn print_table(rows: &[ListedVm]) {
    let mut lines = vec![["VM", "DISKS", "DATA", "FIRMWARE", "MEMORY", "NICS", "STATE"].map(String::from)];
    lines.extend(rows.iter().map(cells));
    // Limit the column widths, so that one VM with many disks does not push all states off the screen.
    let widths: Vec<_> = (0..6).map(|n| lines.iter().map(|line| line[n].width()).max().unwrap_or(0).min(44)).collect();
    for line in &lines {
        println!(
            "{}{}",
            widths.iter().zip(line).map(|(width, cell)| format!("{cell}{}  ", padding(cell, *width))).collect::<String>(),
            line[6]
        );
    }
}
