# shellcheck shell=bash
# Functions for the scripts in this directory.
set -u
umask 022

# try WHAT COMMAND...: prints "ok", or the error of the command without any path.
try() {
    local output
    if output=$("${@:2}" 2>&1); then
        echo "$1: ok"
    else
        echo "$1: $(grep -o -m 1 -E 'Operation not (permitted|supported)|Permission denied|No such file or directory' <<<"$output" || echo "${output##*; }")"
    fi
}

# as_user ID COMMAND...: runs the command as this user, in the group with the same number.
as_user() {
    setpriv --reuid "$1" --regid "$1" --clear-groups "${@:2}"
}

# show_acl PATH...: prints the ACLs of paths below $B, one line each.
show_acl() {
    local path
    for path in "$@"; do
        echo "$path $(getfacl --absolute-names --omit-header --numeric --no-effective "$B/$path" | xargs)"
    done
}

# python SCRIPT: runs it with `first`, `second` and `attempt(WHAT, FUNCTION)`, the counterparts of $A, $B and `try`.
python() {
    python3 -I -S -c '
import os
first, second = os.environ["A"], os.environ["B"]
def attempt(what, function):
    try:
        function()
        print(what + ": ok")
    except OSError as error:
        print(what + ": " + os.strerror(error.errno))
'"$1"
}
