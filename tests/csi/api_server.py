"""A stand-in for the API server that only knows PersistentVolumes and the metadata of pods. tests/kubernetes uses the real one."""

import json
import os
import ssl
import threading
import uuid
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import kubevirt
from hosts import ClusterTest, run

ACCOUNT = Path("/run/secrets/kubernetes.io/serviceaccount")
TOKEN = "test-token"
pods = {}
volumes = {}
# The names of the pods for which the server fails.
failing = set()


def page_of_volumes(token):
    """A server may return fewer items than the limit."""
    names = sorted(name for name in list(volumes) if name > token)
    return {"metadata": {"continue": names[0]} if names[1:] else {}, "items": [volumes[name] for name in names[:1]]}


def find(url):
    match url.path.removeprefix("/api/v1/").split("/"):
        case ["namespaces", namespace, "pods", name] if name in pods and pods[name]["namespace"] == namespace:
            return {"metadata": pods[name]}
        case ["persistentvolumes", name]:
            return volumes.get(name)
        case ["persistentvolumes"]:
            return page_of_volumes(parse_qs(url.query).get("continue", [""])[0])
    return None


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path.rpartition("/")[2] in failing:
            self.send_error(503)
            return
        found = find(urlsplit(self.path))
        if self.headers["Authorization"] != f"Bearer {TOKEN}" or not found:
            self.send_error(403)
            return
        body = json.dumps(found).encode()
        self.send_response(200)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def new_certificate():
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", ACCOUNT / "key"]
    extensions = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    run("openssl", "req", "-x509", *key, *extensions, "-subj", "/CN=test", "-out", ACCOUNT / "ca.crt")


def start():
    """Returns the server, which drivers find if they start later."""
    ACCOUNT.mkdir(parents=True, exist_ok=True)
    (ACCOUNT / "token").write_text(TOKEN)
    new_certificate()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(ACCOUNT / "ca.crt", ACCOUNT / "key")
    server = HTTPServer(("127.0.0.1", 0), Handler)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    os.environ.update(KUBERNETES_SERVICE_HOST="127.0.0.1", KUBERNETES_SERVICE_PORT=str(server.server_port))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server


def new_pod(name, **metadata):
    """Returns the volume context that the kubelet would send for this pod and the chart's storage class."""
    pods[name] = {"name": name, "namespace": "shop", "uid": str(uuid.uuid4()), **metadata}
    return {"writers": "one", **{f"csi.storage.k8s.io/pod.{key}": pods[name][key] for key in ("name", "namespace", "uid")}}


def name_and_uid(pod):
    return {key: pod[f"csi.storage.k8s.io/pod.{key}"] for key in ("name", "uid")}


def hotplug_pod(launcher, **labels):
    return new_pod(f"hp-volume-{uuid.uuid4()}", **kubevirt.hotplug(**name_and_uid(launcher), **labels))


class Vm:
    def __init__(self):
        self.uid = str(uuid.uuid4())

    def launcher(self, **labels):
        return new_pod(f"virt-launcher-{uuid.uuid4()}", **kubevirt.launcher(self.uid, **labels))

    def target(self):
        return self.launcher(**kubevirt.MIGRATING)

    def hotplug_target(self):
        return hotplug_pod(self.target(), **kubevirt.MIGRATING)


def bind(volume, claim, name=None, driver="csi.luna", phase="Bound"):
    """Creates a PersistentVolume for the claim NAMESPACE/NAME, or binds it anew."""
    name = name or volume.split("/")[1]
    reference = dict(zip(("namespace", "name"), claim.split("/"), strict=True))
    spec = {"csi": {"driver": driver, "volumeHandle": volume}, "claimRef": reference, "volumeMode": "Block"}
    volumes[name] = {"metadata": {"name": name, "uid": name}, "spec": spec, "status": {"phase": phase}}


class ApiTest(ClusterTest):
    """Its drivers have an API server."""

    def setUp(self):
        volumes.clear()
        server = start()
        self.addCleanup(os.environ.pop, "KUBERNETES_SERVICE_HOST")
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        super().setUp()
