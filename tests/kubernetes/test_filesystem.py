"""The ext4 file system of a Filesystem claim is mounted on one node at a time."""

from kube import NODE1, NODE2, CommandError, replace_node_plugins, run
from workloads import DIRECTORY, ClaimTest, Pod, expect_nothing_attached


class Filesystem(ClaimTest):
    def test_a_claim_moves_between_nodes_with_its_data(self):
        claim = self.create_claim("moving", "ReadWriteOnce", "Filesystem")
        first = Pod("first", NODE1, claim)
        first.expect_running()
        self.assertIn(f" {DIRECTORY} ext4 rw", first.shell("cat /proc/mounts"))
        checksum = first.shell(f"head -c 8000000 /dev/urandom | tee {DIRECTORY}/data | sha256sum")
        # A new plugin must be able to unmount what its predecessor has mounted.
        replace_node_plugins()

        second = Pod("second", NODE2, claim)
        self.assertIn(NODE1.name, second.expect_refusal())
        first.delete()
        second.expect_running()
        self.assertEqual(second.shell(f"sha256sum <{DIRECTORY}/data"), checksum)
        second.delete()
        expect_nothing_attached()
        run("/sbin/e2fsck", "-fn", claim.image)

    def test_a_read_only_pod_cannot_write(self):
        claim = self.create_claim("documents", "ReadWriteOnce", "Filesystem")
        author = Pod("author", NODE1, claim)
        author.expect_running()
        neighbor = Pod("neighbor", NODE1, claim, read_only=True, user=0)
        neighbor.expect_running()
        author.shell(f"echo original >{DIRECTORY}/file")
        self.expect_read_only(neighbor)
        author.delete()
        self.expect_read_only(neighbor)
        neighbor.delete()

        alone = Pod("alone", NODE2, claim, read_only=True, user=0)
        alone.expect_running()
        self.expect_read_only(alone)

    def expect_read_only(self, pod):
        with self.assertRaisesRegex(CommandError, "Read-only file system"):
            pod.shell(f"echo changed >{DIRECTORY}/file")
        self.assertEqual(pod.shell(f"cat {DIRECTORY}/file"), "original\n")
