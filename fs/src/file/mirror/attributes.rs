//! A change of mode, owner or times as an entry of the ring, and the decision whether to repeat it.
//!
//! Invariant: it is repeated only if the inode has a change time that this host has seen there before. Every change by another host, of any
//! release, sets a new one. The values alone would not do, because a chmod(2) may set the very mode that the crash has left.

use crate::metadata::attribute_history::Attributes;

const WORD_BYTES: usize = size_of::<i64>();
const WORDS_PER_STATE: usize = 6;

/// It has all attributes, so only the newest one of a file needs repeating.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AttributeChange {
    pub(super) new: Attributes,
    /// What a crash can leave if the journal lacks this change.
    pub(super) earlier: [Attributes; 3],
    /// The modification time was chosen by the application, and is not that of a write.
    pub(super) sets_mtime: bool,
}

/// What has become of an [`AttributeChange`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// The crash has undone it, and nobody has changed the inode since.
    Undone,
    /// Each of its values is in the inode, or was replaced by a later change.
    Settled,
    /// The inode has an earlier value, which another host may have set on purpose.
    Contested,
}

impl AttributeChange {
    pub(super) fn fate(&self, stored: &Attributes) -> Fate {
        if self.earlier.contains(stored) {
            return Fate::Undone;
        }
        let chosen = |state: &Attributes| {
            [state.mode.into(), state.uid.into(), state.gid.into(), state.atime_ns, if self.sets_mtime { state.mtime_ns } else { 0 }]
        };
        let is_earlier_value = |(field, value): (usize, i64)| {
            value != chosen(&self.new)[field] && self.earlier.iter().any(|state| chosen(state)[field] == value)
        };
        if chosen(stored).into_iter().enumerate().any(is_earlier_value) { Fate::Contested } else { Fate::Settled }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let words = |state: &Attributes| -> [i64; WORDS_PER_STATE] {
            [state.mode.into(), state.uid.into(), state.gid.into(), state.atime_ns, state.mtime_ns, state.ctime_ns]
        };
        let states = std::iter::once(&self.new).chain(&self.earlier).flat_map(words);
        std::iter::once(self.sets_mtime.into()).chain(states).flat_map(i64::to_le_bytes).collect()
    }

    pub(super) fn decode(data: &[u8]) -> Self {
        let (words, _) = data.as_chunks::<WORD_BYTES>();
        let word = |index: usize| i64::from_le_bytes(words[index]);
        let state = |number: usize| {
            let [mode, uid, gid, atime_ns, mtime_ns, ctime_ns] = std::array::from_fn(|field| word(1 + number * WORDS_PER_STATE + field));
            Attributes { mode: mode as u32, uid: uid as u32, gid: gid as u32, atime_ns, mtime_ns, ctime_ns }
        };
        Self { new: state(0), earlier: [1, 2, 3].map(state), sets_mtime: word(0) != 0 }
    }
}
