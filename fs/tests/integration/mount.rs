//! What programs do to a file system: real FUSE mounts of a volume in memory or in a file. They need root and /dev/fuse.

use crate::common::{self, Mounted, sh};
use luna_fs::metadata::lock_names;
use rustix::fs::{CWD, FileType, Mode, mknodat};
use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::Path;
use std::time::Duration;

#[test]
#[ignore = "needs root: make test-unit"]
fn names_links_and_attributes() {
    let Some(m) = Mounted::memory(1 << 30) else { return };
    let d = m.dir.clone();
    fs::create_dir_all(d.join("a/b/c")).expect("mkdir");
    fs::write(d.join("a/x"), b"hello").expect("write");
    fs::hard_link(d.join("a/x"), d.join("a/b/y")).expect("link");
    symlink("../x", d.join("a/b/z")).expect("symlink");
    assert_eq!(fs::read(d.join("a/b/z")).expect("through the link"), b"hello");
    assert_eq!(fs::metadata(d.join("a/x")).expect("stat").nlink(), 2);
    fs::rename(d.join("a/b/y"), d.join("w")).expect("rename");
    fs::remove_file(d.join("a/x")).expect("unlink");
    assert_eq!(fs::read(d.join("w")).expect("still there"), b"hello");
    fs::set_permissions(d.join("w"), fs::Permissions::from_mode(0o640)).expect("chmod");
    assert_eq!(fs::metadata(d.join("w")).expect("stat").mode() & 0o7777, 0o640);
    for n in 0..2000 {
        fs::write(d.join(format!("a/f{n}")), format!("{n}")).expect("create");
    }
    assert_eq!(fs::read_dir(d.join("a")).expect("readdir").count(), 2001);
    for n in 0..2000 {
        assert_eq!(fs::read_to_string(d.join(format!("a/f{n}"))).expect("read"), format!("{n}"));
    }
    let m = m.again();
    assert_eq!(fs::read_dir(m.dir.join("a")).expect("readdir").count(), 2001);
    fs::remove_dir_all(m.dir.join("a")).expect("rm -r");
    assert_eq!(fs::read(m.dir.join("w")).expect("still there"), b"hello");
    sh(&format!(
        "cd {0} && touch -d '2001-02-03 04:05:06.789' w && [ \"$(stat -c %y w | cut -c1-23)\" = '2001-02-03 04:05:06.789' ]",
        m.dir.display()
    ));
}

/// A thread that receives a request while the kernel ends the connection must not see an error: the host would skip its last write-back.
#[test]
#[ignore = "needs root: make test-unit"]
fn a_connection_that_ends_during_a_request_is_not_an_error() {
    let Some(mut m) = Mounted::memory(1 << 30) else { return };
    let control = "/sys/fs/fuse/connections";
    sh(&format!("mountpoint -q {control} || mount -t fusectl none {control} || mountpoint -q {control}"));
    for _ in 0..50 {
        let device = fs::metadata(&m.dir).expect("stat").dev();
        std::thread::scope(|s| {
            for n in 0..8 {
                let name = m.dir.join(format!("{n}"));
                s.spawn(move || while fs::metadata(&name).is_err_and(|e| e.kind() == ErrorKind::NotFound) {});
            }
            std::thread::sleep(Duration::from_millis(5));
            fs::write(format!("{control}/{device}/abort"), "1").expect("abort");
        });
        m = m.again();
    }
}

#[test]
#[ignore = "needs root: make test-unit"]
fn bytes_of_every_shape_survive() {
    let Some(m) = Mounted::memory(1 << 30) else { return };
    let d = m.dir.display().to_string();
    // One command per line: `set -e` ignores a failure on the left of `&&`.
    let sums = sh(&format!(
        r#"set -e -o pipefail
        reference=$(mktemp -d)
        trap 'rm -r "$reference"' EXIT
        cd {d}
        head -c 30000000 /dev/urandom > "$reference/big"
        cp "$reference/big" big
        cmp "$reference/big" big
        dd if="$reference/big" of=direct bs=1M oflag=direct,sync conv=fsync status=none
        cmp "$reference/big" direct
        dd if=big of=back bs=64k iflag=direct status=none
        cmp "$reference/big" back
        for i in $(seq 10); do head -c 1000 /dev/urandom | tee -a "$reference/appended" >> appended; done
        cmp "$reference/appended" appended
        for size in 5000 9000; do truncate -s $size "$reference/appended" appended; done
        cmp "$reference/appended" appended
        sha1sum big direct back appended"#
    ));
    let m = m.again();
    assert_eq!(sums, sh(&format!("cd {} && sha1sum big direct back appended", m.dir.display())));
}

