//! Downloads an image with curl, to a temporary file next to the destination.
//!
//! qemu-img can read URLs itself, but it needs an extra package and a server that supports range requests, and a dropped connection aborts
//! the whole import. curl resumes where it was interrupted.

use super::super::{
    part,
    program::{reason, start, with_parent},
    target::{require_reserve, space},
    vmdk,
};
use super::newer::{OVERRIDE, newer_in};
use anyhow::{Context, Result, bail, ensure};
use luna_client::progress::{Progress, warn};
use luna_client::size::human;
use luna_client::temporary::Unfinished;
use luna_descriptors::vmdk::{Descriptor, Extent, is_descriptor};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use std::{
    io::{BufRead, BufReader, Read},
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

/// The download fails after this many consecutive attempts without progress.
const MAX_ATTEMPTS: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_secs(2);
const OPTIONS: [&str; 8] =
    ["-sS", "--globoff", "--fail", "--location", "--netrc-optional", "--suppress-connect-headers", "--connect-timeout", "20"];
const CURL_MISSING: &str = "luna import needs curl for a URL; install it (package curl)";
/// curl's exit codes for a connection that failed, dropped or timed out.
const CONNECTION_ERRORS: [i32; 10] = [6, 7, 16, 18, 28, 35, 52, 55, 56, 92];
/// curl's exit codes for a server that cannot resume a download.
const CANNOT_RESUME: [i32; 2] = [33, 36];

/// The query parameters that select a datastore in vSphere. Any other one could be a token or a signature.
const PUBLIC_PARAMETERS: [&str; 2] = ["dsName=", "dcPath="];

/// The server does not have the file.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct NotFound(String);

/// `url` without anything that could be a credential, for messages and for the recorded source.
pub(super) fn public(url: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let host = authority.rsplit('@').next().and_then(|host| host.split(['?', '#']).next()).unwrap_or_default();
    let path = path.split('#').next().unwrap_or_default();
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
    let kept: Vec<&str> = query.split('&').filter(|pair| PUBLIC_PARAMETERS.iter().any(|name| pair.starts_with(name))).collect();
    format!("{scheme}://{host}{path}{}{}", if kept.is_empty() { "" } else { "?" }, kept.join("&"))
}

/// The name of the file at `url`.
pub(super) fn file_name(url: &str) -> Option<PathBuf> {
    let (_, address) = url.split_once("://")?;
    let (_, path) = address.split(['?', '#']).next()?.split_once('/')?;
    Path::new(path).file_name().map(PathBuf::from)
}

/// Downloads `url`. If it is a VMDK descriptor with a single flat extent, as on ESXi datastores, downloads that extent instead and returns
/// `true` to indicate raw data.
pub(super) fn get(url: &str, disk: &Path) -> Result<(Unfinished, bool)> {
    let shown = public(url);
    let part = part::create(disk)?;
    fetch(url, &part, disk)?;
    let head = head_of(&part)?;
    if let Some(descriptor_name) = file_name(url).and_then(|name| vmdk::descriptor_of_flat(&name)) {
        let is_confirmed = judge_flat(url, &part, &descriptor_name, disk)?;
        return Ok((part, is_confirmed));
    }
    if !is_descriptor(&head) {
        return Ok((part, false));
    }
    let (flat, wanted) = flat_file(&shown, &head)?;
    part.file.set_len(0)?;
    fetch(&sibling(url, Path::new(&flat)), &part, disk)?;
    let found = part.file.metadata()?.len();
    ensure!(found >= wanted, "{shown} is incomplete: {flat} has {found} bytes instead of {wanted}");
    part.file.set_len(wanted)?;
    Ok((part, true))
}

/// Downloads `url` as it is. Returns `None` if the server does not have it.
pub(super) fn get_if_present(url: &str, disk: &Path) -> Result<Option<Unfinished>> {
    let part = part::create(disk)?;
    match fetch(url, &part, disk) {
        Err(error) if error.is::<NotFound>() => Ok(None),
        result => result.map(|()| Some(part)),
    }
}

fn head_of(part: &Unfinished) -> Result<Vec<u8>> {
    let mut head = Vec::new();
    std::fs::File::open(part.path())?.take(vmdk::HEAD_BYTES as u64).read_to_end(&mut head)?;
    Ok(head)
}

/// Judges the flat extent from `url` by the descriptor next to it. Returns whether there is one. `descriptor_name` is percent-encoded.
fn judge_flat(url: &str, flat: &Unfinished, descriptor_name: &Path, disk: &Path) -> Result<bool> {
    let shown = public(url);
    let text = match get_if_present(&with_file_name(url, &descriptor_name.to_string_lossy()), disk) {
        Ok(found) => found.as_ref().map(head_of).transpose()?.filter(|text| is_descriptor(text)),
        // A signed URL grants access to only one file.
        Err(error) => {
            warn(format!("cannot check whether {shown} is complete and unencrypted: {error}"));
            None
        }
    };
    let Some(text) = text else { return Ok(false) };
    vmdk::require_whole_disk(&shown, flat.file.metadata()?.len(), descriptor_name, &text).map(|()| true)
}

/// Replaces the last segment of the path of `url`.
fn with_file_name(url: &str, encoded_name: &str) -> String {
    let (path, query) = url.split_once('?').map_or((url, String::new()), |(path, query)| (path, format!("?{query}")));
    let dir = path.rsplit_once('/').map_or(path, |(dir, _)| dir);
    format!("{dir}/{encoded_name}{query}")
}

/// The URL of another file in the same directory.
pub(super) fn sibling(url: &str, name: &Path) -> String {
    const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');
    with_file_name(url, &percent_encode(name.as_os_str().as_bytes(), ENCODED).to_string())
}

/// The name and size of the only extent of the descriptor `name`, which must be flat.
fn flat_file(name: &str, text: &[u8]) -> Result<(String, u64)> {
    let descriptor = vmdk::judge(name, text)?;
    ensure!(
        !descriptor.as_ref().is_some_and(Descriptor::is_delta),
        "{name} contains only the changes since a snapshot; delete the snapshots in VMware first"
    );
    match descriptor.as_ref().and_then(Descriptor::whole_flat_extent) {
        Some(Extent { bytes, file: Some(file), .. }) if !file.contains('/') => Ok((file.clone(), *bytes)),
        _ => bail!("{name} consists of several files; download them all into one directory, and import the file from there"),
    }
}

/// The outcome of one run of curl, with its error output.
enum Outcome {
    Complete,
    Broken(String),
    /// The server cannot resume, or the file has changed.
    MustRestart(String),
}

/// The response headers that identify a file. Some servers ignore `If-Range` and send the rest of a newer version.
#[derive(Debug, Default, PartialEq, Eq)]
struct Reply {
    status: u16,
    /// The length of this response's body.
    rest: u64,
    total: Option<u64>,
    tag: Option<String>,
    modified: Option<String>,
}

impl Reply {
    /// Whether both replies can refer to the same version of the file.
    fn fits(&self, other: &Self) -> bool {
        fn is_same<T: PartialEq>(one: Option<&T>, other: Option<&T>) -> bool {
            one.is_none() || other.is_none() || one == other
        }
        is_same(self.total.as_ref(), other.total.as_ref())
            && is_same(self.tag.as_ref(), other.tag.as_ref())
            && is_same(self.modified.as_ref(), other.modified.as_ref())
    }
}

fn fetch(url: &str, part: &Unfinished, disk: &Path) -> Result<()> {
    // Only a new maximum length counts as progress, because a server without range support could drop every connection at the same offset.
    let mut tries = 0;
    let mut max_len = 0;
    let mut first = Reply::default();
    loop {
        let errors = match run_curl(url, part, disk, &mut first)? {
            Outcome::Complete => return Ok(()),
            Outcome::MustRestart(errors) => {
                part.file.set_len(0)?;
                errors
            }
            Outcome::Broken(errors) => {
                let now = part.file.metadata()?.len();
                tries = if now > max_len { 0 } else { tries + 1 };
                max_len = max_len.max(now);
                errors
            }
        };
        ensure!(tries < MAX_ATTEMPTS, "cannot download {}: {}", public(url), reason(&errors));
        std::thread::sleep(RETRY_DELAY);
    }
}

/// Runs curl once, resuming at the end of the temporary file. `first` is the reply to the request that started the file.
fn run_curl(url: &str, part: &Unfinished, disk: &Path, first: &mut Reply) -> Result<Outcome> {
    let begin = part.file.metadata()?.len();
    if begin > 0 && first.total == Some(begin) {
        return Ok(Outcome::Complete);
    }
    let mut command = with_parent("curl");
    command.args(OPTIONS).args(["--speed-limit", "1", "--speed-time", "60"]);
    command.args(["--continue-at", &begin.to_string(), "--dump-header", "-", "--output"]).arg(part.path());
    // A weak ETag does not guarantee identical bytes.
    if let Some(tag) = first.tag.as_ref().filter(|tag| begin > 0 && tag.starts_with('"')) {
        command.args(["--header", &format!("If-Range: {tag}")]);
    }
    command.args(["--", url]);
    let mut child = start(command.stdin(part.file.try_clone()?))?;
    let reply = read_header(&mut child.stdout.take().context("cannot read the output of curl")?)?;
    let end = |child: &mut std::process::Child| {
        let _ = child.kill();
        child.wait()
    };
    if begin > 0 && matches!(reply.status, 206 | 416) {
        // Status 416 means that the file has no data at or after this offset.
        let is_complete = reply.status == 416 && reply.total.or(first.total) == Some(begin);
        if !reply.fits(first) || reply.status == 416 {
            end(&mut child)?;
            return Ok(if is_complete && reply.fits(first) {
                Outcome::Complete
            } else {
                Outcome::MustRestart("the file on the server has changed".into())
            });
        }
    }
    let rest = reply.rest;
    if begin == 0 {
        *first = reply;
    }
    let free = space(disk)?.usable_bytes();
    if rest > free {
        end(&mut child)?;
        bail!("{} needs {}, but the volume has room for only {}", public(url), human(rest), human(free));
    }
    let bar = Progress::begin("Downloading", begin + rest);
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        bar.set_position(part.file.metadata()?.len());
        // The server may not have sent a Content-Length.
        if let Err(error) = require_reserve(disk, 0) {
            end(&mut child)?;
            return Err(error);
        }
        std::thread::sleep(Duration::from_millis(100));
    };
    let mut errors = String::new();
    child.stderr.take().context("cannot read the error output of curl")?.read_to_string(&mut errors)?;
    match status.code() {
        Some(0) => Ok(Outcome::Complete),
        Some(127) => bail!(CURL_MISSING),
        Some(status) if CONNECTION_ERRORS.contains(&status) => Ok(Outcome::Broken(errors)),
        Some(status) if CANNOT_RESUME.contains(&status) && begin > 0 => Ok(Outcome::MustRestart(errors)),
        _ => {
            let message = format!("cannot download {}: {}", public(url), reason(&errors));
            Err(if errors.contains("error: 404") { NotFound(message).into() } else { anyhow::anyhow!(message) })
        }
    }
}

