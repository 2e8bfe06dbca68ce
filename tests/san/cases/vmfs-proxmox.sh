#!/bin/bash
# "Proxmox VE" of docs/vmware.md, with the plugin and a stand-in for qm that knows the disks only by their names in the storage.
#   SAN_vmfs=DIRECTORY san.sh run -n 2 -s 8G cases/vmfs-proxmox.sh
# shellcheck disable=SC1091,SC2016,SC2317
. check
. disks
. libvirt
. vmfs
CONF=/etc/pve/nodes/one/qemu-server/100.conf
# plugin CODE ARGUMENT...: prints the value of Perl code, in which $p is the plugin and $s the configuration of the storage
plugin() {
    perl -I"$REPO/integrations/proxmox/t/lib" -e 'require shift; $p = "PVE::Storage::Custom::LunaPlugin"; $s = { path => "/srv/vms" };
        @PVE::Storage::Custom::Luna::Command::PROGRAMS = map "$_/luna", split /:/, $ENV{PATH};
        print eval shift; die $@ if $@' "$REPO/integrations/proxmox/LunaPlugin.pm" "$@"
}
volume() { sed -n "/^--$1\$/{n;s/^vms://;s/,.*//;p}" "$CONF"; }
file_of() { plugin 'scalar $p->path($s, shift, "vms")' "$1"; }
qm() {
    local old new
    case $1 in
    status) test -e "$CONF" ;;
    create) printf '%s\n' "${@:3}" >"$CONF" ;;
    start) qemu-io -t none -f qcow2 -c 'write -P 7 1M 4k' "$(file_of "$(volume scsi0)")" ;;
    disk)
        old=$(volume "$4") && new=$(plugin '$p->alloc_image($ARGV[0], $s, 100, "raw", undef, 1)' "$5") &&
            qemu-img convert -t none -f qcow2 -O raw "$(file_of "$old")" "$(file_of "$new")" &&
            sed -i "s|$old|$new|" "$CONF" && plugin '$p->free_image("vms", $s, shift)' "$old"
        ;;
    esac
}
sh() { bash "$@"; }
export -f plugin volume file_of qm sh
export REPO CONF
# page N: this command of the section, without its comment
page() { sed -n '/^## Proxmox VE/,$p' "$REPO/docs/vmware.md" | sed -n '/^```sh/,/^```$/p' | sed -n "$(($1 + 1)){s/ *#.*//;p}"; }
run() { bash -ec "$(page "$1")"; }

prepare
is "without Proxmox VE, the command is refused" "storage.cfg.*\[1\]" run 1
mkdir -p "${CONF%/*}"; printf 'luna: vms\n\tpath /srv/vms\n' >/etc/pve/storage.cfg
touch $CONF; is "a number that is in use is refused" "100 is in use.*\[1\]" run 1; rm $CONF
is "prepare" "$(page 2).*$(page 3).*$(page 4).*\[0\]" run 1
is "  the plugin lists the overlay" "^vms:100/vm-100-disk-0.qcow2 " plugin 'map "$_->{volid}\n", $p->list_images("vms", $s)->@*'
is "create and start" "\[0\]" run 2
is "  with the hardware of VMware" "--memory 32 .*--scsihw pvscsi .*--boot order=scsi0 --net0 vmxnet3=00:50:56:[0-9a-f:]+,bridge=vmbr0" xargs -a $CONF
is "an early --finish is refused" "qm disk move.*\[1\]" run 4
must dmsetup remove "$(view)"
is "after a restart, the same commands start it" "\[0\]" bash -ec "$(page 1); $(page 2)"
is "move the disk" "\[0\]" run 3
is "finish" "no longer needs the old LUN.*\[0\]" run 4
must qemu-io -f raw -c 'write -P 7 1M 4k' "$WANTED"
is "  the disk has the old data and the new" "^ \[0\]" cmp "$(file_of "$(volume scsi0)")" "$WANTED"
is "  nothing else is left" "^images vm-100-disk-1.raw \[0\]" echo "$(files /srv/vms) $(files /srv/vms/images/100)"
is "  no device" "\[0\]" no_view

rm -r $CONF /srv/vms/images
is "a machine that is off is copied" "vm-100-disk-0.raw.*create-100.sh.*\[0\]" "${IMPORT[@]}" --vmid 100
must sh /srv/vms/create-100.sh
is "  to the disk that the script names" "^ \[0\]" cmp "$(file_of "$(volume scsi0)")" /run/vmfs/web.raw
exit "${failed:?}"