#[test]
#[ignore = "needs root: make test-unit"]
fn mapped_pages_are_written_back() {
    let Some(m) = Mounted::memory(1 << 30) else { return };
    let script = "import mmap,os,sys\n\
        p=sys.argv[1]+'/mapped'\n\
        f=open(p,'w+b'); f.truncate(1<<20)\n\
        m=mmap.mmap(f.fileno(),1<<20)\n\
        for i in range(0,1<<20,4096): m[i:i+8]=b'%08d'%(i%100000000)\n\
        m.flush()\n\
        m[5:9]=b'tail'\n\
        m.close(); f.close()\n\
        b=open(p,'rb').read()\n\
        assert b[5:9]==b'tail',b[:16]\n\
        assert all(b[i:i+8]==b'%08d'%i for i in range(4096,1<<20,4096))\n\
        g=open(p,'r+b'); m=mmap.mmap(g.fileno(),0)\n\
        g.seek(8192); g.write(b'through write'); g.flush()\n\
        assert m[8192:8205]==b'through write',m[8192:8205]\n\
        m[12288:12291]=b'map'; g.seek(12288)\n\
        os.fsync(g.fileno())\n\
        assert os.pread(g.fileno(),3,12288)==b'map'\n";
    let script_file = common::script_file(script);
    let script = script_file.display();
    sh(&format!("python3 {script} {}", m.dir.display()));
    let m = m.again();
    assert_eq!(&fs::read(m.dir.join("mapped")).expect("read")[8192..8205], b"through write");
}

#[test]
#[ignore = "needs root: make test-unit"]
fn an_unlinked_open_file_lives_until_its_close() {
    let Some(m) = Mounted::memory(1 << 30) else { return };
    let p = m.dir.join("gone");
    let mut f = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(&p).expect("open");
    f.write_all(&[7; 100_000]).expect("write");
    fs::remove_file(&p).expect("unlink");
    f.seek(SeekFrom::Start(0)).expect("seek");
    let mut b = Vec::new();
    f.read_to_end(&mut b).expect("read");
    assert_eq!(b, vec![7; 100_000]);
    f.write_all_at(&[8; 10], 50).expect("write");
    assert_eq!(f.metadata().expect("fstat").nlink(), 0);
    drop(f);
    assert!(!p.exists());
}

#[test]
#[ignore = "needs root: make test-unit"]
fn a_steady_overwrite_runs_no_transaction() {
    let Some(m) = Mounted::memory(1 << 30) else { return };
    let p = m.dir.join("image");
    let f = OpenOptions::new().read(true).write(true).create(true).truncate(false).custom_flags(libc::O_DIRECT).open(&p).expect("open");
    let block = common::Aligned::new(1 << 20, 1);
    for i in 0..16 {
        f.write_all_at(block.bytes(), i << 20).expect("fill");
    }
    f.sync_all().expect("fsync");
    let one = common::Aligned::new(4096, 9);
    let mut back = common::Aligned::new(4096, 0);
    f.write_all_at(one.bytes(), 4096).expect("warm");
    f.read_exact_at(back.bytes_mut(), 4096).expect("warm");
    // The first background round after a write stores its time, and the next one does so only 30 s later.
    m.fs.round(&mut luna_fs::mount::Rounds::default(), std::time::Duration::ZERO).expect("round");
    let before = m.counts();
    for i in 0..1000u64 {
        f.write_all_at(one.bytes(), (i * 7919 % 4096) * 4096).expect("overwrite");
        f.read_exact_at(back.bytes_mut(), (i * 7919 % 4096) * 4096).expect("read");
        assert_eq!(back.bytes(), one.bytes());
    }
    let after = m.counts();
    assert_eq!(after.runs - before.runs, 0, "operations run");
    assert_eq!(after.transactions - before.transactions, 0, "journal transactions");
    assert_eq!(after.lock_requests - before.lock_requests, 0, "lock requests");
    let old = fs::metadata(&p).expect("stat").mtime();
    assert!(old > 1_600_000_000);
}

