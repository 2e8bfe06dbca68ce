#!/bin/sh
# Writes a copy of this host's QEMU that lacks the devices of VMware, as Red Hat's build does. Their names are changed in the program itself,
# so it neither lists nor accepts them.
#
#   tests/hosts/qemu-without-vmware.sh FILE
set -eu
perl -0777 -pe 's/(pvscsi|mptsas1068|vmxnet3)\0/\U$1\0/g' <"$(command -v qemu-system-x86_64)" >"$1"
chmod 755 "$1"
