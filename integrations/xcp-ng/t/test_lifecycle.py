"""Creating, probing, attaching, detaching and deleting an SR, also twice and after failures."""

import contextlib
import io
import os
import socket

import luna_host
import LVMoISCSISR
import SR
import xs_errors
from host import OTHER_UUID, SCSI_ID, UUID, HostTest


class Lifecycle(HostTest):
    def assert_released(self):
        self.assertFalse(self.is_mounted or os.path.exists(self.directory) or os.path.exists(self.multipath_file))
        self.assertFalse(SR.Multipath.maps or LVMoISCSISR.sessions)

    def assert_create_fails(self, reason):
        with self.assertRaisesRegex(xs_errors.XenError, reason):
            self.sr().create(UUID, 0)

    def test_create_formats_a_blank_lun_without_force(self):
        self.label = None
        self.sr().create(UUID, 0)
        self.assertEqual(self.label, f"sr-{UUID}")
        self.assertNotIn("--force", self.calls_of("mkfs")[0])
        self.assertIn("--undelete off", " ".join(self.calls_of("mkfs")[0]))
        self.assert_released()

    def test_create_overwrites_only_the_lun_that_is_named_twice(self):
        self.label = None
        with self.assertRaisesRegex(xs_errors.XenError, "must repeat the SCSIid"):
            self.sr(overwrite="true").create(UUID, 0)
        self.assertEqual(self.calls, [])
        self.sr(overwrite=SCSI_ID).create(UUID, 0)
        self.assertEqual(self.calls_of("mkfs")[0].count("--force"), 1)
        with self.assertRaisesRegex(xs_errors.XenError, "sr-introduce"):
            self.sr(overwrite=SCSI_ID).create(OTHER_UUID, 0)

    def test_only_vhd_and_raw_files_are_created(self):
        self.set_mount("fuse.luna")
        for image_format in ("vhd", "raw"):
            self.sr("vdi_create", {"vdi_sm_config": {"image-format": image_format}}).vdi("disk")
        for params in ({"vdi_sm_config": {"image-format": "qcow2"}}, {"args": [str(3 << 40)]}):
            with self.assertRaisesRegex(xs_errors.XenError, "VDIType.*qcow2"):
                self.sr("vdi_create", params).vdi("disk")

    def test_the_option_listen_applies_or_is_reported(self):
        # 192.0.2.1 is reserved for documentation, so it is not an address of this host.
        cases = [("127.0.0.2:7870", "127.0.0.2:7870", 0), ("127.0.0.2:22", "127.0.0.2:78", 1), ("192.0.2.1:7870", "127.0.0.1:7870", 2)]
        for wanted, used, notices in cases:
            self.sr(options=f"listen={wanted},cache=1G").attach(UUID)
            words = self.calls_of("mount")[-1]
            self.assertTrue(words[words.index("--listen") + 1].startswith(used), words)
            self.assertEqual(self.session.xenapi.message.create.call_count, notices)
            self.sr().detach(UUID)

    def test_create_leaves_other_volumes_alone(self):
        for label, reason in (("vms", "volume 'vms'"), ("unused-disks", "volume 'unused-disks'"), (f"sr-{OTHER_UUID}", "sr-introduce")):
            self.label = label
            self.assert_create_fails(reason)
            self.assertEqual(self.calls_of("mkfs") + self.calls_of("mount"), [])
            self.assert_released()

    def test_create_can_be_repeated_after_a_failed_mount(self):
        self.label = None
        self.failing.add("mount")
        self.assert_create_fails("mount has failed")
        self.assert_released()
        self.failing.clear()
        self.sr().create(UUID, 0)
        self.assertEqual(len(self.calls_of("mkfs")), 1)

    def test_create_does_not_take_an_unused_volume_from_other_hosts(self):
        self.label = f"unused-{OTHER_UUID}"
        self.members.append("b")
        self.assert_create_fails("mounted on a, b")
        self.assertEqual(self.label, f"unused-{OTHER_UUID}")

    def test_the_lun_of_another_sr_is_not_even_disconnected(self):
        self.pbds["own"] = {"SR": f"ref-{UUID}", "device_config": {"SCSIid": SCSI_ID}}
        self.pbds["other"] = {"SR": "ref-other", "device_config": {"SCSIid": SCSI_ID}}
        SR.Multipath.maps.add(SCSI_ID)
        self.assert_create_fails("SRInUse")
        with self.assertRaisesRegex(xs_errors.XenError, "SRInUse"):
            self.sr("sr_probe").probe()
        self.assertEqual(SR.Multipath.maps, {SCSI_ID})

    def test_probe_lists_the_sr_or_the_luns(self):
        self.assertEqual(self.sr("sr_probe").probe(), f"<UUID>{UUID}</UUID>")
        self.label = f"unused-{UUID}"
        self.assertEqual(self.sr("sr_probe", target="a").probe(), "")
        self.sr("sr_probe").probe()
        self.assert_released()
        with contextlib.redirect_stderr(io.StringIO()) as choices, self.assertRaisesRegex(xs_errors.XenError, "ConfigSCSIid"):
            self.sr("sr_probe", SCSIid="").probe()
        self.assertIn("Devlist", choices.getvalue())

    def test_a_scsi_id_cannot_be_a_path(self):
        with self.assertRaisesRegex(xs_errors.XenError, "ConfigSCSIid"):
            self.sr(SCSIid="../x").attach(UUID)

    def test_attach_and_detach_can_be_repeated(self):
        for _ in range(2):
            self.sr(options="async,nodiscard").attach(UUID)
        self.assertEqual(len(self.calls_of("mount")), 1)
        self.assertEqual(self.options, ["async", "nodiscard", "sync"])
        self.assertEqual(os.stat(self.directory).st_mode & 0o777, 0o700)
        with open(self.multipath_file) as settings:
            self.assertRegex(settings.read(), f'wwid +"{SCSI_ID}"\n +no_path_retry +queue')
        self.assertTrue(self.calls_of("reconfigure") and self.calls_of("open"))
        for _ in range(2):
            self.sr().detach(UUID)
        self.assertEqual(len(self.calls_of("umount")), 1)
        self.assertTrue(self.calls_of("close"))
        self.assert_released()

    def test_attach_does_not_mount_another_volume(self):
        self.label = "vms"
        with self.assertRaisesRegex(xs_errors.XenError, "volume 'vms'"):
            self.sr().attach(UUID)
        self.assertEqual(self.calls_of("mount"), [])
        self.assert_released()

    def test_one_iscsi_portal_is_enough(self):
        with self.assertRaisesRegex(xs_errors.XenError, "ISCSITarget"):
            self.sr(target="down").attach(UUID)
        self.sr(target="down,b").attach(UUID)
        self.assertEqual(LVMoISCSISR.sessions, {"b"})
        self.sr(target="down,b").detach(UUID)
        self.assertEqual(LVMoISCSISR.sessions, set())

    def test_only_a_stopped_mount_is_unmounted_by_force(self):
        self.set_mount("fuse.luna", "dirsync")
        self.sr().attach(UUID)
        self.add_problem("lun-away")
        self.sr().detach(UUID)
        self.sr().attach(UUID)
        self.add_problem("stopped")
        self.sr().attach(UUID)
        self.assertEqual(["--force" in words for words in self.calls_of("umount")], [False, False, True])

    def test_an_outage_does_not_make_attach_unmount(self):
        self.sr().attach(UUID)
        self.add_problem("lun-away")
        with self.assertRaisesRegex(xs_errors.XenError, "why lun-away"):
            self.sr().attach(UUID)
        self.assertEqual(self.calls_of("umount"), [])

    def test_a_foreign_mount_stays(self):
        self.set_mount("ext4")
        with self.assertRaisesRegex(xs_errors.XenError, "ext4"):
            self.sr().detach(UUID)
        self.assertTrue(self.is_mounted)

    def test_a_busy_mount_keeps_its_lun(self):
        self.sr().attach(UUID)
        self.failing.add("umount")
        with self.assertRaisesRegex(xs_errors.XenError, "umount has failed"):
            self.sr().detach(UUID)
        self.assertTrue(SR.Multipath.maps and os.path.exists(self.multipath_file))

    def test_the_firewall_stays_open_for_other_mounts(self):
        self.set_mount("fuse.luna")
        luna_host.close_firewall()
        self.assertEqual(self.calls, [])

    def test_each_mount_gets_its_own_port(self):
        first = luna_host.free_address()
        address, port = first.split(":")
        with socket.socket() as daemon:
            daemon.bind((address, int(port)))
            self.assertNotEqual(luna_host.free_address(), first)

    def test_hosts_with_one_name_differ_in_the_cluster(self):
        self.patch(socket, "gethostname", lambda: "x" * 64)
        names = {luna_host.cluster_name(UUID)[:63], luna_host.cluster_name(OTHER_UUID)[:63]}
        self.assertEqual(len(names), 2)

    def test_delete_frees_only_an_empty_volume(self):
        self.sr().attach(UUID)
        for name in ("filelog.txt", "disk.vhd"):
            open(os.path.join(self.directory, name), "w").close()
        with self.assertRaisesRegex(xs_errors.XenError, "SRNotEmpty.*disk.vhd"):
            self.sr().delete(UUID)
        os.unlink(os.path.join(self.directory, "disk.vhd"))
        self.sr().delete(UUID)
        self.assertEqual(self.label, f"unused-{UUID}")
        self.assert_released()