/// Parses the headers of the final response, skipping those of redirects.
fn read_header(header: &mut dyn Read) -> Result<Reply> {
    let mut reply = Reply::default();
    for line in BufReader::new(header).lines() {
        let line = line?;
        let (name, value) = line.split_once(':').unwrap_or((&line, ""));
        match (&*name.to_lowercase(), value.trim()) {
            (status, _) if status.starts_with("http/") => {
                let status = status.split(' ').nth(1).and_then(|status| status.parse().ok()).unwrap_or(0);
                reply = Reply { status, ..Reply::default() };
            }
            ("content-length", value) => reply.rest = value.parse().unwrap_or(0),
            ("content-range", value) => reply.total = value.rsplit('/').next().and_then(|total| total.parse().ok()),
            ("etag", value) => reply.tag = Some(value.to_owned()),
            ("last-modified", value) => reply.modified = Some(value.to_owned()),
            ("", _) if reply.status / 100 == 2 => break,
            _ => {}
        }
    }
    if reply.status == 200 && reply.rest > 0 {
        reply.total = Some(reply.rest);
    }
    Ok(reply)
}

/// Fails if the server has a snapshot delta of the VMDK at `url`.
pub(super) fn require_newest(url: &str) -> Result<()> {
    let Some(newer) = newer(url) else { return Ok(()) };
    bail!(
        "{newer} exists next to {}, and holds the data that was written after a snapshot; delete the snapshots in VMware first, or download \
         all files of the disk and import the one that the .vmx file names. {OVERRIDE}",
        public(url)
    )
}

