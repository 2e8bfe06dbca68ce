#!/bin/bash
# Makes a simulated host a libvirt host: does what the scripts of Debian's packages do, and starts the services. Runs on the host.
set -euo pipefail
getent group kvm >/dev/null || echo "kvm:x:64054:" >>/etc/group
echo "libvirt-qemu:x:64055:libvirt-qemu" >>/etc/group
echo "libvirt-qemu:x:64055:$(getent group kvm | cut -d: -f3):Libvirt Qemu:/var/lib/libvirt:/usr/sbin/nologin" >>/etc/passwd
getent passwd sshd >/dev/null || echo "sshd:x:64056:65534::/run/sshd:/usr/sbin/nologin" >>/etc/passwd
getent passwd tss >/dev/null || useradd --system --user-group tss
install -d -o tss -g tss /var/lib/swtpm-localca
mkdir -p /etc/libvirt /var/lib/libvirt/qemu /run/sshd /root/.ssh /etc/ssh
chmod 700 /root /root/.ssh
# All hosts have the same key, and trust it.
install -m 600 "$1" /root/.ssh/id
cp "$1.pub" /root/.ssh/authorized_keys
printf 'Host *\nStrictHostKeyChecking no\nUserKnownHostsFile /dev/null\nLogLevel ERROR\nIdentityFile /root/.ssh/id\n' >/root/.ssh/config
/usr/sbin/sshd -f /dev/null -h /root/.ssh/id -o UsePAM=no -E /var/log/sshd.log
# libvirt asks every emulator for its capabilities, which takes seconds. The guests need one.
for other in /usr/bin/qemu-system-*; do [ "$other" = /usr/bin/qemu-system-x86_64 ] || rm "$other"; done
if [ -d /run/systemd/system ]; then
    groupadd --force --system libvirt
    exec systemctl start libvirtd
fi
virtlogd --daemon --pid-file /run/virtlogd.pid
# Most simulated hosts have no systemd.
cat >/usr/local/sbin/systemctl <<'END'
#!/bin/bash
[ "$*" = "restart libvirtd" ] || [ "$*" = "try-restart libvirtd virtqemud" ] || { echo "only 'systemctl restart libvirtd' works here" >&2; exit 1; }
if [ -e /run/libvirtd.pid ]; then
    pid=$(cat /run/libvirtd.pid)
    kill "$pid"
    while kill -0 "$pid" 2>/dev/null; do sleep 0.05; done
fi
libvirtd --daemon --pid-file /run/libvirtd.pid >>/var/log/libvirtd.log 2>&1
for _ in $(seq 600); do virsh version >/dev/null 2>&1 && exit; sleep 0.1; done
tail -20 /var/log/libvirtd.log >&2
exit 1
END
chmod +x /usr/local/sbin/systemctl
systemctl restart libvirtd
