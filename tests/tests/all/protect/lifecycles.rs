//! Guests are created, cloned, moved, renamed, rolled back, restored and destroyed at random, and the jobs run between the steps that a platform takes for that.
//! The order of those steps is in `docs/internals/assumptions.md`. `LUNA_SEED` selects another history.
//!
//! The test knows whose each copy is. After each run of the jobs:
//! - no two guests share a number, and all copies of a defined guest have one number;
//! - no backup has changed its number, except that one without a definition may get that of its true guest;
//! - no backup has expired, unless its own guest has got a later one.

use super::lab::{Lab, scribble, text};
use super::platform::{Platform, disk};
use anyhow::{Context, ensure};
use fastrand::Rng;
use luna_tests::{Output, Result, luna_bin};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

const OPERATIONS: usize = 36;
/// The IDs, and the names of the directories. There are few, so that they are reused often.
const PLACES: [&str; 3] = ["100", "101", "102"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Domain,
    Vm,
    Container,
}

#[derive(Clone, Debug)]
struct Guest {
    /// The truth, which Luna never sees.
    serial: u32,
    kind: Kind,
    place: &'static str,
    name: String,
    /// Its UUID and its MAC address follow from this.
    hardware: u32,
    /// File names in its directory.
    disks: Vec<String>,
    node: &'static str,
}

struct Backup {
    serial: u32,
    number: u64,
    /// `None` if it has no definition.
    guest: Option<Guest>,
    name: String,
}

struct Site<'a> {
    lab: &'a Lab,
    host: Platform<'a>,
    rng: Rng,
    counter: u32,
    /// Those that have files, even if they are not defined yet.
    guests: Vec<Guest>,
    /// By the paths of their manifests.
    backups: BTreeMap<PathBuf, Backup>,
    /// The guest of each number, and the number of each defined guest.
    serials: BTreeMap<u64, u32>,
    numbers: BTreeMap<u32, u64>,
    steps: Vec<String>,
}

impl Guest {
    fn definition_file(&self) -> String {
        match self.kind {
            Kind::Domain => format!("etc/libvirt/qemu/{}.xml", self.name),
            Kind::Vm => format!("etc/pve/nodes/{}/qemu-server/{}.conf", self.node, self.place),
            Kind::Container => format!("etc/pve/nodes/{}/lxc/{}.conf", self.node, self.place),
        }
    }

    fn definition(&self) -> String {
        let Self { place, name, hardware, .. } = self;
        let address = format!("BC:24:11:00:{:02X}:{:02X}", hardware >> 8, hardware & 0xff);
        let drive = |(index, file): (usize, &String)| match self.kind {
            Kind::Domain => disk(&format!("vd{index}"), "raw", &format!("VOLUME/images/{place}/{file}")),
            Kind::Vm => format!("scsi{index}: vms:{place}/{file}\n"),
            Kind::Container => format!("rootfs: vms:{place}/{file}\n"),
        };
        let drives = String::from_iter(self.disks.iter().enumerate().map(drive));
        match self.kind {
            Kind::Domain => format!("<domain><name>{name}</name><uuid>uuid-{hardware}</uuid><devices>{drives}</devices></domain>"),
            Kind::Vm => format!("name: {name}\nnet0: virtio={address}\nsmbios1: uuid=uuid-{hardware}\n{drives}"),
            Kind::Container => format!("hostname: {name}\nmemory: 512\nnet0: name=eth0,hwaddr={address}\n{drives}"),
        }
    }
}

