//! Collects the gaps of a host, in the order in which they must be closed.

use crate::action::Action;
use crate::firewall::{self, Needs, Ports};
use crate::fstab::{self, BOOT_OPTIONS, Edit};
use crate::gap::{Gap, Goal, Need};
use crate::host::Host;
use crate::systemd::{self, Needed};
use crate::{libvirt, login, mounting, proxmox, selinux, storage};
use anyhow::{Result, ensure};
use luna_client::address;
use luna_client::luns::find;
use luna_client::manual::page;
use luna_control::names::PORTS;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::path::Path;

/// The default of `net.ipv4.ip_local_port_range`.
const RANDOM_PORTS: RangeInclusive<u16> = 32768..=60999;

/// All that a host lacks.
#[derive(Debug, Default)]
pub struct Plan {
    /// A remedy may rely on those before it.
    pub gaps: Vec<Gap>,
    /// What only the administrator can decide.
    pub todo: Vec<String>,
    /// The options of the volume's line in fstab, as it will be. Empty if there is no such line.
    pub options: Vec<String>,
}

fn firewall_needs(host: &Host, goal: &Goal, options: &[String]) -> Needs {
    let why = "the hosts send their messages through the LUN, which is much slower";
    let address = options.iter().rev().find_map(|option| option.strip_prefix("listen="));
    let port = address.and_then(|text| address::parse_without_dns(text, (Ipv4Addr::UNSPECIFIED, 0)).ok()).map(|address| address.port());
    let peers = goal.mounted.as_ref().map_or_default(|mounted| mounted.peers.clone());
    let migration = Ports { range: libvirt::MIGRATION_PORTS, why: "no VM can migrate to this host", only_from: Some(peers) };
    let mut ports = Vec::from_iter(host.has_libvirt().then_some(migration));
    if port != Some(0) {
        ports.insert(0, Ports { range: port.map_or(PORTS, |port| port..=port), why, only_from: None });
        return firewall::needs(host, &ports);
    }
    let mut needs = firewall::needs(host, &ports);
    if !firewall::needs(host, &[Ports { range: RANDOM_PORTS, why, only_from: None }]).gaps.is_empty() {
        let advice = format!("give the mount option listen= a port, such as {}", PORTS.start());
        needs.gaps.push(Gap::conflict("firewall", "the mount takes a random port, which the firewall blocks", why, advice));
    }
    needs
}

/// The logins to these LUNs that would not return after a reboot.
pub fn lacking_logins(host: &Host, luns: &[String]) -> Vec<Gap> {
    login::gaps(host, &login::paths_of(&Vec::from_iter(luns.iter().map(Path::new))))
}

/// The gaps of a mounted volume that neither [`lacking_logins`] nor another check of the doctor finds. `goal` describes its line in fstab.
pub fn drift(host: &Host, goal: &Goal) -> Vec<Gap> {
    let mut gaps = Vec::from_iter(login::discovery_default(host, &login::paths_of(&goal.luns())).ok().flatten());
    if goal.mounted.as_ref().is_some_and(|mounted| mounted.members.len() > 1) && host.has_libvirt() {
        gaps.extend(libvirt::shared_filesystems(host, goal).ok().flatten());
    }
    gaps.extend(storage::label_link(host, &goal.source, &goal.lun));
    // Only a host with a hypervisor creates images by itself.
    if (host.has_libvirt() || host.has_proxmox())
        && let Need::Now(gap) = mounting::writable_mount_point(goal)
    {
        gaps.push(gap);
    }
    gaps
}

impl Plan {
    /// `lacking` picks the options that the running mount does not have, and fails for an invalid one.
    ///
    /// # Errors
    /// The volume cannot be mounted as wanted. Then nothing else is worth changing.
    pub fn new(host: &Host, goal: &Goal, lacking: &dyn Fn(&[String]) -> Result<Vec<String>>) -> Result<Self> {
        if host.has_proxmox() {
            proxmox::check(host, goal)?;
        }
        let mut plan = Self::default();
        plan.gaps.extend(storage::multipath(host, goal)?);
        let paths = login::paths_of(&goal.luns());
        plan.gaps.extend(login::gaps(host, &paths));
        plan.gaps.extend(login::discovery_default(host, &paths)?);
        plan.todo.extend(login::nvme_doubt(host, &paths));
        match host.mounting_unit(&goal.dir) {
            Some((unit, _)) => plan.mount_by_unit(host, goal, &unit)?,
            None => plan.mount_by_fstab(host, goal, lacking)?,
        }
        if host.has_libvirt() {
            plan.use_libvirt(host, goal)?;
        }
        if host.has_proxmox() {
            plan.add(proxmox::storage(host, goal));
        }
        if host.has_systemd() {
            plan.gaps.extend(systemd::service(host, "luna-protect.service", Needed::Always, "this host's VMs would get no backups"));
            plan.gaps.extend(systemd::service(host, "luna-notify.service", Needed::Always, "nobody would hear of a problem"));
        } else {
            plan.todo.push(
                "This host has no systemd. Have its init system mount the volume and run 'luna protect --serve' and 'luna notify --serve'."
                    .into(),
            );
        }
        // This comes last, because a file system may refuse the flag.
        plan.add(mounting::writable_mount_point(goal));
        Ok(plan)
    }

