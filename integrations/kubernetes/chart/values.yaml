image:
  # Required: the repository to which you have pushed the archive of `make csi-image`, such as registry.example.com/luna-csi.
  repository: ""
  # The default is the chart's appVersion.
  tag: ""
  # The pull policy and the names of the pull secrets apply to all images of the chart.
  pullPolicy: IfNotPresent
  pullSecrets: []

# Every node mounts each Luna volume at mountsDirectory/LABEL.
mountsDirectory: /var/lib/luna/mounts
# The kubelet's --root-dir.
kubeletDirectory: /var/lib/kubelet

# Do not change the next two values once claims exist.
driverName: csi.luna
# The directory for claims, at the top of each volume. Clusters that share a volume need different directories.
directory: kubernetes

# Selects the nodes that mount the volume. Pods with claims need the same selector, because the driver reports no topology.
nodeSelector:
  kubernetes.io/os: linux

# Kubernetes cannot change the parameters or the reclaim policy of a class. To change them, delete the class before you upgrade the release.
# Existing claims are not affected.
storageClass:
  create: true
  name: luna
  # Whether claims that name no class get this one.
  default: false
  # The label of the Luna volume. It may be empty if exactly one volume is mounted.
  volume: ""
  # "one" refuses a second writer of a Block claim, except the target of a KubeVirt migration. Guest clusters need "many".
  writers: one
  # Limits for each claim, in IOPS and MiB/s; 0 means no limit. A claim with a limit does not use FUSE bypass.
  iops: 0
  mibs: 0
  # Lets overwrites bypass FUSE too. The disks then do not support discard.
  bypassWrites: false
  reclaimPolicy: Delete
  # Also creates the class NAME-shared with "writers: many", for ISO images, base images and the disks of guest clusters.
  createShared: true

snapshots:
  # Runs the snapshotter and creates a snapshot class: true, false, or "auto" for clusters that have the VolumeSnapshot API.
  enabled: auto
  className: luna
  deletionPolicy: Delete

storageProfile:
  # Fills in CDI's profiles of the storage classes: true, false, or "auto" for clusters that have CDI.
  enabled: auto
  image: registry.k8s.io/kubectl:v1.34.3
  # The names of the classes of this driver that you have created yourself.
  extraClasses: []
  # "csi-clone" is instant, but works only within one Luna volume. Use "copy" if DataVolumes are cloned from one volume to another.
  cloneStrategy: csi-clone

controller:
  replicas: 1
  priorityClassName: system-cluster-critical
  tolerations: []
  resources:
    requests: {cpu: 10m, memory: 64Mi}

node:
  priorityClassName: system-node-critical
  # A pod cannot release its claims without the node plugin, so no taint may evict the plugin.
  tolerations:
    - operator: Exists
  resources:
    requests: {cpu: 10m, memory: 64Mi}

sidecars:
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
  registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.17.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.2.1
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0
  # Set this if SELinux denies the sidecars access to the socket of the privileged driver.
  privileged: false
  resources:
    requests: {cpu: 10m, memory: 32Mi}
