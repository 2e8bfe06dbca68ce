//! `luna import vmfs:LUN`: the list of the machines on a datastore, and the copy of one that is off.
//!
//! The datastores are made by `luna_vmfs::sample`. One test reads volumes that ESXi has made, if `$LUNA_VMFS` has them.

mod devices;
mod owners;
mod speed;
mod switch;

use anyhow::{Context, bail, ensure};
use luna_tests::{
    Cluster, Output, Result, Setup, io, luna_bin, run, tool,
    vmfs::{self, blocks_of, describe, description, put_disk, put_machine, settings},
};
use luna_vmfs::{
    Datastore, Lun,
    sample::{Block, Image, Partitions, Plan, Sample},
};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use serde_json::{Value, json};
use std::{
    fs::{self, File},
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

const MIB: u64 = 1 << 20;

fn one_host(name: &str) -> Result<Cluster> {
    Cluster::with(name, Setup { hosts: 1, ..Setup::default() })
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

/// A sparse file with data in these MiB: at their start, and behind some zeroes up to their end.
fn raw(c: &Cluster, name: &str, bytes: u64, blocks: &[u64]) -> Result<PathBuf> {
    let path = c.dir.join(name);
    let file = File::create(&path)?;
    for at in blocks.iter().flat_map(|n| [n * MIB, (n + 1) * MIB - 8192]) {
        file.write_all_at(io::Aligned::pattern(8192, at + bytes).bytes(), at)?;
    }
    file.set_len(bytes)?;
    Ok(path)
}

/// Writes the LUNs to files `NAME0`, `NAME1`, and returns their paths.
fn save(c: &Cluster, name: &str, store: &Sample) -> Result<Vec<String>> {
    let save = |(n, lun): (usize, &Image)| {
        let path = c.dir.join(format!("{name}{n}"));
        lun.save(&path)?;
        Ok(text(&path))
    };
    store.luns.iter().enumerate().map(save).collect()
}

fn import(c: &Cluster, luns: &str, words: &[&str]) -> Result<Output> {
    c.luna(&[&["import", &format!("vmfs:{luns}")], words].concat())
}

/// Copies a machine into a directory of the volume, which is made if it is missing.
fn copy(c: &Cluster, luns: &str, vm: &str, dir: &str, more: &[&str]) -> Result<Output> {
    fs::create_dir_all(c.path(0, dir))?;
    import(c, luns, &[&[&format!("--vm={vm}"), &*text(&c.path(0, dir))], more].concat())
}

/// The command has failed with one line that contains `wanted`.
fn refused(out: Result<Output>, wanted: &str) -> Result {
    let out = out?;
    ensure!(out.code == 1 && out.err.lines().count() == 1 && out.err.contains(wanted), "not refused with '{wanted}': {out:?}");
    Ok(())
}

/// The directory has just these names, hidden ones too.
fn has(dir: &Path, wanted: &[&str]) -> Result {
    let mut names: Vec<String> = fs::read_dir(dir)?.map(|e| Ok(e?.file_name().to_string_lossy().into_owned())).collect::<Result<_>>()?;
    names.sort();
    ensure!(names == wanted, "{} has {names:?}, not {wanted:?}", dir.display());
    Ok(())
}

/// Each MiB that is not all zeroes.
fn content(path: &Path) -> Result<Vec<(u64, Vec<u8>)>> {
    let zeroes = vec![0; MIB as usize];
    let data = |(n, block)| match block {
        Block::Written(data) if data[..] != zeroes[..data.len()] => Some((n, data)),
        _ => None,
    };
    Ok(blocks_of(path)?.into_iter().filter_map(data).collect())
}

/// The copy is equal in each byte, and has no space for a MiB of zeroes.
fn same(source: &Path, copy: &Path) -> Result {
    let (wanted, meta) = (content(source)?, copy.metadata().with_context(|| text(copy))?);
    ensure!(meta.len() == source.metadata()?.len() && content(copy)? == wanted, "{} differs from {}", copy.display(), source.display());
    ensure!(meta.blocks() * 512 <= wanted.len() as u64 * MIB + 8192, "{} is not thin: {} sectors", copy.display(), meta.blocks());
    Ok(())
}

fn list(c: &Cluster, luns: &str) -> Result<Value> {
    Ok(serde_json::from_str(&import(c, luns, &["--json"])?.ok("the list")?.out)?)
}

#[test]
fn the_list_has_each_machine_and_its_state() -> Result {
    let c = Cluster::without_volume("vmfs-list", Setup::default())?;
    let mut store = Sample::new(Plan::new(6, "store 1"));
    let empty = import(&c, &save(&c, "empty", &store)?[0], &[])?.ok("no machines")?.out;
    ensure!(empty.starts_with("store 1: VMFS 6, 4.0 GiB, opened read-only\nno VMs: "), "{empty}");

    let source = raw(&c, "source", 1 << 30, &[0, 7, 900])?;
    ["web", "busy", "broken"].iter().try_for_each(|name| put_machine(&mut store, name, &source))?;
    vmfs::start(&mut store, "busy/busy");
    store.set("descriptor broken/broken.vmx", 0, 4, 0);
    store.put("a/b/t.vmtx", (settings("template", &["../../web/web.vmdk"]) + "firmware = \"efi\"\n").as_bytes());
    let lun = save(&c, "lun", &store)?.remove(0);
    let out = import(&c, &lun, &[])?.ok("the list")?;
    let lines: Vec<_> = out.out.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
    let wanted = [
        "store 1: VMFS 6, 4.0 GiB, opened read-only",
        "VM DISKS DATA FIRMWARE MEMORY NICS STATE",
        "busy busy.vmdk - BIOS 32.0 MiB 1 is in use: an ESXi host has busy.vmdk open",
        "template web.vmdk 1.0 GiB 3.0 MiB UEFI 32.0 MiB 1 ready",
        "web web.vmdk 1.0 GiB 3.0 MiB BIOS 32.0 MiB 1 ready",
        &format!("next, for example: luna import vmfs:{lun} --vm template DIR"),
    ];
    ensure!(lines.len() == wanted.len() && lines.iter().zip(wanted).all(|(line, start)| line.starts_with(start)), "{}", out.out);
    ensure!(out.err.starts_with("luna: warning: cannot read [store 1] broken/broken.vmx: file descriptor at offset"), "{}", out.err);

    let all = list(&c, &lun)?;
    let web = json!({
        "name": "web", "datastore": "store 1", "path": "web/web.vmx", "firmware": "BIOS", "memory_bytes": 32 * MIB, "cpus": 1, "cards": 1,
        "disks": [{ "slot": "scsi0:0", "file": "web.vmdk", "bytes": 1 << 30, "data_bytes": 3 * MIB }], "obstacles": [],
        "substitutions": [],
    });
    let stores = json!([{ "name": "store 1", "uuid": store.uuid(), "version": 6, "bytes": 4u64 << 30 }]);
    ensure!(all["machines"][2] == web && all["datastores"] == stores && all["errors"][0].is_string(), "{all:#}");
    ensure!(all["machines"][0]["obstacles"][0].is_string() && all["machines"][0]["disks"][0]["bytes"].is_null(), "{all:#}");
    c.discard();
    Ok(())
}

#[test]
fn copies_are_equal_and_thin_and_the_old_luns_stay_as_they_are() -> Result {
    let c = Cluster::with("vmfs-copy", Setup { hosts: 2, ..Setup::default() })?;
    // the last block of the disk is partly filled, and old data follows it
    let source = raw(&c, "source", (20 << 30) + 3 * 512, &[0, 1, 2, 3, 300, 17_000, 20_480])?;
    File::options().write(true).open(&source)?.write_all_at(&vec![0; MIB as usize], 9 * MIB)?;
    let forms = [(6, Partitions::Gpt), (5, Partitions::Gpt), (6, Partitions::Bare), (5, Partitions::Mbr), (6, Partitions::Mbr)];
    for (n, (version, partitions)) in forms.into_iter().enumerate() {
        let extents = vec![(0, 4), (1, 4), (0, 4)];
        let mut store = Sample::new(Plan { partitions, extents, is_scattered: n % 2 == 0, ..Plan::new(version, "store") });
        store.next_block = [1020, 2044][n % 2];
        put_machine(&mut store, "web", &source)?;
        let luns = save(&c, "lun", &store)?;
        let state = || luns.iter().map(|lun| Ok((fs::metadata(lun)?.modified()?, content(lun.as_ref())?))).collect::<Result<Vec<_>>>();
        let (before, dir) = (state()?, n.to_string());
        let order = if n < 3 { [&*luns[0], &luns[1]] } else { [&*luns[1], &luns[0]] };
        let out = copy(&c, &order.join(","), "web", &dir, &[])?.ok(&format!("VMFS {version}, {partitions:?}"))?.out;
        ensure!(out.contains("web.raw: 20.0 GiB, ") && out.contains("virsh define "), "{out}");
        same(&source, &c.path(1, &dir).join("web.raw"))?;
        has(&c.path(1, &dir), &["web.raw", "web.xml"])?;
        ensure!(state()? == before, "the import has changed a LUN");
    }
    c.finish()
}

struct Loop(String);

impl Drop for Loop {
    fn drop(&mut self) {
        let _ = run("losetup", &["-d", &self.0]);
    }
}

#[test]
fn a_thick_disk_is_copied_from_a_read_only_device_without_old_data() -> Result {
    let c = one_host("vmfs-loop")?;
    let source = raw(&c, "source", 515 * MIB + 512, &[0, 1, 511, 512, 515])?;
    for (dir, partitions) in [("gpt", Partitions::Gpt), ("mbr", Partitions::Mbr)] {
        let mut store = Sample::new(Plan { partitions, ..Plan::new(6, "store") });
        store.put("db/db.vmx", settings("db", &["db.vmdk"]).as_bytes());
        store.put_thick_disk("db/db-flat.vmdk", 515 * MIB + 512, blocks_of(&source)?);
        describe(&mut store, "db/db", 515 * MIB + 512, 1);
        let device = match tool("losetup", &["--find", "--show", "--read-only", &save(&c, dir, &store)?[0]]) {
            Ok(name) => Loop(name.trim().into()),
            Err(e) => {
                luna_prerequisite::missing(&format!("a loop device ({e})"), luna_prerequisite::RUN_AS_ROOT);
                break;
            }
        };
        copy(&c, &device.0, "db", dir, &[])?.ok(dir)?;
        same(&source, &c.path(0, dir).join("db.raw"))?;
    }
    c.finish()
}

#[test]
fn disks_on_a_second_datastore_may_have_the_same_name() -> Result {
    let c = one_host("vmfs-second")?;
    let sources = [raw(&c, "a", 4 * MIB, &[0, 3])?, raw(&c, "b", 5 * MIB, &[1])?, raw(&c, "c", 512, &[0])?];
    let (mut first, mut second) = (Sample::new(Plan::new(6, "first")), Sample::new(Plan::new(5, "second one")));
    put_disk(&mut first, "db/db", &sources[0])?;
    put_disk(&mut second, "db/db", &sources[1])?;
    put_disk(&mut second, "db/log", &sources[2])?;
    let disks = ["db.vmdk", &format!("/vmfs/volumes/{}/db/db.vmdk", second.uuid()), "/vmfs/volumes/second one/db/log.vmdk"];
    first.put("db/db.vmx", settings("db", &disks).as_bytes());
    first.put("twin/a.vmx", settings("a twin", &["../db/db.vmdk"]).as_bytes());
    second.put("twin/a.vmx", settings("a twin", &["../db/db.vmdk"]).as_bytes());
    let (first, second) = (save(&c, "first", &first)?.remove(0), save(&c, "second", &second)?.remove(0));
    refused(copy(&c, &first, "db", "db", &[]), "db.vmdk is on another datastore; add its LUN")?;
    let both = format!("{second},{first}");
    copy(&c, &both, "db", "db", &[])?.ok("two datastores")?;
    let names = ["db-scsi0_0.raw", "db-scsi0_1.raw", "db.xml", "log.raw"];
    has(&c.path(0, "db"), &names)?;
    sources.iter().zip([names[0], names[1], names[3]]).try_for_each(|(source, name)| same(source, &c.path(0, "db").join(name)))?;

    let out = import(&c, &both, &[])?.ok("the list")?.out;
    ensure!(out.contains(" --vm '[second one] twin/a.vmx' DIR"), "{out}");
    refused(copy(&c, &both, "a twin", "twin", &[]), "pass one of these to --vm: '[second one] twin/a.vmx', '[first] twin/a.vmx'")?;
    copy(&c, &both, "[second one] twin/a.vmx", "twin", &[])?.ok("a machine by its place")?;
    same(&sources[1], &c.path(0, "twin/db.raw"))?;
    c.finish()
}

#[test]
fn machines_that_cannot_be_copied_are_refused_with_the_reason() -> Result {
    let c = one_host("vmfs-refused")?;
    let (source, mut store) = (raw(&c, "source", 2 * MIB, &[1])?, Sample::new(Plan::new(6, "store")));
    let plain = description("x-flat.vmdk", 2 * MIB, 1);
    let mut cases = Vec::new();
    let mut add = |name: &'static str, wanted: &'static str, change: &dyn Fn(&mut Sample, &str)| {
        store.put(&format!("{name}/m.vmx"), settings(name, &["good.vmdk", "x.vmdk"]).as_bytes());
        ["good", "x"].iter().try_for_each(|disk| put_disk(&mut store, &format!("{name}/{disk}"), &source))?;
        change(&mut store, &format!("{name}/x"));
        cases.push((name, wanted));
        anyhow::Ok(())
    };
    let edit = |from: &str, to: &str| {
        let text = plain.replace(from, to);
        move |store: &mut Sample, stem: &str| store.put(&format!("{stem}.vmdk"), text.as_bytes())
    };
    add("running", "running is in use: an ESXi host has x.vmdk open", &vmfs::start)?;
    add("read", "read is in use", &|store, stem| store.lock(&format!("{stem}-flat.vmdk"), 2))?;
    add("delta", "delta has snapshots", &edit("VMFS \"", "SESPARSE \""))?;
    add("clone", "clone has snapshots, or is a linked clone", &edit("parentCID=ffffffff", "parentCID=12345678"))?;
    let asleep = settings("asleep", &["good.vmdk"]) + "checkpoint.vmState = \"asleep.vmss\"\n";
    add("asleep", "asleep is suspended", &|store, _| store.put("asleep/m.vmx", asleep.as_bytes()))?;
    add("diskless", "diskless has no disk", &|store, _| store.put("diskless/m.vmx", settings("diskless", &[]).as_bytes()))?;
    // from here on, the other disk can be copied
    add("rdm", "x.vmdk is a raw device mapping", &edit("VMFS \"", "VMFSRDM \""))?;
    add("mapped", "x.vmdk is a raw device mapping", &|store, stem| {
        store.put_mapping("mapped/rdm.vmdk", 2 * MIB);
        edit("x-flat", "rdm")(store, stem);
    })?;
    add("filter", "x.vmdk is encrypted", &edit("#DDB", "ddb.iofilters = \"vmwarevmcrypt\""))?;
    add("key", "x.vmdk is encrypted", &edit("#DDB", "encryptionKeys = \"vmware:key/list\""))?;
    add("cache", "has the I/O filter 'cache'", &edit("#DDB", "ddb.iofilters = \"cache\""))?;
    add("vsan", "export the VM with ovftool", &edit("x-flat.vmdk", "vsan://52a1/7c"))?;
    add("lost", "y-flat.vmdk does not exist", &edit("x-flat", "y-flat"))?;
    add("longer", "does not match its flat file of 2097152 bytes", &edit("RW 4096", "RW 4097"))?;
    add("split", "names 2 files instead of one", &edit("#DDB", "RW 4096 VMFS \"good-flat.vmdk\""))?;
    add("4k", "its sector size is not 512 bytes", &edit("#DDB", "ddb.logicalSectorSize = \"4096\""))?;
    add("future", "has an unknown version", &edit("version=1", "version=4"))?;
    add(
        "converted",
        "declares the encoding windows-1252, but contains UTF-8 at line 4, column 4",
        &edit("UTF-8\"", "windows-1252\"\n# Büro"),
    )?;
    let damage = |store: &mut Sample, stem: &str| store.set(&format!("descriptor {stem}-flat.vmdk"), 0x1608, 1, 0x21);
    add("damaged", "cannot read x.vmdk reliably: file descriptor at offset", &damage)?;
    let lun = save(&c, "lun", &store)?.remove(0);
    for (n, (name, wanted)) in cases.into_iter().enumerate() {
        refused(copy(&c, &lun, name, name, &["--force"]), wanted)?;
        has(&c.path(0, name), &[])?;
        let only = copy(&c, &lun, name, name, &["--only", ["good", "good.vmdk", "scsi0:0"][n % 3]]);
        if n < 6 {
            refused(only, wanted)?;
        } else {
            only?.ok(name)?;
            ensure!(!c.path(0, name).join("x.raw").exists(), "{name}: --only has copied the other disk too");
            same(&source, &c.path(0, name).join("good.raw"))?;
        }
    }
    refused(copy(&c, &lun, "rdm", "none", &[]), "use --only DISK to import the other disks")?;
    refused(copy(&c, &lun, "rdm", "none", &["--only", "z"]), "has no disk z; it has good.vmdk (scsi0:0), x.vmdk (scsi0:1)")?;
    refused(copy(&c, &lun, "web", "none", &[]), "no VM is named web")?;
    c.finish()
}

#[test]
fn wrong_luns_and_wrong_places_are_refused() -> Result {
    let c = Cluster::with("vmfs-wrong", Setup { bytes: 4 << 30, hosts: 1, ..Setup::default() })?;
    let source = raw(&c, "source", 4 * MIB, &[2])?;
    let mut store = Sample::new(Plan { extents: vec![(0, 4), (1, 8)], ..Plan::new(6, "store") });
    put_machine(&mut store, "web", &source)?;
    for (name, mib) in [("thin", 600), ("thick", 300)] {
        store.put(&format!("{name}/m.vmx"), settings(name, &["m.vmdk"]).as_bytes());
        store.put_disk(&format!("{name}/m-flat.vmdk"), mib * MIB, (0..300).map(|n| (n, Block::Written(vec![1]))));
        describe(&mut store, &format!("{name}/m"), mib * MIB, 1);
    }
    let luns = save(&c, "lun", &store)?;
    store.set("file system", 0xa1, 8, 8 * MIB);
    for (luns, wanted) in [
        (luns[0].clone(), "store has 2 LUNs, and 1 of them was given; ESXi calls the others naa.60001:1; map all of them"),
        (luns[1].clone(), "the first one is missing"),
        (format!("{0},{1},{0}", luns[0], luns[1]), "they are the same LUN, or one is a copy"),
        (text(&c.lun_file()), "is not a VMFS datastore"),
        (save(&c, "upgraded", &store)?.join(","), "file system header at offset 0x200000: the block size is 0x800000"),
        (text(&c.dir.join("missing")), "does not exist"),
        (text(&c.dir), "neither a block device nor a file"),
        (String::new(), "specify the LUN"),
    ] {
        refused(import(&c, &luns, &[]), wanted)?;
        refused(copy(&c, &luns, "web", "vms", &[]), wanted)?;
    }
    let (luns, dir) = (luns.join(","), c.path(0, "vms"));
    refused(import(&c, &luns, &["--vm", "web", &text(&c.dir)]), "is not on a Luna mount")?;
    for name in ["web.raw", "web.xml"] {
        fs::write(dir.join(name), "mine")?;
        refused(copy(&c, &luns, "web", "vms", &[]), &format!("{name} exists and has no record of its source"))?;
        has(&dir, &[name])?;
        ensure!(fs::read(dir.join(name))? == b"mine", "{name} was changed");
        copy(&c, &luns, "web", "vms", &["--force"])?.ok("--force")?;
        same(&source, &dir.join("web.raw"))?;
        ["web.raw", "web.xml"].iter().try_for_each(|name| fs::remove_file(dir.join(name)))?;
    }
    let volume = rustix::fs::statvfs(&dir)?;
    let all_but = volume.f_bavail * volume.f_frsize - 50 * MIB;
    rustix::fs::fallocate(File::create(c.path(0, "other.raw"))?, rustix::fs::FallocateFlags::empty(), 0, all_but)?;
    refused(copy(&c, &luns, "thin", "vms", &[]), "thin has 300.0 MiB of data, but the volume has room for")?;
    refused(copy(&c, &luns, "thick", "vms", &[]), "the volume has only")?;
    has(&dir, &[])?;
    c.finish()
}

/// Runs a printed command in bash, where `luna` and `virsh` only print their arguments.
fn words_of(c: &Cluster, out: &str, label: &str) -> Result<Vec<String>> {
    let command = out.lines().find_map(|line| line.strip_prefix(label)).with_context(|| format!("no '{label}' in {out}"))?;
    let script = format!("luna() {{ printf '%s\\0' \"$@\"; }}; virsh() {{ luna \"$@\"; }}; {command}");
    Ok(luna_tests::run_in(&c.dir, "bash", &["-c", &script])?.split_terminator('\0').map(String::from).collect())
}

#[test]
fn odd_names_stay_text_in_commands_and_in_the_definition() -> Result {
    let c = one_host("vmfs-names")?;
    let source = raw(&c, "source", MIB, &[0])?;
    // in VMware; as it is shown; of the files
    let names = [
        ("it's \"my\" $(echo x) `echo y`; <&>", "it's \"my\" $(echo x) `echo y`; <&>", "it_s__my____echo_x___echo_y______"),
        ("two\nlines\x1b[1m\u{ffff}", "two?lines?[1m?", "two_lines__1m_"),
        ("B\u{fc}ro \u{6771}\u{4eac}", "B\u{fc}ro \u{6771}\u{4eac}", "B\u{fc}ro_\u{6771}\u{4eac}"),
        ("--force", "--force", "force"),
        ("..%2f..%2fup", "../../up", "_.._up"),
        ("42", "42", "vm42"),
    ];
    let dir = c.path(0, "a 'b' <&> $(echo c)");
    fs::create_dir(&dir)?;
    for (n, (name, shown, plain)) in names.into_iter().enumerate() {
        let mut store = Sample::new(Plan::new(6 - n as u8 % 2, "st\x1b\n'ore"));
        store.put("d'ir $x/m.vmx", settings(name, &[&format!("d{n} '<&>\u{e9}.vmdk")]).as_bytes());
        put_disk(&mut store, &format!("d'ir $x/d{n} '<&>\u{e9}"), &source)?;
        let lun = save(&c, "old, 'lun' $(echo z)", &store)?.remove(0);
        let out = import(&c, &lun, &[])?.ok("the list")?.out;
        ensure!(out.lines().count() == 4 && !out.contains('\x1b') && out.contains(&format!("\n{shown}  ")), "{out}");
        // the suggested command must work
        let mut words = words_of(&c, &out, "next, for example: ")?;
        words.truncate(words.iter().position(|word| word == "DIR").context("no DIR")?);
        let out = c.luna(&[words, vec![text(&dir)]].concat())?.ok(name)?.out;
        let (xml, disk) = (text(&dir.join(format!("{plain}.xml"))), dir.join(format!("d{n}_____\u{e9}.raw")));
        same(&source, &disk)?;
        let words = words_of(&c, &out, "next, to run it: ")?;
        ensure!(words == ["define", &xml, "start", plain] && !out.contains('\x1b'), "{words:?} from {out}");
        let script = "import sys, json, xml.etree.ElementTree as E\nd = E.parse(sys.argv[1])\n\
                      print(json.dumps([d.findtext('name'), d.findtext('title'), d.find('devices/disk/source').get('file')]))";
        let found: Value = serde_json::from_str(&tool("python3", &["-c", script, &xml])?)?;
        ensure!(found == json!([plain, shown, text(&disk)]), "{found}");
    }
    c.finish()
}

/// Calls `act` while an import of `web` stands still in the middle of its `bytes`, and returns its errors. `None`: it was too fast for that.
fn interrupted(c: &Cluster, lun: &str, bytes: u64, act: impl FnOnce() -> Result) -> Result<Option<String>> {
    let (source, dir) = (format!("vmfs:{lun}"), text(&c.path(0, "")));
    let mut command = Command::new(luna_bin());
    let mut child = command.args(["import", &source, "--vm", "web", &dir]).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let (pid, counters) = (Pid::from_child(&child), format!("/proc/{}/io", child.id()));
    let read = || fs::read_to_string(&counters).ok()?.split_whitespace().nth(1)?.parse::<u64>().ok();
    while read().is_some_and(|done| done < bytes / 8) {
        if child.try_wait()?.is_some() {
            return Ok(None);
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    kill_process(pid, Signal::STOP)?;
    if !waitpid(Some(pid), WaitOptions::UNTRACED)?.is_some_and(|(_, status)| status.stopped()) {
        return Ok(None);
    }
    let acted = read().is_some_and(|done| done < bytes).then(act);
    kill_process(pid, Signal::CONT)?;
    let out = child.wait_with_output()?;
    let Some(()) = acted.transpose()? else { return Ok(None) };
    ensure!(out.status.code() == Some(1), "the import has ended with {}", out.status);
    Ok(Some(String::from_utf8(out.stderr)?))
}

#[test]
fn no_disk_gets_its_name_if_the_old_machine_is_started_during_the_copy() -> Result {
    const BYTES: u64 = 400 * MIB;
    let c = one_host("vmfs-started")?;
    let mut off = Sample::new(Plan::new(6, "store"));
    off.put("web/web.vmx", settings("web", &["first.vmdk", "long.vmdk"]).as_bytes());
    put_disk(&mut off, "web/first", &raw(&c, "source", MIB, &[0])?)?;
    off.put_disk("web/long-flat.vmdk", BYTES, (0..BYTES / MIB).map(|n| (n, Block::Written(Vec::new()))));
    describe(&mut off, "web/long", BYTES, 1);
    let (mut running, mut ran, mut opened) = (off.clone(), off.clone(), off.clone());
    vmfs::start(&mut running, "web/long");
    // this disk is completely copied by then
    vmfs::stop(&mut ran, "web/first", MIB);
    opened.lock("web/long-flat.vmdk", 0);
    'cases: for (later, wanted) in [
        (running, "the VM was started in VMware: a host has long.vmdk open"),
        (ran, "the VM was started or changed in VMware: first.vmdk was written at 2023-11-1"),
        (opened, "an ESXi host has opened long.vmdk in the meantime"),
    ] {
        for _ in 0..5 {
            let lun = save(&c, "lun", &off)?.remove(0);
            if let Some(err) = interrupted(&c, &lun, BYTES, || vmfs::update(lun.as_ref(), &off.luns[0], &later.luns[0]))? {
                ensure!(err.contains(wanted) && err.contains("was removed"), "{err}");
                has(&c.path(0, ""), &[])?;
                continue 'cases;
            }
            fs::read_dir(c.path(0, ""))?.try_for_each(|entry| fs::remove_file(entry?.path()))?;
        }
        bail!("the import always ended before it could be stopped");
    }
    c.finish()
}

struct Plain(File);

impl Lun for Plain {
    fn name(&self) -> String {
        "image".into()
    }

    fn bytes(&self) -> u64 {
        self.0.metadata().map_or(0, |meta| meta.len())
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> std::io::Result<()> {
        self.0.read_exact_at(buffer, at)
    }
}

/// The names in `/directory` of a volume, and their content.
fn files_of(image: &Path) -> Result<Vec<(String, Vec<u8>)>> {
    let luns = [Plain(File::open(image)?)];
    let store = Datastore::open_all(&luns)?.remove(0);
    let root = store.entries(&store.root()?)?;
    root.iter().try_for_each(|entry| store.file(entry).map(drop))?;
    let dir = store.file(root.iter().find(|entry| entry.name == "directory").context("no directory")?)?;
    let read = |entry: &luna_vmfs::Entry| {
        let (file, mut all) = (store.file(entry)?, Vec::new());
        if file.bytes <= MIB {
            return Ok((entry.name.clone(), store.read(&file)?));
        }
        for extent in store.extents(&file)? {
            let mut part = vec![0; extent.bytes as usize];
            extent.location.iter().try_for_each(|location| luns[0].read_at(&mut part, location.at))?;
            all.extend(part);
        }
        Ok((entry.name.clone(), all))
    };
    store.entries(&dir)?.iter().map(read).collect()
}

#[test]
#[ignore = "needs datastores made by ESXi in LUNA_VMFS: make test-esxi"]
fn volumes_that_esxi_has_made_are_read() -> Result {
    let shared = PathBuf::from(std::env::var_os("LUNA_VMFS").context("set LUNA_VMFS to the directory with the ESXi datastores")?);
    ensure!(shared.join("make.sh").exists(), "{} has no make.sh that unpacks the datastores", shared.display());
    let c = one_host("vmfs-real")?;
    let made = c.dir.join("made");
    luna_tests::run_long("bash", &[shared.join("make.sh"), luna_tests::copied_machine::tree().join("tests/hosts/guest.S"), made.clone()])?
        .ok("make.sh")?;
    let (five, six) = (made.join("vmfs5.img"), made.join("vmfs6.img"));
    let with = |file5: Vec<u8>| {
        let small = [("file1", ""), ("file2", ""), ("file3", ""), ("file4", "content\n"), ("file5", ""), ("symlink", "file4")];
        small.map(|(name, text)| (name.to_owned(), if name == "file5" { file5.clone() } else { text.into() }))
    };
    ensure!(files_of(&six)? == with([&[b'a'; 8192][..], b"\n"].concat()), "VMFS 6 has other files");

    // make.sh gives file5 new addresses. Its length, size of a block, and numbers of blocks and of unwritten ones must fit them
    let image = File::options().write(true).open(&five)?;
    image.write_all_at(&[5 * MIB, MIB, 4].map(u64::to_le_bytes).concat(), 0x152_6a14)?;
    image.write_all_at(&[1], 0x152_6a48)?;
    ensure!(files_of(&five)? == with([b'A', 0, b'B', 0, b'D'].map(|byte| vec![byte; MIB as usize]).concat()), "VMFS 5 has other files");

    for vm in ["web", "db"] {
        copy(&c, &text(&six), vm, "", &[])?.ok(vm)?;
    }
    ["web.raw", "db.raw", "far.raw"].iter().try_for_each(|name| same(&made.join(name), &c.path(0, name)))?;
    for (vm, wanted) in [("busy", "is in use"), ("old", "has snapshots"), ("odd", "is a raw device mapping")] {
        refused(copy(&c, &text(&six), vm, "", &[]), wanted)?;
    }
    c.finish()
}
