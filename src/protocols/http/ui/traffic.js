// The requests of this moment, of each node and of the whole cluster: the legend of the charts.
const CLUSTER = "cluster";
let lastCounts = new Map(); // by the number of the store

function showTraffic(nodes) {
  const lines = new Map(); // by the number of the store, and for CLUSTER
  for (const { "store-id": store, counts } of nodes) {
    const before = lastCounts.get(store);
    // A node counts from zero again after a restart.
    if (counts && counts.incarnation === before?.incarnation && counts.clock > before.clock) lines.set(store, difference(counts, before));
  }
  lastCounts = new Map(nodes.map(node => [node["store-id"], node.counts]));
  if (lines.size) lines.set(CLUSTER, sum([...lines.values()]));
  showLegend(lines);
}

// Requests a second: all of them, and those within each limit.
function difference(counts, before) {
  const seconds = (counts.clock - before.clock) / 1000;
  const within = counts.within.map(([limit, count], nth) => [limit, (count - before.within[nth][1]) / seconds]);
  return { rate: (counts.requests - before.requests) / seconds, within };
}

// The percentile of the cluster is that of all requests together; no mean of the nodes' percentiles would give it.
function sum(all) {
  const add = part => all.reduce((total, one) => total + part(one), 0);
  return { rate: add(one => one.rate), within: all[0].within.map(([limit], nth) => [limit, add(one => one.within[nth][1])]) };
}

// In milliseconds. Beyond the last limit it is drawn at twice that limit.
function p99({ rate, within }) {
  if (!rate) return undefined;
  const limit = within.find(([, count]) => count >= rate * 0.99)?.[0];
  return { ms: limit ?? 2 * within.at(-1)[0], text: limit ? latency(limit) : `over ${latency(within.at(-1)[0])}` };
}

const latency = ms => (ms < 1000 ? `${ms} ms` : `${(ms / 1000).toFixed(1)} s`);
const amount = count => count.toLocaleString("en", { maximumFractionDigits: 0 });

function showLegend(lines) {
  const figures = one => `${amount(one.rate)}/s${one.rate ? `, p99 ${p99(one).text}` : ""}`;
  const stores = [...lastCounts.keys()].sort((a, b) => byName(nameOf(a), nameOf(b)));
  const entries = stores.map(store =>
    legendEntry(nameOf(store), colourOf(store), lines.has(store) ? figures(lines.get(store)) : lastCounts.get(store) ? "…" : "does not answer"));
  const all = lines.get(CLUSTER);
  at("legend").replaceChildren(legendEntry("all nodes", "var(--text)", all ? figures(all) : "…"), ...entries);
  const charted = lines.get(chosenStore() ?? CLUSTER);
  at("rate").textContent = charted ? amount(charted.rate) : "–";
  at("slow").textContent = charted?.rate ? p99(charted).text : "–";
}
