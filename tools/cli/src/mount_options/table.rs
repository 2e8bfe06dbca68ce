//! The table of all mount options, from which the parser, `luna mount --help` and `docs/reference/options.md` take them.

use self::Form::{Fixed, Value};
use super::values::{Settings, UnknownOption};
use crate::values::metrics_address;
use anyhow::{Context, Result, ensure};
use luna_client::system;
use luna_control::resume::ResumeMode;
use luna_node::options::{CacheBudget, DiscardMode};
use luna_sys::lane::MAX_LANES;
use std::time::Duration;

const RESUME_LIMITS: std::ops::RangeInclusive<Duration> = Duration::from_secs(5)..=Duration::from_hours(24);

/// One way to write an option, with its effect.
pub enum Form {
    /// The whole option, such as `ro` or `fence=lease`.
    Fixed(&'static str, fn(&mut Settings)),
    /// The name of an option that takes a value, and the placeholder for that value.
    Value(&'static str, &'static str, fn(&mut Settings, &str) -> Result<()>),
}

/// Options that are described together.
pub struct Entry {
    pub forms: &'static [Form],
    /// Sentences without the last period.
    pub help: &'static str,
}

impl Entry {
    /// The options as a user writes them, with placeholders.
    pub fn spellings(&self) -> Vec<String> {
        let spelling = |form: &Form| match form {
            Fixed(text, _) => (*text).to_owned(),
            Value(name, placeholder, _) => format!("{name}={placeholder}"),
        };
        self.forms.iter().map(spelling).collect()
    }
}

/// The forms of all options that have an effect.
pub fn forms() -> impl Iterator<Item = &'static Form> {
    OPTIONS.iter().flat_map(|entry| entry.forms)
}

