//! The states that replies report. Each is a string in JSON and in the output of commands.
//!
//! Invariant: a state that this release does not know is passed on unchanged, as `Other`. A missing key is an empty `Other`.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;

macro_rules! states {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum $name {
            $($(#[$variant_doc])* $variant,)*
            /// Any other text, such as a state of a later release. Empty if none was reported.
            Other(String),
        }

        impl $name {
            /// The name of the state in JSON.
            pub fn as_str(&self) -> &str {
                match self {
                    $(Self::$variant => $text,)*
                    Self::Other(text) => text,
                }
            }
        }

        impl From<&str> for $name {
            fn from(text: &str) -> Self {
                match text {
                    $($text => Self::$variant,)*
                    _ => Self::Other(text.to_owned()),
                }
            }
        }

        impl Default for $name {
            fn default() -> Self {
                Self::Other(String::new())
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                String::deserialize(deserializer).map(|text| text.as_str().into())
            }
        }
    };
}

states! {
    /// The state of the host that replies.
    HostState {
        /// It holds its lease.
        Member = "member",
        /// Its lease has expired, and I/O waits until it is renewed.
        Paused = "paused",
        /// It has stopped using the volume, and must mount it again.
        Withdrawn = "withdrawn",
        /// It reads the volume without joining a cluster.
        Standalone = "standalone",
    }
}

states! {
    /// The state of a host in the membership log.
    MemberState {
        /// It owns a slot, but is not in the view yet.
        Joined = "joined",
        /// It has mounted the volume.
        Member = "member",
        /// It has failed, and is not fenced yet.
        Evicted = "evicted",
        /// It is fenced, and its journal is being replayed.
        Fenced = "fenced",
    }
}

states! {
    /// How messages reach a host.
    Link {
        /// It is the host that replies.
        Own = "self",
        /// Over the network.
        Tcp = "tcp",
        /// Through the mailboxes on the LUN.
        Lun = "lun",
    }
}

states! {
    /// The result of the last attempt to fence an evicted host.
    FenceState {
        /// It is fenced.
        Done = "done",
        /// One of its writes may still be in flight in the storage.
        MayStillRun = "may_still_run",
        /// No fencing method works.
        NoMethod = "no_method",
    }
}

states! {
    /// The state of an attached image.
    DiskState {
        /// Its device serves I/O.
        Active = "active",
        /// The host was evicted.
        Failed = "failed",
    }
}

states! {
    /// The state of a LUN in its volume.
    LunState {
        /// The hosts are opening it.
        New = "new",
        /// It holds a part of the volume.
        InUse = "in use",
        /// Its data is moving to other LUNs.
        BeingEmptied = "being emptied",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::de::DeserializeOwned;
    use serde_json::json;

    fn assert_names<T: Serialize + DeserializeOwned + PartialEq + fmt::Debug>(states: &[T], names: &[&str]) {
        assert_eq!(json!(states), json!(names));
        assert_eq!(Vec::<T>::deserialize(json!(names)).expect("states"), states);
    }

    #[test]
    fn states_keep_their_names() {
        assert_names(
            &[HostState::Member, HostState::Paused, HostState::Withdrawn, HostState::Standalone],
            &["member", "paused", "withdrawn", "standalone"],
        );
        assert_names(
            &[MemberState::Joined, MemberState::Member, MemberState::Evicted, MemberState::Fenced],
            &["joined", "member", "evicted", "fenced"],
        );
        assert_names(&[Link::Own, Link::Tcp, Link::Lun], &["self", "tcp", "lun"]);
        assert_names(&[FenceState::Done, FenceState::MayStillRun, FenceState::NoMethod], &["done", "may_still_run", "no_method"]);
        assert_names(&[DiskState::Active, DiskState::Failed], &["active", "failed"]);
        assert_names(&[LunState::New, LunState::InUse, LunState::BeingEmptied], &["new", "in use", "being emptied"]);
    }

    #[test]
    fn states_of_other_releases_are_passed_on() {
        assert_names(&[HostState::Other("draining".into()), HostState::default()], &["draining", ""]);
    }

    #[test]
    fn states_are_padded_in_tables() {
        assert_eq!(format!("{:<5}|", Link::Tcp), "tcp  |");
    }
}
