#!/usr/bin/env bash
# systemd understands every line of cfg/matrixkv.service, and keeps a node running. Exit status 77: there is no systemd to ask.
set -euo pipefail
cd "$(dirname "$0")/../.."
# With the defaults systemd gives up on a node that exits often, and does not start one that has exited with status 0.
for line in StartLimitIntervalSec=0 Restart=always StateDirectoryMode=0700; do
    grep -qx "$line" cfg/matrixkv.service || { echo "cfg/matrixkv.service lacks $line"; exit 1; }
done
command -v systemd-analyze >/dev/null || { echo "skipped: there is no systemd-analyze"; exit 77; }
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
# The binary must exist, and it is not installed here.
sed 's|/usr/local/bin/matrixkv|/bin/true|' cfg/matrixkv.service >"$folder/matrixkv.service"
# Without the option an unknown key is a warning, and the exit status 0.
systemd-analyze verify --recursive-errors=no "$folder/matrixkv.service"