fn files_in(directory: &Path) -> Vec<PathBuf> {
    directory.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn read_json(path: &Path) -> Result<Value> {
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}

impl Site<'_> {
    fn next(&mut self) -> u32 {
        self.counter += 1;
        self.counter
    }

    fn run(&self, line: &str) -> Result<Output> {
        let offset = format!("{:+}d", self.lab.day.get());
        self.host.run_by(&["env", "NO_FAKE_STAT=1", "DONT_FAKE_MONOTONIC=1", "faketime", "-m", "-f", &offset, &text(luna_bin())], line)
    }

    /// A platform has finished one step, and the jobs may run before its next one.
    fn step(&mut self, what: &str) -> Result {
        self.steps.push(what.to_owned());
        if self.rng.bool() { self.run_jobs("--run") } else { Ok(()) }
    }

    fn run_jobs(&mut self, urgency: &str) -> Result {
        self.steps.push(format!("jobs {urgency}"));
        // A VM that has been removed makes the report fail.
        let output = self.run(&format!("protect VOLUME/images {urgency}"))?;
        ensure!(!output.err.contains("cannot save") && !output.err.contains("cannot write"), "{output:?}");
        self.check_backups()
    }

    fn check_backups(&mut self) -> Result {
        let sets = files_in(self.lab.share.path());
        let is_manifest = |path: &PathBuf| path.to_string_lossy().ends_with("Z.json");
        let mut renewed = Vec::new();
        for path in sets.iter().flat_map(|set| files_in(set)).filter(is_manifest) {
            let manifest = read_json(&path)?;
            let number = manifest["owner"].as_u64().with_context(|| format!("{manifest} has no owner"))?;
            if let Some(known) = self.backups.get(&path) {
                let is_taken_over = known.guest.is_none() && *self.serials.entry(number).or_insert(known.serial) == known.serial;
                ensure!(known.number == number || is_taken_over, "{} has changed its owner", path.display());
                continue;
            }
            let source = manifest["source"].as_str().unwrap_or_default();
            let guest = self.guests.iter().find(|guest| source.starts_with(&format!("images/{}", guest.place))).context("whose is it?")?;
            let is_defined = manifest["names"][0].is_string();
            ensure!(*self.serials.entry(number).or_insert(guest.serial) == guest.serial, "{guest:?} has another's number: {manifest}");
            ensure!(!is_defined || *self.numbers.entry(guest.serial).or_insert(number) == number, "{guest:?} has a second number");
            let name = manifest["name"].as_str().unwrap_or_default().to_owned();
            renewed.push(guest.serial);
            self.backups.insert(path, Backup { serial: guest.serial, number, guest: is_defined.then(|| guest.clone()), name });
        }
        for (path, backup) in self.backups.extract_if(.., |path, _| !path.exists()) {
            ensure!(renewed.contains(&backup.serial), "{} has expired for the backup of another guest", path.display());
        }
        Ok(())
    }

    fn define(&mut self, index: usize, lock: &str) -> Result {
        let guest = &self.guests[index];
        self.host.write(&guest.definition_file(), &(guest.definition() + lock))?;
        self.step(&format!("define {:?} {lock}", self.guests[index]))
    }

    fn undefine(&self, index: usize) -> Result {
        Ok(fs::remove_file(self.host.root.join(self.guests[index].definition_file()))?)
    }

    /// Returns the lowest name that is free, as Proxmox VE chooses it.
    fn allocate(&mut self, place: &str) -> Result<String> {
        let directory = self.lab.path("images").join(place);
        fs::create_dir_all(&directory)?;
        let file =
            (0..).map(|number| format!("vm-{place}-disk-{number}.raw")).find(|file| !directory.join(file).exists()).context("none")?;
        scribble(&directory.join(&file), 0, 4096, self.next().into())?;
        self.step(&format!("allocate {file}"))?;
        Ok(file)
    }

    fn create(&mut self, kind: Kind, place: &'static str, is_clone: bool) -> Result {
        let serial = self.next();
        // A template gives its clones the same host name.
        let name = if kind == Kind::Domain { format!("web{place}") } else { format!("guest{}", self.rng.u32(..4)) };
        let index = self.guests.len();
        self.guests.push(Guest { serial, kind, place, name, hardware: serial, disks: Vec::new(), node: "first" });
        if kind != Kind::Domain {
            let placeholder = if is_clone && kind == Kind::Vm { "# qmclone temporary file\nlock: clone\n" } else { "lock: create\n" };
            self.host.write(&self.guests[index].definition_file(), placeholder)?;
            self.step("the placeholder")?;
        }
        if is_clone && kind == Kind::Container {
            self.define(index, "lock: create\n")?;
        }
        for _ in 0..if kind == Kind::Container { 1 } else { self.rng.usize(1..=2) } {
            let file = self.allocate(place)?;
            self.guests[index].disks.push(file);
            if is_clone && kind == Kind::Vm {
                self.define(index, "lock: clone\n")?;
            }
        }
        self.define(index, "")?;
        // Without a definition, its images could not be told from those of the next guest.
        self.run_jobs("--run")
    }

    /// Luna's plugin removes the whole directory. A directory storage and libvirt leave the files that Luna has saved there.
    fn destroy(&mut self, index: usize) -> Result {
        let guest = self.guests[index].clone();
        let directory = self.lab.path("images").join(guest.place);
        if guest.kind == Kind::Domain {
            self.undefine(index)?;
            self.step("undefine")?;
        }
        if self.rng.bool() {
            fs::remove_dir_all(&directory)?;
        } else {
            files_in(&directory).iter().filter(|path| path.extension() == Some("raw".as_ref())).try_for_each(fs::remove_file)?;
        }
        self.step(&format!("delete the disks of {guest:?}"))?;
        if guest.kind != Kind::Domain {
            self.host.write(&guest.definition_file(), "lock: destroyed\n")?;
            self.step("mark it as destroyed")?;
            self.undefine(index)?;
        }
        self.guests.remove(index);
        if self.rng.bool() {
            self.run(&format!("protect VOLUME/images/{} --forget", guest.place))?;
        }
        self.step("it is gone")
    }

    fn move_disk(&mut self, index: usize) -> Result {
        let place = self.guests[index].place;
        let new = self.allocate(place)?;
        let old = std::mem::replace(&mut self.guests[index].disks[0], new);
        self.define(index, "")?;
        fs::remove_file(self.lab.path("images").join(place).join(old))?;
        self.step("delete the old disk")
    }

    fn move_directory(&mut self, index: usize, place: &'static str) -> Result {
        let images = self.lab.path("images");
        let _ = fs::remove_dir_all(images.join(place));
        fs::rename(images.join(self.guests[index].place), images.join(place))?;
        self.guests[index].place = place;
        self.step("move the directory")?;
        self.define(index, "")
    }

    /// Luna knows a new definition by its disks, so it must have seen the guest with them.
    fn define_anew(&mut self, index: usize) -> Result {
        self.run_jobs("--run")?;
        self.undefine(index)?;
        self.step("undefine")?;
        self.guests[index].hardware = self.next();
        self.define(index, "")
    }

    /// Luna's own commands for a domain. The clone is another guest, and neither it nor the rollback changes who the original is.
    fn snapshot_and_clone(&mut self, index: usize, place: Option<&'static str>) -> Result {
        let original = self.guests[index].clone();
        let snapshot = format!("--name before{}", self.next());
        self.luna_vm(&format!("snapshot VOLUME {} {snapshot}", original.name))?;
        scribble(&self.lab.path("images").join(original.place).join(&original.disks[0]), 0, 4096, self.next().into())?;
        self.luna_vm(&format!("rollback VOLUME {}", original.name))?;
        let Some(place) = place.filter(|place| !self.lab.path("images").join(place).exists()) else { return Ok(()) };
        // Its directory gets its name.
        let clone = Guest { serial: self.next(), place, name: place.to_owned(), ..original.clone() };
        self.guests.push(clone);
        self.luna_vm(&format!("clone VOLUME {} {place} --into VOLUME/images", original.name))?;
        self.run_jobs("--run")?;
        self.delete_by_name(self.guests.len() - 1)
    }

    fn delete_by_name(&mut self, index: usize) -> Result {
        self.run_jobs("--run")?;
        let guest = self.guests.remove(index);
        self.luna_vm(&format!("delete VOLUME {} --yes", guest.name))
    }

    fn luna_vm(&mut self, arguments: &str) -> Result {
        self.run(&format!("vm {arguments}"))?.ok(arguments)?;
        self.step(&format!("luna vm {arguments}"))
    }

    /// A guest returns to any backup of its own, and a backup of another one never replaces it.
    fn restore(&mut self) -> Result {
        let with_definition = Vec::from_iter(self.backups.iter().filter(|(_, backup)| backup.guest.is_some()));
        let Some((path, backup)) = self.rng.choice(with_definition) else { return Ok(()) };
        let saved = backup.guest.clone().context("no guest")?;
        let line = format!("vm restore SHARE {} --at {} --replace --register --dry-run", text(path.with_file_name("")), backup.name);
        self.steps.push(format!("{line}: {saved:?}"));
        let output = self.run(&line)?;
        let files = read_json(path)?["files"].to_string();
        let is_in_the_way = |guest: &Guest| {
            let has_disk = guest.disks.iter().any(|disk| files.contains(&format!("\"images/{}/{disk}\"", guest.place)));
            let has_id = saved.kind != Kind::Domain && guest.place == saved.place;
            guest.serial != saved.serial && (has_disk || has_id)
        };
        let is_alive = self.guests.iter().any(|guest| guest.serial == saved.serial);
        let has_lost_name = !is_alive && saved.kind == Kind::Domain && output.err.contains("another guest has the name");
        ensure!(has_lost_name || (output.code == 1) == self.guests.iter().any(is_in_the_way), "{output:?}");
        Ok(())
    }

    fn operate(&mut self, kinds: &[Kind]) -> Result {
        let is_free = |place: &&str| self.guests.iter().all(|guest| guest.place != *place && guest.name != format!("web{place}"));
        let free = PLACES.into_iter().find(is_free);
        let index = self.rng.choice(0..self.guests.len());
        let kind = *self.rng.choice(kinds).context("no kind")?;
        match (self.rng.u32(..12), free, index) {
            (choice @ 0..=3, Some(place), _) | (choice, Some(place), None) => self.create(kind, place, choice % 2 == 0),
            (_, None, None) => Ok(()),
            (5, _, Some(index)) if kind == Kind::Domain => self.delete_by_name(index),
            (10, _, Some(index)) if kind == Kind::Domain => self.snapshot_and_clone(index, free),
            (0..=5, _, Some(index)) => self.destroy(index),
            (6, _, Some(index)) => self.move_disk(index),
            (7, _, Some(index)) => self.define_anew(index),
            (8, Some(place), Some(index)) if kind == Kind::Domain => self.move_directory(index, place),
            (8, _, Some(index)) if kind != Kind::Domain => {
                self.undefine(index)?;
                self.guests[index].node = if self.guests[index].node == "first" { "second" } else { "first" };
                self.define(index, "")
            }
            (9, _, Some(index)) => {
                self.undefine(index)?;
                self.guests[index].name = format!("renamed{}", self.next());
                self.define(index, "")
            }
            _ => {
                self.lab.day.set(self.lab.day.get() + 1);
                self.run_jobs("--now")
            }
        }
    }
}

