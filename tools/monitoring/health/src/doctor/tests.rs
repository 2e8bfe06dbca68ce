//! Each check finds what it is for, and nothing on a host that is well.

use super::*;
use luna_format::cluster::FENCE_WATCHDOG;
use serde_json::{Value, json};

/// A directory like `/`, which is removed at the end.
pub(super) type Root = tempfile::TempDir;

/// A host with two iSCSI paths to a LUN, as it should be.
const WELL: &[(&str, &str)] = &[
    ("dev/fuse", ""),
    ("dev/watchdog", ""),
    ("run/luna/x", ""),
    ("run/systemd/system/x", ""),
    (
        "etc/fstab",
        "# /dev/sdb /old luna\n/dev/sda1 / ext4\nLABEL=vms ROOT/mnt luna discard,_netdev,noauto,x-luna.wait,x-systemd.mount-timeout=10min\n\
         /dev/mapper/mpatha /srv/b luna noauto\n/dev/disk/by-id/x /c luna noauto\n/dev/vdata/lun /d luna noauto",
    ),
    ("proc/sys/kernel/hostname", "kvm1"),
    ("proc/sys/fs/aio-nr", "2048"),
    ("proc/sys/fs/aio-max-nr", "65536"),
    ("proc/swaps", "Filename Type\n/dev/sda2 partition"),
    ("proc/77/status", "VmLck:\t  130000 kB"),
    ("sys/class/watchdog/watchdog0/nowayout", "0"),
    ("sys/class/iscsi_session/session1/state", "LOGGED_IN"),
    ("sys/class/iscsi_session/session2/state", "LOGGED_IN"),
    ("sys/class/iscsi_session/session1/recovery_tmo", "5"),
    ("sys/class/iscsi_session/session2/recovery_tmo", "5"),
    ("sys/devices/virtual/dm-0/dm/name", "mpatha"),
    ("sys/devices/virtual/dm-0/queue/write_cache", "write back"),
    ("sys/devices/host1/session1/sdb/device/state", "running"),
    ("sys/devices/host2/session2/sdc/device/state", "running"),
    ("sys/devices/host1/session1/sdb/device/scsi_disk/1:0:0:0/cache_type", "write through"),
    ("sys/devices/host1/session1/sdb/queue/nr_requests", "64"),
    ("sys/devices/host1/session1/sdb/queue/scheduler", "[none] mq-deadline bfq"),
];

fn member(slot: u16, name: &str) -> Value {
    json!({ "slot": slot, "name": name, "state": "member", "silent": false, "link": "tcp", "level": 2, "addr": "10.0.0.1:7000" })
}

pub(super) fn status() -> Value {
    json!({
        "slot": 0, "state": "member", "damage": false, "settings": { "fence": 0 }, "rung": { "number": 1, "name": "reservation" }, "disks": [],
        "space": { "total_bytes": 1000, "free_bytes": 500 }, "members": [member(0, "kvm1"), member(1, "kvm2")],
    })
}

pub(super) fn scene(files: &[(&str, &str)], status: Value) -> (Root, Scene) {
    let temporary = tempfile::tempdir().expect("a directory");
    let root = temporary.path().to_owned();
    for (path, text) in WELL.iter().chain(files) {
        let path = root.join(path);
        std::fs::create_dir_all(path.parent().expect("a directory")).expect("a directory");
        std::fs::write(path, format!("{text}\n").replace("ROOT", &root.to_string_lossy())).expect("a file");
    }
    std::fs::create_dir_all(root.join("mnt")).expect("a directory");
    let devices = root.join("sys/devices");
    let paths = vec![devices.join("host1/session1/sdb"), devices.join("host2/session2/sdc")];
    let map =
        "0 8 multipath 1 queue_if_no_path 0 1 1 service-time 0 2 2 8:16 1 1 8:32 1 1\n0 8 multipath 2 0 0 0 1 1 A 0 2 0 8:16 A 0 8:32 A 0 "
            .into();
    let lun = SanDisk {
        name: "/dev/mapper/mpatha".into(),
        dirs: Ok((devices.join("virtual/dm-0"), paths)),
        map,
        has_retry_limit: false,
        forgets_keys: false,
    };
    let mount = Mount {
        dir: root.join("mnt"),
        status: Ok(serde_json::from_value(status).expect("a status")),
        pid: 77,
        hidden_file: None,
        other_problems: Vec::new(),
        notify_obstacles: Vec::new(),
    };
    let given = Some((lun.name.clone(), false));
    let scene = Scene { root, is_clock_right: Some(true), lun: Some(lun), given, mount: Some(mount), ..Scene::default() };
    (temporary, scene)
}

