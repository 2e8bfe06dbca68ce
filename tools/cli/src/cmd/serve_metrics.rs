//! `luna serve-metrics`: the hidden helper process that serves the metrics of a mount over HTTP (mount option `metrics=ADDR:PORT`).

use anyhow::{Context, ensure};
use hyper::StatusCode;
use hyper::http::request::Parts;
use luna_client::{daemon, mounts};
use luna_supervisor::signals::{act_as_daemon_helper, share_log_with};
use luna_web::http;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::process::{Command, Stdio};

/// Starts to listen for HTTP requests.
pub fn listen(address: SocketAddr) -> anyhow::Result<TcpListener> {
    TcpListener::bind(address).with_context(|| format!("cannot listen on {address} for metrics"))
}

/// Starts the process that replies to the requests. It is not a thread of the daemon: an error in it must not end the mount. Call this from the
/// main thread, because the process ends together with the thread that started it. Returns its ID.
pub fn start(listener: &TcpListener, dir: &Path) -> anyhow::Result<u32> {
    rustix::net::listen(listener, libc::SOMAXCONN)?;
    // After a rollback, the executable may have no name any more.
    let program = std::env::current_exe().ok().filter(|path| path.exists()).unwrap_or_else(|| "/proc/self/exe".into());
    let mut command = Command::new(program);
    command.arg("serve-metrics").arg(dir).stdin(OwnedFd::from(listener.try_clone()?)).stdout(Stdio::null());
    let child = luna_sys::priority::ordinary(|| command.spawn()).context("cannot start the process that serves metrics")?;
    share_log_with(&child);
    refuse_after_exit(Pid::from_child(&child), listener.try_clone()?)?;
    Ok(child.id())
}

/// The daemon keeps the socket for its successor, so a scrape would hang once nobody accepts it. The process is not reaped, and keeps its ID.
fn refuse_after_exit(server: Pid, listener: TcpListener) -> std::io::Result<()> {
    let watch = move || {
        rustix::io::retry_on_intr(|| waitid(WaitId::Pid(server), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT))?;
        rustix::net::shutdown(listener, rustix::net::Shutdown::Read)
    };
    std::thread::Builder::new().name("luna-metrics".into()).spawn(watch).map(drop)
}

/// Runs as that process; stdin is the listening socket.
pub fn run(dir: &Path) -> anyhow::Result<()> {
    act_as_daemon_helper()?;
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    let listener = TcpListener::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    let dir = dir.to_owned();
    let own_device = mounted_device(&dir)?;
    let metrics = move || {
        // After a lazy unmount, another volume can be mounted on the same directory.
        ensure!(mounted_device(&dir)? == own_device, "the volume is unmounted");
        luna_health::assessment::metrics(&dir, daemon::status(&dir)?).map(|sample| luna_health::metrics::text(&[sample]))
    };
    let render = move |request: &Parts| {
        let (status, body) = match request.uri.path() {
            "/metrics" => metrics().map_or_else(|e| (StatusCode::SERVICE_UNAVAILABLE, format!("{e:#}\n")), |text| (StatusCode::OK, text)),
            _ => (StatusCode::NOT_FOUND, "the metrics are at /metrics\n".to_owned()),
        };
        http::reply(status, "text/plain; version=0.0.4", body)
    };
    match http::serve(listener, render).context("cannot serve metrics")? {}
}

fn mounted_device(dir: &Path) -> anyhow::Result<Option<impl PartialEq + Send + use<>>> {
    Ok(mounts::at(dir)?.map(|mount| mount.device))
}
