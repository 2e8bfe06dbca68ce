//! nfs-ganesha with its VFS backend on the loopback interface of a network namespace, and a minimal NFSv4.0 client (RFC 7530) for it.

use super::{Client, Daemon, MAX_READ_BYTES, SERVER_TIMEOUT};
use anyhow::{Context, anyhow, bail, ensure};
use luna_tests::{Result, wait_until};
use rustix::{
    io::Errno,
    thread::{LinkNameSpaceType, move_into_link_name_space},
};
use std::{
    fs::{self, File},
    io::{Read, Write},
    net::TcpStream,
    os::fd::AsFd,
    path::Path,
    process::Command,
    thread,
};

const NFS_PROGRAM: u32 = 100_003;
const NFSPROC4_COMPOUND: u32 = 1;
const AUTH_SYS: u32 = 1;
const LAST_FRAGMENT: u32 = 1 << 31;
const NFS4ERR_STALE: u32 = 70;

const OP_GETFH: u32 = 10;
const OP_LOOKUP: u32 = 15;
const OP_LOOKUPP: u32 = 16;
const OP_PUTFH: u32 = 22;
const OP_PUTROOTFH: u32 = 24;
const OP_READ: u32 = 25;

/// A running server, and a connection to it.
pub(super) struct Session {
    stream: TcpStream,
    last_xid: u32,
    _server: Daemon,
}

/// Only NFSv4 works without rpcbind. All paths lead into `state`, so that the server uses no files of the host.
fn configuration(packages: &Path, export: &Path, state: &Path) -> String {
    let plugins = packages.join("usr/lib/x86_64-linux-gnu/ganesha");
    let plugins = plugins.display();
    let state = state.display();
    // Without the trailing slash.
    let export = export.components().as_path().display();
    format!(
        r#"NFS_CORE_PARAM {{ Bind_Addr = 127.0.0.1; Protocols = 4; Enable_NLM = false; Enable_RQUOTA = false; Plugins_Dir = "{plugins}"; }}
           NFSv4 {{ Graceless = true; UseGetpwnam = true; RecoveryRoot = "{state}/ganesha-recovery"; }}
           NFS_KRB5 {{ Active_krb5 = false; CCacheDir = "{state}/ganesha-krb5"; KeytabPath = "{state}/no-keytab"; }}
           EXPORT {{ Export_Id = 1; Path = "{export}"; Pseudo = /luna; Access_Type = RW; Squash = None; SecType = sys; FSAL {{ Name = VFS; }} }}
        "#
    )
}

/// Connects from a new thread, which alone enters the namespace.
fn connect(namespace: File) -> Result<TcpStream> {
    let connector = thread::spawn(move || {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
        let mut stream = None;
        wait_until("the port of nfs-ganesha", SERVER_TIMEOUT, || {
            stream = TcpStream::connect("127.0.0.1:2049").ok();
            stream.is_some()
        })?;
        stream.context("no connection to nfs-ganesha")
    });
    connector.join().map_err(|_| anyhow!("the thread that connects to nfs-ganesha has panicked"))?
}

impl Session {
    /// Exports the directory `export`. The configuration and the log are stored in `state`.
    pub(super) fn start(packages: &Path, namespace: &str, export: &Path, state: &Path) -> Result<Self> {
        let config = state.join("ganesha.conf");
        fs::write(&config, configuration(packages, export, state))?;
        let namespace = format!("/run/netns/{namespace}");
        let libraries = ["usr/lib/ganesha", "usr/lib/x86_64-linux-gnu", "lib/x86_64-linux-gnu"].map(|directory| packages.join(directory));
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={namespace}")).arg(packages.join("usr/bin/ganesha.nfsd"));
        command.args(["-F", "-L", "STDERR", "-f"]).arg(config).arg("-p").arg(state.join("ganesha.pid"));
        command.env("LD_LIBRARY_PATH", std::env::join_paths(libraries)?);
        // The server would otherwise register with the D-Bus of the host.
        command.env("DBUS_SYSTEM_BUS_ADDRESS", format!("unix:path={}", state.join("no-dbus").display()));
        let server = Daemon::start(&mut command, &state.join("ganesha.log"))?;
        let stream = connect(File::open(namespace)?)?;
        stream.set_read_timeout(Some(SERVER_TIMEOUT))?;
        Ok(Self { stream, last_xid: 0, _server: server })
    }

