#!/usr/bin/env bash
# Tests docker/monitoring: promtool checks the alerts; then Prometheus watches four nodes, each query of the dashboard has a
# result, and a killed node raises its alert. Needs a built `matrixkv`, and from Debian `prometheus` and `jq`.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/support/nodes.sh
write_unicode_pairs
folder=docker/monitoring
promtool check config $folder/prometheus.yml
(cd $folder && promtool test rules alerts_test.yml)

start_all
ctl "$all" load "$work/pairs" || fail "the load"
at=127.0.0.1:$((base + 9))
# As in the folder, but for the targets and for the time that an alert waits.
sed -E 's/for: [0-9]+[ms]/for: 2s/' $folder/alerts.yml >"$work/alerts.yml"
sed -e "s/node0:8080, node1:8080, node2:8080, node3:8080/${all//,/, }/" -e 's/15s/1s/g' $folder/prometheus.yml >"$work/prometheus.yml"
prometheus --config.file="$work/prometheus.yml" --storage.tsdb.path="$work/tsdb" --web.listen-address=$at \
    >"$work/prometheus.out" 2>&1 </dev/null &
load=$!

query() { curl -sfG "http://$at/api/v1/query" --data-urlencode "query=$1"; }
has_result() { query "$1" | jq -e '.data.result | length > 0'; }
are_all_up() { query 'sum(up) == 4' | jq -e '.data.result | length > 0'; }
fires() { curl -sf "http://$at/api/v1/alerts" | jq -e --arg name "$1" 'any(.data.alerts[]; .labels.alertname == $name and .state == "firing")'; }

within 30 "Prometheus reads all nodes" are_all_up
jq -r '.panels[].targets[].expr' $folder/dashboard.json >"$work/queries"
[ "$(wc -l <"$work/queries")" -gt 10 ] || fail "the dashboard has no queries"
! grep '\[[0-9]' "$work/queries" || fail "a fixed window is empty with rare scrapes, and skips samples in a long range"
while read -r expression; do
    # Grafana fills the variable in.
    within 30 "$expression" has_result "${expression//\$__rate_interval/1m}"
done <"$work/queries"
! fires MatrixKVNodeDown >/dev/null || fail "an alert without a cause"

kill_hard 2
within 30 "the alert of a lost node fires" fires MatrixKVNodeDown
kill_hard 1
sed -i 's/> 60/> 3/' "$work/alerts.yml" && kill -HUP "$load"
within 60 "the alert of a silent Prophet fires" fires MatrixKVProphetSilent