/// In the order of the help.
pub const OPTIONS: &[Entry] = &[
    Entry {
        forms: &[Fixed("ro", |s| s.read_only = true), Fixed("rw", |s| s.read_only = false)],
        help: "Mount read-only, as a member of the cluster, or read-write (the default). If the LUN is read-only or a copy, ro falls back \
            to standalone",
    },
    Entry {
        forms: &[Fixed("standalone", |s| s.standalone = true)],
        help: "Mount read-only without ever writing to the LUN or joining the cluster, for example to restore an image from an array \
            snapshot. No host may be using the LUN. Specify all other LUNs of the snapshot with lun=",
    },
    Entry {
        forms: &[Fixed("discard", |s| s.discard = DiscardMode::On), Fixed("nodiscard", |s| s.discard = DiscardMode::Off)],
        help: "Whether to discard freed blocks on the LUN (default: only if 'luna certify' recommended it before 'luna mkfs')",
    },
    Entry {
        forms: &[Fixed("discard=force", |s| s.discard = DiscardMode::Forced)],
        help: "Discard even if 'luna certify' has found that this destroys data",
    },
    Entry {
        forms: &[Fixed("sync", |s| s.sync = true), Fixed("async", |s| s.sync = false)],
        help: "Whether to make every write and other change durable before it returns, for applications that never flush (slow; implies \
            dirsync; default: async)",
    },
    Entry { forms: &[Fixed("dirsync", |s| s.dirsync = true)], help: "Make create, rename, link and unlink durable before they return" },
    Entry {
        forms: &[Fixed("autodefrag", |s| s.noautodefrag = false), Fixed("noautodefrag", |s| s.noautodefrag = true)],
        help: "Whether to defragment images in the background (default: yes). Without that, snapshots take less space, but sequential \
            reads become slower over time",
    },
    Entry {
        forms: &[Value("cache", "SIZE", |s, v| set(&mut s.cache, cache_budget(v)?))],
        help: "Memory for extent maps, metadata and write buffers (at least 64M; default: follows the host's memory)",
    },
    Entry {
        forms: &[Value("lanes", "N", |s, v| set(&mut s.lanes, lane_count(v)?))],
        help: "The most threads that serve I/O in parallel (1 to 16; the default, auto, follows the host's cores)",
    },
    Entry {
        forms: &[
            Fixed("suid", |s| s.suid = true),
            Fixed("nosuid", |s| s.suid = false),
            Fixed("dev", |s| s.dev = true),
            Fixed("nodev", |s| s.dev = false),
        ],
        help: "Whether to honor set-user-ID bits and device nodes (default: no). mount(8) passes suid and dev on only from /etc/fstab, \
            not from its command line",
    },
    Entry {
        forms: &[Fixed("exec", |s| s.noexec = false), Fixed("noexec", |s| s.noexec = true)],
        help: "Whether binaries on the volume may be executed (default: yes)",
    },
    Entry {
        forms: &[Fixed("symfollow", |s| s.nosymfollow = false), Fixed("nosymfollow", |s| s.nosymfollow = true)],
        help: "Whether symbolic links are followed (default: yes)",
    },
    Entry {
        forms: &[
            Value("context", "CONTEXT", |s, v| add_context(s, "context", v)),
            Value("fscontext", "CONTEXT", |s, v| add_context(s, "fscontext", v)),
            Value("defcontext", "CONTEXT", |s, v| add_context(s, "defcontext", v)),
            Value("rootcontext", "CONTEXT", |s, v| add_context(s, "rootcontext", v)),
        ],
        help: "SELinux contexts, as in mount(8); ignored if SELinux is disabled",
    },
    Entry {
        forms: &[Fixed("remount", |s| s.remount = true), Fixed("bind", |s| s.bind = true)],
        help: "Change ro, rw, suid, dev, noexec or nosymfollow of an existing mount; with bind, of this mount point only",
    },
    Entry {
        forms: &[Value("name", "HOST", |s, v| set(&mut s.name, Some(v.into())))],
        help: "This host's name, which must be unique in the cluster (default: the system's host name)",
    },
    Entry {
        forms: &[Value("listen", "ADDR:PORT", |s, v| set(&mut s.listen, Some(v.into())))],
        help: "Address for connections from other hosts (default: all addresses, a port from 7450 to 7469)",
    },
    Entry {
        forms: &[Value("log", "FILE", |s, v| set(&mut s.log, Some(v.into())))],
        help: "Log to a file instead of the systemd journal. SIGHUP makes the daemon reopen it",
    },
    Entry {
        forms: &[Value("metrics", "ADDR:PORT", |s, v| {
            set(&mut s.metrics, Some(metrics_address(v).with_context(|| format!("metrics={v}"))?))
        })],
        help: "Serve Prometheus metrics at http://ADDR:PORT/metrics",
    },
    Entry { forms: &[Value("lun", "LUN", add_lun)], help: "Another LUN of the volume, if it is not found automatically; may be repeated" },
    Entry {
        forms: &[Fixed("resume", |s| s.resume = ResumeMode::On), Fixed("noresume", |s| s.resume = ResumeMode::Off)],
        help: "Whether to keep VMs running after a daemon crash or an eviction, unless another host has used their images meanwhile. \
            Needs Linux 6.9 (default: no)",
    },
    Entry {
        forms: &[Fixed("resume=auto", |s| s.resume = ResumeMode::Auto)],
        help: "Resume wherever that is known to work safely, and give no warning elsewhere; 'luna doctor' explains the decision",
    },
    Entry {
        forms: &[Value("resume_within", "TIME", |s, v| set(&mut s.resume_within, Some(resume_limit(v)?)))],
        help: "Resume only within this time of the host's last heartbeat (default: 30s with resume=auto, 10min with resume)",
    },
    Entry {
        forms: &[Fixed("on_evict", |s| s.on_evict = Some(system::stop_vms()))],
        help: "When this host has lost the volume for good, kill the VMs that use it, so that HA restarts them, and mount it again from \
            /etc/fstab",
    },
    Entry {
        forms: &[Value("on_evict", "PROGRAM", |s, v| set(&mut s.on_evict, Some(v.into())))],
        help: "Run this program instead of /usr/libexec/luna/stop-vms. It receives the mount point and the reason",
    },
    Entry {
        forms: &[Fixed("x-luna.wait", |_| ())],
        help: "In /etc/fstab, together with noauto: mount at boot as soon as the LUN appears, however late. VMs wait for the mount, but \
            logins do not",
    },
    Entry {
        forms: &[Value("fence_cmd", "PROGRAM", |s, v| set(&mut s.fence_cmd, Some(v.into())))],
        help: "Program that powers off a failed host. It receives the slot, host name and incarnation, and must exit with 0 only if the \
            host is off. It also runs if only the host's luna daemon has crashed, 1 s after the last heartbeat",
    },
    Entry {
        forms: &[Value("fence_qmp", "SOCKET", |s, v| set(&mut s.fence_qmp, Some(v.into())))],
        help: "QMP socket of the qemu-storage-daemon that serves the LUN. Each host then gets its own export, and is fenced by deleting \
            that export",
    },
    Entry {
        forms: &[Fixed("fence=watchdog", |s| s.fence_watchdog = true)],
        help: "On a LUN without persistent reservations, let /dev/watchdog reset a host whose lease has expired",
    },
    Entry {
        forms: &[Fixed("fence=lease", |s| s.fence_lease = true)],
        help: "On a LUN without persistent reservations, or an NBD server that cannot fence, fence by time alone, and accept the risk that \
            a late write overwrites newer data",
    },
    Entry {
        forms: &[Fixed("quick_evict", |s| s.quick_evict = true)],
        help: "Have this host evicted 3 s after it loses both the LUN and the network. Recovery from a power loss is faster, but a short \
            outage costs the host its VMs",
    },
    Entry {
        forms: &[Fixed("trust_lun", |s| s.trust_lun = true)],
        help: "Let fence_cmd power off the hosts that did not unmount, even if the LUN has no WWID to show that it is no copy. Needed to \
            restart unattended on such a LUN",
    },
    Entry {
        forms: &[Value("preempt_abort", "auto|yes|no", |s, v| set(&mut s.preempt_abort, preempt_abort(v)?))],
        help: "How to fence: yes sends PREEMPT AND ABORT and relies on the reply, and no sends PREEMPT and waits 5 s. The default, \
            auto, sends ABORT unless the target is known to mishandle it, and with SCSI also waits 5 s",
    },
];

