//! The device-mapper tables that Luna uses. Sizes and offsets are in 512-byte sectors.

use std::iter::once;

/// The major and minor number of a block device.
pub type Number = (u32, u32);

/// Splits a `dev_t` into its major and minor number.
pub fn split_number(number: u64) -> Number {
    (rustix::fs::major(number), rustix::fs::minor(number))
}

/// A range of a device that maps linearly to another device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment {
    /// The length of the range.
    pub sectors: u64,
    /// The underlying device.
    pub device: Number,
    /// The start of the range on the underlying device.
    pub offset: u64,
}

/// The stripe unit of a [`Stripe`] with several members: 1 MiB.
pub const STRIPE_UNIT_SECTORS: u64 = 2048;

/// A range of a device that is striped over other devices, or maps linearly to one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stripe {
    /// A single member.
    Linear(Segment),
    /// Members of equal length, which take turns every [`STRIPE_UNIT_SECTORS`]. Their length is a multiple of that.
    Members(Box<[Segment]>),
}

impl Stripe {
    /// The length of the range.
    pub fn sectors(&self) -> u64 {
        match self {
            Self::Linear(segment) => segment.sectors,
            Self::Members(members) => members.iter().map(|member| member.sectors).sum(),
        }
    }

    fn target(&self) -> Target {
        match self {
            Self::Linear(segment) => Target::linear(segment),
            Self::Members(members) => {
                let devices: String =
                    members.iter().map(|member| format!(" {} {}", format_number(&member.device), member.offset)).collect();
                Target {
                    sectors: self.sectors(),
                    target_type: "striped",
                    params: format!("{} {STRIPE_UNIT_SECTORS}{devices}", members.len()),
                }
            }
        }
    }
}

/// Where a device sends its I/O.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Table {
    /// A concatenation of segments.
    Linear(Vec<Segment>),
    /// A concatenation of striped and linear ranges.
    Striped(Vec<Stripe>),
    /// Passes each flush on to the device of this segment once, but no persistent reservation command. The kernel forwards those only
    /// through a table with a single target, so a `dm-switch` target follows the segment. That kind of target takes no flushes, and unlike
    /// `error`, it does not turn off discard in the devices above.
    Flush(Segment),
    /// Each region maps to the first path until [`Device::divert`](crate::mapper::Device::divert) moves it to the second. Needs `dm-switch`.
    Switch {
        /// The size of the device.
        sectors: u64,
        /// The size of a region.
        region: u64,
        /// The two underlying devices.
        paths: [Number; 2],
    },
    /// Sends reads, writes and flushes to separate devices, using `dm-delay` with no delay. A flush is sent once, however many segments the
    /// other two devices have.
    Split {
        /// The size of the device.
        sectors: u64,
        /// The device for reads.
        reads: Number,
        /// The device for writes and discards.
        writes: Number,
        /// The device for flushes.
        flushes: Number,
    },
    /// A device of this size that fails all I/O.
    Error(u64),
}

/// One line of a table, as `dmsetup table` prints it but without the start sector.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) sectors: u64,
    pub(super) target_type: &'static str,
    pub(super) params: String,
}

impl Target {
    pub(super) fn linear(segment: &Segment) -> Self {
        Self { sectors: segment.sectors, target_type: "linear", params: format!("{} {}", format_number(&segment.device), segment.offset) }
    }
}

fn format_number((major, minor): &Number) -> String {
    format!("{major}:{minor}")
}

impl Table {
    /// Builds a linear table. Drops empty segments and merges contiguous ones.
    pub fn linear(segments: impl IntoIterator<Item = Segment>) -> Self {
        let mut merged: Vec<Segment> = Vec::new();
        for segment in segments.into_iter().filter(|segment| segment.sectors > 0) {
            match merged.last_mut() {
                Some(last) if last.device == segment.device && last.offset + last.sectors == segment.offset => {
                    last.sectors += segment.sectors
                }
                _ => merged.push(segment),
            }
        }
        Self::Linear(merged)
    }

    /// The lines of the table. They are produced one at a time, because a table can have hundreds of thousands.
    pub(super) fn targets(&self) -> Box<dyn Iterator<Item = Target> + '_> {
        match self {
            Self::Linear(segments) => Box::new(segments.iter().map(Target::linear)),
            Self::Striped(stripes) => Box::new(stripes.iter().map(Stripe::target)),
            Self::Flush(segment) => {
                const SECTORS: u64 = 2048;
                let params = format!("1 {SECTORS} 0 {} 0", format_number(&segment.device));
                Box::new([Target::linear(segment), Target { sectors: SECTORS, target_type: "switch", params }].into_iter())
            }
            Self::Switch { sectors, region, paths: [first, second] } => {
                let params = format!("2 {region} 0 {} 0 {} 0", format_number(first), format_number(second));
                Box::new(once(Target { sectors: *sectors, target_type: "switch", params }))
            }
            Self::Split { sectors, reads, writes, flushes } => {
                let params = format!("{} 0 0 {} 0 0 {} 0 0", format_number(reads), format_number(writes), format_number(flushes));
                Box::new(once(Target { sectors: *sectors, target_type: "delay", params }))
            }
            Self::Error(sectors) => Box::new(once(Target { sectors: *sectors, target_type: "error", params: String::new() })),
        }
    }

    /// The kernel module that the table needs in addition to `dm_mod`.
    pub(super) fn module(&self) -> Option<&'static str> {
        match self {
            Self::Flush(_) | Self::Switch { .. } => Some("dm-switch"),
            Self::Split { .. } => Some("dm-delay"),
            Self::Linear(_) | Self::Striped(_) | Self::Error(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_neighbours_on_one_device_are_joined() {
        let segment = |(sectors, minor, offset)| Segment { sectors, device: (253, minor), offset };
        let table = Table::linear([(16, 7, 800), (24, 7, 816), (0, 7, 5), (8, 3, 840), (8, 3, 856)].map(segment));
        let expected = [(40, "253:7 800"), (8, "253:3 840"), (8, "253:3 856")];
        assert_eq!(
            table.targets().collect::<Vec<_>>(),
            expected.map(|(sectors, params)| Target { sectors, target_type: "linear", params: params.to_owned() })
        );
    }
}
