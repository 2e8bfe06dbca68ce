//! The six lock modes: which are compatible, and which include the permissions of another.
//!
//! Invariant: the table below is the only source. It is symmetric. `covers`, `join` and `strongest_compatible` are derived from it and
//! tested against it.
//!
//! |    | NL | CR | CW | PR | PW | EX | meaning here |
//! |----|----|----|----|----|----|----|---|
//! | NL | yes | yes | yes | yes | yes | yes | no lock |
//! | CR | yes | yes | yes | yes | yes | no | read while other hosts write |
//! | CW | yes | yes | yes | no | no | no | write while other hosts write |
//! | PR | yes | yes | no | yes | no | no | read, no host writes |
//! | PW | yes | yes | no | no | no | no | the only writer, other hosts have CR |
//! | EX | yes | no | no | no | no | no | the only host |

use std::fmt;

use serde::{Deserialize, Serialize};

/// A lock mode. The variants are ordered by strength, weakest first; but of CW and PR, neither includes the other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[repr(u8)]
pub enum Mode {
    /// No lock.
    #[default]
    Nl = 0,
    /// Concurrent read.
    Cr = 1,
    /// Concurrent write.
    Cw = 2,
    /// Protected read.
    Pr = 3,
    /// Protected write.
    Pw = 4,
    /// Exclusive.
    Ex = 5,
}

/// One row per mode, in the order of [`Mode::ALL`]. Bit m of row h is set if modes h and m are compatible.
const COMPATIBLE: [u8; 6] = [0b11_1111, 0b01_1111, 0b00_0111, 0b00_1011, 0b00_0011, 0b00_0001];

impl Mode {
    /// All modes, weakest first.
    pub const ALL: [Self; 6] = [Self::Nl, Self::Cr, Self::Cw, Self::Pr, Self::Pw, Self::Ex];

    /// The mode with this number; `None` above 5.
    #[must_use]
    pub const fn from_index(index: u8) -> Option<Self> {
        if (index as usize) < Self::ALL.len() { Some(Self::ALL[index as usize]) } else { None }
    }

    /// Whether two hosts may hold `self` and `other` at the same time.
    #[must_use]
    pub const fn compatible(self, other: Self) -> bool {
        COMPATIBLE[self as usize] & (1 << other as u8) != 0
    }

    /// Whether a holder of `self` may do everything that `wanted` allows. True if every mode compatible with `self` is
    /// also compatible with `wanted`.
    #[must_use]
    pub const fn covers(self, wanted: Self) -> bool {
        COMPATIBLE[self as usize] & !COMPATIBLE[wanted as usize] == 0
    }

    /// The weakest mode that covers both.
    #[must_use]
    pub fn join(self, other: Self) -> Self {
        Self::ALL.into_iter().find(|m| m.covers(self) && m.covers(other)).unwrap_or(Self::Ex)
    }

    /// The strongest mode that `self` covers and that is compatible with all modes in `wanted`. A holder downgrades to
    /// it.
    #[must_use]
    pub fn strongest_compatible(self, wanted: ModeSet) -> Self {
        Self::ALL.into_iter().rev().find(|m| self.covers(*m) && wanted.all_compatible(*m)).unwrap_or(Self::Nl)
    }

    /// Whether a holder may change data under this mode. If a host fails with such a mode, the lock stays blocked until the
    /// host is recovered.
    #[must_use]
    pub const fn writes(self) -> bool {
        matches!(self, Self::Cw | Self::Pw | Self::Ex)
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(["NL", "CR", "CW", "PR", "PW", "EX"][*self as usize])
    }
}

/// A set of modes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct ModeSet(u8);

impl ModeSet {
    /// No mode.
    pub const EMPTY: Self = Self(0);
    /// CW, PW and EX: the modes under which a failed host may have changed data.
    pub const WRITING: Self = Self(1 << Mode::Cw as u8 | 1 << Mode::Pw as u8 | 1 << Mode::Ex as u8);

    /// The set that contains only `mode`.
    #[must_use]
    pub const fn only(mode: Mode) -> Self {
        Self(1 << mode as u8)
    }

