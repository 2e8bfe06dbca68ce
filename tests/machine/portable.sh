#!/bin/bash
# Runs in a copy of the machine (run.sh), and installs, uses, upgrades and removes first the archive and then the RPM in /shared/dist.
# /shared/deb has the Debian packages of the same binary. With the option --demo, each installation must also pass `luna demo`.
set -euo pipefail
runs_demo=${1:-}
fail() { echo "FAILED: $*" >&2; exit 1; }
dpkg --purge luna 2>/dev/null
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
    local server=$! host daemons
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
    "$@"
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

# Installs the same files as the installers of the earlier releases. `make install` wrote no list and no copy of the installer.
install_in_usr_local() {
    local name list=/usr/local/share/luna/installed-files
    "$unpacked/integrations/install.sh" "$unpacked/luna" /usr/local
    for name in {mkfs,fsck,mount,mount.fuse,umount.fuse}.luna; do ln -sf /usr/local/sbin/luna "/sbin/$name"; done
    systemctl --quiet enable luna-ha.service
    [ "$1" = archive ] || return 0
    install -D /bin/false /usr/local/share/luna/install.sh
    install -d /usr/libexec/luna
    ln -s /usr/local/sbin/luna /usr/libexec/luna/stop-vms
    touch /usr/local/share/doc/luna/obsolete
    {
        find /usr/local -path '*luna*' ! -type d ! -name installed-files
        printf '%s\n' /sbin/*.luna /usr/libexec/luna/stop-vms /etc/libvirt/hooks/qemu.d/luna /etc/ufw/applications.d/luna /etc/firewalld/services/luna.xml
    } >$list
}

# check_moved_to_usr UNIT...: these units are enabled, and /usr/local has only links that work.
check_moved_to_usr() {
    local unit left
    left=$(find /usr/local -path '*luna*' \( -type f -o -xtype l -o -empty \))
    [ -z "$left" ] || fail "left in /usr/local: $left"
    /usr/local/sbin/luna --version
    /usr/local/libexec/luna/stop-vms --version
    [ "$(realpath /sbin/mount.luna)" = /usr/sbin/luna ] || fail "mount(8) does not find the new program"
    for unit; do
        [[ $(find /etc/systemd -name "$unit" -xtype f -printf %l) =~ ^(/usr)?/lib/systemd/system/luna ]] || fail "$unit is not enabled with its new file"
    done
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

echo "== the upgrade of an archive in /usr/local"
install_in_usr_local archive
if rpm --install --nodeps "$package"; then fail "the RPM was installed beside the archive"; fi
runs_demo='' use_and_upgrade "$installer"
# The second upgrade must keep the links.
"$installer"
check_moved_to_usr luna-ha.service
/usr/local/share/luna/install.sh --uninstall
check_removed

echo "== the upgrade of 'make install' in /usr/local"
install_in_usr_local make
systemctl --quiet enable luna-protect.service luna-snapshot@daily.timer
# The installer is where it is in the source tree.
install -D "$installer" "$unpacked/integrations/portable/installer.sh"
install /bin/true "$unpacked/integrations/licences.sh"
make_install=("$unpacked/integrations/portable/installer.sh" --binary "$unpacked/luna")
"${make_install[@]}"
check_moved_to_usr luna-ha.service luna-protect.service luna-snapshot@daily.timer
systemctl --quiet disable luna-protect.service luna-snapshot@daily.timer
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

# check_removal_below_package INSTALLATION...
check_removal_below_package() {
    "$@"
    dpkg --force-confnew --install /shared/deb/luna_*.deb
    if "$installer"; then fail "the archive was upgraded over the package"; fi
    "$installer" --uninstall
    [ -z "$(dpkg --verify luna)" ] || fail "files of the package are missing: $(dpkg --verify luna)"
    [ -e /etc/systemd/system/multi-user.target.wants/luna-ha.service ] || fail "luna-ha.service is no longer enabled"
    systemctl --quiet disable luna-ha.service
    dpkg --purge luna
    check_removed
}

echo "== the removal of the archive below a package"
check_removal_below_package "$installer"
check_removal_below_package install_in_usr_local archive
echo "== all is well"
