//! Messages to other hosts, over TCP or through the LUN.
//!
//! | modules | job |
//! |---|---|
//! | [`peers`], [`link`], [`conn`], [`wire`], `exchange`, [`mail`], [`mailboxes`], `mail_pace`, `ring` | the messages, and the ways that they take |
//! | [`network`], `listener`, `dial`, `admission`, `polling` | the thread that runs all connections: accepts, opens and authenticates them |
//! | [`noise`], [`refusal`] | encrypt connections, count the refused ones |
//! | `question` | asks a host for its last heartbeat, before this one joins |

mod admission;
pub mod conn;
mod dial;
pub(crate) mod exchange;
pub mod link;
mod listener;
pub mod mail;
mod mail_pace;
pub mod mailboxes;
pub mod network;
pub mod noise;
pub mod peers;
mod polling;
pub(crate) mod question;
pub mod refusal;
mod ring;
pub mod wire;
