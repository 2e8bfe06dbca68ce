//! No copy is open to more users than its source: each command that creates a file from another, on each kind of private source.

use super::lab::{Lab, scribble, text};
use anyhow::{Context, ensure};
use luna_tests::{Result, luna_bin, tool};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The user whom a source admits, in a group of its own.
const TRUSTED: [&str; 2] = ["4001", "4001"];

/// A member of the group that owns a source, a member of root's group, the user of the default ACLs, and anybody else.
const STRANGERS: [[&str; 2]; 4] = [["4002", "4100"], ["4003", "0"], ["4004", "4004"], ["4005", "4005"]];

/// Shell commands that close `vm/disk.raw` to all strangers, in the directory above `vm`.
const PROTECTIONS: [(&str, &str); 4] = [
    ("acl", "chgrp 4100 vm/disk.raw; chmod 600 vm/disk.raw; setfacl -m u:4001:rw vm/disk.raw"),
    ("group", "chgrp 4001 vm/disk.raw; chmod 660 vm/disk.raw"),
    ("parent", "chmod 666 vm/disk.raw; chmod 700 vm; setfacl -m u:4001:x vm"),
    ("grandparent", "chown 4002 vm/disk.raw; chmod 644 vm/disk.raw; chown 4001 .; chmod 700 ."),
];

/// Whether the trusted user must still be able to read a copy of a source that admits this user by itself.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Kept,
    OnlyRoot,
}

/// They run in this order. `VM` is the directory of the source, and `OUT` and `FAR` are open to all, and have a default ACL. The last
/// field is the start of the path of what the command creates.
const COMMANDS: &[(&str, Access, &str)] = &[
    ("snapshot VM/disk.raw --name s", Access::Kept, "VM/disk.raw@s"),
    ("snapshot VM/disk.raw --name s --dir OUT", Access::Kept, "OUT/disk.raw@s"),
    ("snapshot VM --keep hourly=1", Access::Kept, "VM/disk.raw@auto"),
    ("clone VM/disk.raw OUT/clone.raw", Access::Kept, "OUT/clone.raw"),
    ("clone VM/disk.raw@s OUT/of-snapshot.raw", Access::Kept, "OUT/of-snapshot.raw"),
    ("rollback VM/disk.raw s", Access::Kept, "VM/disk.raw@before-"),
    ("rollback OUT/public-1.raw VM/disk.raw@s --other-image --discard", Access::OnlyRoot, "OUT/public-1.raw"),
    ("export VM/disk.raw@s OUT/export.qcow2", Access::OnlyRoot, "OUT/export.qcow2"),
    ("import VM/disk.raw OUT/import.raw", Access::OnlyRoot, "OUT/import.raw"),
    ("import VM/disk.raw OUT/public-2.raw --force", Access::OnlyRoot, "OUT/public-2.raw"),
    ("backup run VM --to SHARE", Access::OnlyRoot, "SHARE/KIND"),
    ("backup restore SHARE VM --into OUT/restored", Access::Kept, "OUT/restored/KIND/vm/disk.raw"),
    ("vm restore SHARE VM --into OUT/replaced --replace", Access::OnlyRoot, "OUT/replaced/KIND/vm/disk.raw"),
    ("vm restore SHARE VM --into OUT/open", Access::Kept, "OUT/open/KIND/vm/disk.raw"),
    ("backup mount SHARE VM VIEW --allow-other", Access::Kept, "VIEW/KIND/vm/disk.raw"),
    ("send VM --dir OUT/replica --to FAR/replica --via RECEIVER", Access::OnlyRoot, "FAR/replica/"),
    ("replica test FAR/replica --into FAR/test", Access::Kept, "FAR/test/disk.raw"),
    ("replica failover FAR/replica", Access::Kept, "REMOTE/KIND/vm/disk.raw"),
    ("undelete VM/deleted.raw --to OUT/undeleted.raw", Access::Kept, "OUT/undeleted.raw"),
];

fn can([uid, gid]: [&str; 2], redirection: &str, file: &Path) -> Result<bool> {
    let mut command = Command::new("setpriv");
    command.args(["--reuid", uid, "--regid", gid, "--clear-groups", "sh", "-c", &format!("exec 3{redirection}\"$0\"")]).arg(file);
    Ok(command.stderr(Stdio::null()).status()?.success())
}

/// The files whose paths begin like this, and those below such directories. The former content of a public image is left out.
fn files_at(start: &str) -> Result<Vec<PathBuf>> {
    let (directory, _) = start.rsplit_once('/').context("no directory")?;
    Ok(tool("find", &[directory, "-type", "f", "-path", &format!("{start}*"), "!", "-path", "*/replaced/*@*"])?
        .lines()
        .map(PathBuf::from)
        .collect())
}

