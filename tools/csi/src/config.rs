//! The command line.

use crate::id;
use anyhow::{Result, ensure};
use std::path::PathBuf;

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Role {
    /// Create, grow and delete images and snapshots
    Controller,
    /// Give the pods of this node their devices and file systems
    Node,
    /// Do both
    All,
}

/// Luna's CSI driver for Kubernetes (preview). Its Helm chart starts it with the right arguments
#[derive(clap::Parser)]
#[command(name = "luna-csi", version)]
pub(crate) struct Config {
    /// The calls to serve
    pub(crate) role: Role,
    /// The socket to listen on
    #[arg(long, value_name = "unix://PATH", default_value = "unix:///csi/csi.sock", value_parser = parse_endpoint)]
    pub(crate) endpoint: PathBuf,
    /// The name of this Kubernetes node
    #[arg(long, value_name = "NAME", required_if_eq_any = [("role", "node"), ("role", "all")], value_parser = id::parse_plain)]
    pub(crate) node_name: Option<String>,
    /// The directory in which the host mounts each Luna volume under its label
    #[arg(long, value_name = "DIR", default_value = "/var/lib/luna/mounts")]
    pub(crate) mounts: PathBuf,
    /// The driver's directory at the top of each volume. Clusters that share a volume need different ones
    #[arg(long, value_name = "NAME", default_value = "kubernetes", value_parser = id::parse_plain)]
    pub(crate) directory: String,
    /// The name by which storage classes refer to the driver
    #[arg(long, value_name = "NAME", default_value = "csi.luna", value_parser = id::parse_plain)]
    pub(crate) driver_name: String,
}

fn parse_endpoint(text: &str) -> Result<PathBuf> {
    let path = text.trim_prefix("unix://");
    ensure!(path.starts_with('/'), "only Unix sockets are supported, such as unix:///csi/csi.sock");
    Ok(path.into())
}
