#!/bin/bash
# A systemd.generator(7). For each Luna volume in fstab that has the option x-luna.wait, it starts luna-wait@.service at boot, and makes the
# services that use volumes wait for that.
set -euo pipefail
output=$1
users=(libvirtd virtqemud libvirt-guests pve-guests pve-ha-lrm luna-ha luna-protect luna-snapshot@)

while read -r escaped_dir options; do
    [[ ,$options, == *,x-luna.wait,* ]] || continue
    # systemd names the mount unit after the path without symbolic links.
    dir=$(realpath --canonicalize-missing -- "$(printf %b "$escaped_dir")")
    unit=$(systemd-escape --path --template=luna-wait@.service -- "$dir") || continue
    mkdir -p "$output/remote-fs.target.d"
    printf '[Unit]\nWants=%s\n' "$unit" >>"$output/remote-fs.target.d/luna-wait.conf"
    for user in "${users[@]}"; do
        mkdir -p "$output/$user.service.d"
        printf '[Unit]\nAfter=%s\n' "$unit" >>"$output/$user.service.d/luna-wait.conf"
    done
done < <(findmnt --fstab --types luna,fuse.luna --noheadings --raw --output TARGET,OPTIONS)

# The kubelet must stop before the volumes are unmounted. It does not wait for them at boot, because it may run the control plane, and the
# CSI driver holds back only the pods with claims.
for kubelet in kubelet k3s k3s-agent rke2-server rke2-agent; do
    mkdir -p "$output/$kubelet.service.d"
    printf '[Unit]\nAfter=remote-fs.target\n' >"$output/$kubelet.service.d/luna-order.conf"
done
