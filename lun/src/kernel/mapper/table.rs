//! The tables of device-mapper that Luna uses: where a device sends each request. Sizes and offsets are in sectors of 512 bytes.

/// Major and minor number of a block device.
pub type Number = (u32, u32);

/// The two parts of a device number as `stat` reports it.
pub fn split_number(number: u64) -> Number {
    (rustix::fs::major(number), rustix::fs::minor(number))
}

/// A part of a device that lies on another device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// Its length.
    pub sectors: u64,
    /// The device below.
    pub device: Number,
    /// Where it begins there.
    pub at: u64,
}

/// What a device does with its requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Table {
    /// Chunks, one after the other.
    Linear(Vec<Chunk>),
    /// Each region leads to the first device, until [`Device::divert`](crate::mapper::Device::divert) sends it to the second one. Needs `dm-switch`.
    Switch {
        /// Size of the device.
        sectors: u64,
        /// Size of a region.
        region: u64,
        /// The two devices.
        ways: [Number; 2],
    },
    /// Each kind of request has its own device. Needs `dm-delay`. A flush is sent once, however many chunks the other two devices have.
    Split {
        /// Size of the device.
        sectors: u64,
        /// For reads.
        reads: Number,
        /// For writes and discards.
        writes: Number,
        /// For flushes.
        flushes: Number,
    },
    /// All requests to a device of this size fail.
    Error(u64),
}

impl Table {
    /// These chunks. Empty ones are left out, and neighbours are joined.
    pub fn linear(chunks: impl IntoIterator<Item = Chunk>) -> Self {
        let mut joined: Vec<Chunk> = Vec::new();
        for chunk in chunks.into_iter().filter(|chunk| chunk.sectors > 0) {
            match joined.last_mut() {
                Some(last) if last.device == chunk.device && last.at + last.sectors == chunk.at => last.sectors += chunk.sectors,
                _ => joined.push(chunk),
            }
        }
        Self::Linear(joined)
    }

    /// The lines for the kernel: length, name of the target, arguments.
    pub(super) fn lines(&self) -> Vec<(u64, &'static str, String)> {
        let text = |(major, minor): &Number| format!("{major}:{minor}");
        match self {
            Self::Linear(chunks) => chunks.iter().map(|p| (p.sectors, "linear", format!("{} {}", text(&p.device), p.at))).collect(),
            Self::Switch { sectors, region, ways: [first, second] } => {
                vec![(*sectors, "switch", format!("2 {region} 0 {} 0 {} 0", text(first), text(second)))]
            }
            Self::Split { sectors, reads, writes, flushes } => {
                vec![(*sectors, "delay", format!("{} 0 0 {} 0 0 {} 0 0", text(reads), text(writes), text(flushes)))]
            }
            Self::Error(sectors) => vec![(*sectors, "error", String::new())],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_neighbours_on_one_device_are_joined() {
        let chunk = |(sectors, minor, at)| Chunk { sectors, device: (253, minor), at };
        let table = Table::linear([(16, 7, 800), (24, 7, 816), (0, 7, 5), (8, 3, 840), (8, 3, 856)].map(chunk));
        let wanted = [(40, "253:7 800"), (8, "253:3 840"), (8, "253:3 856")];
        assert_eq!(table.lines(), wanted.map(|(sectors, text)| (sectors, "linear", text.to_owned())));
    }
}