    pub(super) fn parent(&mut self, directory: &[u8]) -> Result<Vec<u8>> {
        take_opaque(&mut self.compound(&[with_opaque(OP_PUTFH, directory), words(&[OP_LOOKUPP]), words(&[OP_GETFH])])?.as_slice())
    }

    /// Sends `operations`, of which only the last may return data, and returns that data.
    fn compound(&mut self, operations: &[Vec<u8>]) -> Result<Vec<u8>> {
        self.last_xid += 1;
        let call = [
            // A call of RPC version 2 to NFS version 4.
            words(&[self.last_xid, 0, 2, NFS_PROGRAM, 4, NFSPROC4_COMPOUND]),
            // The credentials of root, without a host name or further groups, and an empty verifier.
            with_opaque(AUTH_SYS, &[0; 20]),
            with_opaque(0, &[]),
            // An empty tag, and minor version 0.
            words(&[0, 0, u32::try_from(operations.len())?]),
            operations.concat(),
        ]
        .concat();
        self.stream.write_all(&[words(&[LAST_FRAGMENT | u32::try_from(call.len())?]), call].concat())?;

        let mut reply = vec![0; usize::try_from(take_word(&mut self.stream)? & !LAST_FRAGMENT)?];
        self.stream.read_exact(&mut reply)?;
        let accepted = words(&[self.last_xid, 1, 0, 0, 0, 0]);
        let mut results = reply.strip_prefix(accepted.as_slice()).with_context(|| format!("the RPC was rejected: {reply:x?}"))?;
        match take_word(&mut results)? {
            0 => {}
            NFS4ERR_STALE => bail!(Errno::STALE),
            status => bail!("the server answered with the NFSv4 error {status}"),
        }
        let _tag = take_opaque(&mut results)?;
        for _ in 0..take_word(&mut results)? {
            let _opcode = take_word(&mut results)?;
            let _status = take_word(&mut results)?;
        }
        Ok(results.to_vec())
    }
}

impl Client for Session {
    type Handle = Vec<u8>;

    fn root(&mut self) -> Result<Vec<u8>> {
        take_opaque(&mut self.compound(&[words(&[OP_PUTROOTFH]), with_opaque(OP_LOOKUP, b"luna"), words(&[OP_GETFH])])?.as_slice())
    }

    fn lookup(&mut self, directory: &Vec<u8>, name: &str) -> Result<Vec<u8>> {
        let operations = [with_opaque(OP_PUTFH, directory), with_opaque(OP_LOOKUP, name.as_bytes()), words(&[OP_GETFH])];
        take_opaque(&mut self.compound(&operations)?.as_slice())
    }

    fn read(&mut self, file: &Vec<u8>) -> Result<Vec<u8>> {
        // The anonymous stateid needs no OPEN. It is followed by the offset 0.
        let read = words(&[OP_READ, 0, 0, 0, 0, 0, 0, MAX_READ_BYTES]);
        let result = self.compound(&[with_opaque(OP_PUTFH, file), read])?;
        let mut result = result.as_slice();
        let _is_at_end = take_word(&mut result)?;
        take_opaque(&mut result)
    }
}

fn words(values: &[u32]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_be_bytes()).collect()
}

/// Encodes `code`, followed by `data` as a variable-length opaque value of XDR.
fn with_opaque(code: u32, data: &[u8]) -> Vec<u8> {
    let mut bytes = words(&[code, u32::try_from(data.len()).expect("handles and names are short")]);
    bytes.extend(data);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

fn take_word(input: &mut impl Read) -> Result<u32> {
    let mut bytes = [0; 4];
    input.read_exact(&mut bytes).context("the reply of nfs-ganesha is missing or incomplete")?;
    Ok(u32::from_be_bytes(bytes))
}

fn take_opaque(input: &mut &[u8]) -> Result<Vec<u8>> {
    let length = usize::try_from(take_word(input)?)?;
    let padded_length = length.next_multiple_of(4);
    ensure!(padded_length <= input.len(), "the reply of nfs-ganesha is incomplete");
    let data = input[..length].to_vec();
    *input = &input[padded_length..];
    Ok(data)
}
