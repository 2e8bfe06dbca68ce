//! What mount(8) passes to Luna, tried with the real program. It looks for helpers only in `/sbin`, so they are laid over that in a private namespace.

use anyhow::ensure;
use luna_tests::{Cluster, DROP_MOUNT_COPIES, Result, Setup, luna_bin, run};

/// Defines `$lun`, the mount point `$dir`, whose name has awkward bytes, and some assertions.
const PRELUDE: &str = r#"
    set -eE; trap 'echo "line $LINENO has failed: $BASH_COMMAND" >&2' ERR
    cd "$1"; lun=$2 dir=$1/$'m \xff\n\\'; mkdir sbin "$dir"
    for name in luna $4; do ln -s "$3" "sbin/$name"; done
    mount -n -t overlay -o "lowerdir=$1/sbin:/sbin/" overlay /sbin/
    trap 'umount -qil "$dir" || true' EXIT
    export LIBMOUNT_FSTAB=$1/fstab PATH=/sbin:$PATH; : >fstab
    own=listen=127.0.0.1:0,log=$1/log
    flags() { findmnt -no VFS-OPTIONS "$dir" | sed 's/,relatime//'; }
    says() { ! said=$("${@:2}" 2>&1) && [[ $said == *"$1"* ]] || { echo "$said" >&2; false; }; }
"#;

fn run_script(name: &str, helpers: &str, script: &str) -> Result {
    let c = Cluster::with(name, Setup { hosts: 0, bytes: 1 << 30, ..Setup::default() })?;
    let script = format!("{DROP_MOUNT_COPIES}; {PRELUDE}{script}\nluna umount \"$dir\"");
    let binary = luna_bin().canonicalize()?.display().to_string();
    let dir = c.dir.display().to_string();
    let ended = run("unshare", &["--mount", "--propagation", "private", "bash", "-c", &script, "bash", &dir, &c.lun(), &binary, helpers])?;
    ensure!(ended.code == 0, "{}{}", ended.out, ended.err);
    c.finish()
}

#[test]
fn a_remount_changes_kernel_flags_and_refuses_the_rest() -> Result {
    let script = r#"
        printf '%s %s/m\\040\xff\\012\\134 luna %s,suid,discard,_netdev,nofail,acl,user_xattr,lazytime,x-a="b,c",comment=d 0 0\n' \
            "$lun" "$1" "$own" >fstab
        mount "$dir"; [ "$(flags)" = rw,nodev ]
        mount -o remount "$dir"; [ "$(flags)" = rw,nodev ]
        says "'nodiscard' differs" mount -o remount,ro,nodiscard "$dir"; [ "$(flags)" = rw,nodev ]
        exec 3>"$dir/file"; says "process $$ (bash)" mount -o remount,ro "$dir"; exec 3>&-
        mount -o remount,ro,noexec "$dir"; [ "$(flags)" = ro,nodev,noexec ]
        : >fstab
        mount -o remount,rw,exec "$dir"; [ "$(flags)" = rw,nodev ]; echo data >"$dir/file"
        luna mount "$lun" "$dir" -o remount,nosuid,nosymfollow; [ "$(flags)" = rw,nosuid,nodev,nosymfollow ]"#;
    run_script("remount", "mount.luna mount.fuse.luna umount.fuse.luna", script)
}

#[test]
fn options_are_checked_and_hidden_files_are_reported() -> Result {
    let script = r#"
        says "unknown mount option 'odd'" mount -f -t luna -o odd "$lun" "$dir"
        mkdir "$dir/empty" "$dir/images"; : >"$dir/images/lost.raw"
        mount -s -n -v -N $$ -t luna -o "$own,odd" "$lun" "$dir" >/dev/null 2>warnings
        grep -q 'ignoring the unknown option "odd"' warnings; grep -q 'hides files, such as .*images/lost.raw' warnings
        luna doctor "$dir" | grep -q 'hidden-files: .*images/lost.raw'
        # Without mount.fuse.luna, the helper of FUSE takes this call.
        if [ -e /sbin/mount.fuse ]; then mount -o remount,ro "$dir"; [ "$(flags)" = ro,nosuid,nodev ]; fi"#;
    run_script("mount-options", "mount.luna", script)
}
