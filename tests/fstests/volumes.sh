# shellcheck shell=bash
# Creates the volumes of a job. Both job.sh and the tests, through hooks.sh, use it.

DEFAULT_VOLUME_BYTES=$((16 << 30))

# make_volume nbd://ADDRESS/EXPORT [BYTES]: replaces the LUN and its server, and creates a volume on it.
make_volume() {
    local lun=$1
    local bytes=${2:-$DEFAULT_VOLUME_BYTES}
    local name=${lun##*/}
    local address=${lun#nbd://}
    local file=$LUNA_JOB_DIR/luns/$name
    local log=$LUNA_JOB_DIR/results/serve-$name.log
    if findmnt --source "$lun" >/dev/null; then
        echo "cannot create a volume on $lun: it is still mounted" >&2
        return 1
    fi
    # The server inherits a lock on its PID file, which shows when it has exited and released the port.
    if [ -e "$file.pid" ]; then kill -KILL "$(<"$file.pid")"; fi
    (
        flock 9
        rm -f "$file" "$file.fence"
        : >"$log"
        cd /
        setsid luna serve "$file" --create "$bytes" --listen "${address%/*}" --export "$name" </dev/null &>"$log" &
        echo $! >&9
    ) 9>"$file.pid"
    for _ in {1..500}; do
        if grep -q 'nbd://' "$log"; then break; fi
        sleep 0.02
    done
    luna mkfs --yes --slots 1 "$lun"
}
