#!/bin/sh
# Installs Luna from this archive, upgrades an earlier installation, or removes it. Mounts and their daemons keep running.
#
#   ./install.sh                  install below /usr/local
#   ./install.sh --uninstall      remove the installed files; volumes and your own files in /etc/luna stay
set -eu
prefix=/usr/local
manifest=$prefix/share/luna/installed-files
# mount(8), mkfs(8) and fsck(8) search only /sbin.
helpers="mkfs.luna fsck.luna mount.luna mount.fuse.luna umount.fuse.luna"
# Lines in fstab name this path, however Luna was installed.
stop_vms=/usr/libexec/luna/stop-vms
cd "$(dirname "$0")"
umask 022

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

usage() { sed -n '2,/^set/s/^# \{0,1\}//p' install.sh; }

has_systemd() { [ -d /run/systemd/system ]; }

# Removes the files that are named on stdin, and the directories of Luna that this leaves empty.
remove_files() {
    while read -r file; do
        rm -f "$file"
        dir=${file%/*}
        while echo "$dir" | grep -Eq '/luna(/|$)|\.service\.d$' && rmdir "$dir" 2>/dev/null; do dir=${dir%/*}; done
    done
}

install_luna() {
    sha256sum --check --quiet SHA256SUMS || fail "the archive is damaged; download and unpack it again"
    version=$(./luna --version) || fail "the program does not run here; unpack the archive for $(uname -m) on a file system without noexec"
    # This copy is made last, so the repetition of a failed installation is no upgrade.
    installed_copy=${manifest%/*}/install.sh
    is_upgrade=$([ ! -e "$installed_copy" ] || echo yes)
    stage=$(mktemp -d)
    trap 'rm -rf "$stage"' EXIT
    # A trial run finds the names of the files. They are recorded first, so that --uninstall also cleans up after a failure.
    integrations/install.sh luna $prefix "$stage/root"
    {
        find "$stage/root" ! -type d -printf '/%P\n'
        for name in $helpers; do echo "/sbin/$name"; done
        printf '%s\n' $stop_vms "$installed_copy"
        for name in LICENSE-* licences; do echo "$prefix/share/doc/luna/$name"; done
    } | LC_ALL=C sort >"$stage/new"
    install -d "${manifest%/*}"
    touch $manifest
    LC_ALL=C sort -u -o $manifest $manifest "$stage/new"

    integrations/install.sh luna $prefix
    install -m 644 LICENSE-* licences $prefix/share/doc/luna/
    for name in $helpers; do ln -sf $prefix/sbin/luna "/sbin/$name"; done
    install -d "${stop_vms%/*}"
    ln -sf $prefix/sbin/luna $stop_vms
    LC_ALL=C comm -23 $manifest "$stage/new" | remove_files
    cp "$stage/new" $manifest

    if command -v restorecon >/dev/null; then restorecon -i -f $manifest || true; fi
    # The service idles until 'luna ha --enable'. If an administrator has disabled it, it stays so.
    if [ -z "$is_upgrade" ] && command -v systemctl >/dev/null; then systemctl --quiet enable luna-ha.service || true; fi
    if has_systemd; then
        systemctl daemon-reload || true
        if systemctl --quiet is-enabled luna-ha.service; then systemctl restart luna-ha.service || true; fi
    fi
    # LUNs that are attached already get their links in /dev/disk/by-label.
    if [ -z "$is_upgrade" ] && [ -S /run/udev/control ]; then udevadm trigger --subsystem-match=block --action=change || true; fi
    install install.sh "$installed_copy"
    echo "Installed $version in $prefix. The manual is in $prefix/share/doc/luna."
    [ -z "$is_upgrade" ] || echo "Mounted volumes keep their daemons until you run 'luna restart'."
}

uninstall_luna() {
    [ -e $manifest ] || fail "this installer has installed nothing here, because $manifest does not exist"
    if [ -e /usr/sbin/luna ]; then
        # A package that was installed later has taken over the services, and the files outside the prefix.
        grep "^$prefix/" $manifest | remove_files
        echo $manifest | remove_files
        if systemctl --quiet is-enabled luna-ha.service; then systemctl --quiet reenable luna-ha.service; fi
        echo "Removed Luna from $prefix. /usr/sbin/luna remains; run 'systemctl reenable' and 'systemctl restart' for the units that you have enabled."
        return
    fi
    if has_systemd; then systemctl stop luna-ha.service luna-protect.service luna-web.service || true; fi
    if command -v systemctl >/dev/null; then systemctl --quiet disable luna-ha.service || true; fi
    remove_files <$manifest
    echo $manifest | remove_files
    rmdir /etc/luna 2>/dev/null || true
    if has_systemd; then systemctl daemon-reload || true; fi
    echo "Removed Luna from $prefix."
    mounts=$(awk '$3 == "fuse.luna" || $3 == "fuse.luna.standalone" { print "  " $2 }' /proc/self/mounts)
    [ -z "$mounts" ] || printf 'These volumes are still mounted. Stop the processes that use them, and run umount:\n%s\n' "$mounts" >&2
}

case $* in
'' | --uninstall) [ "$(id -u)" = 0 ] || fail "only root can change $prefix; run this as root" ;;
-h | --help)
    usage
    exit 0
    ;;
*)
    echo "install.sh: unknown argument '$*'" >&2
    usage >&2
    exit 2
    ;;
esac
if [ $# = 1 ]; then
    uninstall_luna
elif [ -e /usr/sbin/luna ]; then
    fail "/usr/sbin/luna exists, probably from a package; upgrade that package, or remove it first"
else
    install_luna
fi