fn live(name: &str, kinds: &[Kind]) -> Result {
    let seed = std::env::var("LUNA_SEED").map_or(Ok(1), |seed| seed.parse())?;
    let lab = Lab::new(name, 1)?;
    let mut site = Site {
        lab: &lab,
        host: Platform::new(&lab, "host")?,
        rng: Rng::with_seed(seed),
        counter: 0,
        guests: Vec::new(),
        backups: BTreeMap::new(),
        serials: BTreeMap::new(),
        numbers: BTreeMap::new(),
        steps: Vec::new(),
    };
    site.run("protect VOLUME/images --backup SHARE --backup-keep 1 --backup-chain 1")?.ok("the policy")?;
    for _ in 0..OPERATIONS {
        let result = site.operate(kinds).and_then(|()| site.restore());
        result.with_context(|| format!("LUNA_SEED={seed}, after:\n{}", site.steps.join("\n")))?;
    }
    ensure!(site.numbers.len() > PLACES.len(), "no place was reused");
    lab.finish()
}

#[test]
fn each_backup_of_a_proxmox_guest_keeps_its_true_owner() -> Result {
    live("lifecycles-proxmox", &[Kind::Vm, Kind::Vm, Kind::Container])
}

#[test]
fn each_backup_of_a_domain_keeps_its_true_owner() -> Result {
    live("lifecycles-libvirt", &[Kind::Domain])
}
