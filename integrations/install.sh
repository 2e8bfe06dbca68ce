#!/bin/sh
# Copies all files of Luna for `make install`, for the packages and for the installer of the archive. BINARY must run on this machine.
#
#   integrations/install.sh BINARY PREFIX [ROOT]
set -eu
binary=$(realpath "$1") prefix=$2 root=${3:-}
cd "$(dirname "$0")/.."
share=$root$prefix/share lib=$root$prefix/lib

install -D "$binary" "$root$prefix/sbin/luna"
# names that mkfs(8), fsck(8), mount(8) and umount(8) run; the last two have the type that is in the mount table
for name in mkfs.luna fsck.luna mount.luna mount.fuse.luna umount.fuse.luna; do ln -sf luna "$root$prefix/sbin/$name"; done
# the program for the mount option on_evict
install -d "$root$prefix/libexec/luna"
ln -sf ../../sbin/luna "$root$prefix/libexec/luna/stop-vms"

install -d "$lib/udev/rules.d"
sed "s|@SBIN@|$prefix/sbin|" integrations/udev/61-luna.rules >"$lib/udev/rules.d/61-luna.rules"
rm -f "$lib/udev/rules.d/11-dm-luna.rules"
install -m 644 integrations/udev/56-dm-luna.rules "$lib/udev/rules.d/"

for unit in $(cd integrations/systemd && find . -type f); do
    install -d "$lib/systemd/system/$(dirname "$unit")"
    sed "s|@SBIN@|$prefix/sbin|" "integrations/systemd/$unit" >"$lib/systemd/system/$unit"
done
install -D integrations/systemd-generator.sh "$lib/systemd/system-generators/luna-generator"

# The profiles open the default ports. ufw looks for them only in /etc. A file in firewalld's own directory would make dpkg reload it, which
# drops its runtime rules.
if [ -d integrations/firewall ]; then
    service=$root/etc/firewalld/services/luna.xml
    [ -e "$service" ] || install -D -m 644 integrations/firewall/luna.xml "$service"
    install -D -m 644 integrations/firewall/luna.ufw "$root/etc/ufw/applications.d/luna"
fi

# for the files that configure luna-snapshot@, whatever the prefix
install -d "$root/etc/luna"

# libvirt looks for hooks only here, whatever the prefix
install -D integrations/libvirt/hook "$root/etc/libvirt/hooks/qemu.d/luna"

install -d "$share/man/man8"
"$binary" man "$share/man/man8"

# zsh of Debian searches other directories below /usr than below /usr/local
case $prefix in /usr) zsh=vendor-completions ;; *) zsh=site-functions ;; esac
install -d "$share/bash-completion/completions" "$share/zsh/$zsh" "$share/fish/vendor_completions.d"
"$binary" completions bash >"$share/bash-completion/completions/luna"
"$binary" completions zsh >"$share/zsh/$zsh/_luna"
"$binary" completions fish >"$share/fish/vendor_completions.d/luna.fish"

install -d "$share/doc/luna/examples"
for page in README.md $(find docs -name '*.md' -o -name '*.svg' -o -name '*.png'); do install -D -m 644 "$page" "$share/doc/luna/$page"; done
install -m 644 integrations/prometheus/luna-alerts.yml integrations/grafana/luna-volume.json "$share/doc/luna/examples/"
sed -n '/^\(defaults\|overrides\) {/,/^}/p' docs/san.md >"$share/doc/luna/examples/multipath.conf"
