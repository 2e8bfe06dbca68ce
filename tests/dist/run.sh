#!/bin/bash
# Tests the archive and the RPMs that `make dist` has built in DIR, as `make test-dist`.
#
#   tests/dist/run.sh DIR
set -euo pipefail
dist=$(realpath "$1")
cd "$(dirname "$0")/../.."
shared=$(mktemp -d)
trap 'rm -rf "$shared"' EXIT
cp -r "$dist" "$shared/dist"
tar -C "$shared" -xf "$dist"/luna-*.tar.gz --strip-components=1 --wildcards --no-wildcards-match-slash '*/luna'

echo "== rpmlint"
rpmlint --config tests/dist/rpmlint.toml "$dist"/*.rpm

echo "== the same binary gives the same bytes"
integrations/portable/package.sh "$shared/luna" "$shared/again" "$(rpm -qp --qf '%{VERSION}-%{RELEASE}' "$dist"/luna-[0-9]*.rpm)" >/dev/null
diff "$dist/SHA256SUMS" "$shared/again/SHA256SUMS"

echo "== a root directory with only glibc 2.17 and BusyBox"
root=$shared/root
mkdir -p "$root"/{bin,dev,etc,lib64,proc,run,sys,tmp}
cp -a target/glibc-2.17/*/sysroot/lib64/*.so* "$root/lib64"
cp "$shared/luna" "$(command -v busybox)" "$root/bin"
cp tests/dist/old_glibc.sh "$root"
tests/contain.sh unshare --net chroot "$root" /bin/busybox sh /old_glibc.sh

echo "== installations"
DPKG_DEB_COMPRESSOR_TYPE=gzip integrations/debian/package.sh "$shared/luna" "$shared/deb" >/dev/null
cp tests/machine/portable.sh "$shared"
cp -r target/guest "$shared"
tests/contain.sh tests/machine/run.sh "$shared" env LUNA_GUEST_DIR=/shared/guest bash /shared/portable.sh --demo