    fn add(&mut self, need: Need) {
        match need {
            Need::Nothing => {}
            Need::Now(gap) => self.gaps.push(gap),
            Need::Later(text) => self.todo.push(text),
        }
    }

    fn open_firewall(&mut self, host: &Host, goal: &Goal, options: &[String]) {
        let Needs { gaps, todo } = firewall_needs(host, goal, options);
        self.gaps.extend(gaps);
        self.todo.extend(todo);
    }

    fn mount_by_unit(&mut self, host: &Host, goal: &Goal, unit: &str) -> Result<()> {
        ensure!(goal.options.is_empty(), "the unit {unit} mounts the volume, so set its options with 'systemctl edit'");
        self.open_firewall(host, goal, goal.running_options());
        if goal.mounted.is_none() {
            self.gaps.push(mounting::first_mount(goal, Action::run(&["systemctl", "start", unit]))?);
        }
        Ok(())
    }

    fn mount_by_fstab(&mut self, host: &Host, goal: &Goal, lacking: &dyn Fn(&[String]) -> Result<Vec<String>>) -> Result<()> {
        let before = luna_client::fstab::read_text()?;
        let on_evict = goal.running_on_evict().unwrap_or("on_evict").to_owned();
        // Without systemd, nothing would mount a line with noauto.
        let boot_options = if host.has_systemd() { &BOOT_OPTIONS[..] } else { &["_netdev"] };
        let needed = Vec::from_iter(boot_options.iter().map(ToString::to_string).chain([on_evict, goal.default_resume().into()]));
        let is_volume = |source: &str| source == goal.source || find::lun(source).is_ok_and(|lun| find::is_same_volume(&lun, &goal.lun));
        let Edit { text: after, source, options } = fstab::edit(&before, goal, &needed, &is_volume)?;
        let lacking = lacking(&options)?;
        self.open_firewall(host, goal, &options);
        self.options = options;
        if after == before {
            self.gaps.extend(systemd::outdated_units(host));
        } else {
            let write = Action::Write { path: luna_client::fstab::path(), before, after };
            let actions = [write].into_iter().chain(host.has_systemd().then(systemd::reload)).collect();
            let why = "with it, each boot waits for the volume before it starts any VM, and the VMs stop if this host loses the volume";
            self.gaps.push(Gap::new("fstab", "/etc/fstab lacks the volume's line or some of its options", why, actions));
        }
        self.gaps.extend(storage::label_link(host, &source, &goal.lun));
        match goal.mounted {
            Some(_) => self.gaps.extend(mounting::added_options(goal, &lacking)),
            None => self.gaps.push(mounting::first_mount(goal, Action::run(&["mount", &goal.dir.to_string_lossy()]))?),
        }
        Ok(())
    }

    /// The options of the next mount decide, because the boolean is permanent. Those of a unit are known only once it has mounted the volume.
    fn satisfy_selinux(&mut self, host: &Host, goal: &Goal) {
        let denied_now = goal.mounted.as_ref().and_then(|mounted| selinux::denied_images(host, &mounted.options));
        if self.options.is_empty() {
            self.gaps.extend(denied_now);
        } else if let Some(gap) = selinux::denied_images(host, &self.options) {
            self.gaps.push(gap);
        } else if denied_now.is_some() {
            self.todo.push("Unmount the volume and mount it again, because a running mount cannot get the option context=.".into());
        }
    }

    fn use_libvirt(&mut self, host: &Host, goal: &Goal) -> Result<()> {
        self.satisfy_selinux(host, goal);
        self.gaps.extend(libvirt::shared_filesystems(host, goal)?);
        if host.has_systemd() {
            self.gaps.extend(libvirt::restart(host, goal, &self.gaps));
        }
        self.gaps.extend(libvirt::pool(host, goal));
        if host.has_systemd() {
            self.gaps.extend(systemd::service(host, "luna-ha.service", Needed::Always, "this host could not restart the VMs of another"));
        }
        if !libvirt::knows_shared_filesystems(host) {
            self.todo.push(format!("This libvirt migrates VMs only with --unsafe. Prepare them as {} says.", page("use/libvirt.md")));
        }
        Ok(())
    }
}
