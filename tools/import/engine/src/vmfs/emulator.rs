//! Replaces the devices of a VM that this host's QEMU cannot emulate. Red Hat, for example, builds it without those of VMware.
//!
//! Invariant: a device is replaced only if QEMU has said that it lacks it, because the guest is sure to have drivers only for the original.

use super::hardware::{Controller, Nic, Slot};
use luna_client::emulator;
use luna_client::progress::warn;
use serde::Serialize;
use std::collections::BTreeSet;
use std::fmt;

/// Windows and Linux come with drivers for these NICs. The first one that QEMU has is taken.
const FALLBACK_NICS: [&str; 2] = ["e1000e", "e1000"];

/// A kind of device that a VM loses, and the one that it gets instead. The fields are JSON keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Substitution {
    /// QEMU's name for the original.
    pub device: &'static str,
    /// QEMU's name for the new device.
    pub replacement: &'static str,
}

impl fmt::Display for Substitution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "this host's QEMU lacks the device {}, so {} replaces it", self.device, self.replacement)
    }
}

/// The QEMU that will run the imported VMs.
pub(super) struct Emulator {
    /// `None` if it could not be asked.
    devices: Option<BTreeSet<String>>,
}

impl Emulator {
    pub(super) fn of_this_host() -> Self {
        Self { devices: emulator::find().and_then(|program| emulator::devices(&program)) }
    }

    pub(super) fn warn_if_unknown(&self) {
        if self.devices.is_none() {
            warn("cannot ask QEMU for its devices, because it is not installed or does not start; VMware's devices are kept unchecked");
        }
    }

    fn lacks(&self, device: &str) -> bool {
        self.devices.as_ref().is_some_and(|devices| !devices.contains(device))
    }

    /// Changes the controllers and NICs to ones that QEMU has, and returns each kind of change once.
    pub(super) fn fit(&self, slots: &mut [Slot], nics: &mut [Nic]) -> Vec<Substitution> {
        let mut substitutions = BTreeSet::new();
        for slot in slots {
            let device = slot.controller.device();
            if slot.controller != Controller::Sata && self.lacks(device) {
                slot.controller = Controller::Sata;
                substitutions.insert(Substitution { device, replacement: slot.controller.device() });
            }
        }
        let Some(replacement) = FALLBACK_NICS.into_iter().find(|model| !self.lacks(model)) else { return Vec::from_iter(substitutions) };
        for nic in nics.iter_mut().filter(|nic| self.lacks(nic.model)) {
            substitutions.insert(Substitution { device: nic.model, replacement });
            nic.model = replacement;
        }
        Vec::from_iter(substitutions)
    }
}

#[cfg(test)]
mod tests {
    use super::super::hardware::{self, Hardware};
    use super::super::settings::Settings;
    use super::*;

    /// The devices of a VM with one of each kind, on a QEMU that has these.
    fn fitted(devices: Option<&str>) -> String {
        let vmx = Settings::parse(
            b"scsi0.virtualDev = pvscsi\nscsi0:0.fileName = a.vmdk\nscsi0:0.present = TRUE\n\
              scsi1.virtualDev = lsisas1068\nscsi1:0.fileName = b.vmdk\nscsi1:0.present = TRUE\n\
              ethernet0.virtualDev = vmxnet3\nethernet0.present = TRUE\nethernet1.present = TRUE\n",
        );
        let mut slots = hardware::slots(&vmx);
        let mut nics = Hardware::of(&vmx, &[]).nics;
        Emulator { devices: devices.map(|names| names.split(' ').map(String::from).collect()) }.fit(&mut slots, &mut nics);
        Vec::from_iter(slots.iter().map(|slot| slot.controller.device()).chain(nics.iter().map(|nic| nic.model))).join(" ")
    }

    #[test]
    fn only_what_qemu_lacks_is_replaced() {
        let original = "pvscsi mptsas1068 vmxnet3 e1000";
        assert_eq!(fitted(None), original);
        assert_eq!(fitted(Some(original)), original);
        assert_eq!(fitted(Some("e1000 e1000e")), "ich9-ahci ich9-ahci e1000e e1000");
        assert_eq!(fitted(Some("pvscsi e1000e")), "pvscsi ich9-ahci e1000e e1000e");
        assert_eq!(fitted(Some("mptsas1068 e1000")), "ich9-ahci mptsas1068 e1000 e1000");
    }
}
