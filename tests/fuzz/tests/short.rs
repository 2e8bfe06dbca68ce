//! The short fuzz run: for each target, all saved inputs and a fixed number of random mutations.
#![allow(clippy::unwrap_used)]

use luna_fsck::check::{Code, Severity};
use luna_fuzz::damage::damage;
use luna_fuzz::host::Host;
use luna_fuzz::run;
use luna_fuzz::scene::{ImageArea, Scene};
use luna_fuzz::target::{TARGETS, image};
use luna_fuzz::walk::{WalkOptions, walk};
use std::sync::Arc;

/// Reads a setting of the run. `LUNA_FUZZ_RUNS=20` runs twenty times as many mutations, `LUNA_FUZZ_SEED` selects the seed.
fn setting(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).ok().and_then(|v| v.parse().ok()).unwrap_or(otherwise)
}

fn short(name: &str) {
    run::watch_panics();
    let t = TARGETS.iter().find(|t| t.name == name).unwrap();
    let corpus = run::corpus(t);
    for (name, input) in &corpus {
        assert!(run::runs_without_panic(t, input), "saved input '{name}' of target {} failed", t.name);
    }
    let mut rng = fastrand::Rng::with_seed(setting("LUNA_FUZZ_SEED", 1));
    for n in 0..u64::from(t.short) * setting("LUNA_FUZZ_RUNS", 1) {
        let input = run::mutate(&mut rng, &corpus);
        if !run::runs_without_panic(t, &input) {
            let kept = std::env::temp_dir().join(format!("luna-fuzz-{}-{n}", t.name));
            std::fs::write(&kept, &input).unwrap();
            panic!("input {n} of target {} failed; saved as {}", t.name, kept.display());
        }
    }
}

#[test]
fn the_base_image_has_no_errors() {
    let scene = Scene::get();
    let disk = Arc::new(scene.disk(damage(scene, ImageArea::All, &[])));
    let (summary, all) = image::findings(&*disk).unwrap();
    let bad: Vec<_> = all.iter().filter(|f| matches!(f.severity, Severity::Error | Severity::Minor)).collect();
    assert!(bad.is_empty(), "{bad:#?}");
    assert!(summary.inodes > 20 && summary.orphans >= 2, "{summary:?}");
    let host = Host::mount(&disk, 0).unwrap();
    let result = walk(&host, WalkOptions { change: false });
    assert_eq!((result.errors, result.last), (0, None));
    walk(&host, WalkOptions { change: true });
    host.unmount().unwrap();
    println!("undamaged image, mount and walk: {:?} blocks read, written", disk.traffic());
    let (_, all) = image::findings(&*disk).unwrap();
    // the test host mounts without a membership record, so its incarnation is missing in the log (J06)
    let bad: Vec<_> = all.iter().filter(|f| f.code != Code::J06 && matches!(f.severity, Severity::Error | Severity::Minor)).collect();
    assert!(bad.is_empty(), "{bad:#?}");
}

#[test]
fn fsck() {
    short("fsck");
}

#[test]
fn repair() {
    short("repair");
}

#[test]
fn mount() {
    short("mount");
}

#[test]
fn superblock() {
    short("superblock");
}

#[test]
fn groups() {
    short("groups");
}

#[test]
fn inodes() {
    short("inodes");
}

#[test]
fn extents() {
    short("extents");
}

#[test]
fn dirs() {
    short("dirs");
}

#[test]
fn xattrs() {
    short("xattrs");
}

#[test]
fn replay() {
    short("replay");
}

#[test]
fn block() {
    short("block");
}

#[test]
fn join() {
    short("join");
}

#[test]
fn members() {
    short("members");
}

#[test]
fn locks() {
    short("locks");
}

#[test]
fn wire() {
    short("wire");
}

#[test]
fn handshake() {
    short("handshake");
}

#[test]
fn nbd_client() {
    short("nbd-client");
}

#[test]
fn nbd_server() {
    short("nbd-server");
}

#[test]
fn control() {
    short("control");
}

#[test]
fn vmfs() {
    // without damage, the target reaches each file that has blocks
    assert_eq!([0, 1].map(|version| luna_fuzz::target::vmfs::disks(&[version])), [5, 6]);
    short("vmfs");
}

#[test]
fn ovf() {
    short("ovf");
}

#[test]
fn manifest() {
    short("manifest");
}

#[test]
fn vmdk() {
    short("vmdk");
}

#[test]
fn the_corpus_is_small_and_each_directory_has_a_target() {
    let (mut bytes, mut names) = (0, Vec::new());
    for t in TARGETS {
        bytes += run::corpus(t).iter().map(|(_, b)| b.len()).sum::<usize>();
        names.push(run::corpus_dir(t));
    }
    assert!(bytes < 2 << 20, "{bytes} bytes of corpus");
    for entry in std::fs::read_dir(std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus")).into_iter().flatten().flatten() {
        assert!(names.contains(&entry.path()), "{} belongs to no target", entry.path().display());
    }
}

#[test]
fn the_members_target_has_two_members() {
    use luna_fuzz::target::cluster::Shell;
    let mut shell = Shell::alone();
    shell.run(60);
    assert_eq!(shell.members(), 0b1);
    shell.admit_second_host();
    assert_eq!(shell.members(), 0b11);
}

#[test]
fn replication() {
    ["send-stream", "send-messages", "send-files"].into_iter().for_each(short);
}
