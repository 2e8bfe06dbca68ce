//! The checks of fstab, LVM, SELinux and Proxmox VE.

use super::{
    scene::{Finding, Scene, State},
    tests::{ALL, found, scene, status},
};
use serde_json::json;
use std::{fs, path::Path};

const OPTIONS: &str = "discard,_netdev,noauto,x-luna.wait,x-systemd.mount-timeout=10min";
const PROXMOX: (&str, &str) = ("usr/share/perl5/PVE/Storage.pm", "");

/// With libvirt, the doctor would connect to the other members.
fn alone() -> serde_json::Value {
    let mut status = status();
    status["members"].as_array_mut().expect("members").truncate(1);
    status
}

fn only_finding(scene: &Scene) -> Finding {
    let mut all: Vec<Finding> = scene.run(&ALL).into_iter().filter(|f| f.state != State::Ok).collect();
    assert_eq!(all.len(), 1, "{all:?}");
    all.remove(0)
}

#[test]
fn each_missing_fstab_option_is_named() {
    for (options, check, advice) in [
        ("discard,noauto,x-luna.wait,x-systemd.mount-timeout=10min", "fstab", "add the option _netdev"),
        ("discard,noauto,x-luna.wait,_netdev", "fstab", "add the option x-systemd.mount-timeout=10min"),
        (&*format!("{OPTIONS},nofail"), "fstab", "remove the option nofail"),
        ("discard,_netdev,x-systemd.mount-timeout=10min", "late-lun", "add noauto,x-luna.wait to"),
        ("discard,_netdev,x-luna.wait,x-systemd.mount-timeout=10min", "late-lun", "add noauto to"),
        ("noauto", "boot-mount", "add this line"),
    ] {
        let mut status = status();
        status["discard"] = json!(false);
        let (_root, scene) = scene(&[("etc/fstab", &format!("LABEL=vms ROOT/mnt/ luna {options} 0 0"))], status);
        let finding = only_finding(&scene);
        assert!(finding.check == check && finding.state == State::Warn && finding.advice.contains(advice), "{options}: {finding:?}");
    }
    for (option, discards) in [("nodiscard", false), ("defaults", true), ("defaults", false)] {
        let mut status = status();
        status["discard"] = json!(discards);
        let line = format!("LABEL=vms ROOT/mnt luna {option},_netdev,noauto,x-luna.wait,x-systemd.mount-timeout=10min");
        assert_eq!(found(&scene(&[("etc/fstab", &line)], status).1), [], "{option}");
    }
}

#[test]
fn a_host_without_systemd_needs_none_of_its_options() {
    let (root, scene) = scene(&[("etc/fstab", "LABEL=vms ROOT/mnt luna _netdev 0 0")], status());
    assert_eq!(found(&scene).len(), 2);
    fs::remove_dir_all(root.path().join("run/systemd")).expect("a directory");
    assert_eq!(found(&scene), []);
}

#[test]
fn the_suggested_fstab_line_is_the_documented_one_and_passes() {
    let mut status = status();
    status["volume"] = json!({ "label": "my vms", "lun": "/dev/mapper/mpatha" });
    let (root, mut scene) = scene(&[("etc/fstab", "#LABEL=vms ROOT/mnt luna defaults")], status);
    scene.mount.as_mut().expect("a mount").dir = root.path().join("my vms");
    let advice = only_finding(&scene).advice;
    let line = advice.split_once("/etc/fstab: ").expect("a line").1;
    assert!(line.starts_with("LABEL=my\\040vms "), "{line}");
    let manual = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/install.md")).expect("docs/install.md");
    assert!(manual.contains(line.split(' ').nth(3).expect("options")), "{line}");
    fs::write(root.path().join("etc/fstab"), line).expect("a file");
    assert_eq!(found(&scene), []);
}

#[test]
fn an_enabled_unit_replaces_the_fstab_line() {
    for (unit, setting) in
        [("luna@vm\\x2ddisks.service", "Environment=OPTIONS=-oon_evict=/x"), ("srv-vm\\x2ddisks.mount", "Options=on_evict=/x")]
    {
        let link = format!("etc/systemd/system/multi-user.target.wants/{unit}");
        let drop_in = format!("etc/systemd/system/{unit}.d/override.conf");
        let (root, mut scene) = scene(&[("etc/fstab", ""), (&link, ""), (&drop_in, "# on_evict=/x"), ("usr/sbin/libvirtd", "")], alone());
        assert_eq!(found(&scene), [("boot-mount", State::Warn)], "{unit} mounts another directory");
        let mount = scene.mount.as_mut().expect("a mount");
        mount.dir = "/srv/vm-disks".into();
        assert_eq!(only_finding(&scene).found, format!("the unit {unit} lacks on_evict"));
        fs::write(root.path().join(drop_in), setting).expect("a file");
        assert_eq!(found(&scene), [], "{unit}");
    }
}

