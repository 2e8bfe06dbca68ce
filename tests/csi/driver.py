"""A driver process and its client. The messages are encoded here, so they share no code with the driver."""

import os
import subprocess

import grpc
from protobuf import decode, field

MIB = 1 << 20
READ_ONLY_MANY = 3
READ_WRITE_MANY = 5
READ_WRITE_ONCE_POD = 6
READ_WRITE_ONCE = 7
CHANNEL_OPTIONS = [("grpc.default_authority", "localhost"), ("grpc.use_local_subchannel_pool", 1), ("grpc.initial_reconnect_backoff_ms", 100)]


def block(mode=READ_WRITE_MANY):
    return field(1, b"") + field(3, field(1, mode))


def file_system(mode=READ_WRITE_ONCE, kind="ext4", options=""):
    return field(2, field(1, kind) + field(2, options)) + field(3, field(1, mode))


BLOCK = block()
EXT4 = file_system()


def of_claim(name, namespace="shop"):
    return {"csi.storage.k8s.io/pvc/namespace": namespace, "csi.storage.k8s.io/pvc/name": name}


def with_writers(parameters):
    """Most tests need no pod, so they use a class with many writers. `writers=None` leaves the choice to the driver."""
    return {key: value for key, value in {"writers": "many", **parameters}.items() if value is not None}


class Driver:
    def __init__(self, host):
        self.host = host
        self.start()

    def start(self):
        endpoint = f"unix://{self.host.dir}/csi.sock"
        arguments = ["all", "--endpoint", endpoint, "--node-name", self.host.name, "--mounts", self.host.mount.parent]
        with open(self.host.dir / "driver.log", "a") as log:
            self.process = subprocess.Popen([os.environ["LUNA_CSI_BIN"], *arguments], stderr=log)
        self.channel = grpc.insecure_channel(endpoint, CHANNEL_OPTIONS)
        self.call("Identity/Probe", wait_for_ready=True)

    def kill(self):
        self.channel.close()
        self.process.kill()
        self.process.wait()

    def call(self, method, request=b"", timeout=180, **options):
        return decode(self.channel.unary_unary(f"/csi.v1.{method}")(request, timeout=timeout, **options))

    def create(self, name, size=16 * MIB, capability=BLOCK, source=None, limit=0, **parameters):
        request = field(1, name) + field(2, field(1, size) + field(2, limit)) + field(3, capability) + field(4, with_writers(parameters))
        if source:
            request += field(6, field(1 if "@" in source else 2, field(1, source)))
        return decode(self.call("Controller/CreateVolume", request)[1][0])[2][0].decode()

    def delete(self, volume, **options):
        self.call("Controller/DeleteVolume", field(1, volume), **options)

    def expand(self, volume, size):
        return self.call("Controller/ControllerExpandVolume", field(1, volume) + field(2, field(1, size)))[1][0]

    def snapshot(self, volume, name):
        return decode(self.call("Controller/CreateSnapshot", field(1, volume) + field(2, name))[1][0])[2][0].decode()

    def delete_snapshot(self, snapshot):
        self.call("Controller/DeleteSnapshot", field(1, snapshot))

    def list_snapshots(self, count=0, token="", source="", snapshot=""):
        """Returns the sizes by ID, and the token of the next page."""
        reply = self.call("Controller/ListSnapshots", field(1, count) + field(2, token) + field(3, source) + field(4, snapshot))
        entries = [decode(decode(entry)[1][0]) for entry in reply[1]]
        return {entry[2][0].decode(): entry[1][0] for entry in entries}, b"".join(reply[2]).decode()

    def target(self, name):
        return self.host.dir / "pods" / name

    def publish(self, volume, name, capability=BLOCK, read_only=False, **context):
        request = field(1, volume) + field(4, str(self.target(name))) + field(5, capability) + field(6, read_only) + field(8, with_writers(context))
        self.call("Node/NodePublishVolume", request)
        return self.target(name)

    def call_on_target(self, method, volume, name):
        return self.call(f"Node/{method}", field(1, volume) + field(2, str(self.target(name))))

    def unpublish(self, volume, name):
        self.call_on_target("NodeUnpublishVolume", volume, name)

    def expand_target(self, volume, name):
        return self.call_on_target("NodeExpandVolume", volume, name)[1][0]

    def total_bytes(self, volume, name):
        return decode(self.call_on_target("NodeGetVolumeStats", volume, name)[1][0])[2][0]
