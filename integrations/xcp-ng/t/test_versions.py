"""The driver works with the current and the earlier version of sm, and changes nothing under one that it does not know."""

import ast
import pathlib
import shutil
import subprocess
import sys
import tempfile
import unittest

import FileSR
import luna_gc
import luna_sm
import xs_errors
from host import UUID, HostTest
from luna_command import LunaError

STAND_INS = pathlib.Path(FileSR.__file__).parent
DRIVER = pathlib.Path(luna_sm.__file__).parent


class Modules(unittest.TestCase):
    def attach_with_renamed(self, old: str, new: str) -> "subprocess.CompletedProcess[bytes]":
        """Runs a test of iSCSI under stand-ins in which a module and its class have another name."""
        with tempfile.TemporaryDirectory() as scratch:
            copy = pathlib.Path(scratch)
            for path in [*STAND_INS.glob("*.py"), *STAND_INS.parent.glob("*.py")]:
                (copy / path.name.replace(old, new)).write_text(path.read_text().replace(old, new))
            for path in DRIVER.glob("*.py"):
                shutil.copy(str(path), scratch)
            test = "test_lifecycle.Lifecycle.test_one_iscsi_portal_is_enough"
            words = [sys.executable, "-B", "-E", "-m", "unittest", test]
            return subprocess.run(words, cwd=scratch, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)

    def test_the_iscsi_driver_may_have_its_earlier_name(self) -> None:
        result = self.attach_with_renamed("LVMoISCSISR", "LVHDoISCSISR")
        self.assertEqual(result.returncode, 0, result.stdout)

    def test_a_module_that_has_moved_is_named(self) -> None:
        for module in ("LVMoISCSISR", "devscan"):
            result = self.attach_with_renamed(module, "moved")
            self.assertNotEqual(result.returncode, 0)
            self.assertRegex(result.stdout.decode(), f"does not know this version.*{module}.*update luna-xcp-ng")

    def test_one_file_imports_sm(self) -> None:
        modules_of_sm = {path.stem for path in STAND_INS.glob("*.py")}
        importers = set()
        for path in DRIVER.glob("*.py"):
            nodes = list(ast.walk(ast.parse(path.read_text())))
            imported = {alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names}
            imported.update(node.module or "" for node in nodes if isinstance(node, ast.ImportFrom))
            if imported & modules_of_sm:
                importers.add(path.name)
        self.assertEqual(importers, {"luna_sm.py"})


class UnknownVersion(HostTest):
    def test_nothing_changes_but_disks_are_deactivated(self) -> None:
        self.set_mount("fuse.luna")
        self.addCleanup(setattr, FileSR.FileSR, "_checkmount", FileSR.FileSR._checkmount)
        del FileSR.FileSR._checkmount
        for command in ("sr_create", "sr_attach", "sr_scan", "sr_delete", "vdi_create", "vdi_activate"):
            with self.assertRaisesRegex(xs_errors.XenError, "lacks FileSR._checkmount"):
                self.sr(command)
        with self.assertRaisesRegex(LunaError, "lacks FileSR._checkmount"):
            luna_gc.collect(UUID)
        self.assertEqual(self.calls, [])
        self.assertTrue(self.sr("vdi_deactivate").vdi("disk").is_loaded)
        self.sr(None).check_sr(UUID)
        self.assertIn("lacks FileSR._checkmount", self.session.xenapi.message.create.call_args[0][-1])