#[test]
#[ignore = "needs root: make test-unit"]
fn holes_and_space() {
    let Some(m) = Mounted::memory(1 << 30) else { return };
    let d = m.dir.display().to_string();
    sh(&format!(
        "cd {d} && truncate -s 100G sparse && [ $(du -k sparse | cut -f1) -lt 8 ] && dd if=/dev/urandom of=sparse bs=4k count=1 seek=1000000 \
         conv=notrunc 2>/dev/null && [ $(du -k sparse | cut -f1) -lt 1100 ] && \
         fallocate -l 100M full && [ $(du -k full | cut -f1) -ge 102400 ] && [ $(stat -c %s full) = 104857600 ] && \
         fallocate -p -o 10M -l 50M full && [ $(du -k full | cut -f1) -lt 55000 ] && fallocate -n -l 200M full && \
         [ $(stat -c %s full) = 104857600 ] && cmp -n 104857600 full /dev/zero"
    ));
    let script = "import os,sys\n\
        f=os.open(sys.argv[1]+'/sparse',os.O_RDWR)\n\
        at=os.lseek(f,0,os.SEEK_DATA); assert at==4096000000,at\n\
        assert os.lseek(f,at,os.SEEK_HOLE)==at+4096\n\
        assert os.lseek(f,0,os.SEEK_HOLE)==0\n\
        try: os.lseek(f,at+4096,os.SEEK_DATA); assert False\n\
        except OSError as e: assert e.errno==6\n\
        a=os.open(sys.argv[1]+'/cfr',os.O_RDWR|os.O_CREAT)\n\
        os.pwrite(a,os.urandom(3000000),0)\n\
        b=os.open(sys.argv[1]+'/cfr2',os.O_RDWR|os.O_CREAT)\n\
        n=0\n\
        while n<3000000: n+=os.copy_file_range(a,b,3000000-n,n,n)\n\
        assert os.pread(a,3000000,0)==os.pread(b,3000000,0)\n";
    let script_file = common::script_file(script);
    let script = script_file.display();
    sh(&format!("python3 {script} {d}"));
}

#[test]
#[ignore = "needs root: make test-unit"]
fn programs_locks_and_interruption() {
    let Some(m) = Mounted::memory(1 << 30) else { return };
    let script = "import fcntl,os,sys,signal,time\n\
        p=sys.argv[1]+'/locked'\n\
        f=open(p,'w+b'); fcntl.lockf(f,fcntl.LOCK_EX,10,0)\n\
        pid=os.fork()\n\
        if pid==0:\n\
        \x20g=open(p,'r+b')\n\
        \x20try: fcntl.lockf(g,fcntl.LOCK_EX|fcntl.LOCK_NB,5,5); os._exit(1)\n\
        \x20except OSError as e: assert e.errno in (11,13),e\n\
        \x20fcntl.lockf(g,fcntl.LOCK_EX|fcntl.LOCK_NB,5,20)\n\
        \x20class Late(Exception): pass\n\
        \x20def h(*a): raise Late()\n\
        \x20signal.signal(signal.SIGALRM,h); signal.alarm(1)\n\
        \x20t=time.time()\n\
        \x20try: fcntl.lockf(g,fcntl.LOCK_EX,10,0); os._exit(2)\n\
        \x20except Late: pass\n\
        \x20assert time.time()-t<3\n\
        \x20os._exit(0)\n\
        assert os.waitpid(pid,0)[1]==0\n\
        fcntl.lockf(f,fcntl.LOCK_EX|fcntl.LOCK_NB,5,20)\n\
        fcntl.flock(f,fcntl.LOCK_SH|fcntl.LOCK_NB) if False else None\n";
    let script_file = common::script_file(script);
    let script = script_file.display();
    sh(&format!(
        "python3 {script} {0} && cd {0} && flock -n l1 true && (flock l1 sleep 0.3 & sleep 0.1; flock -n l1 true && exit 1; flock l1 true)",
        m.dir.display()
    ));
}

