#!/usr/bin/env bash
# Prints the licences of the libraries in a program, for its archive.
#   .ci/notices.sh PACKAGE
set -euo pipefail
cd "$(dirname "$0")/.."
host=$(rustc -vV | sed -n 's/^host: //p')
folders=$(cargo metadata --locked --format-version 1 --filter-platform "$host" | grep -oP '"manifest_path":"\K[^"]*(?=/Cargo.toml")')

echo "=== Lua 5.1"
# Its source is a dependency of the build, and has its licence at the end of a header.
sed -n '/^\* Copyright/,/^\*\*/s/^\*\( \|$\)//p' "$(grep /lua-src- <<<"$folders")"/lua-5.1.*/lua.h | grep ''

cargo tree --locked --package "$1" --edges normal,no-proc-macro --prefix none --format '{p} {l}' |
    grep -v '^matrixkv\|(\*)$' | LC_ALL=C sort -u | while read -r name version licence; do
    printf '\n=== %s %s: %s\n' "$name" "$version" "$licence"
    find "$(grep -m 1 -F "/$name-${version#v}" <<<"$folders")" -type f \( -iname 'licen[cs]e*' -o -name 'NOTICE*' \) -print0 |
        LC_ALL=C sort -z | xargs -0 -r cat
done
