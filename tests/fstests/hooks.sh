# shellcheck shell=bash
# Teaches fstests how to create and check a Luna volume. It is read after common/rc, by check and by every test, and replaces functions of that file.
#
# For an unknown FUSE file system, fstests only deletes the files on the scratch volume, checks nothing, and skips the tests that need a certain size.

# shellcheck source=tests/fstests/volumes.sh
. "$LUNA_JOB_DIR/volumes.sh"

_scratch_mkfs() { make_volume "$SCRATCH_DEV"; }

_try_scratch_mkfs_sized() { make_volume "$SCRATCH_DEV" "$1"; }

# In KiB.
_get_device_size() {
    if [ -b "$1" ]; then
        echo $(($(blockdev --getsize64 "$1") / 1024))
    else
        echo $(($(stat -c %s "$LUNA_JOB_DIR/luns/${1##*/}") / 1024))
    fi
}

# A name may contain any byte except the slash and NUL.
_require_names_are_bytes() { :; }

# In seconds. Luna stores a timestamp as a signed 64-bit number of nanoseconds.
_filesystem_timestamp_range() { echo -9223372036 9223372036; }

# fstests compares the type with FSTYP, which has no subtype.
_fs_type() { findmnt --noheadings --first-only --output FSTYPE --source "$1" | sed 's/^fuse\.luna$/fuse/'; }

# Some tests call this themselves, and expect the volume to be mounted afterward if it was before.
_check_scratch_fs() {
    local was_mounted=false
    local status=0
    if findmnt --source "$SCRATCH_DEV" >/dev/null; then
        was_mounted=true
        _scratch_unmount
    fi
    if ! luna fsck -n "$SCRATCH_DEV" &>>"${seqres:?}.full"; then
        _log_err "luna fsck found errors on $SCRATCH_DEV"
        status=1
    fi
    if $was_mounted; then _scratch_mount; fi
    return $status
}

# Raising a hard limit needs CAP_SYS_RESOURCE, which root lacks in many containers. Some tests lower the file size limit and raise it again, and
# others ask for more open files than the hard limit allows.
ulimit() {
    case ${1:-}:$# in
    -f:2) builtin ulimit -S "$@" ;;
    -n:2) builtin ulimit "$@" 2>/dev/null || builtin ulimit -n hard ;;
    *) builtin ulimit "$@" ;;
    esac
}

# check has no time limit, but it starts each test through `systemd-run --quiet --unit NAME --scope COMMAND...` if that works.
if [ "${iam:-}" = check ]; then
    systemctl() { :; }

    systemd-run() {
        local status=0
        local directory
        shift 4
        timeout --kill-after 30 "$TIME_LIMIT" "$@" || status=$?
        if [[ $status = 124 || $status = 137 ]]; then
            echo "killed after the time limit of $TIME_LIMIT s"
            # Processes that have left the process group of the test would keep the volumes busy for all later tests.
            for directory in "$TEST_DIR" "$SCRATCH_MNT"; do fuser --silent --kill --ismountpoint --mount "$directory"; done
        fi
        return $status
    }
fi
