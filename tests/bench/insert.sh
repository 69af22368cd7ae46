#!/usr/bin/env bash
# insert.sh NAME [FILE] <TEXT: puts TEXT between the marks `NAME` and `end of NAME` of FILE (docs/reference/benchmarks.md), in place of what is there.
set -euo pipefail
cd "$(dirname "$0")/../.."
file=${2:-docs/reference/benchmarks.md} text=$(mktemp)
trap 'rm -f "$text"' EXIT
cat >"$text"
grep -q "^<!-- $1 -->$" "$file" || { echo "$file has no mark \"$1\"" >&2; exit 1; }
sed -i -e "/^<!-- $1 -->$/,/^<!-- end of $1 -->$/ { /^<!-- $1 -->$/ r $text"'
    /^<!-- /!d }' "$file"
