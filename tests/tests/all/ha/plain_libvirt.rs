//! What works with plain libvirt works on Luna. The same random commands go to a VM in a local directory, and to its twin on a volume with
//! HA and a protection policy. `LUNA_SEED` and `LUNA_SEEDS` select other sequences.
//!
//! The guests have no boot sector. QEMU's monitor writes a marker after each command instead, so no content depends on timing.

use anyhow::{Context, bail, ensure};
use fastrand::Rng;
use luna_tests::ha::{Layout, Site};
use luna_tests::{Output, Result, wait_until};
use std::time::Duration;

const STEPS: usize = 40;
/// One command in this many is given in a state that it is not meant for.
const MISTAKE_INTERVAL: usize = 12;
const MAX_REPORT_DELAY: Duration = Duration::from_mins(1);
const LOCAL_ROOT: &str = "/var/lib/libvirt/images";
const LUNA_ROOT: &str = "/srv/vms";

/// The functions that the commands use. `$vm` is the UUID, `$dir` the directory of the VM, `$step` a counter and `$pick` a random number.
const PRELUDE: &str = r#"
disk() {
    echo "<disk type='file'><driver name='qemu' type='qcow2' cache='$cache'/><source file='$2'/><target dev='$1' bus='scsi'/></disk>"
}
new_image() { qemu-img create -q -f qcow2 $dir/$1.qcow2 1M; echo $dir/$1.qcow2; }
domain() {
    echo "<domain type='qemu'><name>$1</name><uuid>$2</uuid><memory unit='MiB'>16</memory>
        <os><type arch='x86_64' machine='pc'>hvm</type></os>
        <devices><controller type='scsi' model='virtio-scsi'/><controller type='usb' model='none'/><memballoon model='none'/>
        $(disk sda $3)</devices></domain>"
}
image() { virsh -q domblklist $vm | awk -v drive=$1 '$1 == drive { print $2 }'; }
drive() { virsh -q domblklist $vm | awk -v pick=$pick 'NF { all[count++] = $1 } END { print all[pick % count] }'; }
snapshot() { virsh -q snapshot-list $vm --name | sort | awk -v pick=$pick 'NF { all[count++] = $1 } END { print all[pick % count] }'; }
await_job() { until virsh domjobinfo $vm | grep 'Job type: *None'; do sleep 0.1; done; }
"#;