/// Two threads of a program wait for locks. A signal for the program interrupts only one of them: the other one would get an error that the kernel
/// keeps for itself.
#[test]
#[ignore = "needs root: make test-unit"]
fn a_signal_interrupts_one_thread_of_a_program() {
    const SCRIPT: &str = r#"
import fcntl, os, signal, sys, threading, time
path = sys.argv[1] + "/locked"
f = open(path, "w+b")
fcntl.lockf(f, fcntl.LOCK_EX)
pid = os.fork()
if pid == 0:
    g, seen, errors = open(path, "r+b"), [], []
    signal.signal(signal.SIGUSR1, lambda *a: seen.append(1))
    def wait(at):
        try: fcntl.lockf(g, fcntl.LOCK_EX, 1, at)
        except OSError as e: errors.append(e)
    other = threading.Thread(target=wait, args=[1])
    other.start()
    wait(0)
    other.join()
    print(len(seen), errors, flush=True)
    os._exit(0)
for _ in range(2):
    time.sleep(0.5)
    os.kill(pid, signal.SIGUSR1)
time.sleep(0.5)
fcntl.lockf(f, fcntl.LOCK_UN)
os.waitpid(pid, 0)
"#;
    let Some(m) = Mounted::memory(1 << 30) else { return };
    // a signal that comes while an earlier one is pending is not counted
    assert_eq!(sh(&format!("python3 - {} <<'END'{SCRIPT}END", m.dir.display())), "2 []\n");
}

#[test]
#[ignore = "needs root: make test-unit"]
fn xattrs_setuid_and_tmpfile() {
    let Some(m) = Mounted::memory(1 << 30) else { return };
    let script = "import os,sys\n\
        p=sys.argv[1]+'/x'\n\
        open(p,'w').write('x'); os.setxattr(p,'user.a',b'1'); os.setxattr(p,'user.b',b'22'*100)\n\
        assert sorted(os.listxattr(p))==['user.a','user.b']\n\
        assert os.getxattr(p,'user.b')==b'22'*100\n\
        os.removexattr(p,'user.a'); assert os.listxattr(p)==['user.b']\n\
        assert os.fstat(os.open(sys.argv[1],os.O_TMPFILE|os.O_RDWR)).st_nlink==0\n\
        os.chmod(p,0o6777)\n\
        pid=os.fork()\n\
        if pid==0:\n\
        \x20os.setgid(1000); os.setuid(1000); f=os.open(p,os.O_WRONLY); os.write(f,b'y'); os._exit(0)\n\
        assert os.waitpid(pid,0)[1]==0\n\
        assert os.stat(p).st_mode&0o7777==0o777,oct(os.stat(p).st_mode)\n";
    let script_file = common::script_file(script);
    let script = script_file.display();
    fs::set_permissions(&m.dir, fs::Permissions::from_mode(0o777)).expect("chmod");
    sh(&format!("python3 {script} {}", m.dir.display()));
}

#[test]
#[ignore = "needs root: make test-unit"]
fn a_program_tree_is_built_and_verified() {
    let Some(m) = Mounted::file(2 << 30) else { return };
    let d = m.dir.display().to_string();
    sh(&format!(
        "cd {d} && git init -q r && cd r && git config user.email a@b && git config user.name n && for i in $(seq 60); do \
         mkdir -p d$((i%7)); seq $((i*50)) > d$((i%7))/f$i; done && git add . && git commit -qm one && git repack -adq && \
         git checkout -q -b other && seq 9 > n && git add n && git commit -qm two && git checkout -q - && git fsck --strict 2>/dev/null && \
         [ -z \"$(git status --porcelain)\" ]"
    ));
    if Path::new("/usr/bin/fio").exists() {
        let fio = |extra: &str| {
            sh(&format!(
                "cd {d} && fio --name=v --filename=fio --size=48m --rw=randwrite --bsrange=512-64k --verify=crc32c --verify_fatal=1 --loops=1 \
                 --do_verify=1 --randseed=5 --ioengine=psync {extra} > fio.out 2>&1 || (cat fio.out; exit 1)"
            ))
        };
        fio("");
        fio("--direct=1 --bsrange=4k-128k --ioengine=libaio --iodepth=16");
        fio("--ioengine=mmap");
    } else {
        luna_prerequisite::missing("fio", luna_prerequisite::RUN_SETUP);
    }
    let m = m.again();
    sh(&format!("cd {}/r && git fsck --strict && git status", m.dir.display()));
    drop(File::open(m.dir.join("r")).expect("open"));
}

