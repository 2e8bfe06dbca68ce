"""The metadata and the paths that KubeVirt and CDI give their pods and claims. docs/internals/assumptions.md has the source of each."""

import uuid

MIGRATING = {"kubevirt.io/migrationJobUID": "1"}
CLONE_SOURCE = {"labels": {"app": "containerized-data-importer", "cdi.kubevirt.io": "cdi-clone-source"}}
CLONE_TARGET = {"labels": {"app": "containerized-data-importer", "cdi.kubevirt.io": "cdi-upload-server"}}
# Below the directory of a launcher pod, virt-handler binds the disk.img of a hot-plugged Filesystem claim here.
HOTPLUGGED_IMAGE = "volumes/kubernetes.io~empty-dir/hotplug-disks/data.img"


def launcher(vm_uid, **labels):
    owner = {"apiVersion": "kubevirt.io/v1", "kind": "VirtualMachineInstance", "name": "vm", "uid": vm_uid, "controller": True}
    return {"labels": {"kubevirt.io": "virt-launcher", "kubevirt.io/created-by": vm_uid, **labels}, "ownerReferences": [owner]}


def hotplug(name, uid, **labels):
    """The arguments are those of the launcher pod."""
    owner = {"apiVersion": "v1", "kind": "Pod", "name": name, "uid": uid, "controller": True}
    return {"labels": {"kubevirt.io": "hotplug-disk", **labels}, "ownerReferences": [owner]}


def clone_claim():
    """A clone begins as this claim, in the namespace of its source."""
    return f"tmp-pvc-{uuid.uuid4()}"


def import_claim():
    """An import or an upload begins as this claim, in its own namespace."""
    return f"prime-{uuid.uuid4()}"
