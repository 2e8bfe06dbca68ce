# The chart's values in the test cluster, which can pull no images. Idle containers and sidecars.py take the place of the sidecars.
image:
  repository: localhost/luna-csi
  pullPolicy: Never
storageClass:
  volume: vms
storageProfile:
  image: localhost/kubectl:test
sidecars:
  provisioner: localhost/toolbox:test
  registrar: localhost/toolbox:test
  resizer: localhost/toolbox:test
  snapshotter: localhost/toolbox:test
