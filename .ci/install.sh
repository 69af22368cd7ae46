#!/usr/bin/env bash
# Installs what the checks need beside Rust, where it is missing; with the argument `soak`, what the long ones need too. No docker:
# without an engine its story is skipped.
set -euo pipefail
command -v cargo >/dev/null || { echo "there is no cargo here: install Rust 1.100 or later"; exit 1; }
missing=()
command -v cc >/dev/null || missing+=(gcc libc6-dev)
# Connects as a client that others have written.
command -v openssl >/dev/null || missing+=(openssl)
# Counts instructions.
command -v valgrind >/dev/null || missing+=(valgrind)
# Run the first snippets of the manual, in a network of their own.
command -v curl >/dev/null || missing+=(curl)
command -v etcdctl >/dev/null || missing+=(etcd-client)
/usr/bin/python3 -c 'import redis' 2>/dev/null || missing+=(python3-redis)
command -v ip >/dev/null || missing+=(iproute2)
# Holds the linters of scripts.
python3 -c 'import ensurepip' 2>/dev/null || missing+=(python3-venv)
if [ "${1:-}" = soak ]; then
    # Real input for loads.
    [ -r /usr/share/unicode/UnicodeData.txt ] || missing+=(unicode-data)
    # Watches a cluster.
    command -v prometheus >/dev/null || missing+=(prometheus)
    command -v jq >/dev/null || missing+=(jq)
    # Opens encrypted backups.
    command -v age >/dev/null || missing+=(age)
    # Measures the memory of a restore.
    [ -x /usr/bin/time ] || missing+=(time)
    # Run the pods of a kubelet, and are their image.
    command -v containerd >/dev/null || missing+=(containerd runc)
    dpkg -s busybox-static >/dev/null 2>&1 || missing+=(busybox-static)
    # Clients and a server to compare with.
    command -v redis-server >/dev/null || missing+=(redis-server redis-tools)
    # A proxy in front of the console and of watches.
    PATH=$PATH:/usr/sbin command -v nginx >/dev/null || missing+=(nginx)
    # Runs the tests of Redis.
    command -v tclsh >/dev/null || missing+=(tcl)
    # Stores that the simulator finds stale, or not.
    command -v etcd >/dev/null || missing+=(etcd-server)
    # Builds Rust's client of etcd.
    for package in protobuf-compiler libprotobuf-dev; do dpkg -s "$package" >/dev/null 2>&1 || missing+=("$package"); done
    # The database that Patroni runs, and a Python that its user can read.
    compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null || missing+=(postgresql)
    /usr/bin/python3 -c 'import ensurepip' 2>/dev/null || missing+=(python3-venv)
    for package in libhiredis-dev libredis-perl make php-cli php-dev php-redis ruby-redis node-redis; do
        dpkg -s "$package" >/dev/null 2>&1 || missing+=("$package")
    done
    # Run the programs of the documentation.
    command -v node >/dev/null || missing+=(nodejs)
    command -v java >/dev/null || missing+=(default-jdk-headless)
    command -v go >/dev/null || missing+=(golang-go)
    # Build and run the server for aarch64.
    command -v aarch64-linux-gnu-gcc >/dev/null || missing+=(gcc-aarch64-linux-gnu libc6-dev-arm64-cross)
    command -v qemu-aarch64 >/dev/null || missing+=(qemu-user)
    # A file system that copies on write.
    PATH=$PATH:/usr/sbin command -v mkfs.btrfs >/dev/null || missing+=(btrfs-progs)
    # Make the machines of a deployment.
    command -v nft >/dev/null || missing+=(nftables)
    # Looks at the pages that the simulator draws.
    command -v chromium >/dev/null || missing+=(chromium)
    command -v chromedriver >/dev/null || missing+=(chromium-driver)
    # Gives the browser a certificate.
    command -v certutil >/dev/null || missing+=(libnss3-tools)
fi
if [ ${#missing[@]} -gt 0 ]; then
    echo "installing ${missing[*]}"
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}"
fi
cargo --version
cargo clippy --version
cargo fmt --version