#[test]
fn only_hosts_that_run_vms_are_told_about_on_evict() {
    let plugin = ("usr/share/perl5/PVE/Storage/Custom/LunaPlugin.pm", "");
    for manager in [PROXMOX, ("usr/sbin/virtqemud", "")] {
        let finding = only_finding(&scene(&[manager, plugin], alone()).1);
        assert!(finding.check == "on-evict" && finding.state == State::Warn && finding.advice.ends_with("-o on_evict"), "{finding:?}");
        let line = format!("LABEL=vms ROOT/mnt luna {OPTIONS},on_evict=/usr/local/bin/stop");
        assert_eq!(found(&scene(&[manager, plugin, ("etc/fstab", &line)], alone()).1), []);
        let mut status = alone();
        status["on_evict"] = json!(false);
        let (root, scene) = scene(&[manager, plugin, ("etc/fstab", "")], status);
        assert_eq!(found(&scene), [("boot-mount", State::Warn), ("on-evict", State::Warn)]);
        let advice = super::boot::boot_mount(&scene).remove(0).advice;
        fs::write(root.path().join("etc/fstab"), advice.split_once("/etc/fstab: ").expect("a line").1).expect("a file");
        assert_eq!(only_finding(&scene).found, "the running mount lacks on_evict", "the suggested line is not enough");
    }
}

#[test]
fn a_proxmox_node_needs_the_plugin_its_mounts_and_a_recent_kernel() {
    let config = "dir: local\n\tpath /var/lib/vz\n\nluna: vms\n\t# path /old\n\tpath /srv/vms/pve\n\tnodes kvm2,kvm1\n\n\
                  luna: off\n\tdisable\n\tpath /srv/off\n\nluna: theirs\n\tpath /srv/theirs\n\tnodes kvm10\n\nnfs: isos\n\tpath /mnt/isos";
    let mounted = "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n2 1 0:50 / /srv/vms rw - fuse.luna luna rw";
    let plugin = "usr/share/perl5/PVE/Storage/Custom/LunaPlugin.pm";
    let fstab = format!("LABEL=vms ROOT/mnt luna {OPTIONS},on_evict=/x");
    let node = |change: (&str, &str)| {
        let kernel = ("proc/sys/kernel/osrelease", "6.14.8-2-pve");
        let storages = ("etc/pve/storage.cfg", config);
        scene(&[PROXMOX, (plugin, ""), kernel, storages, ("proc/self/mountinfo", mounted), ("etc/fstab", &fstab), change], status())
    };
    assert_eq!(found(&node(("proc/sys/kernel/osrelease", "6.6.0")).1), []);
    assert_eq!(found(&node(("proc/sys/kernel/osrelease", "7.0.2-1-pve")).1), []);
    assert_eq!(found(&node(("proc/sys/kernel/osrelease", "6.5.13-6-pve")).1), [("proxmox-kernel", State::Warn)]);
    assert_eq!(found(&scene(&[("proc/sys/kernel/osrelease", "6.1.0")], status()).1), [], "no Proxmox VE");

    let hidden = format!("{mounted}\n3 2 0:51 / /srv/vms rw - tmpfs tmpfs rw");
    for table in [mounted.replace("/srv/vms", "/srv/vm"), hidden] {
        let (_root, mut scene) = node(("proc/self/mountinfo", &table));
        let finding = only_finding(&scene);
        assert_eq!((finding.check, finding.state, finding.subject.as_str()), ("proxmox-storage", State::Bad, "storage vms"));
        scene.is_lun_given = true;
        assert_eq!(found(&scene), [("proxmox-storage", State::Warn)]);
    }

    let (root, scene) = node(PROXMOX);
    fs::remove_file(root.path().join(plugin)).expect("removed");
    assert_eq!(found(&scene), [("proxmox-plugin", State::Bad)]);
    for (config, expected) in [
        ("dir: local\n\tpath /var/lib/vz\n", &[("proxmox-plugin", State::Warn)][..]),
        ("dir: vms\n\tpath /srv/vms\n", &[("proxmox-storage", State::Warn)]),
        ("dir: vms\n\tpath /srv/vms\n\tis_mountpoint yes\n", &[]),
        ("dir: isos\n\tpath /srv/vms/isos\n\tis_mountpoint /srv/vms\n", &[]),
    ] {
        fs::write(root.path().join("etc/pve/storage.cfg"), config).expect("a file");
        assert_eq!(found(&scene), expected, "{config}");
    }
}

