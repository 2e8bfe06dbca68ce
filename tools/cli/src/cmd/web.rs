//! `luna web`: serves the dashboard of [`luna_web`].

use anyhow::{Context, Result, anyhow, ensure};
use luna_client::escape::escaped;
use luna_client::{fstab, mounts};
use luna_web::access::{Access, Token};
use std::io::IsTerminal;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::Duration;

pub const DEFAULT_ADDRESS: &str = "127.0.0.1:8470";

/// Arguments of `luna web`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Any one host shows the whole cluster: health, hosts, paths, capacity, images, events and the protection of VMs. \
The dashboard keeps answering while the LUN is unreachable or the daemon has exited. The same data is available as JSON at \
/api/overview, /api/images, /api/events and /api/protection.

Log in with any user name, and the content of the token file as the password. To reach the dashboard from your workstation, open a tunnel with 'ssh -L 8470:127.0.0.1:8470 HOST'. To keep it running, use \
'systemctl enable --now luna-web'.

Examples:
  luna web /srv/vms
  luna web --listen 192.0.2.11:8470")]
pub struct WebArgs {
    /// Mount point of the volume [default: the only Luna mount on this host]
    pub dir: Option<PathBuf>,
    /// IP address and port to listen on
    #[arg(long, value_name = "ADDR:PORT", default_value = DEFAULT_ADDRESS, value_parser = parse_address)]
    pub listen: SocketAddr,
    /// The file with the password; a missing file is created with a random token
    #[arg(long, value_name = "FILE", default_value = "/etc/luna/web-token")]
    pub token_file: PathBuf,
    /// Also answer under this DNS name, such as that of a TLS proxy; can be repeated
    #[arg(long = "host", value_name = "NAME")]
    pub hosts: Vec<String>,
    /// Pause between scans of the images and their protection [default: 20 s or more, depending on their cost]
    #[arg(long, value_name = "TIME", value_parser = luna_client::duration::parse)]
    pub scan_pause: Option<Duration>,
}

fn parse_address(text: &str) -> Result<SocketAddr> {
    Ok(luna_client::address::parse(text, DEFAULT_ADDRESS.parse::<SocketAddr>()?)?)
}

/// Runs the command until it is killed.
pub fn run(args: &WebArgs) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "only root can query the daemon of a mount; run 'luna web' as root");
    let dir = mount_point(args.dir.as_deref())?;
    let listener = TcpListener::bind(args.listen)
        .map_err(|error| anyhow!("cannot listen on {}: {error}; choose another address or port with --listen", args.listen))?;
    let token_file = std::path::absolute(&args.token_file)?;
    let token = Token::load(&token_file)?;
    let access = Access::new(args.listen.ip(), &args.hosts, &token)?;
    // A working directory on the volume would prevent its unmount.
    std::env::set_current_dir("/")?;
    println!("The dashboard of {} is at http://{}/", escaped(&dir), listener.local_addr()?);
    println!("Log in with any user name, and the content of {} as the password.", escaped(&token_file));
    // Any other output may be a log that other users can read.
    if std::io::stdout().is_terminal() {
        println!("That password is: {}", token.reveal());
    }
    match luna_web::serve(&dir, listener, access, args.scan_pause)? {}
}

/// A volume in fstab need not be mounted, because the dashboard is to report just that.
fn mount_point(given: Option<&Path>) -> Result<PathBuf> {
    let mount = match mounts::chosen(given) {
        Ok(mount) => mount,
        Err(error) => {
            let given = given.map(mounts::absolute).transpose()?;
            let mut entries = fstab::read().unwrap_or_default();
            entries.retain(|entry| given.as_ref().is_none_or(|given| *given == entry.dir));
            let is_unambiguous = entries.len() == 1 && (given.is_some() || mounts::all_luna()?.is_empty());
            return if is_unambiguous { Ok(entries.remove(0).dir) } else { Err(error) };
        }
    };
    let shown = escaped(&mount.dir);
    ensure!(!mount.is_standalone(), "{shown} is a standalone mount, which has no cluster to show; use 'luna status' or 'luna disks'");
    let whole = mounts::whole(&mount.device)?;
    Ok(whole.with_context(|| format!("{shown} shows only a part of its volume; mount the whole volume"))?.dir)
}
