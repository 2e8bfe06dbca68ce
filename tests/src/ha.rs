//! Hosts with libvirt, Luna's hook and the HA service. A further machine serves their LUN, so that each host can be cut off from it.

use crate::machine::{Machine, Machines, build_guest, layers};
use crate::{Result, tool, wait_until};
use anyhow::{Context, ensure};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::time::Duration;

const INTEGRATIONS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../integrations");
/// What a host still has after a reboot.
const PERSISTENT: [&str; 6] = ["etc/libvirt", "var/lib/luna", "var/lib/libvirt", "var/cache/libvirt", "var/log/libvirt", "usr/local/share"];
const MAX_WAIT: Duration = Duration::from_mins(4);

/// How a [`Site`] is set up.
#[derive(Clone, Copy, Debug)]
pub struct Layout {
    /// The number of hosts.
    pub hosts: usize,
    /// Each is mounted on `/srv/NAME`. HA is enabled on the first, which must be `vms`.
    pub volumes: &'static [&'static str],
    /// Besides `on_evict`.
    pub mount_options: &'static str,
    /// The setting of the volumes.
    pub failover: &'static str,
    /// The `luna_ha_core::Rule` that the services leave out, for a control.
    pub omitted_rule: &'static str,
    /// The first host runs systemd, with the units of the package.
    pub has_systemd: bool,
    /// That of Debian's release instead of its backports.
    pub has_older_libvirt: bool,
}

impl Default for Layout {
    fn default() -> Self {
        Self {
            hosts: 2,
            volumes: &["vms"],
            mount_options: "rw",
            failover: "20s",
            omitted_rule: "",
            has_systemd: false,
            has_older_libvirt: false,
        }
    }
}

/// Hosts are numbered from 0, and called `hosta`, `hostb` and so on.
pub struct Site {
    /// The hosts, and then the storage.
    pub machines: Machines,
    layout: Layout,
    layer: PathBuf,
    /// An open directory keeps the root file system of a host while that is off.
    system_disks: BTreeMap<usize, File>,
}

impl Site {
    /// Runs a test with HA enabled, and then checks the volumes.
    pub fn run(layout: Layout, test: impl FnOnce(&mut Self) -> Result) -> Result {
        let Some((_, layer)) = layers().into_iter().rfind(|(version, _)| !layout.has_older_libvirt || *version < 10) else {
            luna_prerequisite::missing("libvirt in target/hosts", "run 'tests/hosts/setup.sh with-older' as root");
            return Ok(());
        };
        let mut site = Self { machines: Machines::start(layout.hosts + 1, &layer)?, layout, layer, system_disks: BTreeMap::new() };
        for (index, name) in layout.volumes.iter().enumerate() {
            site.sh(layout.hosts, &format!("truncate -s 1G {name}.img"))?;
            site.serve(index)?;
            site.sh(layout.hosts, &format!("luna mkfs --label {name} --slots 4 --yes {} >/dev/null", site.lun(index)))?;
        }
        (0..layout.hosts).try_for_each(|host| site.install(host))?;
        site.machines.start_libvirt_on(&site.machines.all[..layout.hosts])?;
        (0..layout.hosts).try_for_each(|host| site.start_service(host))?;
        layout
            .volumes
            .iter()
            .try_for_each(|name| site.sh(0, &format!("luna tune /srv/{name} failover={} >/dev/null", layout.failover)).map(drop))?;
        site.sh(0, "luna ha /srv/vms --enable")?;
        site.until(0, "luna ha /srv/vms")?;
        test(&mut site)?;
        site.finish()
    }

    fn finish(self) -> Result {
        let hosts = Vec::from_iter((0..self.layout.hosts).filter(|host| self.host(*host).is_running()));
        self.until(hosts[0], "luna ha /srv/vms --disable")?;
        for host in hosts {
            self.sh(host, "cat /run/luna/ha.log || true; for vm in $(virsh list --uuid); do virsh destroy $vm; done")?;
            self.sh(host, "for dir in $(cut -d ' ' -f 2 /etc/fstab); do luna umount $dir; done")?;
        }
        (0..self.layout.volumes.len())
            .try_for_each(|index| self.sh(self.layout.hosts, &format!("luna fsck -n {}", self.lun(index))).map(drop))?;
        self.machines.dismiss();
        Ok(())
    }

    fn lun(&self, index: usize) -> String {
        format!("nbd://10.77.0.{}:{}/lun", self.layout.hosts + 1, 10809 + index)
    }