/// Looks for a snapshot delta of this disk in the same directory on the server. ESXi and many web servers provide a directory listing.
fn newer(url: &str) -> Option<String> {
    let (path, query) = url.split_once('?').map_or((url, String::new()), |(path, query)| (path, format!("?{query}")));
    let (dir, name) = path.rsplit_once('/')?;
    let name = name.trim_suffix(".gz").replace("-flat.vmdk", ".vmdk");
    name.strip_suffix(".vmdk")?;
    let listed =
        with_parent("curl").args(OPTIONS).args(["--max-time", "30", "--", &format!("{dir}{query}")]).stdin(Stdio::null()).output().ok()?;
    newer_in(&String::from_utf8_lossy(&listed.stdout), &name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_in_urls() {
        assert_eq!(file_name("https://esx/folder/web/web.vmdk?dsName=a/b"), Some("web.vmdk".into()));
        assert_eq!(file_name("https://esx"), None);
        assert_eq!(file_name("https://esx/"), None);
        assert_eq!(
            sibling("https://esx/folder/w/w.vmdk?dsName=a/b", Path::new("w #1-flat.vmdk")),
            "https://esx/folder/w/w%20%231-flat.vmdk?dsName=a/b"
        );
        assert_eq!(public("https://root:p@ss@esx/a@b.vmdk?sig=1&dsName=a#key"), "https://esx/a@b.vmdk?dsName=a");
    }

    #[test]
    fn the_last_reply_tells_length_and_version() {
        let read = |text: &str| read_header(&mut text.as_bytes()).expect("a header");
        let moved = "HTTP/1.1 302 Found\r\nContent-Length: 9\r\nETag: \"a\"\r\n\r\n";
        let whole = read(&format!("{moved}HTTP/2 200\r\ncontent-length: 7\r\netag: \"B:1\"\r\n\r\nrest"));
        assert_eq!(whole, Reply { status: 200, rest: 7, total: Some(7), tag: Some("\"B:1\"".into()), modified: None });
        for (more, is_same) in [
            ("Content-Range: bytes 3-6/7\r\nETag: \"B:1\"", true),
            ("Content-Range: bytes 3-6/7", true),
            ("Content-Range: bytes 3-8/9", false),
            ("Content-Range: bytes 3-6/7\r\nETag: \"C\"", false),
            ("Last-Modified: today", true),
        ] {
            assert_eq!(read(&format!("{moved}HTTP/1.1 206 Partial\r\n{more}\r\n\r\n")).fits(&whole), is_same, "{more}");
        }
        assert_eq!(read("HTTP/1.1 416 No\r\nContent-Range: bytes */7\r\n\r\n").total, Some(7));
    }

    #[test]
    fn a_newer_disk_is_found_in_a_list_of_files() {
        let list = "<a href=\"/folder/web/web-flat.vmdk?dsName=a\">web-flat.vmdk</a> <a href=\"/folder/web/web-000002.vmdk?dsName=a\">";
        assert_eq!(newer_in(list, "web.vmdk").as_deref(), Some("web-000002.vmdk"));
        assert_eq!(newer_in(list, "we.vmdk"), None);
        assert_eq!(newer_in("web-000001-delta.vmdk web-0000", "web.vmdk"), None);
    }

    #[test]
    fn a_descriptor_names_one_flat_file_or_the_import_is_refused() {
        let text = |parent: &str, extents: &str| format!("# Disk DescriptorFile\nversion=1\nparentCID={parent}\n\n{extents}\n");
        let flat = "RW 83886080 VMFS \"web 1-flat.vmdk\"";
        assert_eq!(flat_file("URL", text("ffffffff", flat).as_bytes()).expect("one file"), ("web 1-flat.vmdk".to_owned(), 83886080 * 512));
        for (parent, extents) in [
            ("0badcafe", flat),
            ("ffffffff", ""),
            ("ffffffff", "RW 1 SPARSE \"a.vmdk\""),
            ("ffffffff", "RW 1 FLAT \"a\" 0\nRW 1 FLAT \"b\" 0"),
            ("ffffffff", "RW 1 FLAT \"/etc/shadow\" 0"),
            ("ffffffff", "RW 1 FLAT \"a\" 63"),
            ("ffffffff", "RW 1 FLAT \"a\" 0\n RW 1 FLAT \"b\" 0"),
        ] {
            assert!(flat_file("URL", text(parent, extents).as_bytes()).is_err(), "{parent} {extents}");
        }
    }
}
