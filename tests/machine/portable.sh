#!/bin/bash
# Runs in a copy of the machine (run.sh), and installs, uses, upgrades and removes first the archive and then the RPM in /shared/dist.
# /shared/deb has the Debian packages of the same binary. With the option --demo, each installation must also pass `luna demo`.
set -euo pipefail
runs_demo=${1:-}
fail() { echo "FAILED: $*" >&2; exit 1; }
dpkg --purge luna 2>/dev/null
rm -rf /etc/luna
cd /shared/dist
sha256sum --check SHA256SUMS
archive=$(realpath luna-*.tar.gz)
package=$(realpath luna-[0-9]*.rpm)
cd /tmp
find /changes ! -type d | sort >before

# same_files_as_debian NAME reads paths below /usr. The distributions differ in their own metadata, and in where zsh looks.
same_files_as_debian() {
    normalize() { sed -E 's/\.gz$//; s/vendor-completions/site-functions/; /\/(copyright|changelog.*|LICENSE-.*|overrides\/luna)$/d' | sort; }
    diff <(dpkg-deb --fsys-tarfile /shared/deb/luna_*.deb | tar -t | sed '/\/$/d; s/^\.//' | normalize) <(normalize) ||
        fail "the $1 has other files than the Debian package"
}

# use_and_upgrade COMMAND...
use_and_upgrade() {
    [ "$(find /etc/systemd -name 'luna*' -printf '%f')" = luna-ha.service ] || fail "luna-ha.service must be enabled, and no other unit"
    /usr/libexec/luna/stop-vms --version
    truncate -s 4G lun
    luna serve lun --listen 127.0.0.1:10809 --export vms >serve.log 2>&1 &
    local server=$! host daemons said
    until (: </dev/tcp/127.0.0.1/10809) 2>/dev/null; do kill -0 $server && sleep 0.1; done
    mkfs -t luna --label vms --yes --slots 4 nbd://localhost/vms
    for host in a b; do
        mkdir -p /srv/$host
        mount -t luna -o name=$host,listen=127.0.0.1:0 nbd://localhost/vms /srv/$host
    done
    exec 3>/srv/a/disk
    echo before >&3
    daemons=$(pidof luna mount.luna)
    systemctl --quiet disable luna-ha.service
    echo IMAGES=/srv/a/disk >/etc/luna/send-disk.conf
    said=$("$@" 2>&1) || fail "the upgrade has failed: $said"
    [[ $said = *'luna-send@disk '*'--replicate'* ]] || fail "the upgrade does not warn of luna-send@: $said"
    rm /etc/luna/send-disk.conf
    [ "$(pidof luna mount.luna)" = "$daemons" ] || fail "the upgrade has touched the daemons"
    [ -z "$(find /etc/systemd -name 'luna*')" ] || fail "the upgrade has enabled a service that was disabled"
    luna restart /srv/a
    echo after >&3
    exec 3>&-
    [ "$(cat /srv/b/disk)" = $'before\nafter' ] || fail "the second mount has other data"
    umount /srv/a /srv/b
    fsck -t luna nbd://localhost/vms -n
    kill $server
    wait $server || true
    rm lun lun.fence*
    [ -z "$runs_demo" ] || luna demo
    systemctl --quiet enable luna-ha.service
}

check_removed() {
    local left
    left=$(find /changes ! -type d -o -name '*luna*' | sort | comm -13 before - | grep -vE '^/changes/(var|root/\.rpmdb)/' || true)
    for file in $left; do [ -c "$file" ] || fail "left after the removal: $left"; done
    hash -r
}

echo "== the archive"
tar -xf "$archive"
unpacked=$(realpath luna-*/)
installer=$unpacked/install.sh
echo damage >>luna-*/README.md
if "$installer" || [ -e /usr/sbin/luna ]; then fail "a damaged archive was installed"; fi
tar -xf "$archive"
touch /usr/libexec/luna
if "$installer"; then fail "the installer has ignored a file in the place of its directory"; fi
rm /usr/libexec/luna
"$installer"
[ -e /etc/systemd/system/multi-user.target.wants/luna-ha.service ] || fail "luna-ha.service is not enabled after a second attempt"
[ -z "$(find /usr/local -name '*luna*')" ] || fail "the installer has written to /usr/local, which the boot may mount too late"
sed '/^\/sbin\//d; /install\.sh$/d' /usr/share/luna/installed-files | same_files_as_debian archive
touch /usr/share/doc/luna/obsolete
echo /usr/share/doc/luna/obsolete >>/usr/share/luna/installed-files
use_and_upgrade "$installer"
[ ! -e /usr/share/doc/luna/obsolete ] || fail "the upgrade has left a file of the earlier version"
if rpm --install --nodeps "$package"; then fail "the RPM was installed over the archive"; fi
/usr/share/luna/install.sh --uninstall
check_removed

echo "== an installation in /usr/local"
install -D /bin/true /usr/local/sbin/luna
if "$installer" || [ -e /usr/sbin/luna ]; then fail "the archive was installed beside it"; fi
# Release 0.7.0 has replaced the program by a link, and listed that.
ln -sf /usr/sbin/luna /usr/local/sbin/luna
"$installer"
echo /usr/local/sbin/luna >>/usr/share/luna/installed-files
"$installer"
/usr/local/sbin/luna --version || fail "the upgrade has removed a link that fstab may name"
/usr/share/luna/install.sh --uninstall
check_removed

echo "== 'make install'"
# The installer is where it is in the source tree.
install -D "$installer" "$unpacked/integrations/portable/installer.sh"
install /bin/true "$unpacked/integrations/licences.sh"
make_install=("$unpacked/integrations/portable/installer.sh" --binary "$unpacked/luna")
"${make_install[@]}"
/usr/sbin/luna --version
/usr/share/luna/install.sh --uninstall
check_removed

echo "== the RPM"
# Debian's RPM database is empty, so the dependencies are checked here.
rpm -qp --requires "$package" | grep -vE '^(config\(luna\)|rpmlib\(|rtld\(|/bin/(ba)?sh$|(ld-linux[^.]*|lib(c|m|dl|rt|util|pthread|gcc_s))\.so)' &&
    fail "the RPM needs the above, which a minimal host may lack"
rpm -qp --dump "$package" | awk '$5 !~ /^04/ { print $1 }' | same_files_as_debian RPM
rpm --install --nodeps "$package"
rpm --verify --nodeps luna
if "$installer"; then fail "the archive was installed over the package"; fi
if "${make_install[@]}"; then fail "'make install' has overwritten the package"; fi
use_and_upgrade rpm --upgrade --replacepkgs --nodeps "$package"
rpm --erase luna
check_removed

echo "== the removal of the archive below a package"
"$installer"
dpkg --force-confnew --install /shared/deb/luna_*.deb
if "$installer"; then fail "the archive was upgraded over the package"; fi
"$installer" --uninstall
[ -z "$(dpkg --verify luna)" ] || fail "files of the package are missing: $(dpkg --verify luna)"
[ -e /etc/systemd/system/multi-user.target.wants/luna-ha.service ] || fail "luna-ha.service is no longer enabled"
systemctl --quiet disable luna-ha.service
dpkg --purge luna
check_removed
echo "== all is well"
