"""FileSR never sees a directory that is not a usable mount of the SR's volume, and a disk can be deactivated in any case."""

import os
from unittest import mock

import cleanup
import FileSR
import luna_gc
import luna_mount
import xs_errors
from host import UUID, HostTest
from luna_command import LunaError


class Guards(HostTest):
    def assert_refused(self, reason):
        with self.assertRaisesRegex(xs_errors.XenError, reason):
            self.sr().scan(UUID)
        for command in ("vdi_create", "vdi_activate", "vdi_snapshot", "vdi_delete"):
            with self.assertRaisesRegex(xs_errors.XenError, reason):
                self.sr(command).vdi("disk")
        with self.assertRaisesRegex(xs_errors.XenError, reason):
            self.sr(None).vdi("disk").attach(UUID, "disk")
        with self.assertRaisesRegex(LunaError, reason):
            luna_gc.collect(UUID)
        for command in ("vdi_deactivate", "vdi_detach"):
            self.assertEqual(self.sr(command).vdi("disk").path, f"{self.directory}/disk.vhd")
        self.assertEqual(FileSR.accesses + cleanup.runs, [])

    def test_a_plain_directory(self):
        os.mkdir(self.directory)
        self.assert_refused("is not mounted")

    def test_another_file_system(self):
        self.set_mount("ext4")
        self.assert_refused("of the type ext4")

    def test_another_volume(self):
        self.set_mount("fuse.luna")
        self.label = "vms"
        self.assert_refused("volume 'vms' instead")

    def test_a_mount_without_sync(self):
        self.set_mount("fuse.luna", "dirsync")
        self.assert_refused("lacks the mount option 'sync'")

    def test_a_read_only_mount(self):
        self.set_mount("fuse.luna", "ro,sync")
        self.assert_refused("read-only")

    def test_an_evicted_host(self):
        self.set_mount("fuse.luna")
        self.add_problem("stopped")
        self.assert_refused("why stopped.*pbd-plug")

    def test_an_unreachable_lun(self):
        self.set_mount("fuse.luna")
        self.add_problem("lun-away")
        self.assert_refused("why lun-away; what to do")

    def test_an_outage_before_the_lease_has_expired(self):
        self.set_mount("fuse.luna")
        self.silent_luns.append({"ms": 5000})
        self.assert_refused("not answered for 5 s")

    def test_a_silent_daemon(self):
        self.set_mount("fuse.luna")
        self.failing.add("status")
        self.assert_refused("status has failed")

    def test_a_path_failover_is_waited_for(self):
        self.set_mount("fuse.luna")
        self.add_problem("lun-away")
        self.patch(luna_mount, "MAX_OUTAGE_S", 60)
        with mock.patch("time.sleep", lambda seconds: self.problems.clear()):
            self.sr("vdi_create").vdi("disk")
        self.assertEqual(FileSR.accesses, ["load"])

    def test_the_problems_of_other_hosts_leave_the_sr_usable(self):
        self.set_mount("fuse.luna")
        self.add_problem("silent")
        self.sr().scan(UUID)
        luna_gc.collect(UUID)
        self.assertEqual(FileSR.accesses + cleanup.runs, ["scan", UUID])
        self.assertEqual(self.calls_of("start")[0][-1], "luna-sr-gc@" + UUID.replace("-", "\\x2d") + ".service")

    def test_the_health_check_alerts_and_never_fails(self):
        self.set_mount("fuse.luna")
        self.sr().check_sr(UUID)
        self.session.xenapi.message.create.assert_not_called()
        self.add_problem("stopped")
        self.sr(SCSIid="not valid").check_sr(UUID)
        self.assertIn("why stopped", self.session.xenapi.message.create.call_args[0][-1])
