"""Access to the running cluster: its API, its nodes, and the release of the chart."""

import json
import os
import signal
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

CHART = Path(os.environ["TREE"], "integrations/kubernetes/chart")
WORK = Path(os.environ["WORK"])
NAMESPACE = os.environ["RUN_ID"]
DRIVER_NAMESPACE = "luna-system"
DRIVER_NAME = "csi.luna"
MOUNT = "/var/lib/luna/mounts/vms"
# The kubelet waits up to two minutes before it repeats a failed call.
MAX_WAIT_SECONDS = 180


class CommandError(Exception):
    """A command has failed. The message contains its output."""


def run(*command, stdin=""):
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=2 * MAX_WAIT_SECONDS, check=False)
    if result.returncode != 0:
        raise CommandError(f"{command} exited with {result.returncode}:\n{result.stdout}{result.stderr}")
    return result.stdout


def wait_until(description, condition):
    """Returns the first true result of `condition`."""
    deadline = time.monotonic() + MAX_WAIT_SECONDS
    while not (result := condition()):
        if time.monotonic() > deadline:
            events = kubectl("get", "events", "--all-namespaces", "--field-selector=type=Warning", "--sort-by=.lastTimestamp")
            raise AssertionError("\n".join([f"timed out waiting until {description}; the last warnings are:", *events.splitlines()[-8:]]))
        time.sleep(1)
    return result


def kubectl(*arguments, stdin=""):
    return run("kubectl", *arguments, stdin=stdin)


def get(*arguments):
    return json.loads(kubectl("get", "--output=json", *arguments))


def create(kind, name, api="v1", metadata=None, **fields):
    manifest = {"apiVersion": api, "kind": kind, "metadata": {"name": name, **(metadata or {})}, **fields}
    return json.loads(kubectl("create", "--output=json", "--filename=-", stdin=json.dumps(manifest)))


def install_chart(*options):
    values = Path(__file__).with_name("values.yaml")
    release = ["luna", CHART, "--namespace", DRIVER_NAMESPACE, "--create-namespace", "--values", values]
    notes = run("helm", "upgrade", "--install", *release, *options)
    wait_until("one controller runs", lambda: are_running("controller", 1))
    wait_until("the node plugins run", lambda: are_running("node", len(NODES)))
    return notes


def replace_node_plugins():
    kubectl("delete", "pods", "--namespace", DRIVER_NAMESPACE, *[pod["metadata"]["name"] for pod in driver_pods("node")])
    wait_until("new node plugins run", lambda: are_running("node", len(NODES)))


def driver_pods(component):
    return get("pods", "--namespace", DRIVER_NAMESPACE, f"--selector=app.kubernetes.io/component={component}")["items"]


def are_running(component, count):
    pods = driver_pods(component)
    return len(pods) == count and all(is_ready(pod) for pod in pods)


def is_ready(pod):
    return any(condition["type"] == "Ready" and condition["status"] == "True" for condition in pod["status"].get("conditions", []))


class Node:
    def __init__(self, name):
        self.name = name
        self.enter = ["nsenter", f"--mount={WORK}/{name}.namespace"]

    @property
    def kubelet_pid(self):
        return int((WORK / f"{self.name}.pid").read_text())

    def path(self, path):
        """The path at which the test sees a file of this node."""
        return Path(f"/proc/{self.kubelet_pid}/root{path}")

    def run(self, *command):
        return run("nsenter", f"--target={self.kubelet_pid}", "--mount", "--uts", *command)

    def attachments(self):
        return json.loads(self.run("luna", "status", "--json", MOUNT))["disks"]

    @contextmanager
    def hung_kubelet(self):
        os.kill(self.kubelet_pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(self.kubelet_pid, signal.SIGCONT)


NODE1 = Node("node1")
NODE2 = Node("node2")
NODES = [NODE1, NODE2]
