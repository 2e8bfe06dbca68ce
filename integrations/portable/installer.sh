#!/bin/sh
# Installs Luna from this archive, upgrades an earlier installation, or removes it. Mounts and their daemons keep running.
#
#   ./install.sh                  install below /usr
#   ./install.sh --uninstall      remove the installed files; volumes and your own files in /etc/luna stay
set -eu
# `make install` runs this script in the source tree, with the arguments --binary PROGRAM.

# /usr/local may be a separate file system, which is mounted only after systemd and udev have read their units, generators and rules.
program=/usr/sbin/luna
manifest=/usr/share/luna/installed-files
installed_copy=/usr/share/luna/install.sh
# mount(8), mkfs(8) and fsck(8) search only /sbin.
helpers="mkfs.luna fsck.luna mount.luna mount.fuse.luna umount.fuse.luna"
installer=$(realpath "$0")
umask 022

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

usage() { sed -n '2,/^set/s/^# \{0,1\}//p' "$installer"; }

has_systemd() { [ -d /run/systemd/system ]; }

sorted() { LC_ALL=C sort -u "$@"; }

# Prints the files of the package that owns the program, and fails if there is none.
files_of_package() {
    if package=$(dpkg-query --search $program 2>/dev/null); then
        dpkg-query --listfiles "${package%%:*}"
    else
        rpm --query --file --list $program 2>/dev/null
    fi
}

is_packaged() { [ -e $program ] && files_of_package >/dev/null; }

is_of_unknown_origin() { [ -e $program ] && ! grep -qsxF $program $manifest; }

