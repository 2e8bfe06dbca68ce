apiVersion: v2
name: luna-csi
description: A CSI driver that keeps all VM disks on one shared LUN (preview)
type: application
# Both versions follow Cargo.toml, which `make test-kubernetes` checks.
version: 0.8.0
appVersion: "0.8.0"
keywords: [csi, kubevirt, san, storage]