/// With the real lvmconfig, which reads `lvm.conf` from the scene.
#[test]
#[ignore = "needs LVM: make test-unit"]
fn the_lvm_filter_must_reject_every_name_of_an_attached_image() {
    if !Path::new("/sbin/lvmconfig").exists() {
        luna_prerequisite::missing("lvmconfig", luna_prerequisite::RUN_SETUP);
        return;
    }
    let not_hidden = Some("does not reject");
    for (filter, problem) in [
        (r#"["r|^/dev/mapper/luna-|","r|^/dev/loop|","r|/dev/zd.*|","r|/dev/rbd.*|"]"#, None),
        (r#"["a|^/dev/sda[0-9]*$|", "r/.*/"]"#, None),
        (r#"["r[^/dev/(loop|mapper/luna\\-)]"]"#, None),
        (r#""r|.*|""#, None),
        ("", not_hidden),
        (r#"["r|/dev/zd.*|","r|/dev/rbd.*|"]"#, not_hidden),
        (r#"["r|^/dev/mapper/luna-|"]"#, not_hidden),
        (r#"["r|^/dev/mapper/luna-|","r|^/dev/loop10$|"]"#, not_hidden),
        (r#"["r|^/dev/mapper/luna-|","r|^/dev/loop|","a|.*|"]"#, not_hidden),
        (r#"["a|^/dev/disk/by-id/|","r|.*|"]"#, not_hidden),
        (r#"["r|(|"]"#, Some("cannot be read")),
        ("[", Some("cannot be read")),
    ] {
        let config = if filter.is_empty() { "devices {\n}".to_owned() } else { format!("devices {{\n global_filter = {filter}\n}}") };
        let (root, scene) = scene(&[("etc/lvm/lvm.conf", &config), ("sbin/lvm", "")], status());
        // A child writes the program. A file that this process had open for writing could be "busy" in the fork of another test.
        let install =
            r#"printf '#!/bin/sh\nLVM_SYSTEM_DIR=%s/etc/lvm exec /sbin/lvmconfig "$@"\n' "$0" >"$0/sbin/lvmconfig"; chmod +x "$0"/sbin/*"#;
        assert!(std::process::Command::new("sh").args(["-c", install]).arg(root.path()).status().expect("sh").success());
        match problem {
            None => assert_eq!(found(&scene), [], "{filter}"),
            Some(problem) => {
                let finding = only_finding(&scene);
                assert!(
                    finding.check == "lvm-filter" && finding.state == State::Warn && finding.found.contains(problem),
                    "{filter}: {finding:?}"
                );
            }
        }
    }
}

#[test]
fn a_failover_time_that_outlasts_proxmox_ha_is_reported() {
    for (files, failover_ms, is_reported) in [(&[PROXMOX][..], 180_000, true), (&[PROXMOX], 90_000, false), (&[], 180_000, false)] {
        let mut status = status();
        status["timing"] = json!({ "lease": 45_000, "failover": failover_ms });
        let (_root, scene) = scene(files, status);
        let warning = scene.run(&ALL).into_iter().find(|finding| finding.check == "proxmox-ha" && finding.state == State::Warn);
        assert_eq!(warning.map(|finding| finding.advice.ends_with("failover=90s")), is_reported.then_some(true), "{failover_ms}");
    }
}

#[test]
fn a_limit_for_resuming_is_kept_in_fstab_and_must_cover_a_crash() {
    for (seconds, options, is_too_short) in [(600, " resume,_", false), (5, " resume,resume_within=5s,_", true)] {
        let mut status = status();
        status["resume"] = json!({ "within_seconds": seconds });
        status["timing"]["wait"] = json!(16_000);
        let (_root, scene) = scene(&[("etc/fstab", "")], status);
        assert!(super::boot::boot_mount(&scene)[0].advice.contains(options), "{options}");
        assert_eq!(super::cluster::resume(&scene)[0].advice == "mount with resume_within=42s", is_too_short);
    }
}

#[test]
fn the_selinux_boolean_is_named_unless_the_mount_has_a_context() {
    let context = "context=\"system_u:object_r:svirt_image_t:s0:c1,c2\"";
    for (boolean, option, is_reported) in [("0 0", "allow_other", true), ("1 1", "allow_other", false), ("0 0", context, false)] {
        let table = format!("36 1 0:45 / /other rw - fuse.luna luna rw,{context}\n37 1 0:46 / ROOT/mnt rw - fuse.luna luna rw,{option}");
        let files = [("usr/sbin/virtqemud", ""), ("sys/fs/selinux/booleans/virt_use_fusefs", boolean), ("proc/self/mountinfo", &table)];
        let (_root, scene) = scene(&files, alone());
        let warning = scene.run(&ALL).into_iter().find(|finding| finding.check == "selinux" && finding.state == State::Warn);
        let advice = warning.map(|finding| finding.advice);
        assert_eq!(advice.as_deref(), is_reported.then_some("setsebool -P virt_use_fusefs on"), "{boolean} {option}");
    }
}