# Removes the files that are named on stdin, and the directories of Luna that this leaves empty.
remove_files() {
    while read -r file; do
        rm -f "$file"
        dir=${file%/*}
        while echo "$dir" | grep -Eq '/luna(/|$)|\.service\.d$' && rmdir "$dir" 2>/dev/null; do dir=${dir%/*}; done
    done
}

# copy_files ROOT
copy_files() {
    integrations/install.sh "$binary" /usr "$1"
    install -m 644 LICENSE-* "$licences" "$1/usr/share/doc/luna/"
    # Only the zsh of Debian and its relatives searches vendor-completions.
    if [ ! -e /etc/debian_version ]; then
        install -d "$1/usr/share/zsh/site-functions"
        mv "$1/usr/share/zsh/vendor-completions/_luna" "$1/usr/share/zsh/site-functions/"
        rmdir "$1/usr/share/zsh/vendor-completions" 2>/dev/null || true
    fi
}

install_luna() {
    ! is_packaged || fail "$program belongs to a package; upgrade that package, or remove it first"
    # Its programs and units would take precedence.
    [ ! -f /usr/local/sbin/luna ] || [ -L /usr/local/sbin/luna ] ||
        fail "Luna is installed in /usr/local; first install the archive of 0.7.0, which moves it to /usr, or remove it"
    [ -w /usr ] || fail "/usr is read-only; install the RPM or the Debian package with the tools of this distribution"
    version=$("$binary" --version) || fail "the program does not run here; unpack the archive for $(uname -m) on a file system without noexec"
    # The installer's copy is made last, so the repetition of a failed installation is no upgrade.
    is_upgrade=
    if [ -e $installed_copy ]; then is_upgrade=yes; fi
    # A trial run finds the names of the files. They are recorded first, so that --uninstall also cleans up after a failure.
    copy_files "$stage/root"
    {
        find "$stage/root" ! -type d -printf '/%P\n'
        for name in $helpers; do echo "/sbin/$name"; done
        echo $installed_copy
    } | sorted >"$stage/new"
    install -d "${manifest%/*}"
    touch $manifest
    sorted -o $manifest $manifest "$stage/new"
    # An installation that 0.7.0 has moved from /usr/local lists the links that it has left there. Lines in fstab may name them.
    sed -n '\|^/usr/local/|p' $manifest | sorted -o "$stage/new" "$stage/new" -

    copy_files ""
    if [ "$(realpath /sbin)" != "$(realpath /usr/sbin)" ]; then
        for name in $helpers; do ln -sf $program "/sbin/$name"; done
    fi
    LC_ALL=C comm -23 $manifest "$stage/new" | remove_files
    cp "$stage/new" $manifest

    if command -v restorecon >/dev/null; then restorecon -i -f $manifest || true; fi
    # The service idles until 'luna ha --enable'. If an administrator has disabled it, it stays so.
    if [ -z "$is_upgrade" ] && command -v systemctl >/dev/null; then systemctl --quiet enable luna-ha.service || true; fi
    if has_systemd; then
        systemctl daemon-reload || true
        if systemctl --quiet is-enabled luna-ha.service; then systemctl restart luna-ha.service || true; fi
        systemctl try-restart luna-notify.service || true
    fi
    # LUNs that are attached already get their links in /dev/disk/by-label.
    if [ -z "$is_upgrade" ] && [ -S /run/udev/control ]; then udevadm trigger --subsystem-match=block --action=change || true; fi
    install "$installer" $installed_copy
    echo "Installed $version in /usr. The manual is in /usr/share/doc/luna."
    [ -z "$is_upgrade" ] || echo "Mounted volumes keep their daemons until you run 'luna restart'."
    # The mounts may also be those of a package that was removed.
    $program check-upgrade || true
}

uninstall_luna() {
    [ -e $manifest ] || fail "this installer has installed nothing here, because $manifest does not exist"
    sorted $manifest >"$stage/installed"
    if is_packaged || is_of_unknown_origin; then
        uninstall_beside_package
        return
    fi
    if has_systemd; then systemctl stop luna-ha.service luna-notify.service luna-protect.service luna-web.service || true; fi
    if command -v systemctl >/dev/null; then systemctl --quiet disable luna-ha.service || true; fi
    remove_files <"$stage/installed"
    echo $manifest | remove_files
    rmdir /etc/luna 2>/dev/null || true
    if has_systemd; then systemctl daemon-reload || true; fi
    echo "Removed Luna."
    mounts=$(awk '$3 == "fuse.luna" || $3 == "fuse.luna.standalone" { print "  " $2 }' /proc/self/mounts)
    [ -z "$mounts" ] || printf 'These volumes are still mounted. Stop the processes that use them, and run umount:\n%s\n' "$mounts" >&2
}

# A package that was installed later has taken over the services and most of the files.
uninstall_beside_package() {
    if is_packaged; then
        # A package lists the helpers only in /usr/sbin, and units may be listed in /lib.
        files_of_package | sed 's|^/lib/|/usr/lib/|' | sorted | LC_ALL=C comm -13 - "$stage/installed" | grep -v '^/sbin/' | remove_files
    else
        grep '^/usr/local/' "$stage/installed" | remove_files
    fi
    echo $manifest | remove_files
    if has_systemd; then systemctl daemon-reload || true; fi
    echo "Removed the files of the archive. $program and the other files of its package remain."
}

case $#:${1:-} in
0: | 1:--uninstall | 2:--binary) [ "$(id -u)" = 0 ] || fail "only root can change /usr; run this as root" ;;
1:-h | 1:--help)
    usage
    exit 0
    ;;
*)
    echo "install.sh: unknown argument '$*'" >&2
    usage >&2
    exit 2
    ;;
esac
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
case ${1:-} in
--uninstall) uninstall_luna ;;
--binary)
    binary=$(realpath "$2")
    licences=$stage/licences
    cd "${installer%/*}/../.."
    integrations/licences.sh >"$licences"
    install_luna
    ;;
*)
    binary=./luna
    licences=licences
    cd "${installer%/*}"
    [ -e SHA256SUMS ] || fail "there is no archive in $PWD; run the install.sh of an unpacked archive"
    sha256sum --check --quiet SHA256SUMS || fail "the archive is damaged; download and unpack it again"
    ! is_of_unknown_origin || fail "$program exists, probably from a package; upgrade that package, or remove it first"
    install_luna
    ;;
esac
