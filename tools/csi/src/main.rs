//! `luna-csi`: the Container Storage Interface (CSI) driver for Kubernetes. Each claim is one thin-provisioned raw image on a Luna volume.
//!
//! | module | job |
//! |---|---|
//! | `config` | the command line |
//! | `protocol`, `server`, `workers`, `error` | gRPC, and the threads that run the calls |
//! | `id`, `access`, `parameters` | check what a request says |
//! | `api` | asks Kubernetes what a request does not say |
//! | `store`, `lock` | the driver's directory on a mounted volume |
//! | `placement`, `protection` | move an image to the namespace of its claim |
//! | `controller` | creates, grows and deletes images and snapshots |
//! | `node` | gives pods their devices and file systems |
//! | `ext4` | formats, mounts and grows those file systems |
//!
//! CSI calls the storage of a claim a volume. In this crate, that is an *image*, and a *volume* is a Luna volume.
//!
//! Invariant: the driver has no state. Images are on the volume, devices and locks belong to the host's daemon, and mounts to the host's
//! kernel. So the process can be killed at any moment, and every call can be repeated.
#![forbid(unsafe_code)]

mod access;
mod api;
mod config;
mod controller;
mod error;
mod ext4;
mod id;
#[cfg(test)]
mod interface_tests;
mod lock;
mod node;
mod parameters;
mod placement;
mod protection;
mod protocol;
mod server;
mod store;
mod workers;

use anyhow::{Context, Result};
use clap::Parser;
use config::Config;
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::signals;
use std::process::ExitCode;

fn run(mut config: Config) -> Result<()> {
    config.mounts = config.mounts.canonicalize().with_context(|| format!("cannot find {}; check --mounts", escaped(&config.mounts)))?;
    // As the first process of a container, the driver would otherwise ignore these.
    signals::on_signal(signals::STOP, |_| std::process::exit(0))?;
    server::serve(config)
}

fn main() -> ExitCode {
    let config = Config::parse();
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).with_target(false).init();
    let Err(error) = run(config) else { return ExitCode::SUCCESS };
    eprintln!("luna-csi: {}", one_line(&error));
    ExitCode::FAILURE
}
