"""The chart checks its values, follows the cluster's APIs, and grants few rights. main.py has already installed it once."""

import json
import unittest

from kube import (
    CHART,
    DRIVER_NAME,
    DRIVER_NAMESPACE,
    NAMESPACE,
    CommandError,
    create,
    get,
    install_chart,
    kubectl,
    run,
)

REPOSITORY = "--set=image.repository=localhost/luna-csi"


def submit(*options):
    """Has the API server validate the rendered chart without storing it. Returns the first object of each kind."""
    manifests = run("helm", "template", "other", CHART, REPOSITORY, "--set=driverName=other.luna,storageClass.name=other", *options)
    lines = kubectl("create", "--dry-run=server", "--validate=strict", "--filename=-", '--output=jsonpath={@}{"\\n"}', stdin=manifests)
    return {item["kind"]: item for item in map(json.loads, reversed(lines.splitlines()))}


def add_api(group, version, kind, plural):
    """Defines a custom resource that accepts any content."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [{"name": version, "served": True, "storage": True, "schema": schema}]
    spec = {"group": group, "scope": "Cluster", "names": {"kind": kind, "plural": plural}, "versions": versions}
    metadata = {"annotations": {"api-approved.kubernetes.io": "unapproved, only for a test"}}
    create("CustomResourceDefinition", f"{plural}.{group}", api="apiextensions.k8s.io/v1", metadata=metadata, spec=spec)
    kubectl("wait", "--for=condition=Established", f"crd/{plural}.{group}")


class Chart(unittest.TestCase):
    def test_the_api_server_accepts_the_defaults(self):
        run("helm", "lint", "--strict", CHART, REPOSITORY)
        objects = submit()
        self.assertEqual(objects["StorageClass"]["parameters"], {"writers": "one"})
        self.assertNotIn("Job", objects)

    def test_the_chart_has_the_version_of_luna(self):
        version = run("luna", "--version").split()[1]
        lines = run("helm", "show", "chart", CHART).splitlines()
        self.assertIn(f"version: {version}", lines)
        self.assertIn(f"appVersion: {version}", lines)

    def test_values_arrive_unchanged(self):
        objects = submit(
            "--set-string=storageClass.volume=007,kubeletDirectory=/srv/a: #b/",
            "--set-json=storageClass.iops=1000000",
            "--set=storageClass.mibs=50,storageClass.bypassWrites=true,storageClass.default=true,nodeSelector.san=true",
            "--set=image.pullSecrets={no},sidecars.privileged=true,storageProfile.enabled=true",
        )
        parameters = {"volume": "007", "iops": "1000000", "mibs": "50", "bypassWrites": "true", "writers": "one"}
        self.assertEqual(objects["StorageClass"]["parameters"], parameters)
        pod = objects["DaemonSet"]["spec"]["template"]["spec"]
        self.assertEqual(pod["nodeSelector"]["san"], "true")
        self.assertEqual(pod["imagePullSecrets"], [{"name": "no"}])
        self.assertIn("/srv/a: #b/plugins_registry", [volume["hostPath"]["path"] for volume in pod["volumes"]])
        self.assertIn("Job", objects)

    def test_wrong_values_are_refused_by_name(self):
        refusals = {
            "image.repository=": "image.repository is not set",
            "image.repository=localhost/luna-csi:1": "Move it to image.tag",
            "storageClass.writers=two": "writers': value must be one of 'one', 'many'",
            "storageClass.iops=-1": "iops': minimum",
            "storageClass.label=vms": "'label' not allowed",
            "storageClass.volume=/srv/vms": "volume': .* does not match",
            "directory=../other": "directory': .* does not match",
            "kubeletDirectory=kubelet": "kubeletDirectory': .* does not match",
        }
        for setting, message in refusals.items():
            with self.subTest(setting), self.assertRaisesRegex(CommandError, message):
                submit(f"--set={setting}")

    def test_an_upgrade_adds_snapshots_and_the_storage_profile(self):
        self.assertIn("Snapshots are off", install_chart())
        add_api("snapshot.storage.k8s.io", "v1", "VolumeSnapshotClass", "volumesnapshotclasses")
        add_api("cdi.kubevirt.io", "v1beta1", "StorageProfile", "storageprofiles")
        # CDI creates an empty profile for each storage class.
        classes = ["luna", "luna-shared", "fast"]
        for name in classes:
            create("StorageProfile", name, api="cdi.kubevirt.io/v1beta1", spec={})
        self.assertNotIn("Snapshots are off", install_chart("--set=storageProfile.extraClasses={fast}"))
        self.assertEqual(get("volumesnapshotclass", "luna")["driver"], DRIVER_NAME)
        for name in classes:
            profile = get("storageprofile", name)["spec"]
            self.assertEqual(profile["cloneStrategy"], "csi-clone")
            self.assertEqual(profile["claimPropertySets"][0], {"accessModes": ["ReadWriteMany"], "volumeMode": "Block"})

    def test_the_job_sets_the_chosen_clone_strategy(self):
        job = submit("--set=storageProfile.enabled=true,storageProfile.cloneStrategy=copy")["Job"]
        self.assertIn("cloneStrategy: copy", " ".join(job["spec"]["template"]["spec"]["containers"][0]["args"]))

    def test_the_node_plugin_may_only_get_pods(self):
        def rights(account):
            user = f"system:serviceaccount:{DRIVER_NAMESPACE}:{account}"
            table = kubectl("auth", "can-i", "--list", "--namespace", NAMESPACE, "--as", user)
            return {" ".join(line.split()) for line in table.splitlines()}

        self.assertEqual(rights("luna-csi-node") - rights("default"), {"pods [] [] [get]"})