/// Writes a marker to each disk of a running VM, notes its images, and prints its state.
///
/// libvirt puts the time into the names of some overlays, so that is masked.
const OBSERVE: &str = r#"
state=$(virsh -q domstate $vm)
if [ "$state" = running ]; then
    virsh -q domblklist $vm | while read -r drive image; do
        device=scsi0-0-0-$(tr ab 01 <<<${drive#sd})
        marker="-P $((step + 1)) $((step * 20))k 4k"
        for request in "write $marker" flush; do virsh -q qemu-monitor-command $vm --hmp "qemu-io -d $device \"$request\"" >&2; done
        qemu-io -r -U -c "read -q $marker" $image >&2
    done
fi
[ "$state" = 'shut off' ] || virsh -q domblklist $vm | awk '{ print $2 }' >$dir/last-run
{
    echo "$state"
    virsh -q dominfo $vm | grep -E '^(Persistent|Autostart|Managed save)'
    virsh -q snapshot-list $vm --name | sort | sed '/./!d; s/^/snapshot /'
    virsh -q "domblklist $vm; domblklist $vm --inactive" | uniq | while read -r drive image; do
        echo "$drive $image $(qemu-img convert -U -O raw $image /tmp/$vm.raw && cksum </tmp/$vm.raw)"
    done
} | sed -E "s|$dir/||; s/\.[0-9]{10}\b/.TIME/"
"#;

/// The state that a command is meant for.
#[derive(Clone, Copy)]
enum Needs {
    Nothing,
    Off,
    Active,
    Paused,
    Snapshot,
    Overlay,
    SecondDisk,
    FreeDrive,
}

impl Needs {
    /// `state` is the output of [`OBSERVE`].
    fn is_met(self, state: &str) -> bool {
        match self {
            Self::Nothing => true,
            Self::Off => is_off(state),
            Self::Active => !is_off(state),
            Self::Paused => state.starts_with("paused"),
            Self::Snapshot => state.contains("\nsnapshot "),
            Self::Overlay => !is_off(state) && state.lines().any(|line| line.starts_with("sd") && !line.contains(".qcow2 ")),
            Self::SecondDisk => state.contains("\nsdb "),
            Self::FreeDrive => !state.contains("\nsdb "),
        }
    }
}

fn is_off(state: &str) -> bool {
    state.starts_with("shut off")
}

struct Command {
    /// Its share among the commands that suit the state.
    weight: usize,
    needs: Needs,
    script: &'static str,
    /// One of them replaces `OPTIONS` in the script.
    options: &'static [&'static str],
}

const fn command(weight: usize, needs: Needs, script: &'static str, options: &'static [&'static str]) -> Command {
    Command { weight, needs, script, options }
}

const START: &str = "virsh start $vm";
const RESTORE: &str = "virsh restore $dir/saved";

/// libvirt cannot delete most snapshots that have children, so the current one is chosen more often.
const DELETIONS: &[&str] = &["--current", "--current", "$(snapshot)", "$(snapshot)", "$(snapshot) --children", "$(snapshot) --metadata"];

const COMMANDS: &[Command] = &[
    command(14, Needs::Off, "virsh start $vm OPTIONS", &["", "", "", "--paused", "--force-boot"]),
    command(1, Needs::Off, "virsh dumpxml $vm >$dir/once.xml; virsh create $dir/once.xml", &[]),
    command(3, Needs::Active, "virsh OPTIONS $vm", &["destroy", "destroy --graceful"]),
    command(1, Needs::Active, "virsh OPTIONS $vm", &["suspend", "reset"]),
    command(12, Needs::Paused, "virsh resume $vm", &[]),
    command(2, Needs::Active, "virsh managedsave $vm OPTIONS", &["", "--paused"]),
    command(1, Needs::Off, "virsh managedsave-remove $vm", &[]),
    command(2, Needs::Active, "virsh save $vm $dir/saved; OPTIONS", &[RESTORE, "true"]),
    command(2, Needs::Off, RESTORE, &[]),
    command(1, Needs::Active, "virsh dump $vm $dir/core OPTIONS; rm $dir/core", &["--memory-only", "--live"]),
    command(3, Needs::Nothing, "virsh snapshot-create-as $vm s$step", &[]),
    command(4, Needs::Nothing, "virsh snapshot-create-as $vm s$step --disk-only OPTIONS", &["", "--atomic", "--no-metadata"]),
    command(3, Needs::Active, "virsh snapshot-create-as $vm s$step --memspec $dir/s$step.memory OPTIONS", &["", "", "--live", "--halt"]),
    // Two reverts in one second would give their overlays the same name.
    command(9, Needs::Snapshot, "sleep 1; virsh snapshot-revert $vm $(snapshot) OPTIONS", &["", "", "--running", "--paused", "--force"]),
    command(5, Needs::Snapshot, "virsh snapshot-delete $vm OPTIONS", DELETIONS),
    command(
        4,
        Needs::Overlay,
        "virsh blockcommit $vm $(drive) --active --wait OPTIONS",
        &["--pivot", "--pivot --shallow", "--keep-overlay"],
    ),
    command(2, Needs::Overlay, "virsh blockpull $vm $(drive) --wait", &[]),
    command(
        3,
        Needs::Active,
        "virsh blockcopy $vm $(drive) $dir/copy$step.qcow2 --transient-job --wait OPTIONS",
        &["--pivot", "--pivot --shallow", "--finish"],
    ),
    command(
        2,
        Needs::Active,
        r#"disks="<disks><disk name='sda' type='file'><target file='$dir/backup$step'/></disk></disks>"
           echo "<domainbackup>$disks</domainbackup>" >$dir/backup.xml; echo '<domaincheckpoint/>' >$dir/checkpoint.xml
           virsh backup-begin $vm $dir/backup.xml OPTIONS; await_job; qemu-img compare -U $dir/backup$step $(image sda)
           for checkpoint in $(virsh -q checkpoint-list $vm --name); do virsh checkpoint-delete $vm $checkpoint; done"#,
        &["", "$dir/checkpoint.xml"],
    ),
    command(1, Needs::Active, "virsh blockresize $vm $(drive) $((1024 + 64 * step))KiB", &[]),
    command(
        3,
        Needs::FreeDrive,
        "[ -e $dir/detached ] && ((pick % 2)) && file=$(<$dir/detached) || file=$(new_image data$step)
         disk sdb $file >$dir/disk.xml; virsh attach-device $vm $dir/disk.xml OPTIONS",
        &["--persistent", "--persistent", "--config", "--current"],
    ),
    command(
        2,
        Needs::SecondDisk,
        "file=$(image sdb); virsh detach-disk $vm sdb OPTIONS; [ -z \"$file\" ] || echo $file >$dir/detached",
        &["--persistent", "--persistent", "--config", "--current"],
    ),
    command(2, Needs::Off, "virsh domrename $vm ${dir##*/}-$step", &[]),
    command(1, Needs::Nothing, "virsh OPTIONS", &["autostart $vm", "desc $vm --config step $step"]),
    command(
        1,
        Needs::Off,
        "cp $(image sda) $dir/clone$step.qcow2
         domain ${dir##*/}-clone $(</proc/sys/kernel/random/uuid) $dir/clone$step.qcow2 >$dir/clone.xml
         virsh define $dir/clone.xml; for verb in start destroy undefine; do virsh $verb ${dir##*/}-clone; done",
        &[],
    ),
    command(
        2,
        Needs::Nothing,
        "virsh dumpxml --inactive $vm >$dir/kept.xml; virsh undefine $vm --managed-save --snapshots-metadata --checkpoints-metadata
         OPTIONS; virsh define $dir/kept.xml",
        &["true", "sleep 2"],
    ),
    // Only the twin on Luna gets these two, so they must leave no trace in libvirt or in the disks.
    command(
        3,
        Needs::Nothing,
        r#"[[ $dir == /srv/* ]] || exit 0
           name=$(virsh -q domname $vm)
           luna vm snapshot /srv/vms $name --name v$step
           luna vm clone /srv/vms $name copy$step-$vm OPTIONS
           virsh start copy$step-$vm; virsh destroy copy$step-$vm; luna vm delete /srv/vms copy$step-$vm --yes
           luna vm snapshot /srv/vms $name --delete v$step"#,
        &["", "--at v$step"],
    ),
    command(
        2,
        Needs::Off,
        r#"[[ $dir == /srv/* && $(virsh -q dominfo $vm) =~ State:\ +shut\ off.*Managed\ save:\ +no ]] || exit 0
           name=$(virsh -q domname $vm)
           luna vm snapshot /srv/vms $name --name v$step
           qemu-io -c "write -q -P 255 0 4k" $(image sda)
           luna vm rollback /srv/vms $name --at v$step"#,
        &[],
    ),
    command(2, Needs::Nothing, "[[ $dir != /srv/* ]] || luna protect /srv/vms --run || true", &[]),
];

/// A start that libvirt allows, and that Luna refuses because it would corrupt the guest or lose its writes.
struct DeliberateRefusal {
    what: &'static str,
    /// The command contains one of these.
    commands: &'static [&'static str],
    /// Succeeds if the refusal is justified. `$refusal` is the message, and `$since_run` has the successful commands since the last run.
    evidence: &'static str,
}

const DELIBERATE_REFUSALS: &[DeliberateRefusal] = &[
    DeliberateRefusal {
        what: "a managed save that is older than a disk",
        commands: &[START, RESTORE, "virsh create", "snapshot-revert", "snapshot-delete"],
        evidence: "memory=/var/lib/libvirt/qemu/save/$(virsh -q domname $vm).save
                   [[ $refusal == *managedsave-remove* && -e $memory && $refusal =~ $dir/[[:alnum:].]+ && $BASH_REMATCH -nt $memory ]]",
    },
    DeliberateRefusal {
        what: "saved memory with an image that the VM has left since",
        commands: &[RESTORE],
        evidence: r#"saved=$(virsh save-image-dumpxml $dir/saved | sed -n "s/^      <source file='\([^']*\).*/\1/p")
                     for file in $(grep -vxF -e "$(image sda)" -e "$(image sdb)" <<<$saved); do [[ $refusal != *$file* ]] || exit 0; done
                     false"#,
    },
    DeliberateRefusal {
        what: "a definition that did not follow the running VM to another image, as after a restore of older memory",
        commands: &[START, RESTORE, "virsh create", "snapshot-delete"],
        evidence: r#"[[ $since_run != *snapshot-revert* ]] || exit 1
                     for file in $(image sda) $(image sdb); do grep -qxF $file $dir/last-run || [[ $refusal != *$file* ]] || exit 0; done
                     false"#,
    },
    DeliberateRefusal {
        what: "a revert to an image that the VM has left, if its snapshot is deleted before the next start",
        commands: &[START, RESTORE, "virsh create", "snapshot-delete"],
        evidence: "[[ $since_run =~ snapshot-revert.*(snapshot-delete|undefine) && $refusal == *$dir/*$dir/* ]]",
    },
    DeliberateRefusal {
        what: "a detached disk whose drive got another image so soon that it looked like a block copy",
        commands: &[START, RESTORE, "virsh create"],
        evidence: "[[ -e $dir/detached && $refusal == *$(<$dir/detached)*$dir/data* ]]",
    },
];

/// One of the two VMs.
struct Twin<'a> {
    site: &'a Site,
    uuid: String,
    directory: String,
    cache: &'static str,
}

/// The values that both twins get for one command.
#[derive(Clone, Copy, Default)]
struct Step {
    number: usize,
    pick: u8,
}

impl<'a> Twin<'a> {
    fn define(site: &'a Site, directory: String, cache: &'static str) -> Result<Self> {
        let twin = Self { site, uuid: site.sh(0, "cat /proc/sys/kernel/random/uuid")?, directory, cache };
        let define = "mkdir -p $dir; domain ${dir##*/} $vm $(new_image system) >$dir/first.xml; virsh define $dir/first.xml";
        twin.run(Step::default(), define)?.ok("the definition")?;
        Ok(twin)
    }

    fn run(&self, step: Step, script: &str) -> Result<Output> {
        let Self { uuid, directory, cache, .. } = self;
        self.site.host(0).sh(&format!("vm={uuid} dir={directory} cache={cache} step={} pick={}{PRELUDE}{script}", step.number, step.pick))
    }

    fn observe(&self, step: Step) -> Result<String> {
        Ok(self.run(step, OBSERVE)?.ok(&format!("observing {}", self.directory))?.out)
    }

    /// `None` while HA has no record of the VM.
    fn reported_state(&self) -> Result<Option<String>> {
        let report = self.site.report(0)?;
        let vm = report["vms"].as_array().context("no list of VMs")?.iter().find(|vm| vm["uuid"] == *self.uuid);
        Ok(vm.and_then(|vm| vm["state"].as_str()).map(str::to_owned))
    }

    /// HA starts only a VM that it reports as down, so one that it reports as stopped stays off.
    fn await_agreement(&self, state: &str) -> Result {
        let agrees = |reported: Option<String>| match reported.as_deref() {
            None | Some("stopped") => is_off(state),
            Some("running") => !is_off(state),
            Some(_) => false,
        };
        wait_until("HA agrees with libvirt", MAX_REPORT_DELAY, || self.reported_state().is_ok_and(agrees))
            .with_context(|| format!("HA reports {:?}, and libvirt has:\n{state}", self.reported_state()))
    }

    fn deliberate_refusal(&self, step: Step, script: &str, output: &Output, since_run: &str) -> Result<Option<&'static str>> {
        let Some((_, refusal)) = output.err.split_once("luna: cannot start") else { return Ok(None) };
        std::fs::write(self.site.host(0).path("refusal"), refusal)?;
        std::fs::write(self.site.host(0).path("since_run"), since_run)?;
        for known in DELIBERATE_REFUSALS.iter().filter(|known| known.commands.iter().any(|command| script.contains(command))) {
            if self.run(step, &format!("refusal=$(<refusal) since_run=$(<since_run); {}", known.evidence))?.code == 0 {
                return Ok(Some(known.what));
            }
        }
        bail!("Luna has refused it: {}", output.err)
    }
}

fn choose_script(rng: &mut Rng, state: &str) -> String {
    let is_mistake = rng.usize(..MISTAKE_INTERVAL) == 0;
    let suitable = COMMANDS.iter().filter(|command| is_mistake || command.needs.is_met(state));
    let lots = Vec::from_iter(suitable.flat_map(|command| std::iter::repeat_n(command, command.weight)));
    let command = lots[rng.usize(..lots.len())];
    command.script.replace("OPTIONS", rng.choice(command.options).unwrap_or(&""))
}

fn compare(site: &Site, seed: u64) -> Result {
    let mut rng = Rng::with_seed(seed);
    // The root file system of a simulated host has no direct I/O.
    let local = Twin::define(site, format!("{LOCAL_ROOT}/local{seed}"), "writeback")?;
    let luna = Twin::define(site, format!("{LUNA_ROOT}/luna{seed}"), "none")?;
    let mut state = local.observe(Step::default())?;
    let mut since_run = String::new();
    for number in 1..=STEPS {
        let step = Step { number, pick: rng.u8(..) };
        let script = choose_script(&mut rng, &state);
        eprintln!("seed {seed}, step={number} pick={}: {script}", step.pick);
        let actual = luna.run(step, &script)?;
        if let Some(what) = luna.deliberate_refusal(step, &script, &actual, &since_run)? {
            eprintln!("  refused on purpose: {what}");
            // A command can also have had an effect before its refused start, so the twins could not be compared any further.
            if !script.starts_with(START) && script != RESTORE {
                break;
            }
        } else {
            let expected = local.run(step, &script)?;
            eprintln!("  exit status {} {}", expected.code, expected.err.trim());
            ensure!(actual.code == expected.code, "the results differ:\nlocal: {expected:?}\nLuna: {actual:?}");
        }
        state = local.observe(step)?;
        eprintln!("  {}", state.replace('\n', "; "));
        luna.await_agreement(&state)?;
        let on_luna = luna.observe(step)?;
        ensure!(on_luna == state, "the VMs differ:\nlocal: {state}\nLuna: {on_luna}");
        if !is_off(&state) {
            since_run.clear();
        } else if actual.code == 0 {
            since_run += &script;
        }
    }
    for twin in [&local, &luna] {
        let remove = "virsh destroy $vm || true; virsh undefine $vm --managed-save --snapshots-metadata --checkpoints-metadata; rm -r $dir";
        twin.run(Step::default(), remove)?.ok("the removal")?;
    }
    Ok(())
}

#[test]
fn random_commands_have_the_same_effect_as_in_a_local_directory() -> Result {
    Site::run(Layout { hosts: 1, ..Layout::default() }, |site| {
        site.sh(0, "luna protect /srv/vms --snapshots daily=1")?;
        luna_seeds::explore(1, |seed| compare(site, seed).expect("the twins must agree"));
        Ok(())
    })
}
