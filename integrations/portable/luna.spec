# Packages a compiled program; package.sh defines the macros luna_*. The result must suit RPM 4.11 (XCP-ng 8), so it has no weak dependencies.
%global _binary_payload w6.gzdio
%global _binary_filedigest_algorithm 8
%global _build_id_links none
%global _buildhost luna
%global debug_package %{nil}
%global __os_install_post %{nil}
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1

Name: luna
Version: %{luna_version}
Release: %{luna_release}
Summary: Clustered file system for VM disk images on a shared LUN
Group: System Environment/Base
License: Apache-2.0 OR MIT
Packager: The Luna authors <luna@example.org>

%description
Up to 64 hosts mount the same LUN (iSCSI, Fibre Channel, NVMe or NBD) at the
same time, and every host sees every disk image. VMs migrate between hosts
while the LUN stays in place. Images are thin, with instant snapshots.

%package xcp-ng
Summary: Luna volumes as storage repositories of XCP-ng (preview)
Group: System Environment/Base
BuildArch: noarch
AutoReqProv: no
Requires: luna = %{version}-%{release}
Requires: python3
# The driver uses private code of sm. Within this version, it checks for itself that all it needs is there.
Requires: sm >= 3.2.12
Requires: sm < 3.2.13

%description xcp-ng
Adds the SR type 'luna' to XCP-ng 8.3: thin VHD files on a shared LUN.
This is a preview, and no XCP-ng host has been tried.

%install
cd "%{luna_tree}"
integrations/install.sh "%{luna_binary}" /usr "%{buildroot}"
install -m 644 LICENSE-APACHE LICENSE-MIT "%{buildroot}/usr/share/doc/luna/"
integrations/xcp-ng/install.sh "%{buildroot}"
integrations/licences.sh | gzip -9n >"%{buildroot}/usr/share/doc/luna/licences.gz"
cd "%{buildroot}/usr/share"
mv zsh/vendor-completions zsh/site-functions
find man -type f -exec gzip -9n {} +

%pre
# Files of the archive would stay behind, and those of an earlier one in /usr/local would take precedence.
for dir in /usr/share/luna /usr/local/share/luna; do
    if [ "$1" = 1 ] && [ -e $dir/installed-files ]; then
        echo "luna: the archive is installed; first run '$dir/install.sh --uninstall', which keeps volumes mounted" >&2
        exit 1
    fi
done

%post
# No mount and no daemon restarts. The service idles until 'luna ha --enable', and stays disabled if an administrator has disabled it.
if [ "$1" = 1 ]; then systemctl --quiet enable luna-ha.service || :; fi
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || :
    if systemctl --quiet is-enabled luna-ha.service; then systemctl restart luna-ha.service || :; fi
    systemctl try-restart luna-notify.service || :
fi
# LUNs that are attached already get their links in /dev/disk/by-label.
if [ "$1" = 1 ] && [ -S /run/udev/control ]; then udevadm trigger --subsystem-match=block --action=change || :; fi
# An upgrade leaves the mounts running, so this is the time to say what the next boot would refuse.
# A first installation may find the mounts and the units of an archive or a package that was removed.
/usr/sbin/luna check-upgrade || :

%preun
if [ "$1" = 0 ]; then
    if [ -d /run/systemd/system ]; then systemctl stop luna-ha.service luna-notify.service luna-protect.service luna-web.service || :; fi
    systemctl --quiet disable luna-ha.service luna-notify.service luna-protect.service luna-web.service || :
    mounts=$(awk '$3 == "fuse.luna" || $3 == "fuse.luna.standalone" { print "  " $2 }' /proc/self/mounts)
    [ -z "$mounts" ] || printf 'luna: these volumes are still mounted. Stop the processes that use them, and run umount:\n%%s\n' "$mounts" >&2
fi

%postun
if [ -d /run/systemd/system ]; then systemctl daemon-reload || :; fi

%files
%dir /etc/luna
/etc/libvirt/hooks/qemu.d/luna
%config(noreplace) /etc/firewalld/services/luna.xml
%config(noreplace) /etc/ufw/applications.d/luna
/usr/sbin/*luna
/usr/libexec/luna
/usr/lib/systemd/system/*
%exclude /usr/lib/systemd/system/luna-sr-gc@.service
/usr/lib/systemd/system-generators/luna-generator
/usr/lib/udev/rules.d/*
/usr/share/bash-completion/completions/luna
/usr/share/fish/vendor_completions.d/luna.fish
/usr/share/zsh/site-functions/_luna
%doc /usr/share/doc/luna
%doc /usr/share/man/man8/*

%files xcp-ng
%config(noreplace) /etc/xapi.conf.d/zz-luna.conf
/opt/xensource/sm/*
/usr/lib/systemd/system/luna-sr-gc@.service

%changelog
* %{luna_date} The Luna authors <luna@example.org> - %{version}-%{release}
- See /usr/share/doc/luna/docs/changes.md.
