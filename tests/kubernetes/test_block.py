"""A Block claim has one writer, which does not depend on the driver's pod."""

import os

from kube import MOUNT, NODE1, NODE2, NODES, CommandError, create, replace_node_plugins
from workloads import DEVICE, WRITER, ClaimTest, Pod, expect_nothing_attached


class Block(ClaimTest):
    def start_writer(self, name, claim, **options):
        pod = Pod(name, NODE1, claim, WRITER, **options)
        pod.expect_running()
        claim.wait_for_writes()
        return pod

    def test_a_writer_survives_deletion_of_the_driver_pod_and_luna_restart(self):
        claim = self.create_claim("survival")
        writer = self.start_writer("survivor", claim)
        self.assertEqual(len(NODE1.attachments()), 1)

        replace_node_plugins()
        claim.wait_for_writes()
        NODE1.run("luna", "restart", MOUNT)
        claim.wait_for_writes()

        # The lock and the name of its holder have survived too.
        self.assertIn(writer.name, Pod("local-rival", NODE1, claim, WRITER).expect_refusal())
        self.assertIn(NODE1.name, Pod("remote-rival", NODE2, claim, WRITER).expect_refusal())
        claim.wait_for_writes()
        writer.expect_running()

    def test_the_replacement_of_a_pod_deleted_by_force_waits_for_the_old_one(self):
        claim = self.create_claim("forced")
        old = self.start_writer("database", claim)
        with NODE1.hung_kubelet():
            old.delete("--force", "--grace-period=0")
            replacement = Pod("database", NODE2, claim, WRITER)
            self.assertIn(NODE1.name, replacement.expect_refusal())
            claim.wait_for_writes()
            replacement.expect_refusal()
            last_seen = claim.last_record()

        replacement.expect_running()
        self.assertEqual(NODE1.attachments(), [])
        claim.wait_for_writes()
        replacement.expect_running()
        self.assertGreaterEqual(int(replacement.log().removeprefix("starting after record ")), last_seen)

    def test_two_replicas_on_one_node_are_two_writers(self):
        claim = self.create_claim("replicated")
        # The cluster runs no controller for stateful sets, so the test creates the pods.
        labels = {"app": "replicas"}
        template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "main", "image": "localhost/toolbox:test"}]}}
        owner = create("StatefulSet", "replicas", api="apps/v1", spec={"selector": {"matchLabels": labels}, "template": template})
        reference = {"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "replicas", "uid": owner["metadata"]["uid"], "controller": True}
        metadata = {"ownerReferences": [reference]}
        self.start_writer("replicas-0", claim, metadata=metadata)
        Pod("replicas-1", NODE1, claim, WRITER, metadata=metadata).expect_refusal()

    def test_the_driver_sees_a_volume_that_is_mounted_again(self):
        for node in NODES:
            node.run("luna", "umount", MOUNT)
            node.run("luna", "mount", os.environ["LUN"], MOUNT, "--listen=127.0.0.1:0", f"--log={os.environ['LOGS']}/{node.name}-luna.log")
        self.start_writer("latecomer", self.create_claim("remounted"))

    def test_a_read_only_pod_waits_for_the_writer(self):
        claim = self.create_claim("observed")
        writer = self.start_writer("observed", claim)
        reader = Pod("observer", NODE1, claim, read_only=True, user=0)
        self.assertIn(writer.uid, reader.expect_refusal())
        writer.delete()
        self.expect_read_only(reader)
        self.assertEqual(int(reader.shell(f"head -n 1 {DEVICE}")), claim.last_record())

    def test_a_read_only_pod_cannot_write(self):
        claim = self.create_claim("template")
        self.start_writer("author", claim).delete()
        expect_nothing_attached()
        record = claim.last_record()
        for node in [NODE1, NODE2]:
            reader = Pod(f"reader-{node.name}", node, claim, read_only=True, user=0)
            self.expect_read_only(reader)
            self.assertEqual(int(reader.shell(f"head -n 1 {DEVICE}")), record)
        self.assertEqual(claim.last_record(), record)

    def expect_read_only(self, pod):
        pod.expect_running()
        with self.assertRaisesRegex(CommandError, "not permitted|Read-only"):
            pod.shell(f"dd if=/dev/zero of={DEVICE} bs=4096 count=1 conv=fsync")