pub(super) const ALL: [Group; 5] = [Group::Host, Group::Lun, Group::Given, Group::Volume, Group::Mount];

pub(super) fn found(scene: &Scene) -> Vec<(&'static str, State)> {
    scene.run(&ALL).into_iter().filter(|f| f.state != State::Ok).map(|f| (f.check, f.state)).collect()
}

#[test]
fn a_host_that_is_well_has_no_findings() {
    let (_root, scene) = scene(&[], status());
    let all = scene.run(&ALL);
    assert_eq!(all.len(), CHECKS.len());
    assert_eq!(lines(&all), format!("{} checks, no problems found\n", CHECKS.len()));
}

#[test]
fn files_of_the_kernel_lead_to_findings() {
    let session = "sys/class/iscsi_session/session2";
    let cache = "sys/devices/host1/session1/sdb/device/scsi_disk/1:0:0:0/cache_type";
    for (file, text, check, state) in [
        ("proc/sys/kernel/hostname", "localhost.localdomain", "host-name", State::Warn),
        (&*format!("{session}/state"), "FAILED", "paths", State::Bad),
        ("sys/devices/host2/session2/sdc/device/state", "offline", "paths", State::Bad),
        (&*format!("{session}/recovery_tmo"), "120", "path-timeouts", State::Bad),
        (&*format!("{session}/recovery_tmo"), "40", "path-timeouts", State::Warn),
        (cache, "write back", "flushes", State::Warn),
        ("sys/devices/host1/session1/sdb/queue/scheduler", "none [bfq]", "queue", State::Warn),
        ("sys/devices/host2/session2/sdc/device/queue_depth", "1", "queue", State::Warn),
        ("proc/77/status", "VmLck:\t       0 kB", "memory", State::Warn),
        ("proc/sys/fs/aio-nr", "65500", "async-io", State::Warn),
        ("mnt/vms/.web.raw.import-0123abcd", "", "leftovers", State::Warn),
        ("mnt/vms/.luna-new-0a.part", "", "leftovers", State::Warn),
        ("etc/fstab", "/dev/dm-3 ROOT/mnt luna discard,_netdev,noauto,x-luna.wait,x-systemd.mount-timeout=10min 0 0", "fstab", State::Warn),
    ] {
        let (_root, scene) = scene(&[(file, text)], status());
        assert_eq!(found(&scene), [(check, state)], "{file}: {text}");
    }
    let (_root, scene) = scene(&[(cache, "write back"), ("sys/devices/virtual/dm-0/queue/write_cache", "write through")], status());
    assert_eq!(found(&scene), [("flushes", State::Bad)], "the map drops flushes");
    let (_root, mut scene) = self::scene(&[("sys/devices/host2/session2/sdc/dev", "8:32")], status());
    scene.lun.as_mut().expect("a LUN").map = "0 8 multipath 2 0 0 0 1 1 A 0 2 0 8:16 A 0 8:32 F 1 ".into();
    assert_eq!(found(&scene), [("paths", State::Bad)], "multipath has found the failure first");
    let (_root, mut scene) = self::scene(&[], status());
    scene.lun.as_mut().expect("a LUN").forgets_keys = true;
    assert_eq!(found(&scene), [("keys", State::Warn)]);
}

/// The files of an NVMe controller and of its path, as they should be.
const CONTROLLER: &[(&str, &str)] = &[
    ("cntlid", "1"),
    ("transport", "tcp"),
    ("state", "live"),
    ("kato", "5"),
    ("ctrl_loss_tmo", "off"),
    ("fast_io_fail_tmo", "off"),
    ("PATH/ana_state", "optimized"),
    ("PATH/queue/io_timeout", "30000"),
    ("PATH/queue/nr_requests", "127"),
    ("PATH/queue/write_cache", "write through"),
];