    /// All modes that are compatible with `mode`.
    #[must_use]
    pub const fn compatible_with(mode: Mode) -> Self {
        Self(COMPATIBLE[mode as usize])
    }

    /// The modes in at least one of the sets.
    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self((self.0 | other.0) & 0b11_1111)
    }

    /// The modes in both sets.
    #[must_use]
    pub const fn intersect(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// Whether `mode` is in the set.
    #[must_use]
    pub const fn contains(self, mode: Mode) -> bool {
        self.0 & (1 << mode as u8) != 0
    }

    /// Whether the set has no mode.
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Whether `mode` is compatible with every mode in the set.
    #[must_use]
    pub const fn all_compatible(self, mode: Mode) -> bool {
        self.0 & 0b11_1111 & !COMPATIBLE[mode as usize] == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The standard matrix, written again by hand as text.
    const CLASSIC: [&str; 6] = ["111111", "111110", "111000", "110100", "110000", "100000"];

    #[test]
    fn the_matrix_is_the_standard_one_and_symmetric() {
        for a in Mode::ALL {
            for b in Mode::ALL {
                assert_eq!(a.compatible(b), CLASSIC[a as usize].as_bytes()[b as usize] == b'1', "{a} {b}");
                assert_eq!(a.compatible(b), b.compatible(a));
            }
        }
    }

    #[test]
    fn covers_matches_the_matrix() {
        let expected = |h: Mode, w: Mode| match h {
            Mode::Ex => true,
            Mode::Pw => w != Mode::Ex,
            Mode::Pr => matches!(w, Mode::Nl | Mode::Cr | Mode::Pr),
            Mode::Cw => matches!(w, Mode::Nl | Mode::Cr | Mode::Cw),
            Mode::Cr => matches!(w, Mode::Nl | Mode::Cr),
            Mode::Nl => w == Mode::Nl,
        };
        for h in Mode::ALL {
            for w in Mode::ALL {
                assert_eq!(h.covers(w), expected(h, w), "{h} covers {w}");
                let j = h.join(w);
                assert!(j.covers(h) && j.covers(w));
                assert!(Mode::ALL.into_iter().filter(|m| m.covers(h) && m.covers(w)).all(|m| m.covers(j)), "{j} is least");
            }
        }
        assert_eq!(Mode::Cw.join(Mode::Pr), Mode::Pw);
    }

    #[test]
    fn below_returns_the_strongest_compatible_mode() {
        for (held, wanted, left) in [
            (Mode::Ex, Mode::Cw, Mode::Cw),
            (Mode::Ex, Mode::Cr, Mode::Pw),
            (Mode::Ex, Mode::Pr, Mode::Pr),
            (Mode::Ex, Mode::Ex, Mode::Nl),
            (Mode::Pw, Mode::Cw, Mode::Cw),
            (Mode::Pw, Mode::Pw, Mode::Cr),
            (Mode::Pr, Mode::Cw, Mode::Cr),
            (Mode::Cw, Mode::Pr, Mode::Cr),
            (Mode::Cr, Mode::Ex, Mode::Nl),
            (Mode::Pr, Mode::Pr, Mode::Pr),
        ] {
            assert_eq!(held.strongest_compatible(ModeSet::only(wanted)), left, "{held} for {wanted}");
        }
        assert_eq!(Mode::Ex.strongest_compatible(ModeSet::only(Mode::Cw).union(ModeSet::only(Mode::Pr))), Mode::Cr);
    }

    #[test]
    fn a_set_contains_exactly_its_modes() {
        let members = |set: ModeSet| Mode::ALL.into_iter().filter(|mode| set.contains(*mode)).collect::<Vec<_>>();
        assert_eq!(members(ModeSet::EMPTY), []);
        assert_eq!(members(ModeSet::WRITING), [Mode::Cw, Mode::Pw, Mode::Ex]);
        assert_eq!(members(ModeSet::WRITING.intersect(ModeSet::compatible_with(Mode::Cr))), [Mode::Cw, Mode::Pw]);
    }
}
