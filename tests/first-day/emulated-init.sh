#!/busybox sh
# shellcheck shell=dash
# The initramfs of an emulated host. At the first boot, it brings the host's own files in /identity. $next_init is on the kernel's command line.
set -eu
/busybox mkdir -p /bin /dev
for name in insmod mount cp sleep; do /busybox ln -s /busybox "/bin/$name"; done
export PATH=/bin
mount -t devtmpfs dev /dev
# A module for instructions that this CPU lacks does not load.
for module in /modules/*.ko; do insmod "$module" || true; done
until [ -b /dev/vda ]; do sleep 1; done
mount -t ext4 /dev/vda /new
[ ! -d /identity ] || cp -a /identity/. /new/
mount --move /dev /new/dev
exec /busybox switch_root /new "${next_init:?}"
