"""A stand-in for the API server that only knows the metadata of pods. tests/kubernetes uses the real one."""

import json
import os
import ssl
import threading
import uuid
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from hosts import run

ACCOUNT = Path("/run/secrets/kubernetes.io/serviceaccount")
TOKEN = "test-token"
pods = {}
# The names of the pods for which the server fails.
failing = set()


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        name = self.path.removeprefix("/api/v1/namespaces/shop/pods/")
        if name in failing:
            self.send_error(503)
            return
        metadata = pods.get(name)
        if self.headers["Authorization"] != f"Bearer {TOKEN}" or not metadata:
            self.send_error(403)
            return
        body = json.dumps({"metadata": metadata}).encode()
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