/// Options that fstab, systemd and mount(8) use themselves, or that change nothing here.
pub const IGNORED: &[&str] = &[
    "defaults",
    "auto",
    "noauto",
    "user",
    "nouser",
    "users",
    "nousers",
    "owner",
    "noowner",
    "group",
    "nogroup",
    "_netdev",
    "nofail",
    "_rnetdev",
    // These are always in effect. A remount gets some of them from the mount table.
    "acl",
    "user_xattr",
    "allow_other",
    "default_permissions",
    "seclabel",
    // access times: reading never changes them
    "atime",
    "noatime",
    "diratime",
    "nodiratime",
    "relatime",
    "norelatime",
    "strictatime",
    "nostrictatime",
    "lazytime",
    "nolazytime",
    "iversion",
    "noiversion",
    "mand",
    "nomand",
    "silent",
    "loud",
    "sub",
    "nosub",
];

/// The same for options with a value. The last two come from the mount table.
pub const IGNORED_KEYS: &[&str] = &["comment", "user", "helper", "uhelper", "user_id", "group_id"];

fn set<T>(setting: &mut T, value: T) -> Result<()> {
    *setting = value;
    Ok(())
}

fn add_lun(settings: &mut Settings, lun: &str) -> Result<()> {
    if !settings.more_luns.iter().any(|known| known == lun) {
        settings.more_luns.push(lun.into());
    }
    Ok(())
}

fn add_context(settings: &mut Settings, key: &str, context: &str) -> Result<()> {
    let is_valid = !context.is_empty() && !context.contains('"');
    ensure!(is_valid, "{key}={context}: expected an SELinux context, such as system_u:object_r:virt_image_t:s0");
    settings.security_options.retain(|known| !known.starts_with(key));
    settings.security_options.push(format!("{key}=\"{context}\""));
    Ok(())
}

fn preempt_abort(text: &str) -> Result<Option<bool>> {
    if text.eq_ignore_ascii_case("auto") {
        return Ok(None);
    }
    Ok(Some(luna_client::switch::parse(text).ok_or_else(|| UnknownOption(format!("preempt_abort={text}")))?))
}

fn lane_count(text: &str) -> Result<Option<usize>> {
    let count = text.parse().ok().filter(|count| (1..=MAX_LANES).contains(count));
    ensure!(count.is_some() || text.eq_ignore_ascii_case("auto"), "lanes={text}: expected 'auto' or a number from 1 to {MAX_LANES}");
    Ok(count)
}

fn resume_limit(text: &str) -> Result<Duration> {
    let limit = luna_client::duration::parse(text).ok().filter(|limit| RESUME_LIMITS.contains(limit));
    let limit = limit.with_context(|| format!("resume_within={text}: expected a time from 5s to 24h, such as 90s or 5min"))?;
    Ok(Duration::from_secs(limit.as_secs()))
}

fn cache_budget(text: &str) -> Result<CacheBudget> {
    let bytes = luna_client::size::parse(text).map_err(|error| anyhow::anyhow!("cache={text}: {error}"))?;
    CacheBudget::new(bytes)
        .with_context(|| format!("cache={text} is too small; the minimum is {}", luna_client::size::human(CacheBudget::MIN_BYTES)))
}
