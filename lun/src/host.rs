//! The names by which a host is known in the heartbeats and at the storage target.

use luna_format::{Slot, VolumeId};

/// The host name of this machine.
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Identity of a host: the same for all processes with this machine and host name. A host may reuse the slot of its own earlier
/// incarnation.
pub fn host_id(name: &str) -> [u8; 16] {
    let machine = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
    let text = format!("{}/{name}", machine.trim());
    let mut a = 0xcbf2_9ce4_8422_2325_u64;
    let mut b = 0x8422_2325_cbf2_9ce4_u64;
    for byte in text.bytes() {
        // FNV-1a twice, with different start values: only an identity, no protection against forgery
        a = (a ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
        b = (b ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3).rotate_left(17);
    }
    let mut id = [0; 16];
    id[..8].copy_from_slice(&a.to_le_bytes());
    id[8..].copy_from_slice(&b.to_le_bytes());
    id
}

/// The client name of a slot at the target, without the incarnation.
pub fn client_name(volume: &VolumeId, slot: Slot) -> String {
    format!("{}-s{slot}", volume_name(volume))
}

/// The common prefix of all client names of a volume.
pub fn volume_name(volume: &VolumeId) -> String {
    hex::encode(&volume[..8])
}
