"""A node fails, or reboots without a drain."""

import json

import power
from kube import MOUNT, NODE1, NODE2, get, kubectl, wait_until
from workloads import DEVICE, DIRECTORY, WRITER, ClaimTest, Pod

OUT_OF_SERVICE = "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute"


class NodeLoss(ClaimTest):
    def declare_out_of_service(self, node):
        kubectl("taint", "node", node.name, OUT_OF_SERVICE)
        self.addCleanup(kubectl, "taint", "node", node.name, f"{OUT_OF_SERVICE}-")
        wait_until("Kubernetes has removed the pods", lambda: not get("pods")["items"])

    def expect_continuation(self, writer, claim, last_record):
        writer.expect_running()
        claim.wait_for_writes()
        writer.expect_running()
        self.assertGreaterEqual(int(writer.log().removeprefix("starting after record ")), last_record)

    def test_the_pods_of_a_failed_node_continue_on_another(self):
        disk = self.create_claim("failed-disk")
        files = self.create_claim("failed-files", "ReadWriteOnce", "Filesystem")
        Pod("writer", NODE1, disk, WRITER).expect_running()
        server = Pod("server", NODE1, files)
        server.expect_running()
        server.shell(f"echo flushed >{DIRECTORY}/file; sync -f {DIRECTORY}/file")
        disk.wait_for_writes()
        last_record = disk.last_record()

        power.cut_power(NODE1)
        try:
            self.declare_out_of_service(NODE1)
            writer = Pod("writer", NODE2, disk, WRITER)
            server = Pod("server", NODE2, files)
            self.expect_continuation(writer, disk, last_record)
            server.expect_running()
            self.assertEqual(server.shell(f"cat {DIRECTORY}/file"), "flushed\n")
        finally:
            power.boot(NODE1)
        # The kubelet still has the directories of its former pods.
        self.expect_continuation(writer, disk, last_record)
        self.assertEqual(NODE1.attachments(), [])

    def test_the_taint_on_a_node_that_still_writes_admits_no_second_writer(self):
        disk = self.create_claim("mistaken")
        Pod("writer", NODE1, disk, WRITER).expect_running()
        with NODE1.hung_kubelet():
            self.declare_out_of_service(NODE1)
            writer = Pod("writer", NODE2, disk, WRITER)
            self.assertIn(NODE1.name, writer.expect_refusal())
            disk.wait_for_writes()
            last_record = disk.last_record()
        self.expect_continuation(writer, disk, last_record)

    def test_a_reboot_without_a_drain_is_no_crash(self):
        disk = self.create_claim("rebooted-disk")
        files = self.create_claim("rebooted-files", "ReadWriteOnce", "Filesystem")
        # Like QEMU, this writer keeps its device open.
        writer = Pod("writer", NODE1, disk, ["sh", "-c", f"exec writer {DEVICE} 3<{DEVICE}"], restart="Always")
        script = f"trap 'echo unflushed >{DIRECTORY}/file; exit' TERM; sleep 86400 & wait"
        server = Pod("server", NODE1, files, ["sh", "-c", script], restart="Always")
        server.expect_running()
        disk.wait_for_writes()
        last_record = disk.last_record()

        try:
            power.shut_down(NODE1)
            status = json.loads(NODE2.run("luna", "status", "--json", MOUNT))
            self.assertEqual([member["name"] for member in status["members"]], [NODE2.name])
        finally:
            power.boot(NODE1)
        for pod in (writer, server):
            pod.expect_restart()
        self.expect_continuation(writer, disk, last_record)
        self.assertEqual(server.shell(f"cat {DIRECTORY}/file"), "unflushed\n")
