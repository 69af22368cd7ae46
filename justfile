# Thin names over commands that anyone can type.

compose := `docker compose version >/dev/null 2>&1 && echo "docker compose" || echo docker-compose`

# What there is
default:
    @just --list --unsorted

# Formatting and lints, as CI has them
check:
    bash .ci/format.sh --check
    cargo clippy --workspace --all-targets --test programs -- -D warnings

# All tests, simulations included
test:
    cargo test

# One seed: just sim 7
sim seed *more:
    cargo run --release -p matrixkv-sim -- run --seed {{seed}} {{more}}

# Seeds that no run had before, beside other work; the plan of each that fails is written to sim/tests/regressions/
hunt minutes="60" *more:
    cargo build --release -p matrixkv-sim
    nice target/release/matrixkv-sim hunt --minutes {{minutes}} {{more}}

# Orders of messages, faults and requests on a few stores, for so many CPU minutes; a failure becomes a story
explore minutes="5" *more:
    cargo run --release -p matrixkv-sim -- explore --minutes {{minutes}} {{more}}

# Many seeds: just sweep 0..1000
sweep seeds *more:
    cargo run --release -p matrixkv-sim -- sweep --seeds {{seeds}} {{more}}

# The lines of src/ that ordinary seeds never run: just coverage 0..50 4
coverage *more:
    bash tests/bench/coverage.sh {{more}}

# Seeds in two processes each, traces compared: just twice 0..20
twice seeds *more:
    cargo run --release -p matrixkv-sim -- twice --seeds {{seeds}} {{more}}

# Bugs on purpose, one at a time, and which seed finds each
mutants *more:
    cargo run --release -p matrixkv-sim --features planted -- mutants {{more}}

# The tables of docs/testing/evidence.md, measured here and written there: `just evidence blind path/to/patched/matrixkv-sim`
evidence table="reversals" sim="target/debug/matrixkv-sim" *more:
    cargo build --profile test -p matrixkv-sim --features planted
    python3 tests/bench/evidence.py {{table}} {{sim}} {{more}}

# Accept what the stories say now; read the diff before it is committed
bless:
    BLESS=1 cargo test --test stories

# A cluster of four nodes on this machine, until Ctrl-C
demo:
    cargo demo

# Debian's UnicodeData.txt through a cluster whose leader is killed meanwhile
unicode:
    cargo build --release
    bash tests/soak/unicode.sh

# The same file into some thousand shards, a node killed meanwhile; CALM=60 is shorter
shards:
    cargo build --release
    bash tests/soak/shards.sh

# 3,000 shards whose keys are deleted merge again, while clients write
merges:
    cargo build --release
    bash tests/soak/merges.sh

# MatrixKV beside etcd: small, a thousand shards, a million keys, slow disks; tests/bench/bench.sh names its options and the packages it needs
bench:
    cargo build --release
    bash tests/bench/bench.sh

# Every table of docs/reference/benchmarks.md and the figures of README.md, measured here and written there, in about an hour
benchmarks *parts:
    bash tests/bench/benchmarks.sh {{parts}}

# Two million keys on nodes with 512 MB each
large:
    cargo build --release
    bash tests/bench/large.sh

# A backup of 1 GB while clients write, and its restore
backup:
    cargo build --release
    bash tests/bench/backup.sh

# Alerts and dashboard of docker/monitoring, in Prometheus beside a cluster
monitoring:
    cargo build --release
    bash tests/soak/monitoring.sh

# An archive to install from, with its checksum, in target/dist
release:
    bash .ci/release.sh

# The image `matrixkv`
docker:
    bash docker/build.sh

# The cluster in containers
up: docker
    {{compose}} down
    {{compose}} up -d

# Stop it; the volumes stay
down:
    {{compose}} down

# The first story, on containers of its own
story:
    bash docker/story.sh

# The verdict on this commit, as CI gives it
ci:
    bash .ci/run

# The long run that must pass before a change is called done: some hours
soak:
    bash .ci/soak
