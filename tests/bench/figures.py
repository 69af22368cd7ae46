"""Makes tables of the lines of figures.sh: `figures.py readme|page <LINES`."""

import sys
from collections import defaultdict
from statistics import median
from typing import NamedTuple

OPS = {"set": "writes", "get": "linearizable reads"}
CLUSTERS = {"plain": "MatrixKV", "shards": "MatrixKV in 1,000 shards", "keyspace": "MatrixKV"}
CLIENTS = {
    "rust": "its Rust client",
    "redis": "Redis pipelines",
    "http": "plain HTTP",
    "stock": "`etcd-client`",
    "grpc-1": "bare gRPC to the first node",
    "grpc-3": "bare gRPC to all nodes",
}


class Round(NamedTuple):
    """One measurement. The CPU time of the nodes is in hundredths of a second."""

    requests: float
    rate: float
    p50: float
    p99: float
    wrong: float
    cpu: float


# The rounds of each operation, for each way to ask: `CLUSTER/CLIENT`.
Results = dict[str, dict[str, list[Round]]]


def title(way: str) -> str:
    cluster, client = way.split("/")
    return f"{CLUSTERS.get(cluster, cluster.replace('-', ' '))}, {CLIENTS[client]}"


def spread(numbers: list[float]) -> str:
    return f"{median(numbers):.1f} ({min(numbers):.1f}–{max(numbers):.1f})"


def rates(rounds: list[Round]) -> list[float]:
    return [one.rate / 1000 for one in rounds]


def ratios(rounds: list[Round], others: list[Round]) -> str:
    return spread([one.rate / other.rate for one, other in zip(rounds, others, strict=True)])


def fastest_etcd(results: Results, client: str = "") -> str:
    """One way serves as the baseline of both operations, so the product of their rates decides."""
    ways = [way for way in results if way.startswith("etcd-") and way.endswith(client)]
    return max(ways, key=lambda way: median(rates(results[way]["set"])) * median(rates(results[way]["get"])))


def compared(results: Results, way: str, op: str) -> str:
    baseline = fastest_etcd(results)
    times = "1" if way == baseline else ratios(results[way][op], results[baseline][op])
    return f"{spread(rates(results[way][op]))} | {times}"


def print_readme(results: Results) -> None:
    print("| store and client | 1,000 writes per second | times etcd | 1,000 linearizable reads per second | times etcd |")
    print("|---|---:|---:|---:|---:|")
    ours = ["plain/rust", "shards/rust", "plain/http", "keyspace/stock"]
    for way in dict.fromkeys([*ours, fastest_etcd(results, "stock"), fastest_etcd(results)]):
        print(f"| {title(way)} | {compared(results, way, 'set')} | {compared(results, way, 'get')} |")


def print_page(results: Results) -> None:
    for op, name in OPS.items():
        print(f"| {name} | 1,000 per second | times etcd | p50 ms | p99 ms | CPU µs per request |")
        print("|---|---:|---:|---:|---:|---:|")
        for way, ops in results.items():
            p50 = median(one.p50 for one in ops[op])
            p99 = median(one.p99 for one in ops[op])
            cpu = median(one.cpu * 10_000 / one.requests for one in ops[op])
            print(f"| {title(way)} | {compared(results, way, op)} | {p50:.1f} | {p99:.1f} | {cpu:.0f} |")
        print()
    stock = results[fastest_etcd(results, "stock")]
    writes, reads = (ratios(results["keyspace/stock"][op], stock[op]) for op in OPS)
    print(f"With `etcd-client` on both, MatrixKV has {writes} times the writes of the faster etcd, and {reads} times its reads.")
    wrong = sum(one.wrong for ops in results.values() for rounds in ops.values() for one in rounds)
    print(f"Errors and wrong answers in all rounds: {wrong:.0f}.")


def main() -> None:
    results: Results = defaultdict(lambda: defaultdict(list))
    for line in sys.stdin:
        way, op, *numbers = line.split()
        results[way][op].append(Round(*map(float, numbers)))
    {"readme": print_readme, "page": print_page}[sys.argv[1]](results)


if __name__ == "__main__":
    main()
