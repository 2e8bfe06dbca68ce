# shellcheck shell=bash

# wait_until COMMAND...: repeats a command until it succeeds. After three minutes, it fails with the command's last output.
wait_until() {
    local deadline=$((SECONDS + 180))
    local output
    until output=$("$@" 2>&1); do
        if [ $SECONDS -ge $deadline ]; then
            printf 'timed out waiting for: %s\n%s\n' "$*" "$output" >&2
            return 1
        fi
        sleep 1
    done
}
