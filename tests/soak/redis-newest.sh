#!/usr/bin/env bash
# The newest redis-py of PyPI and the newest phpredis of Debian unstable use three nodes. Their versions are not fixed, since a new default
# may change how a client reacts to a refusal. Needs the release binary, and the packages php-cli, php-dev, make and python3-venv.
#   PHPREDIS=FILE   a redis.so that is built already
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/support/nodes.sh

# The machine's own lists of sources stay as they are.
build_phpredis() (
    mkdir -p "$work/php/lists/partial" && cd "$work/php"
    # shellcheck disable=SC2016 # apt fills in the field.
    apt-get indextargets --format 'deb-src $(REPO_URI) sid main' 'Label: Debian' | sort -u >sources.list
    options=(-o "Dir::Etc::SourceList=$PWD/sources.list" -o Dir::Etc::SourceParts=- -o "Dir::State::Lists=$PWD/lists" -o "Dir::Cache=$PWD")
    apt-get "${options[@]}" update && apt-get "${options[@]}" source --download-only php-redis && tar xf php-redis_*.orig.tar.* &&
        cd "$(dirname "$(find . -name php_redis.h | sort -V | tail -n 1)")" &&
        phpize && ./configure CFLAGS=-O0 && make && cp modules/redis.so "$work/php"
)
[ -n "${PHPREDIS:-}" ] || build_phpredis >"$work/build.out" 2>&1 || fail "phpredis was not built; name a redis.so in PHPREDIS"
php=(timeout 60 php -n -d "extension=${PHPREDIS:-$work/php/redis.so}")
python3 -m venv "$work/venv"
"$work/venv/bin/pip" -q install redis
python=$work/venv/bin/python

nodes=(0 1 2)
start_all

"${php[@]}" tests/soak/clients/smoke.php "$(redis_port 1)" default unused || fail "the program with phpredis"
"${php[@]}" tests/soak/clients/refusals.php "$(redis_port 0)" "$(redis_port 1)" || fail "phpredis after refusals"
say "phpredis $("${php[@]}" -r 'echo phpversion("redis");') works"

# shellcheck disable=SC2016 # The backticks are those of Markdown.
sed -n '/^```python$/,/^```$/p' docs/redis.md | sed -e '/^```/d' -e "s/6379/$(redis_port 0)/" >"$work/example.py"
"$python" "$work/example.py" || fail "the example of docs/redis.md"
"$python" tests/soak/clients/refusals.py "$(redis_port 0)" "$(redis_port 1)" "${pids[1]}" "${pids[2]}" || fail "redis-py after refusals"
for i in "${nodes[@]}"; do within 60 "node$i is ready" is_ready "$i"; done
"$python" tests/soak/clients/sentinel.py "$(redis_port 0)" "${pids[0]}" "$(redis_port 1)" "${pids[1]}" "$(redis_port 2)" || fail "the client of Sentinel"
wait "${pids[1]}" 2>/dev/null || true
unset "pids[1]"
say "redis-py $("$python" -c 'import redis; print(redis.__version__)') works"
nodes=(0 2)
stop_all
