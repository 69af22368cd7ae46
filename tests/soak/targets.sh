#!/usr/bin/env bash
# Other stores under the simulator's faults. Reads of a replica alone are stale, and that must be found; reads of the leader are not.
#   tests/soak/targets.sh [SIMULATOR]
#   WRITE=1   keeps the card of etcd as docs/testing/card.svg
set -euo pipefail
cd "$(dirname "$0")/../.."
sim=${1:-target/release/matrixkv-sim}
options=(--seconds 30) wrapper=()
for program in etcd redis-server; do
    command -v "$program" >/dev/null || { echo "there is no $program here"; exit 77; }
done
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT

# ends TARGET STATUS [TEXT]: a run on this store ends within a minute with this exit status, and prints TEXT.
ends() {
    local status=0
    timeout 60 "${wrapper[@]}" "$sim" chaos --target "$1" --svg "$folder/card.svg" "${options[@]}" --dir "$folder/disk/nodes" >"$folder/said.txt" 2>&1 || status=$?
    echo "$1: $(grep -E '^(seed .*operations|not linearizable)|no writes|filled up' "$folder/said.txt")"
    [ "$status" -eq "$2" ] && grep -q -- "${3:-}" "$folder/said.txt" && return
    echo "$1 ends with $status; expected were $2 and \"${3:-}\""
    tail -n 40 "$folder/said.txt"
    exit 1
}

ends etcd 0
ends etcd-serializable 1 "<- stale read"
grep -q ">stale read<" "$folder/card.svg"
[ -z "${WRITE:-}" ] || cp "$folder/card.svg" docs/testing/card.svg
ends redis 0
ends redis-replicas 1 "<- stale read"

# Stores that go wrong in other ways, without any fault. toy COMMAND: the toy store, with COMMAND before its start.
toy() { sed "s|exec python3 store.py|$1 python3 $PWD/sim/tests/targets/store.py|; s/^nodes = 1/&\nready-within = '5s'/" sim/tests/targets/store.toml; }
printf 'about = "no faults"\n[faults]\n' >"$folder/none.toml"
options=(--seconds 10 --profile "$folder/none.toml")

toy "ulimit -f 8; exec" >"$folder/quota.toml"
ends "$folder/quota.toml" 2 "takes no writes although all faults are healed"

toy "trap 'date +%s%N >$folder/died' EXIT; timeout 4" >"$folder/dies.toml"
"$sim" chaos --target "$folder/dies.toml" "${options[@]}" --dir "$folder/disk/nodes" 2>&1 | {
    grep -q "ended by itself" && echo $((($(date +%s%N) - $(<"$folder/died")) / 1000000)) >"$folder/ms"
    cat >/dev/null
} || true
echo "a dead node is reported after $(<"$folder/ms") ms"
[ "$(<"$folder/ms")" -lt 1000 ]

toy 'head -c 16M /dev/zero >{folder}/filler; exec' >"$folder/fills.toml"
if unshare -rm true 2>/dev/null; then
    wrapper=(unshare -rm sh -c 'mount -t tmpfs -o size=8m none "$0" && exec "$@"' "$folder/disk")
    ends "$folder/fills.toml" 2 "has filled up"
else
    echo "skipped: a store that fills its disk, since this user may not mount a small one"
fi
