//! Test patterns. Each sector identifies the check and the offset that it was written for, and its version.
//!
//! The sector's content is derived from these three, so a sector that is torn, misplaced or left over from another check has no valid
//! version. The pattern is incompressible.

pub(crate) const SECTOR: usize = 512;

/// The test pattern of one check.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stamp {
    pub(crate) seed: u64,
}

impl Stamp {
    fn fill(self, sector: &mut [u8], at: u64, version: u64) {
        sector[..8].copy_from_slice(&version.to_le_bytes());
        let seed = fastrand::Rng::with_seed(self.seed ^ at).u64(..) ^ version;
        fastrand::Rng::with_seed(seed).fill(&mut sector[8..]);
    }

    /// Generates this version of the pattern for an offset on the LUN.
    pub(crate) fn data(self, at: u64, len: usize, version: u64) -> Vec<u8> {
        let mut data = vec![0; len];
        data.as_chunks_mut::<SECTOR>().0.iter_mut().zip((at..).step_by(SECTOR)).for_each(|(sector, at)| self.fill(sector, at, version));
        data
    }

    /// The version of each sector in `data`, which was read at offset `at`.
    pub(crate) fn versions(self, data: &[u8], at: u64) -> Vec<Option<u64>> {
        let version = |(sector, at): (&[u8; SECTOR], u64)| {
            let version = u64::from_le_bytes(*sector.first_chunk()?);
            let mut right = [0; SECTOR];
            self.fill(&mut right, at, version);
            (*sector == right).then_some(version)
        };
        data.as_chunks().0.iter().zip((at..).step_by(SECTOR)).map(version).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_sector_at_its_place_has_a_version() {
        let stamp = Stamp { seed: 7 };
        let at = 1 << 20;
        let mut data = stamp.data(at, 3 * SECTOR, 4);
        assert_eq!(stamp.versions(&data, at), [Some(4); 3]);
        assert_eq!(stamp.versions(&data, at + 512), [None; 3]);
        assert_eq!(Stamp { seed: 8 }.versions(&data, at), [None; 3]);
        assert_eq!(stamp.versions(&[0; SECTOR], at), [None]);
        data[..700].copy_from_slice(&stamp.data(at, 3 * SECTOR, 5)[..700]);
        assert_eq!(stamp.versions(&data, at), [Some(5), None, Some(4)]);
    }
}
