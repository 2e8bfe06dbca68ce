"""Turns a node off and on. The nodes share a kernel, so this removes by hand what a reboot would."""

import os
import signal
import socket
import subprocess
from contextlib import suppress
from pathlib import Path

import sidecars
from kube import (
    DRIVER_NAME,
    MOUNT,
    NODES,
    WORK,
    are_running,
    get,
    is_ready,
    run,
    wait_until,
)


def processes_of(node):
    """The names of the processes in its mount namespace and of their descendants, by their IDs."""
    namespace = str((WORK / f"{node.name}.namespace").stat().st_ino)
    table = [line.split(maxsplit=3) for line in run("ps", "-e", "--forest", "--format=pid=,ppid=,mntns=,comm=").splitlines()]
    found = {}
    for pid, parent, own_namespace, name in table:
        if own_namespace == namespace or int(parent) in found:
            found[int(pid)] = name.split()[-1]
    return found


def send(pids, number):
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def pins_of(node):
    """The loop devices with which its kubelet keeps the attachments open."""
    attached = [os.path.realpath(disk["device"]) for disk in node.attachments()]
    return [pin for device in attached for pin in run("losetup", "--noheadings", "--output=NAME", "--associated", device).split()]


def turn_off(node, pins=()):
    # No process may react to the death of another.
    send(processes_of(node), signal.SIGSTOP)
    wait_until(f"{node.name} has no process", lambda: send(processes_of(node), signal.SIGKILL) or not processes_of(node))
    for pin in pins:
        run("losetup", "--detach", pin)
    mounts = run(*node.enter, "findmnt", "--list", "--noheadings", "--output=TARGET").split()
    for mount in reversed([mount for mount in mounts if mount.startswith("/var/lib/")]):
        subprocess.run([*node.enter, "umount", "--internal-only", "--lazy", "--no-canonicalize", "--quiet", mount], check=False)
    run(*node.enter, "umount", "--lazy", "/run")


def cut_power(node):
    sidecars.stop_registrar(node)
    turn_off(node, pins_of(node))


def shut_down(node):
    """Follows systemd, which stops the kubelet and containerd, unmounts the volume, and only then kills the containers."""
    programs = WORK / "shutdown"
    programs.mkdir()
    (programs / "systemctl").write_text("#!/bin/sh\necho stopping\n")
    (programs / "systemctl").chmod(0o755)
    (programs / "umount.fuse.luna").symlink_to(WORK / "bin/luna")
    sidecars.stop_registrar(node)
    services = {pid for pid, name in processes_of(node).items() if name in ("kubelet", "containerd")}
    send(services, signal.SIGTERM)
    wait_until("the services have stopped", lambda: services.isdisjoint(processes_of(node)))
    try:
        output = run(*node.enter, "sh", "-c", f"PATH={programs}:$PATH umount.fuse.luna {MOUNT} 2>&1")
        assert "by force" not in output, output
    finally:
        turn_off(node)


def is_plugin_listening(node):
    with socket.socket(socket.AF_UNIX) as client:
        return client.connect_ex(str(node.path(f"/var/lib/kubelet/plugins/{DRIVER_NAME}/csi.sock"))) == 0


def boot(node):
    script = Path(__file__).with_name("node.sh")
    start = f'"$@" >>"$LOGS/{node.name}.log" 2>&1 & echo $! >"$WORK/{node.name}.pid"'
    run("sh", "-c", start, "sh", *node.enter, "unshare", "--uts", script, node.name.removeprefix("node"))
    wait_until(f"the plugin runs on {node.name}", lambda: is_plugin_listening(node))
    wait_until(f"{node.name} is ready", lambda: is_ready(get("node", node.name)))
    wait_until("the driver runs", lambda: are_running("node", len(NODES)) and are_running("controller", 1))
    sidecars.register(node)