/// A host with an attached disk on the namespace `nvme0n1`, which has these controllers. `files` are below `sys/nvme`.
fn nvme_scene(controllers: &[u32], files: &[(&str, &str)]) -> (Root, Scene) {
    let mut all = vec![("subsystem/iopolicy".to_owned(), "round-robin"), ("subsystem/nvme0n1/queue/write_cache".to_owned(), "write back")];
    for n in controllers {
        all.extend(CONTROLLER.iter().map(|(file, text)| (format!("nvme{n}/{}", file.replace("PATH", &format!("nvme0c{n}n1"))), *text)));
        // a path of another namespace
        all.push((format!("nvme{n}/nvme0c{n}n11/ana_state"), "persistent-loss"));
    }
    all.extend(files.iter().map(|(file, text)| ((*file).to_owned(), *text)));
    all.iter_mut().for_each(|(file, _)| file.insert_str(0, "sys/nvme/"));
    let mut status = status();
    status["disks"] = json!([{ "file": "web.raw" }]);
    let (root, mut scene) = scene(&all.iter().map(|(file, text)| (file.as_str(), *text)).collect::<Vec<_>>(), status);
    let nvme = root.path().join("sys/nvme");
    let link = |to: &str, from: &str| std::os::unix::fs::symlink(nvme.join(to), nvme.join(from)).expect("a link");
    link("subsystem", "subsystem/nvme0n1/device");
    for n in controllers {
        link(&format!("nvme{n}"), &format!("subsystem/nvme{n}"));
        link(&format!("nvme{n}"), &format!("nvme{n}/nvme0c{n}n1/device"));
    }
    let disk = nvme.join("subsystem/nvme0n1");
    scene.lun = Some(SanDisk {
        name: "/dev/nvme0n1".into(),
        dirs: Ok((disk.clone(), vec![disk])),
        map: String::new(),
        has_retry_limit: false,
        forgets_keys: false,
    });
    (root, scene)
}

#[test]
fn settings_and_states_of_nvme_lead_to_findings() {
    let (access, limit, numa) = ("nvme1/nvme0c1n1/ana_state", "nvme1/nvme0c1n1/queue/io_timeout", ("subsystem/iopolicy", "numa"));
    let caches = [("nvme0/nvme0c0n1/queue/write_cache", "write back"), ("nvme1/nvme0c1n1/queue/write_cache", "write back")];
    for (files, expected) in [
        (&[][..], &[][..]),
        (&[("nvme1/state", "connecting")], &[("paths", State::Bad)]),
        (&[(access, "persistent-loss")], &[("paths", State::Bad)]),
        (&[(access, "inaccessible")], &[]),
        (&[(access, "inaccessible"), ("nvme0/nvme0c0n1/ana_state", "inaccessible")], &[("paths", State::Bad)]),
        (&[("nvme1/kato", "0")], &[("path-timeouts", State::Warn)]),
        (&[("nvme1/kato", "120")], &[("path-timeouts", State::Warn)]),
        (&[("nvme1/kato", "120"), (limit, "300000")], &[("path-timeouts", State::Bad)]),
        (&[(limit, "300000")], &[]),
        (&[("nvme1/ctrl_loss_tmo", "600")], &[("reconnect", State::Warn)]),
        (&[("nvme0/ctrl_loss_tmo", "600"), ("nvme1/ctrl_loss_tmo", "0")], &[("reconnect", State::Bad)]),
        (&[numa], &[("path-policy", State::Warn)]),
        (&[numa, (access, "non-optimized")], &[]),
        (&[("nvme1/fast_io_fail_tmo", "5")], &[]),
        (&[("nvme0/fast_io_fail_tmo", "0"), ("nvme1/fast_io_fail_tmo", "5")], &[("attached-disks", State::Warn)]),
        (&caches, &[("flushes", State::Warn)]),
        (&[caches[0], caches[1], ("subsystem/nvme0n1/queue/write_cache", "write through")], &[("flushes", State::Bad)]),
        (&[("nvme1/nvme0c1n1/queue/nr_requests", "15")], &[("queue", State::Warn)]),
    ] {
        let (_root, scene) = nvme_scene(&[0, 1], files);
        assert_eq!(found(&scene), expected, "{files:?}");
    }
}

#[test]
fn the_paths_of_an_nvme_namespace_are_counted_and_named() {
    let said = |controllers: &[u32], files: &[(&str, &str)]| lines(&nvme_scene(controllers, files).1.run(&ALL));
    for (text, wanted) in [
        (said(&[0, 12], &[("nvme12/state", "connecting")]), "1 of 2 paths are up; failed: nvme0c12n1 (connecting)"),
        (said(&[0, 1], &[("nvme0/ctrl_loss_tmo", "600"), ("nvme1/ctrl_loss_tmo", "600")]), "/sys/class/nvme/{nvme0,nvme1}/ctrl_loss_tmo"),
        (said(&[3], &[]), "only one path"),
        (said(&[], &[]), "no path"),
        (said(&[0], &[("nvme0/transport", "pcie")]), "no problems found"),
    ] {
        assert!(text.contains(wanted) && text.lines().count() == 1, "{text}");
    }
}

