//! Any file name works in every command, and none can forge a line of output or control the terminal.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Output, Result, Setup, io, run, wait_until};
use serde_json::Value;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::os::unix::{ffi::OsStrExt, fs::FileExt};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const IMAGE_BYTES: u64 = 16 << 20;
const TIMEOUT: Duration = Duration::from_mins(1);
/// Leaves room for `@s`, so that the snapshot has the longest possible name.
const LONG: &str = match std::str::from_utf8(&[b'x'; 253]) {
    Ok(name) => name,
    Err(_) => unreachable!(),
};

/// Each name, and how it is printed. What follows a line break starts with `FORGED`.
const NAMES: [(&[u8], &str); 6] = [
    (b"B\xfcro\x9b", r"B\xfcro\x9b"),
    (b"a\nFORGED\r\x1b[2J\x7f", r"a\nFORGED\r\u{1b}[2J\u{7f}"),
    ("b\u{202e}\u{85}\u{2028}FORGED".as_bytes(), r"b\u{202e}\u{85}\u{2028}FORGED"),
    (b"--c\nFORGED", r"--c\nFORGED"),
    (b" 'd' \"$(e)\" \\ # HELP f ", " 'd' \"$(e)\" \\ # HELP f "),
    (LONG.as_bytes(), LONG),
];

/// What a command line must do, besides printing nothing harmful.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Expect {
    Success,
    /// It succeeds, and prints the name.
    Name,
    /// It succeeds, and a JSON string contains the name.
    Json,
    /// It fails with one line that contains the name.
    Error,
}

/// They run in this order, in the directory `NAME` of the mount `DIR`. That directory holds the image `NAME`.
const COMMANDS: &[(&str, Expect)] = &[
    ("snapshot --name s -- NAME", Expect::Name),
    ("snapshot --name s -- NAME", Expect::Error),
    ("clone -- NAME@s c", Expect::Success),
    ("snapshot --name=NAME c", Expect::Name),
    ("rollback c c@NAME", Expect::Success),
    ("clone -- c NAME", Expect::Error),
    ("diff -- NAME@s NAME", Expect::Success),
    ("diff -- NAME NAME@s", Expect::Error),
    ("export -- NAME@s e.qcow2", Expect::Success),
    ("export -- NAME f.qcow2", Expect::Error),
    ("export --since=NAME@s --backing=NAME -- NAME@s f.qcow2", Expect::Error),
    ("rollback --dry-run -- NAME s", Expect::Name),
    ("rollback --discard -- NAME s", Expect::Success),
    ("rollback -- NAME missing", Expect::Error),
    ("split -- NAME", Expect::Success),
    ("split -- NAME@s", Expect::Error),
    ("du -- NAME", Expect::Name),
    ("du --json -- NAME", Expect::Json),
    ("du -- NAME/missing", Expect::Error),
    ("defrag -- NAME", Expect::Success),
    ("defrag --json -- NAME", Expect::Json),
    ("defrag -- NAME@s", Expect::Error),
    ("limit --iops 5000 -- NAME", Expect::Name),
    ("limit --iops none --json -- NAME", Expect::Success),
    ("quota --size 1G .", Expect::Name),
    ("quota --json DIR", Expect::Json),
    ("quota -- NAME", Expect::Error),
    ("disks DIR", Expect::Name),
    ("disks --json DIR", Expect::Json),
    ("disks --snapshots DIR", Expect::Name),
    ("disks --snapshots --json DIR", Expect::Json),
    ("status -- NAME", Expect::Error),
    ("events -- NAME@s/missing", Expect::Error),
    ("dump DIR path -- NAME/missing", Expect::Error),
    ("detach -- NAME", Expect::Error),
];

const WHILE_ATTACHED: &[(&str, Expect)] = &[
    ("attach -- NAME", Expect::Success),
    ("status DIR", Expect::Success),
    ("status --json DIR", Expect::Json),
    ("detach -- NAME", Expect::Success),
];

const AFTER_DELETION: &[(&str, Expect)] = &[
    ("undelete DIR", Expect::Name),
    ("undelete --json DIR", Expect::Json),
    ("undelete -- NAME", Expect::Name),
    ("undelete -- NAME", Expect::Error),
];

/// The characters are spelled out here, so that the test does not depend on the code that it checks.
fn require_harmless(text: &str) -> Result {
    let is_harmful = |c: char| c != '\n' && c.is_control() || ['\u{202e}', '\u{2028}'].contains(&c);
    ensure!(!text.contains(is_harmful) && !text.contains("\nFORGED"), "harmful output: {text:?}");
    Ok(())
}

fn has_string_with(value: &Value, part: &str) -> bool {
    match value {
        Value::String(text) => text.contains(part),
        Value::Array(items) => items.iter().any(|item| has_string_with(item, part)),
        Value::Object(fields) => fields.values().any(|field| has_string_with(field, part)),
        _ => false,
    }
}

struct Case<'a> {
    cluster: &'a Cluster,
    name: &'a OsStr,
    printed: &'a str,
}

