//! The replies to `volume`: the LUNs of a volume, and what moves between them.

use crate::state::LunState;
use crate::status::SilentLun;
use serde::{Deserialize, Serialize};

/// The reply to `volume status`, and to the commands that change the LUNs.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Luns {
    /// Of the map; 0 if the volume has none, because it was always on one LUN.
    pub version: u64,
    /// The LUNs.
    pub luns: Vec<Lun>,
    /// Data moves between LUNs. Not in [`MapState`]: another key that cannot be read must not hide it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub moving: Option<bool>,
    /// Only a volume with a map has these keys.
    #[serde(flatten)]
    pub map: Option<MapState>,
    /// It has these keys only while data moves.
    #[serde(flatten)]
    pub progress: Option<Progress>,
}

impl Luns {
    /// How far the move is. `None`: nothing moves.
    pub fn moving(&self) -> Option<Progress> {
        (self.moving == Some(true)).then(|| self.progress.clone().unwrap_or_default())
    }
}

/// The state of a volume with a map.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct MapState {
    /// This host copies it.
    pub copies_here: bool,
    /// The LUNs that do not answer this host.
    pub silent_luns: Vec<SilentLun>,
}

/// How far a move is.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Progress {
    /// The part that is done.
    pub done_permille: u64,
    /// An estimate, if there is one yet.
    pub seconds_left: Option<u64>,
    /// Names of the hosts that keep it waiting.
    pub waits_for: Vec<String>,
    /// Why it was interrupted. It is tried again.
    pub trouble: Option<String>,
}

/// A LUN of the volume; also the reply to `volume find`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Lun {
    /// Its number in the volume.
    pub number: usize,
    /// Its identity.
    pub id: String,
    /// Its address on this host.
    pub lun: Option<String>,
    /// Its size.
    pub bytes: u64,
    /// Whether the volume uses it.
    pub state: LunState,
    /// The part of the volume that lies on it.
    pub data_bytes: u64,
    /// Only a volume with a map has these keys.
    #[serde(flatten)]
    pub role: Option<Role>,
}

/// What the map says about a LUN.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Role {
    /// Number of the LUN that replaces it.
    pub into: Option<u32>,
    /// The front of the volume lies on it.
    pub front: bool,
}

/// The reply to `volume remove`. A client knows which of the two it gets.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub enum Removal {
    /// After a dry run.
    Possible(Room),
    /// The LUN is being emptied.
    Begun(Luns),
}

/// What the removal of a LUN needs.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Room {
    /// Data that has to move.
    pub needed_bytes: u64,
    /// Room on the other LUNs.
    pub free_bytes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn keys_of_the_map_and_of_a_move_are_there_only_with_them() {
        let mut luns = Luns { luns: vec![Lun::default()], ..Luns::default() };
        let lun = json!({ "number": 0, "id": "", "lun": null, "bytes": 0, "state": "", "data_bytes": 0 });
        assert_eq!(json!(luns), json!({ "version": 0, "luns": [lun] }));
        assert!(Luns::deserialize(json!(luns)).expect("reads").moving().is_none());
        (luns.luns, luns.moving, luns.map) = (Vec::new(), Some(true), Some(MapState::default()));
        luns.progress = Some(Progress { done_permille: 7, ..Progress::default() });
        let all = json!({
            "version": 0, "luns": [], "moving": true, "copies_here": false, "silent_luns": [],
            "done_permille": 7, "seconds_left": null, "waits_for": [], "trouble": null,
        });
        assert_eq!(json!(luns), all);
        assert_eq!(Luns::deserialize(all).expect("reads").moving().map(|p| p.done_permille), Some(7));
        let later = json!({ "moving": true, "seconds_left": 1.5, "silent_luns": 3 });
        assert!(Luns::deserialize(later).expect("reads").moving().is_some(), "the old LUN would count as free");
    }
}
