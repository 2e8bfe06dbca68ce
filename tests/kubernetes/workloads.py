"""Claims, the pods that use them, and a test case that checks that they leave nothing behind."""

import json
import unittest
from pathlib import Path

import sidecars
from kube import (
    MOUNT,
    NAMESPACE,
    NODE2,
    NODES,
    create,
    get,
    kubectl,
    run,
    wait_until,
)

# KubeVirt runs QEMU as this user and group.
QEMU_ID = 107
DEVICE = "/dev/claim"
DIRECTORY = "/claim"
WRITER = ["writer", DEVICE]
# In this many records, writer.sh verifies all that it has written before.
RING_BLOCKS = 16


class Claim:
    def __init__(self, name, access_mode, volume_mode, storage_class="luna", first_claim=None):
        """With `first_claim`, the volume is created for that claim, and then bound to this one, as CDI does it."""
        self.name = name
        self.is_block = volume_mode == "Block"
        resources = {"requests": {"storage": 64 << 20}}
        spec = {"storageClassName": storage_class, "accessModes": [access_mode], "volumeMode": volume_mode, "resources": resources}
        reference = {"namespace": NAMESPACE, "name": name}
        # The kubelet's loop devices show only this name, and the tests recognize their devices by the namespace.
        self.volume = f"pvc-{NAMESPACE}-{name}"
        sidecars.provision(self.volume, first_claim or reference, spec)
        if first_claim:
            kubectl("patch", "persistentvolume", self.volume, "--patch", json.dumps({"spec": {"claimRef": reference}}))
        self.image = NODE2.path(f"{MOUNT}/kubernetes/{NAMESPACE}/{self.volume}/disk.raw")
        create("PersistentVolumeClaim", name, spec=spec)
        wait_until(f"{name} is bound", lambda: get("pvc", name)["status"]["phase"] == "Bound")

    def last_record(self):
        """Reads the writer's progress from the image, which works even without a kubelet."""
        return int(run("dd", f"if={self.image}", "bs=4096", "count=1", "iflag=direct").strip("\0") or 0)

    def wait_for_writes(self):
        goal = self.last_record() + RING_BLOCKS + 1
        wait_until(f"record {goal} is written to {self.name}", lambda: self.last_record() >= goal)

    def delete(self):
        kubectl("delete", "pvc", self.name)
        sidecars.delete_volume(self.volume)
        assert not self.image.parent.exists(), f"the directory of {self.name} remains"


class Pod:
    """By default, a pod is never restarted, so that one failed write stays visible."""

    def __init__(self, name, node, claim, command=("idle",), *, metadata=None, read_only=False, user=QEMU_ID, restart="Never"):
        self.name = name
        mounts = [{"name": "usr", "mountPath": "/usr", "readOnly": True}]
        container = {"name": "main", "image": "localhost/toolbox:test", "imagePullPolicy": "Never", "command": command, "volumeMounts": mounts}
        if claim.is_block:
            container["volumeDevices"] = [{"name": "claim", "devicePath": DEVICE}]
        else:
            mounts.append({"name": "claim", "mountPath": DIRECTORY})
        spec = {
            "nodeName": node.name,
            "restartPolicy": restart,
            "dnsPolicy": "Default",
            "securityContext": {"runAsUser": user, "runAsGroup": QEMU_ID, "fsGroup": QEMU_ID},
            "containers": [container],
            "volumes": [
                {"name": "claim", "persistentVolumeClaim": {"claimName": claim.name, "readOnly": read_only}},
                {"name": "usr", "hostPath": {"path": "/usr"}},
            ],
        }
        self.uid = create("Pod", name, metadata=metadata, spec=spec)["metadata"]["uid"]

    def status(self):
        return get("pod", self.name)["status"]

    def log(self):
        return kubectl("logs", self.name)

    def shell(self, script):
        return kubectl("exec", self.name, "--", "sh", "-ec", script)

    def expect_running(self):
        wait_until(f"{self.name} starts", lambda: self.status()["phase"] != "Pending")
        assert self.status()["phase"] == "Running", f"{self.name} has exited:\n{self.log()}"

    def expect_restart(self):
        def has_restarted():
            [container] = self.status()["containerStatuses"]
            return container["restartCount"] > 0 and "running" in container["state"]

        wait_until(f"{self.name} runs again", has_restarted)

    def expect_refusal(self):
        """Returns the driver's message, as a user sees it in the pod's events."""

        def refusal():
            assert self.status()["phase"] == "Pending", f"{self.name} was admitted"
            events = get("events", f"--field-selector=involvedObject.uid={self.uid}")["items"]
            return "".join(event["message"].partition("FailedPrecondition desc = ")[2] for event in events)

        return wait_until(f"{self.name} is refused", refusal)

    def delete(self, *options):
        kubectl("delete", "pod", self.name, *options)


def expect_nothing_attached():
    for node in NODES:
        mounts = Path(f"/proc/{node.kubelet_pid}/mounts")
        wait_until(f"{node.name} has no attachment", lambda node=node: not node.attachments())
        wait_until(f"{node.name} has no mount of a claim", lambda mounts=mounts: "/pvc-" not in mounts.read_text())
    wait_until("no loop device is left", lambda: NAMESPACE not in run("losetup", "--list", "--output=BACK-FILE"))


class ClaimTest(unittest.TestCase):
    def create_claim(self, name, access_mode="ReadWriteMany", volume_mode="Block", **options):
        claim = Claim(name, access_mode, volume_mode, **options)
        self.addCleanup(claim.delete)
        return claim

    def tearDown(self):
        kubectl("delete", "pods", "--all")
        expect_nothing_attached()
