//! The extended attributes through which commands talk to the daemon, and the form of their values.

use super::images::open_image;
use super::list::{self, Part};
use super::observer::{Observer, small_cluster};
use anyhow::Context;
use luna_format::attribute::{DIFF, INHERITED, LIMIT, MAKE, QUOTA, SHARED, SPACE, TOKEN};
use luna_tests::{Result, io};
use rustix::fs::{XattrFlags, getxattr, setxattr};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

fn read(path: &Path, name: &str) -> Result<String> {
    let mut value = [0; 4096];
    let length = getxattr(path, name, &mut value[..]).with_context(|| format!("cannot read the attribute {name}"))?;
    Ok(String::from_utf8_lossy(&value[..length]).into_owned())
}

fn write(path: &Path, name: &str, value: &str) -> Result {
    setxattr(path, name, value.as_bytes(), XattrFlags::empty()).with_context(|| format!("cannot write '{value}' to the attribute {name}"))
}

/// The value with `N` for each number.
fn form(value: &str) -> String {
    let mut form = String::new();
    for character in value.chars() {
        if !character.is_ascii_digit() {
            form.push(character);
        } else if !form.ends_with('N') {
            form.push('N');
        }
    }
    form
}

/// Records the name of every attribute that `luna_format` defines, so that a new one cannot stay unlisted.
fn observe_definitions(observer: &mut Observer) -> Result {
    let source = fs::read_to_string(list::root().join("format/src/attribute.rs"))?;
    let is_name = |text: &&str| text.starts_with("user.luna.") || text.starts_with("trusted.luna.");
    source.split('"').filter(is_name).for_each(|name| observer.record(format!("attribute {name}")));
    Ok(())
}

#[test]
fn extended_attributes_are_as_listed() -> Result {
    let cluster = small_cluster("if-attributes", 1)?;
    let mut observer = Observer::new(&cluster);
    observe_definitions(&mut observer)?;
    let image = cluster.path(0, "vm.raw");
    let file = open_image(&image)?;
    let token = read(&image, TOKEN)?;
    observer.record(format!("attribute {TOKEN} reads a token"));
    for verb in ["snapshot", "clone"] {
        File::create(cluster.path(0, verb))?;
        write(&cluster.path(0, verb), MAKE, &format!("{verb} {token}"))?;
        observer.record(format!("attribute {MAKE} accepts '{verb} TOKEN'"));
    }
    let clone = cluster.path(0, "clone");
    let snapshot_token = read(&cluster.path(0, "snapshot"), TOKEN)?;
    for verb in ["check-rollback", "rollback"] {
        write(&clone, MAKE, &format!("{verb} {snapshot_token}"))?;
        observer.record(format!("attribute {MAKE} accepts '{verb} TOKEN'"));
    }
    observer.record(format!("attribute {INHERITED}BLOCK reads '{}'", form(&read(&clone, &format!("{INHERITED}0"))?)));

    file.write_all_at(io::Aligned::pattern(4096, 2).bytes(), 0)?;
    drop(file);

    let changes = read(&image, &format!("{DIFF}{snapshot_token}:0"))?;
    observer.record(format!("attribute {DIFF}TOKEN:BLOCK reads lines '{}'", form(changes.lines().next().unwrap_or_default())));

    let tenant = cluster.path(0, "tenant");
    fs::create_dir(&tenant)?;
    observer.define("IMAGE", &image);
    observer.define("SUBDIR", &tenant);
    observer.output("luna limit IMAGE --iops 500 --mibs 20")?;
    observer.output("luna quota SUBDIR --size 1G")?;
    write(&image, SHARED, "1")?;
    for (path, name) in [(&image, SPACE), (&image, SHARED), (&image, LIMIT), (&tenant, QUOTA)] {
        observer.record(format!("attribute {name} reads '{}'", form(&read(path, name)?)));
    }
    let run = observer.json("luna snapshot IMAGE --keep daily=1")?;
    let mark = read(Path::new(run["created"][0].as_str().context("no snapshot")?), "user.luna.schedule")?;
    observer.record(format!("attribute user.luna.schedule reads '{}'", form(&mark)));
    cluster.finish()?;
    observer.check(Part::Attributes)
}