impl Case<'_> {
    fn run(&self, line: &str) -> Result<Output> {
        let argument = |word: &str| -> OsString {
            match word {
                "DIR" => self.cluster.hosts[0].dir.clone().into(),
                _ => word.split("NAME").map(OsStr::new).collect::<Vec<_>>().join(self.name),
            }
        };
        let mut command = Command::new(luna_tests::luna_bin());
        let output = self.cluster.command(command.args(line.split(' ').map(argument)).current_dir(self.cluster.path(0, self.name)))?;
        require_harmless(&output.out).and_then(|()| require_harmless(&output.err))?;
        Ok(output)
    }

    fn check(&self, line: &str, expect: Expect) -> Result {
        let output = self.run(line)?;
        let is_as_expected = match expect {
            Expect::Success => output.code == 0,
            Expect::Name => output.code == 0 && output.out.contains(self.printed),
            Expect::Json => output.code == 0 && has_string_with(&serde_json::from_str(&output.out)?, &self.name.to_string_lossy()),
            Expect::Error => output.code == 1 && output.err.lines().count() == 1 && output.err.contains(self.printed),
        };
        ensure!(is_as_expected, "expected {expect:?}, but got {output:?}");
        Ok(())
    }

    fn check_all(&self, table: &[(&str, Expect)]) -> Result {
        table.iter().try_for_each(|(line, expect)| self.check(line, *expect).with_context(|| format!("luna {line}, for {}", self.printed)))
    }

    /// The advice for a deleted image is a command, which must work when it is pasted.
    fn check_advice(&self, image: &Path) -> Result {
        let error = self.run("rollback -- NAME s")?.err;
        let (_, arguments) = error.split_once("run: luna ").with_context(|| format!("no advice in {error}"))?;
        let script = format!("cd \"$1\" && \"$0\" {arguments}");
        let dir = self.cluster.path(0, self.name);
        run("bash", &[OsStr::new("-c"), script.as_ref(), luna_tests::luna_bin().as_ref(), dir.as_ref()])?.ok(&script)?;
        Ok(fs::metadata(image).map(drop)?)
    }
}

fn open_image(path: &Path) -> Result<File> {
    let image = io::direct(path)?;
    image.set_len(IMAGE_BYTES)?;
    image.write_all_at(io::Aligned::pattern(4096, 1).bytes(), 0)?;
    Ok(image)
}

#[test]
fn every_command_takes_every_name() -> Result {
    let cluster = Cluster::with("file-names", Setup { hosts: 1, bytes: 1 << 30, slots: 2, ..Setup::default() })?;
    let dir = cluster.hosts[0].dir.display().to_string();
    cluster.luna(&["tune", &dir, "undelete=1h"])?.ok("luna tune")?;
    let cases = NAMES.map(|(name, printed)| Case { cluster: &cluster, name: OsStr::from_bytes(name), printed });
    let image_of = |case: &Case<'_>| cluster.path(0, case.name).join(case.name);
    let mut open_images = Vec::new();
    for case in &cases {
        fs::create_dir(cluster.path(0, case.name))?;
        open_images.push(open_image(&image_of(case))?);
    }
    let is_reported = |out: String| out.lines().filter(|line| line.starts_with("luna_disk_size_bytes{")).count() == NAMES.len();
    wait_until("the metrics show all images", TIMEOUT, || cluster.luna(&["status", "--metrics", &dir]).is_ok_and(|o| is_reported(o.out)))?;
    cases[0].check("status --metrics DIR", Expect::Success)?;
    drop(open_images);

    for case in &cases {
        case.check_all(COMMANDS)?;
        case.check_all(WHILE_ATTACHED)?;
        // Without `--`, a name that starts with a dash is a usage error, which quotes it.
        case.run("du NAME")?;
        fs::remove_file(image_of(case))?;
        case.check_all(AFTER_DELETION)?;
        fs::remove_file(image_of(case))?;
        case.check_advice(&image_of(case))?;
    }
    let too_long = cases[NAMES.len() - 1].run("snapshot --name ss NAME")?;
    ensure!(too_long.code == 1 && too_long.err.contains("the limit is 255"), "{too_long:?}");

    let has_event =
        || cluster.luna(&["events", &dir]).is_ok_and(|events| events.out.contains("rolled back") && events.out.contains("FORGED"));
    wait_until("the rollbacks are events", TIMEOUT, has_event)?;
    cases[0].check_all(&[("events DIR", Expect::Success), ("events --json DIR", Expect::Success)])?;
    cluster.umount_all()?;
    for case in &cases {
        let path = Path::new("/").join(case.name);
        let dump = cluster.luna(&[OsStr::new("dump"), cluster.lun().as_ref(), "path".as_ref(), path.as_ref()])?.ok("luna dump")?;
        require_harmless(&dump.out)?;
    }
    require_harmless(&fs::read_to_string(cluster.dir.join("host-a.log"))?)?;
    cluster.finish()
}