/// Returns what is wrong with the copies.
fn try_commands(lab: &Lab, kind: &str, protection: &str) -> Result<Vec<String>> {
    let view = text(lab.cluster.dir.join(format!("view-{kind}")));
    let expand = |line: &str| {
        let line = line.replace("VM", "VOLUME/KIND/vm").replace("OUT", "VOLUME/out-KIND").replace("FAR", "REMOTE/out-KIND");
        lab.expand(&line.replace("KIND", kind).replace("VIEW", &view))
    };
    let shell = |script: &str| tool("sh", &["-ec", &expand(script)]);
    shell("umask 022; mkdir -p VM FAR OUT/open/KIND/vm OUT/replaced/KIND/vm")?;
    shell("umask 0; truncate -s 1M OUT/public-1.raw OUT/public-2.raw OUT/replaced/KIND/vm/disk.raw")?;
    shell("setfacl -R -d -m u:4004:rwx,o::rwx OUT FAR SHARE")?;
    scribble(expand("VM/disk.raw").as_ref(), 0, 1 << 20, 1)?;
    shell(&format!("cd VM/..; {protection}; cp -a vm/disk.raw vm/deleted.raw; truncate -s 16M vm/deleted.raw; rm vm/deleted.raw"))?;
    ensure!(can(TRUSTED, "<", expand("VM/disk.raw").as_ref())?, "{kind}: nobody can read the source, so the test proves nothing");
    let mut faults = Vec::new();
    for (line, access, start) in COMMANDS {
        let words = Vec::from_iter(line.split(' ').map(expand));
        let output = lab.cluster.command(Command::new(luna_bin()).args(words))?;
        let files = files_at(&expand(start)).unwrap_or_default();
        if output.code != 0 || files.is_empty() {
            faults.push(format!("{kind}: '{line}' has created nothing: {output:?}"));
        }
        for file in files {
            for stranger in STRANGERS {
                if can(stranger, "<", &file)? || can(stranger, ">>", &file)? {
                    faults.push(format!("{kind}: after '{line}', {stranger:?} can open {}", file.display()));
                }
            }
            if *access == Access::Kept && matches!(kind, "acl" | "group") && !can(TRUSTED, "<", &file)? {
                faults.push(format!("{kind}: after '{line}', the trusted user cannot read {}", file.display()));
            }
        }
        if line.starts_with("backup mount") {
            tool("umount", &[&view])?;
        }
    }
    Ok(faults)
}

fn open_lab(name: &str) -> Result<Lab> {
    let lab = Lab::new(name, 1)?.with_second_site()?;
    let remote = lab.remote.as_ref().context("no second site")?;
    tool("chmod", &["755", &text(&lab.cluster.dir), &text(&remote.dir)])?;
    Ok(lab)
}

#[test]
fn no_command_opens_a_copy_to_more_users_than_its_source() -> Result {
    let lab = open_lab("private-copies")?;
    lab.ok("tune VOLUME undelete=1h")?;
    luna_tests::wait_until("undelete is on", std::time::Duration::from_secs(30), || {
        lab.json("undelete VOLUME").is_ok_and(|list| list["retention_seconds"] == 3600)
    })?;
    let mut faults = Vec::new();
    for (kind, protection) in PROTECTIONS {
        faults.extend(try_commands(&lab, kind, protection)?);
    }
    ensure!(faults.is_empty(), "{}", faults.join("\n"));
    lab.finish()
}

#[test]
fn a_backup_without_a_recorded_acl_does_not_give_the_mask_to_the_group() -> Result {
    let lab = open_lab("private-earlier")?;
    let disk = lab.new_vm(100)?;
    tool("sh", &["-ec", "chgrp 4100 $0; chmod 660 $0", &text(&disk)])?;
    lab.ok("backup run VOLUME/images --to SHARE")?;
    for path in files_at(&lab.expand("SHARE/images"))?.iter().filter(|path| path.extension().is_some_and(|own| own == "json")) {
        let mut manifest: serde_json::Value = serde_json::from_slice(&fs::read(path)?)?;
        manifest["files"][0]["rights"] = serde_json::json!({ "uid": 0, "gid": 4100, "mode": 0o660 });
        fs::write(path, manifest.to_string())?;
    }
    fs::remove_file(&disk)?;
    lab.ok("backup restore SHARE 100")?;
    ensure!(disk.exists() && !can(STRANGERS[0], "<", &disk)?, "the group can read the restored image");
    lab.finish()
}

#[test]
fn qemu_can_read_a_private_image_of_a_mounted_backup() -> Result {
    let lab = open_lab("private-view")?;
    tool("chmod", &["600", &text(lab.new_vm(100)?)])?;
    tool("chmod", &["700", &text(lab.path("images/100"))])?;
    lab.ok("backup run VOLUME/images --to SHARE")?;
    let view = lab.cluster.dir.join("view");
    let layer = text(lab.share.path().join("etc"));
    fs::create_dir_all(format!("{layer}/libvirt"))?;
    fs::write(format!("{layer}/libvirt/qemu.conf"), "#user = \"root\"\nuser = \"+4001\"\n")?;
    tool("mount", &["-t", "overlay", "-o", &format!("lowerdir={layer}:/etc"), "none", "/etc"])?;
    let mounted = lab.cluster.luna(&["backup", "mount", &lab.expand("SHARE"), "100", &text(&view), "--allow-other"]);
    tool("umount", &["--lazy", "/etc"])?;
    mounted?.ok("backup mount")?;
    let image = view.join("images/100/disk.raw");
    let readers = [can(TRUSTED, "<", &image)?, can(STRANGERS[3], "<", &image)?];
    tool("umount", &[text(view)])?;
    ensure!(readers == [true, false], "whether QEMU and a stranger can read the image: {readers:?}");
    lab.finish()
}