#[test]
fn a_timeout_for_fuse_requests_is_a_warning() {
    for setting in ["proc/sys/fs/fuse/default_request_timeout", "proc/sys/fs/fuse/max_request_timeout"] {
        for (seconds, expected) in [("0", &[][..]), ("60", &[("fuse-timeout", State::Warn)])] {
            let (_root, scene) = scene(&[(setting, seconds)], status());
            assert_eq!(found(&scene), expected, "{setting}");
        }
    }
}

#[test]
fn missing_devices_lead_to_findings() {
    let (root, mut scene) = scene(&[], status());
    std::fs::remove_file(root.path().join("dev/fuse")).expect("it was there");
    scene.is_clock_right = Some(false);
    scene.dead_mounts.push("/old".into());
    assert_eq!(found(&scene), [("fuse", State::Bad), ("clock", State::Warn), ("dead-mounts", State::Bad)]);
    scene.lun = Some(SanDisk {
        name: "/dev/sda1".into(),
        dirs: Err(anyhow::anyhow!("it is a part of a LUN")),
        map: String::new(),
        has_retry_limit: false,
        forgets_keys: false,
    });
    assert_eq!(found(&scene)[3..], [("whole-lun", State::Bad)]);
}

#[test]
fn replies_of_the_daemon_lead_to_findings() {
    let disk = json!([{ "file": "web.raw" }]);
    for (pointer, value, expected) in [
        ("/state", json!("paused"), &[("state", State::Bad)][..]),
        ("/state", json!("withdrawn"), &[("state", State::Bad)]),
        ("/damage", json!(true), &[("state", State::Bad)]),
        ("/rung/name", json!("lease"), &[("fencing", State::Warn)]),
        ("/members/1/silent", json!(true), &[("state", State::Warn)]),
        ("/members/1/state", json!("evicted"), &[("state", State::Warn)]),
        ("/members/1/state", json!("fenced"), &[("state", State::Warn)]),
        ("/members/1/level", json!(1), &[("versions", State::Warn)]),
        ("/space/free_bytes", json!(30), &[("state", State::Bad)]),
        ("/disks", disk.clone(), &[]),
        ("/settings/fence", json!(FENCE_WATCHDOG), &[]),
    ] {
        let mut status = status();
        *status.pointer_mut(pointer).expect("a key") = value;
        let (_root, scene) = scene(&[], status);
        assert_eq!(found(&scene), expected, "{pointer}");
    }
    let mut with_disk = status();
    with_disk["disks"] = disk;
    with_disk["settings"]["fence"] = json!(FENCE_WATCHDOG);
    let (root, mut scene) = scene(&[("sys/class/watchdog/watchdog0/nowayout", "1")], with_disk);
    scene.lun.as_mut().expect("a LUN").has_retry_limit = true;
    assert_eq!(found(&scene), [("watchdog", State::Warn), ("attached-disks", State::Warn)]);
    scene.lun.as_mut().expect("a LUN").has_retry_limit = false;
    scene.lun.as_mut().expect("a LUN").map = "0 8 multipath 0 0 1 1".into();
    assert_eq!(found(&scene), [("watchdog", State::Warn), ("attached-disks", State::Warn)]);
    std::fs::remove_file(root.path().join("dev/watchdog")).expect("it was there");
    assert_eq!(found(&scene)[0], ("watchdog", State::Bad));
    std::fs::write(root.path().join("dev/watchdog"), "").expect("a file");
    std::fs::write(root.path().join("run/watchdog-mux.sock"), "").expect("a file");
    assert_eq!(found(&scene)[0], ("watchdog", State::Bad), "another program uses it");
}

#[test]
fn a_host_behind_a_firewall_is_named_with_its_port() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let mut status = status();
    status["members"][1]["link"] = json!("lun");
    status["members"][1]["addr"] = json!(address);
    let (_root, scene) = scene(&[], status);
    assert_eq!(found(&scene), [("network", State::Warn)], "it accepts connections");
    drop(listener);
    let all = scene.run(&ALL);
    let network = all.iter().find(|f| f.check == "network").expect("a finding");
    let port = address.rsplit_once(':').expect("a port").1;
    assert!(network.state == State::Bad && network.subject == "kvm2" && network.advice.contains(&format!("port {port}")), "{network:?}");
}
