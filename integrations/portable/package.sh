#!/bin/bash
# Builds the archive, the RPMs and their SHA256SUMS in DIR from a compiled program, and prints their paths.
#
#   integrations/portable/package.sh BINARY DIR [VERSION]
#
# VERSION has the form 0.8.0-1, and is by default that of Cargo.toml with the release 1. The same commit and the same binary give the same bytes.
set -euo pipefail
binary=$(realpath "$1")
mkdir -p "$2"
dir=$(realpath "$2")
cd "$(dirname "$0")/../.."
tree=$PWD
version=${3:-$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)-1}
if [[ ! $version =~ ^[0-9][0-9A-Za-z.+~]*-[0-9A-Za-z.+~]+$ ]]; then
    echo "package: the version '$version' is invalid; give a version and a release, as in 0.8.0-2" >&2
    exit 2
fi
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || stat -c %Y Cargo.toml)}
export LC_ALL=C TZ=UTC
umask 022
build=$(mktemp -d)
trap 'rm -rf "$build"' EXIT

# The archive has the layout of this tree, so that its installer can run integrations/install.sh.
name=luna-$version-linux-$(uname -m)
mkdir "$build/$name"
cp -r --parents README.md LICENSE-* docs integrations/{install.sh,systemd-generator.sh,systemd,udev,firewall,libvirt/hook} \
    integrations/{prometheus/luna-alerts.yml,grafana/luna-volume.json} "$build/$name"
install "$binary" "$build/$name/luna"
install integrations/portable/installer.sh "$build/$name/install.sh"
integrations/licences.sh >"$build/$name/licences"
(cd "$build/$name" && find . -type f -printf '%P\0' | sort -z | xargs -0 sha256sum) >"$build/SHA256SUMS"
mv "$build/SHA256SUMS" "$build/$name"
tar -C "$build" --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner --mode=u=rwX,go=rX -c "$name" |
    gzip -n >"$dir/$name.tar.gz"

rpmbuild -bb integrations/portable/luna.spec --define "_topdir $build/rpm" --define "_dbpath $build/database" --define "_tmppath $build" \
    --define "luna_tree $tree" --define "luna_binary $binary" --define "luna_version ${version%-*}" --define "luna_release ${version##*-}" \
    --define "luna_date $(date -d "@$SOURCE_DATE_EPOCH" '+%a %b %d %Y')" >"$build/log" 2>&1 || {
    cat "$build/log" >&2
    exit 1
}
files=("$name.tar.gz")
for package in "$build"/rpm/RPMS/*/*.rpm; do
    mv "$package" "$dir/"
    files+=("${package##*/}")
done
(cd "$dir" && sha256sum "${files[@]}" >SHA256SUMS)
for file in "${files[@]}" SHA256SUMS; do echo "$dir/$file"; done