/// With the mount option `dirsync`, the journal on the disk has each change of a directory when the call returns.
#[test]
#[ignore = "needs root: make test-unit"]
fn changes_of_directories_are_durable_with_dirsync() {
    let Some(m) = Mounted::memory(1 << 30) else { return };
    m.fs.sync_names();
    let (root, journal) = (lock_names::inode(m.fs.volume.sb().root_ino), &m.fs.volume.journal);
    let name = |n: &str| m.dir.join(n);
    // the second rename first writes what was appended to the file
    let appended = || fs::write(name("b"), vec![1; 5000]).and_then(|()| fs::rename(name("b"), name("c")));
    let changes: [(&str, &dyn Fn() -> std::io::Result<()>); 10] = [
        ("create", &|| File::create(name("a")).map(drop)),
        ("mkdir", &|| fs::create_dir(name("d"))),
        ("mknod", &|| Ok(mknodat(CWD, name("p"), FileType::Fifo, Mode::from_raw_mode(0o600), 0)?)),
        ("symlink", &|| symlink("a", name("s"))),
        ("link", &|| fs::hard_link(name("a"), name("l"))),
        ("rename", &|| fs::rename(name("a"), name("d/a"))),
        ("rename of a new file", &appended),
        ("unlink", &|| fs::remove_file(name("c"))),
        ("rmdir", &|| fs::create_dir(name("e")).and_then(|()| fs::remove_dir(name("e")))),
        ("open of a new file", &|| OpenOptions::new().append(true).create(true).open(name("o")).map(drop)),
    ];
    for (what, change) in changes {
        let before = journal.running();
        change().unwrap_or_else(|e| panic!("{what}: {e}"));
        let changed = m.fs.volume.last_change(&root);
        assert!(changed.is_some_and(|seq| seq >= before && seq <= journal.durable()), "{what}: batch {changed:?}, {:?}", journal.stats());
    }
}

/// With the mount option `dirsync`, the reply of link(2) waits for the journal. Until then another host may change the file, so the kernel must not
/// answer stat(2) with the attributes in this reply.
#[test]
#[ignore = "needs root: make test-unit"]
fn attributes_are_not_cached_from_a_late_reply() {
    let Some(m) = Mounted::memory(1 << 30) else { return };
    m.fs.sync_names();
    let file = File::create(m.dir.join("a")).expect("create");
    file.write_all_at(b"data", 0).and_then(|()| file.sync_all()).expect("write");
    // from now on, other replies may be cached (`fuse/attr_ttl.rs`)
    file.metadata().expect("stat");
    std::thread::sleep(std::time::Duration::from_millis(100));
    fs::hard_link(m.dir.join("a"), m.dir.join("b")).expect("link");
    let before = m.counts().runs;
    assert_eq!(file.metadata().expect("stat").nlink(), 2);
    assert!(m.counts().runs > before, "the kernel has answered");
}

/// After an unlink, the kernel decrements its cached link count. A lookup just before had already stored the new count, so it became 0 for
/// a file that still had a name, and link(2) failed with ENOENT (once in 9,000 calls). See `fuse/attr_ttl.rs`.
#[test]
#[ignore = "needs root: make test-unit"]
fn a_file_that_has_a_name_can_be_linked() {
    const ROUNDS: u32 = 8000;
    let Some(m) = Mounted::memory(1 << 30) else { return };
    let file = m.dir.join("f");
    fs::write(&file, "linked").expect("write");
    std::thread::scope(|s| {
        for name in ["a", "b"] {
            let (file, name) = (&file, m.dir.join(name));
            s.spawn(move || {
                for round in 0..ROUNDS {
                    fs::hard_link(file, &name).unwrap_or_else(|e| panic!("link {round}: {e}"));
                    fs::remove_file(&name).expect("unlink");
                }
            });
        }
    });
    assert_eq!(fs::metadata(&file).expect("stat").nlink(), 1);
}

/// When `rm` has returned, the next program can use the space.
#[test]
#[ignore = "needs root: make test-unit"]
fn the_space_of_a_removed_file_is_there_for_the_next_one() {
    let Some(m) = Mounted::memory(1 << 30) else { return };
    sh(&format!(
        "cd {} && n=0; while fallocate -l 32M f$n 2> /dev/null; do n=$((n+1)); done; [ $n -gt 10 ] || exit 1
        for k in 1 2 3 4 5; do rm f$k; fallocate -l 32M g$k || exit 1; done; ! fallocate -l 32M h",
        m.dir.display()
    ));
}
