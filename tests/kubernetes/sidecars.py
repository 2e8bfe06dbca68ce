"""Stand-ins for node-driver-registrar and external-provisioner, which neither Debian nor conda-forge packages."""

from concurrent.futures import ThreadPoolExecutor

import grpc
from kube import (
    DRIVER_NAME,
    MAX_WAIT_SECONDS,
    WORK,
    Node,
    create,
    driver_pods,
    get,
    kubectl,
    wait_until,
)
from protobuf import decode, decode_map, field

# The values of SINGLE_NODE_MULTI_WRITER and MULTI_NODE_MULTI_WRITER in the CSI specification.
ACCESS_MODES = {"ReadWriteOnce": 7, "ReadWriteMany": 5}
ACCESS_TYPES = {"Block": field(1, b""), "Filesystem": field(2, field(1, "ext4"))}
REGISTRATION_SOCKET = "/var/lib/kubelet/plugins_registry/luna.sock"
# The servers by the names of their nodes.
registrars = {}


def register(node):
    """Tells a kubelet the socket path that the chart passes to the registrar."""
    containers = driver_pods("node")[0]["spec"]["containers"]
    registrar = next(container for container in containers if container["name"] == "registrar")
    options = dict(argument.split("=") for argument in registrar["args"])
    info = field(1, "CSIPlugin") + field(2, DRIVER_NAME) + field(3, options["--kubelet-registration-path"]) + field(4, "1.0.0")
    methods = {
        "GetInfo": grpc.unary_unary_rpc_method_handler(lambda *_: info),
        "NotifyRegistrationStatus": grpc.unary_unary_rpc_method_handler(lambda *_: b""),
    }
    server = grpc.server(ThreadPoolExecutor(1), [grpc.method_handlers_generic_handler("pluginregistration.Registration", methods)])
    server.add_insecure_port(f"unix:{node.path(REGISTRATION_SOCKET)}")
    server.start()
    wait_until(f"the driver is registered on {node.name}", lambda: get("csinode", node.name)["spec"]["drivers"])
    registrars[node.name] = server


def stop_registrar(node):
    socket = node.path(REGISTRATION_SOCKET)
    registrars.pop(node.name).stop(0).wait()
    socket.unlink(missing_ok=True)


def call_controller(method, request):
    [pod] = driver_pods("controller")
    socket = f"/var/lib/kubelet/pods/{pod['metadata']['uid']}/volumes/kubernetes.io~empty-dir/socket/csi.sock"
    # The real path is too long for a socket address.
    link = WORK / "controller.sock"
    link.unlink(missing_ok=True)
    link.symlink_to(Node(pod["spec"]["nodeName"]).path(socket))
    # The real sidecars send this authority too.
    with grpc.insecure_channel(f"unix:{link}", [("grpc.default_authority", "localhost")]) as channel:
        return decode(channel.unary_unary(f"/csi.v1.Controller/{method}")(request, timeout=MAX_WAIT_SECONDS, wait_for_ready=True))


def provision(name, claim, spec):
    """Creates the volume for a claim, and its PersistentVolume."""
    size_bytes = spec["resources"]["requests"]["storage"]
    capability = ACCESS_TYPES[spec["volumeMode"]] + field(3, field(1, ACCESS_MODES[spec["accessModes"][0]]))
    parameters = {
        **get("storageclass", spec["storageClassName"])["parameters"],
        "csi.storage.k8s.io/pv/name": name,
        "csi.storage.k8s.io/pvc/name": claim["name"],
        "csi.storage.k8s.io/pvc/namespace": claim["namespace"],
    }
    request = field(1, name) + field(2, field(1, size_bytes)) + field(3, capability) + field(4, parameters)
    volume = decode(call_controller("CreateVolume", request)[1][0])
    source = {"driver": DRIVER_NAME, "volumeHandle": volume[2][0].decode(), "volumeAttributes": decode_map(volume[3])}
    if spec["volumeMode"] == "Filesystem":
        source["fsType"] = "ext4"
    inherited = {key: spec[key] for key in ["accessModes", "storageClassName", "volumeMode"]}
    create("PersistentVolume", name, spec={**inherited, "capacity": {"storage": volume[1][0]}, "claimRef": claim, "csi": source})


def delete_volume(name):
    call_controller("DeleteVolume", field(1, get("persistentvolume", name)["spec"]["csi"]["volumeHandle"]))
    kubectl("delete", "persistentvolume", name)
