#!/usr/bin/env bash
# Runs examples/matrixkv.py and the job queue beside it under the default faults of `chaos`, and checks a history of the
# client. With a copy of the client that retries without a session, the queue must fail. Needs python3.
#   tests/soak/python.sh [SIMULATOR SERVER]
#   SEEDS="1 2 3"   one round for each seed
set -euo pipefail
cd "$(dirname "$0")/../.."
sim=${1:-target/release/matrixkv-sim}
server=$(realpath "${2:-target/release/matrixkv}")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export PYTHONDONTWRITEBYTECODE=1

# ends STATUS SEED COMMAND...: `chaos` ends with this status. The output of the command is in $work/output.
ends() {
    local wanted=$1 seed=$2 status=0
    shift 2
    "$sim" chaos --seed "$seed" --seconds 35 --server "$server" --dir "$work/nodes" -- "$@" >"$work/output" 2>"$work/progress" || status=$?
    [ "$status" -eq "$wanted" ] || { cat "$work/progress"; echo "seed $seed: $* ends with $status, not $wanted"; exit 1; }
}

PYTHONPATH=examples python3 tests/soak/clients/test_python_token.py

mkdir "$work/wrong"
cp examples/jobs.py "$work/wrong"
sed 's/headers\["Client-Session"\] = .*/pass/' examples/matrixkv.py >"$work/wrong/matrixkv.py"

for seed in ${SEEDS:-1 2 3}; do
    ends 0 "$seed" env PYTHONPATH=examples python3 tests/soak/clients/test_python_client.py 35
    "$sim" check "$work/output"
    ends 0 "$seed" python3 examples/jobs.py --seconds 35
    cat "$work/output"
    ends 1 "$seed" python3 "$work/wrong/jobs.py" --seconds 35
    grep "counted twice" "$work/progress"
done
