//! `luna serve`: a file as a shared LUN over NBD, for tests, demos and small clusters.
//!
//! Prints `listening on LUN` on stdout when clients can connect; LUN is the address for `luna mount`. Runs until SIGTERM, SIGINT or
//! SIGQUIT. The server itself is the crate `luna-serve`.

use anyhow::{Context, Result, bail, ensure};
use luna_client::luns::content::keep_private;
use luna_client::rights::{PRIVATE_MODE, user_id};
use luna_client::temporary::take_left;
use luna_serve::{Admission, Listen, Network, ServeOptions};
use luna_supervisor::log;
use std::time::Duration;
use std::{
    fs::File,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    sync::Arc,
};

/// Files that the server makes beside the LUN.
const BESIDE: [&str; 2] = [".fence", ".fence.new"];

/// Arguments of `luna serve`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "A client can read and write the whole LUN. So the server admits only the hosts that --allow names, and on its own \
host only root, its own user and those of --allow-user. It cannot tell the users of another host apart. A Unix socket has the mode 0600.

Examples:
  luna serve vms.img --create 8G --listen 127.0.0.1:10809 --export vms
  luna serve vms.img --create 64G --listen 0.0.0.0:10809 --export vms --allow 192.0.2.0/24"
)]
#[command(group = clap::ArgGroup::new("where").required(true).args(["listen", "socket"]))]
pub struct ServeArgs {
    /// The file or block device to serve
    pub file: PathBuf,
    /// Listen on this TCP address; port 0 selects a free port and prints it
    #[arg(long, value_name = "ADDR:PORT")]
    pub listen: Option<String>,
    /// Serve these hosts, each given as an address, as a network such as 192.0.2.0/24, or by name; needed unless --listen is a loopback address
    #[arg(long, value_name = "HOST,...", value_delimiter = ',', conflicts_with = "socket")]
    pub allow: Vec<String>,
    /// Also serve this user of the server's own host, such as that of a TLS tunnel; can be repeated
    #[arg(long, value_name = "USER", conflicts_with = "socket")]
    pub allow_user: Vec<String>,
    /// Listen on this Unix socket
    #[arg(long, value_name = "PATH")]
    pub socket: Option<PathBuf>,
    /// Name of the export
    #[arg(long, default_value = "luna")]
    pub export: String,
    /// If FILE does not exist, create it as a private, sparse file of this size, for example 64G
    #[arg(long, value_name = "SIZE", value_parser = luna_client::size::parse)]
    pub create: Option<u64>,
    /// Reject writes
    #[arg(long)]
    pub read_only: bool,
    /// Unix socket for the commands ping, clients, fence NAME INCARNATION
    #[arg(long, value_name = "PATH")]
    pub control: Option<PathBuf>,
    /// Delay each reply by this time, for example 1ms or 200us. This adds latency, but I/Os still run concurrently
    #[arg(long, value_name = "TIME", default_value = "0", value_parser = luna_client::duration::parse)]
    pub delay: Duration,
    /// Delay of flushes and FUA writes, for example 5ms [default: the value of --delay]
    #[arg(long, value_name = "TIME", value_parser = luna_client::duration::parse)]
    pub flush_delay: Option<Duration>,
    /// File that records fenced hosts; it must survive a reboot [default: FILE.fence]
    #[arg(long, value_name = "FILE")]
    pub fence_file: Option<PathBuf>,
    /// For tests: keep up to MIB of unflushed writes in memory; the control command power-cut SEED loses some of them
    #[arg(long, value_name = "MIB", hide = true, requires = "control")]
    pub power_cut_cache: Option<u64>,
}

/// Runs the command.
pub fn run(args: &ServeArgs) -> Result<()> {
    let listen = match (&args.listen, &args.socket) {
        (Some(text), _) => Listen::Tcp(crate::values::server_address(text, 10809).with_context(|| format!("--listen {text}"))?),
        (None, Some(path)) => Listen::Unix(luna_client::mounts::absolute(path)?),
        (None, None) => unreachable!("the command line requires one of the two"),
    };
    ensure!(args.create.is_some() || args.file.exists(), "cannot serve {}: no such file; --create SIZE creates it", args.file.display());
    let mut options = ServeOptions::new(&args.file, listen);
    options.export = args.export.clone();
    options.admission = admission(args)?;
    options.read_only = args.read_only;
    options.control = args.control.clone();
    options.fence_file = args.fence_file.clone();
    options.power_cut_cache = args.power_cut_cache;
    options.delay = args.delay;
    options.flush_delay = args.flush_delay.unwrap_or(args.delay);
    let _log = log::start(None, ("LUNA_FILE", &args.file));
    luna_supervisor::signals::act_as_daemon(log::LogFile::of_stderr())?;
    luna_supervisor::oom::keep_program_locked();
    let mut made: Vec<PathBuf> = BESIDE.iter().map(|end| beside(&args.file, end)).filter(|file| !file.exists()).collect();
    let is_new = args.create.map_or(Ok(false), |bytes| create(&args.file, bytes))?;
    let server = luna_serve::start(options).inspect_err(|_| {
        // the corrected command must find the same as this one; another server may have taken the new file
        if is_new && take_left(&args.file).is_some() {
            made.push(args.file.clone());
            made.iter().for_each(|file| drop(std::fs::remove_file(file)));
        }
    });
    let server = Arc::new(server.with_context(|| format!("cannot serve {}", args.file.display()))?);
    if !args.read_only {
        keep_private(&args.file);
    }
    let stopper = Arc::clone(&server);
    luna_client::signals::on_signal(luna_client::signals::STOP, move |_| stopper.stop())?;
    println!("listening on {}", server.spec());
    // A log on the same disk has its first block from here on, also when the disk is full.
    tracing::info!(file = %args.file.display(), "serving a LUN");
    server.join();
    Ok(())
}

fn admission(args: &ServeArgs) -> Result<Admission> {
    let mut admission = Admission::default();
    for host in &args.allow {
        admission.networks.extend(Network::resolve(host).map_err(anyhow::Error::msg).with_context(|| format!("--allow {host}"))?);
    }
    for user in &args.allow_user {
        let id = user.parse().ok().or_else(|| user_id(user));
        admission.users.push(id.with_context(|| format!("--allow-user {user}: there is no such user"))?);
    }
    Ok(admission)
}

fn beside(file: &Path, end: &str) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(end);
    name.into()
}

/// Creates a sparse file. `false`: it exists.
fn create(path: &Path, bytes: u64) -> Result<bool> {
    let context = || format!("cannot create {}", path.display());
    if path.exists() {
        return Ok(false);
    }
    ensure!(bytes >= luna_format::BLOCK_U64, "{}: {bytes} bytes is too small for a LUN; specify a size such as 64G", context());
    let file = match File::options().write(true).create_new(true).mode(PRIVATE_MODE).open(path) {
        Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => return Ok(false),
        file => file.with_context(context)?,
    };
    if let Err(e) = file.set_len(bytes).and_then(|()| file.sync_all()) {
        let _ = std::fs::remove_file(path);
        bail!("{} with {bytes} bytes: {e}", context());
    }
    Ok(true)
}
