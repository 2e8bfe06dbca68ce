//! `luna web` against real mounts, through headless Chromium and curl.

mod browser;
mod cost;
pub(crate) mod dashboard;
mod failures;
mod server;
mod views;
