#!/bin/bash
# Makes docs/dashboard.png from the demo. Run it as root after 'make build'; it needs Chromium and takes two minutes.
set -euo pipefail
cd "$(dirname "$0")/../.."

scratch=$(mktemp -d)
"${LUNA_BIN:-target/debug/luna}" demo --web >"$scratch/output" &
demo=$!
trap 'kill "$demo" && wait "$demo"; rm -r "$scratch"' EXIT
until token_file=$(grep -oP 'the content of \K.*(?= as the password)' "$scratch/output"); do
    kill -0 "$demo"
    sleep 1
done
url=$(grep -o 'http://.*' "$scratch/output")
url=http://demo:$(<"$token_file")@${url#http://}

# The requests keep the scans going while the charts fill.
for _ in {1..23}; do
    curl --silent --fail --noproxy '*' --output /dev/null "$url"
    sleep 5
done

options=(--headless --disable-gpu --disable-background-networking --disable-component-update --no-proxy-server --hide-scrollbars
    --host-resolver-rules='MAP * ~NOTFOUND, EXCLUDE 127.0.0.1' --user-data-dir="$scratch/profile")
[ "$(id -u)" != 0 ] || options+=(--no-sandbox)
chromium "${options[@]}" --window-size=1360,1002 --screenshot=docs/dashboard.png "$url"
