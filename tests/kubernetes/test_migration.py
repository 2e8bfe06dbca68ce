"""QEMU migrates a writing guest between pods that have the owner, labels and disk options of KubeVirt's pods."""

import json
import socket

import kubevirt
from kube import MAX_WAIT_SECONDS, NODE1, NODE2, wait_until
from workloads import DEVICE, WRITER, ClaimTest, Pod

QMP_PORT = 4444
MIGRATION_PORT = 4445
QEMU = [
    *["/usr/bin/qemu-system-x86_64", "-nodefaults", "-display", "none", "-accel", "tcg", "-m", "128", "-no-reboot", "-serial", "stdio"],
    *["-kernel", "/vmlinuz", "-initrd", "/initrd", "-append", "console=ttyS0 quiet panic=-1 no_timer_check cryptomgr.notests"],
    *["-drive", f"file={DEVICE},format=raw,if=virtio,cache=none,aio=native,discard=unmap,werror=stop"],
    *["-qmp", f"tcp:0.0.0.0:{QMP_PORT},server=on,wait=off"],
]
VM_UID = "uid-of-vm"
VM = kubevirt.launcher(VM_UID)


def qmp(pod, command, **arguments):
    def connect():
        try:
            return socket.create_connection((pod.status()["podIP"], QMP_PORT), MAX_WAIT_SECONDS)
        except ConnectionRefusedError:
            return None

    with wait_until(f"QEMU listens in {pod.name}", connect) as connection, connection.makefile() as lines:
        replies = (message for message in map(json.loads, lines) if "return" in message or "error" in message)
        for request in [{"execute": "qmp_capabilities"}, {"execute": command, "arguments": arguments}]:
            connection.sendall(json.dumps(request).encode())
            reply = next(replies)
            assert "return" in reply, f"{request} failed in {pod.name}: {reply}"
        return reply["return"]


class Migration(ClaimTest):
    def test_a_vm_migrates_there_and_back_and_cannot_run_twice(self):
        claim = self.create_claim("vm-disk")
        source = Pod("launcher", NODE1, claim, QEMU, metadata=VM)
        source.expect_running()
        claim.wait_for_writes()
        self.expect_no_twin(claim)

        for node in [NODE2, NODE1]:
            metadata = kubevirt.launcher(VM_UID, **kubevirt.MIGRATING)
            target = Pod(f"launcher-{node.name}", node, claim, [*QEMU, "-incoming", f"tcp:0.0.0.0:{MIGRATION_PORT}"], metadata=metadata)
            target.expect_running()
            self.expect_no_twin(claim)
            self.migrate(source, target)
            source.delete()
            claim.wait_for_writes()
            self.assertEqual(qmp(target, "query-status")["status"], "running")
            self.assertNotIn("starting after", target.log(), "the guest has booted again")
            source = target

        # The last target alone must keep others out, although it was admitted with a shared lock.
        wait_until("the source has released the disk", lambda: not NODE2.attachments())
        self.expect_no_twin(claim)

    def migrate(self, source, target):
        self.assertEqual(qmp(target, "query-status")["status"], "inmigrate")
        qmp(source, "migrate", uri=f"tcp:{target.status()['podIP']}:{MIGRATION_PORT}")
        wait_until("the migration ends", lambda: qmp(source, "query-migrate")["status"] in ["completed", "failed"])
        result = qmp(source, "query-migrate")
        self.assertEqual(result["status"], "completed", result)

    def expect_no_twin(self, claim):
        twins = [Pod(f"twin-{node.name}", node, claim, WRITER, metadata=VM) for node in [NODE1, NODE2]]
        for twin in twins:
            twin.expect_refusal()
            twin.delete()