    /// Starts the server of a LUN.
    pub fn serve(&self, index: usize) -> Result {
        let name = self.layout.volumes[index];
        let lun = self.lun(index);
        let address = lun.split('/').nth(2).context("an address")?;
        let script = format!(
            "setsid -f luna serve {name}.img --listen {address} --allow 10.77.0.0/24 --export lun >>{name}.log 2>&1
             until ss -Hltn | grep -q {address}; do sleep 0.1; done"
        );
        self.sh(self.layout.hosts, &script).map(drop)
    }

    fn has_systemd(&self, host: usize) -> bool {
        host == 0 && self.layout.has_systemd
    }

    /// Does what the package and the manual do, and mounts the volumes.
    fn install(&mut self, number: usize) -> Result {
        if self.has_systemd(number) {
            self.machines.start_systemd(number)?;
        }
        let host = self.host(number);
        host.sh("mount --make-rshared /; mkdir -p /etc/libvirt/hooks/qemu.d /usr/libexec/luna /var/lib/luna; ln -sf /usr/local/sbin/luna /usr/libexec/luna/stop-vms")?
            .ok("the installation")?;
        fs::copy(format!("{INTEGRATIONS}/libvirt/hook"), host.path("/etc/libvirt/hooks/qemu.d/luna"))?;
        let unit = fs::read_to_string(format!("{INTEGRATIONS}/systemd/luna-ha.service"))?;
        fs::write(host.path("/etc/systemd/system/luna-ha.service"), unit.replace("@SBIN@", "/usr/local/sbin"))?;
        let migration =
            if self.layout.has_older_libvirt { "dynamic_ownership = 0\nuser = \"root\"\n" } else { "shared_filesystems = [ \"/srv\" ]\n" };
        fs::write(host.path("/etc/libvirt/qemu.conf"), migration)?;
        let options = format!("_netdev,{},on_evict=/usr/libexec/luna/stop-vms", self.layout.mount_options);
        let lines =
            self.layout.volumes.iter().enumerate().map(|(index, name)| format!("{} /srv/{name} luna {options} 0 0\n", self.lun(index)));
        fs::write(host.path("/etc/fstab"), lines.collect::<String>())?;
        let mount = if self.has_systemd(number) { "systemctl daemon-reload; systemctl start remote-fs.target" } else { "mount -a" };
        self.sh(
            number,
            &format!("cut -d ' ' -f 2 /etc/fstab | xargs mkdir -p; ln -sf /usr/local/sbin/luna /usr/sbin/umount.fuse.luna; {mount}"),
        )?;
        self.system_disks.insert(number, File::open(self.host(number).path("/"))?);
        Ok(())
    }

    /// Starts `luna ha --serve`.
    pub fn start_service(&self, host: usize) -> Result {
        let by_hand = format!("LUNA_HA_OMIT_RULE={} setsid -f luna ha --serve >>/run/luna/ha.log 2>&1", self.layout.omitted_rule);
        self.sh(host, if self.has_systemd(host) { "mkdir -p /etc/libvirt/qemu; systemctl start luna-ha" } else { &by_hand }).map(drop)
    }

    /// Kills it.
    pub fn kill_service(&self, host: usize) -> Result {
        self.sh(host, "pkill -KILL -xf 'luna ha --serve'").map(drop)
    }

    /// The machine with this number.
    pub fn host(&self, number: usize) -> &Machine {
        &self.machines.all[number]
    }

    /// Runs a script that must succeed, and returns its output.
    pub fn sh(&self, host: usize, script: &str) -> Result<String> {
        let host = self.host(host);
        let output = host.sh(script)?;
        eprintln!("{}$ {script}\n{}{}", host.name, output.out, output.err);
        Ok(output.ok(&format!("{}: {script}", host.name))?.out.trim().to_owned())
    }

    /// Runs a script that must fail, and print this text.
    pub fn fails(&self, host: usize, script: &str, text: &str) -> Result {
        let output = self.host(host).sh(script)?;
        ensure!(
            output.code != 0 && (output.out.contains(text) || output.err.contains(text)),
            "'{script}' should fail with '{text}': {output:?}"
        );
        Ok(())
    }

    /// Repeats a script until it succeeds.
    pub fn until(&self, host: usize, script: &str) -> Result {
        eprintln!("{}: waiting for {script}", self.host(host).name);
        let once = format!("set +o pipefail; {{ {script}; }} || {{ sleep 0.5; false; }}");
        let waited = wait_until(script, MAX_WAIT, || self.host(host).sh(&once).is_ok_and(|output| output.code == 0));
        waited.inspect_err(|_| _ = self.sh(host, "luna status /srv/vms; luna ha /srv/vms; head -qn 1 /srv/vms/.luna-protect/ha/vms/*"))
    }

