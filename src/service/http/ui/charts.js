// The requests of the last two minutes, of each node and of the whole cluster.
const WINDOW_MS = 120_000;
// A line is broken where two samples are further apart.
const GAP_MS = 5000;
const CLUSTER = "cluster";
const samples = []; // each with its time, and with a rate and a p99 by the number of the store and for CLUSTER
let storesInUse = 0;
let lastCounts = new Map(); // by the number of the store

function showTraffic(nodes) {
  const now = performance.now();
  const lines = new Map();
  for (const { "store-id": store, counts } of nodes) {
    const before = lastCounts.get(store);
    // A node counts from zero again after a restart.
    if (counts && counts.incarnation === before?.incarnation && counts.clock > before.clock) lines.set(store, difference(counts, before));
  }
  lastCounts = new Map(nodes.map(node => [node["store-id"], node.counts]));
  if (lines.size) lines.set(CLUSTER, sum([...lines.values()]));
  samples.push({ at: now, lines: new Map([...lines].map(([line, one]) => [line, { rate: one.rate, p99: p99(one) }])) });
  while (samples[0].at < now - WINDOW_MS) samples.shift();
  showLegend();
  drawCharts();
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

function showLegend() {
  const { lines } = samples.at(-1);
  const figures = ({ rate, p99 }) => `${amount(rate)}/s${p99 ? `, p99 ${p99.text}` : ""}`;
  const entry = (name, colour, text) => {
    const item = make("li", "", make("b", "", name), " ", make("span", "", text));
    item.style.setProperty("--of", colour);
    return item;
  };
  const stores = [...lastCounts.keys()].sort((a, b) => byName(nameOf(a), nameOf(b)));
  const entries = stores.map(store =>
    entry(nameOf(store), colourOf(store), lines.has(store) ? figures(lines.get(store)) : lastCounts.get(store) ? "…" : "does not answer"));
  const all = lines.get(CLUSTER);
  at("legend").replaceChildren(entry("all nodes", "var(--text)", all ? figures(all) : "…"), ...entries);
  at("partial").hidden = storesInUse <= lastCounts.size;
  at("rate").textContent = all ? amount(all.rate) : "–";
  at("slow").textContent = all?.p99?.text ?? "–";
}

// An axis from zero, in at most four round steps. `part` gives the height of a value, from 0 to 1.
function linearAxis(values) {
  const most = values.reduce((a, b) => Math.max(a, b), 4);
  const power = 10 ** Math.floor(Math.log10(most / 4));
  const step = [1, 2, 5, 10].map(factor => factor * power).find(step => 4 * step >= most);
  const steps = Math.ceil(most / step);
  return { ticks: Array.from({ length: steps + 1 }, (_, nth) => nth * step), part: value => value / (steps * step), text: amount };
}

// An axis from 0.1 ms, in steps of a factor of ten.
function logarithmicAxis(values) {
  const steps = Math.ceil(Math.log10(values.reduce((a, b) => Math.max(a, b), 10))) + 1;
  const ticks = Array.from({ length: steps + 1 }, (_, nth) => 10 ** nth / 10);
  return { ticks, part: ms => Math.log10(ms * 10) / steps, text: ms => (ms < 1000 ? `${ms} ms` : `${ms / 1000} s`) };
}

function drawCharts() {
  drawChart(at("rate-chart"), one => one?.rate, linearAxis);
  drawChart(at("slow-chart"), one => one?.p99?.ms, logarithmicAxis);
}

function shape(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  Object.entries(attributes).forEach(([name, value]) => element.setAttribute(name, value));
  element.append(...children);
  return element;
}

// The chart is drawn in pixels, so that its labels keep their size in every window.
function drawChart(chart, valueOf, axisOf) {
  const axis = axisOf(samples.flatMap(({ lines }) => [...lines.values()].map(valueOf)).filter(value => value !== undefined));
  const { width, height } = chart.getBoundingClientRect();
  const left = 10 + 8 * Math.max(6, ...axis.ticks.map(tick => axis.text(tick).length));
  const [right, top, bottom] = [width - 4, 10, height - 24];
  const x = age => right - (right - left) * age / WINDOW_MS;
  const y = value => bottom - (bottom - top) * axis.part(value);
  const levels = axis.ticks.flatMap(tick => [
    shape("line", { x1: left, x2: right, y1: y(tick), y2: y(tick) }),
    shape("text", { class: "value", x: left - 6, y: y(tick) + 4, "text-anchor": "end" }, axis.text(tick)),
  ]);
  const ages = right - left > 380 ? [120, 90, 60, 30, 0] : [120, 60, 0];
  const times = ages.flatMap(age => [
    shape("line", { x1: x(age * 1000), x2: x(age * 1000), y1: top, y2: bottom + 4 }),
    shape("text", { class: "time", x: x(age * 1000), y: height - 5, "text-anchor": age ? "middle" : "end" }, age ? `${age} s ago` : "now"),
  ]);
  const stores = new Set(samples.flatMap(({ lines }) => [...lines.keys()]));
  stores.delete(CLUSTER);
  const paths = [CLUSTER, ...stores].map(line => {
    const steps = samples.map(({ at, lines }, nth) => {
      const value = valueOf(lines.get(line));
      if (value === undefined) return "";
      const before = samples[nth - 1];
      const point = `${x(samples.at(-1).at - at).toFixed(1)} ${y(value).toFixed(1)}`;
      // A point without neighbours is a line of no length, of which the round ends are seen.
      return valueOf(before?.lines.get(line)) !== undefined && at - before.at < GAP_MS ? `L${point}` : `M${point}h0`;
    });
    const look = line === CLUSTER ? { class: CLUSTER } : { stroke: colourOf(line) };
    return shape("path", { d: steps.join(""), ...look }, shape("title", {}, line === CLUSTER ? "all nodes" : nameOf(line)));
  });
  chart.replaceChildren(...levels, ...times, ...paths);
}

addEventListener("resize", drawCharts);
drawCharts();

