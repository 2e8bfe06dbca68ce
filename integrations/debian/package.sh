#!/bin/bash
# Builds the Debian packages luna and luna-proxmox in DIR from a compiled program, and prints their paths.
#
#   integrations/debian/package.sh BINARY DIR [VERSION]
#
# VERSION is a Debian version, by default that of Cargo.toml with the revision 1. The same commit and the same binary give the same bytes.
set -euo pipefail
binary=$(realpath "$1")
mkdir -p "$2"
dir=$(realpath "$2")
cd "$(dirname "$0")/../.."
version=${3:-$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)-1}
commit=$(git rev-parse --short=12 HEAD 2>/dev/null || echo unknown)
# the time of all files in the packages
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || stat -c %Y Cargo.toml)}
export LC_ALL=C TZ=UTC
umask 022

build=$(mktemp -d)
trap 'rm -rf "$build"' EXIT
mkdir "$build/luna"
cp -r integrations/debian "$build/luna/debian"
tree=$PWD
cd "$build/luna"
cat >debian/changelog <<END
luna ($version) stable; urgency=medium

  * Built from commit $commit.

 -- $(sed -n 's/^Maintainer: //p' debian/control)  $(date -R -d "@$SOURCE_DATE_EPOCH")
END

"$tree/integrations/install.sh" "$binary" /usr "$PWD/debian/luna"
install -D -m 644 "$tree/integrations/proxmox/LunaPlugin.pm" debian/luna-proxmox/usr/share/perl5/PVE/Storage/Custom/LunaPlugin.pm
install -D -m 644 -t debian/luna-proxmox/usr/share/perl5/PVE/Storage/Custom/Luna "$tree"/integrations/proxmox/lib/PVE/Storage/Custom/Luna/*.pm
install -D -m 644 "$tree/docs/proxmox.md" debian/luna-proxmox/usr/share/doc/luna-proxmox/proxmox.md
selftest=$tree/integrations/proxmox/selftest
install -D "$selftest/luna-proxmox-selftest" debian/luna-proxmox/usr/sbin/luna-proxmox-selftest
cp -r "$selftest/lib/Luna" debian/luna-proxmox/usr/share/perl5/
install -m 644 "$tree/docs/proxmox-selftest.md" debian/luna-proxmox/usr/share/doc/luna-proxmox/
install -d debian/luna-proxmox/usr/share/man/man8
pod2man --section 8 --center Luna --release "luna $version" "$selftest/luna-proxmox-selftest" debian/luna-proxmox/usr/share/man/man8/luna-proxmox-selftest.8
"$tree/integrations/licences.sh" >debian/luna/usr/share/doc/luna/licences

# The documents stay uncompressed, because they refer to each other by name. Debug information is not shipped: the same commit can be built again.
for step in dh_installdocs dh_installchangelogs dh_installman dh_lintian "dh_compress -X.md -X.conf" "dh_strip --no-automatic-dbgsym" dh_fixperms \
    dh_shlibdeps dh_installdeb dh_gencontrol dh_md5sums dh_builddeb; do
    $step >"$build/log" 2>&1 || {
        cat "$build/log" >&2
        exit 1
    }
done
for package in "$build"/*.deb; do
    mv "$package" "$dir/"
    echo "$dir/${package##*/}"
done