    /// Waits until a VM runs on a host, and its record says so.
    pub fn await_running(&self, host: usize, vm: &str) -> Result {
        self.until(
            host,
            &format!("test -e /run/libvirt/qemu/{vm}.pid && luna ha /srv/vms | grep -E '^{vm} +{} .*  running'", self.host(host).name),
        )
    }

    /// The output of `luna ha --json`.
    pub fn report(&self, host: usize) -> Result<Value> {
        Ok(serde_json::from_str(&self.host(host).sh("luna ha /srv/vms --json")?.out)?)
    }

    /// Its peers learn nothing from their connections.
    pub fn power_off(&self, host: usize) -> Result {
        self.machines.net.cut(host)?;
        self.host(host).power_off()
    }

    /// Like [`Self::boot`], and starts the service.
    pub fn power_on(&mut self, host: usize) -> Result {
        self.boot(host)?;
        self.start_service(host)
    }

    /// Boots a host that is off, with the files that libvirt and Luna had there.
    pub fn boot(&mut self, host: usize) -> Result {
        self.machines.power_on(host, &self.layer)?;
        let old = format!("/proc/{}/fd/{}/", std::process::id(), self.system_disks[&host].as_raw_fd());
        let new = self.host(host).path("/");
        let copy =
            format!("tar -C {old} --numeric-owner -H posix -c {} | tar -C {} --numeric-owner -x", PERSISTENT.join(" "), new.display());
        tool("bash", &["-o", "pipefail", "-c", &copy])?;
        self.machines.net.heal(host)?;
        self.install(host)?;
        self.machines.start_libvirt_on(std::slice::from_ref(self.host(host)))
    }

    /// Drops or passes the packets from one LUN to a host.
    pub fn set_lun_link(&self, host: usize, volume: usize, is_up: bool) -> Result {
        let verb = if is_up { "del" } else { "add" };
        let rule = format!("ip rule {verb} to 10.77.0.{} ipproto tcp dport {} blackhole", self.layout.hosts + 1, 10809 + volume);
        self.sh(host, &rule).map(drop)
    }

    /// Defines a VM of 64 MiB with the guest of `tests/hosts/guest.S` on `/srv/vms/NAME.raw`, and keeps its XML as `/srv/vms/NAME.def`.
    pub fn define(&self, host: usize, name: &str, devices: &str) -> Result {
        build_guest(&self.host(host).path("guest.bin"))?;
        let xml = format!(
            "<domain type='qemu'><name>{name}</name><memory unit='MiB'>64</memory><os><type arch='x86_64' machine='pc'>hvm</type></os>
             <features><acpi/></features><devices>{}<controller type='usb' model='none'/><memballoon model='none'/>{devices}</devices></domain>",
            disk("hda", &format!("/srv/vms/{name}.raw"))
        );
        fs::write(self.host(host).path("domain.xml"), xml)?;
        let image = format!("/srv/vms/{name}.raw");
        let create = format!("dd if=guest.bin of={image} bs=48M conv=sync,fsync status=none");
        self.sh(host, &format!("{create}; virsh -q define domain.xml; virsh dumpxml {name} >/srv/vms/{name}.def")).map(drop)
    }

    /// Waits until that guest writes on this host, and returns how often it has booted.
    pub fn boots(&self, host: usize, vm: &str) -> Result<u32> {
        self.await_running(host, vm)?;
        let writes = format!("virsh domblkstat {vm} hda | awk '/wr_req/ {{ print $3 }}'");
        self.until(host, &format!("test $({writes}) -gt $(({} + 5))", self.sh(host, &writes)?))?;
        Ok(self.sh(host, &format!("od -An -tu4 -j4096 -N4 /srv/vms/{vm}.raw"))?.parse()?)
    }
}

/// The XML of a disk. The small guest never flushes, so each write is durable by itself.
pub fn disk(target: &str, image: &str) -> String {
    format!(
        "<disk type='file'><driver name='qemu' type='raw' cache='directsync' io='native'/><source file='{image}'/><target dev='{target}'/></disk>"
    )
}

/// Writes a file of `.luna-protect/ha` with this JSON.
pub fn write_fixed_file(path: &std::path::Path, json: &str) -> Result {
    let line = format!("{:08x} {json}\n", crc32fast::hash(json.as_bytes()));
    Ok(fs::write(path, format!("{line:8192}").repeat(2))?)
}
