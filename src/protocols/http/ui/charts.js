// The charts of the last hour, from the samples that the nodes keep.
const SAMPLE_MS = 5000;
// A line is broken where two samples are further apart.
const GAP_MS = 12_000;
// By this time each node that runs has delivered a sample, so that their sum is complete.
const COMPLETE_MS = 7000;
const MINUTE_MS = 60_000;
const SPANS = [5, 15, 60]; // in minutes
const runs = new Map(); // the runs of all nodes, each with its store, version, start and samples
let nodeTime = 0; // the clock of this page's node at its last event
let chosenSpan; // without one, the charts take the shortest span that has all samples
let marks = []; // the events that the charts mark
let drawnAt = 0;
const kindLines = []; // the lines of kinds.js

function takeSamples({ now, "is-first": isFirst, limits, runs: news }) {
  if (isFirst) runs.clear();
  nodeTime = now;
  for (const { "store-id": store, version, started, samples } of news) {
    const key = `${store} ${started}`;
    if (!runs.has(key)) runs.set(key, { store, version, started, samples: [] });
    runs.get(key).samples.push(...samples.map(sample => perSecond(sample, limits)));
  }
  for (const run of runs.values()) {
    while (run.samples[0]?.at < now - SPANS.at(-1) * MINUTE_MS) run.samples.shift();
  }
  if (isFirst || Math.abs(now - drawnAt) >= SAMPLE_MS / 2) drawCharts();
}

// A sample in the form that `sum` and `p99` take.
function perSecond({ at, window, requests, errors, cpu, memory, available }, limits) {
  const seconds = Math.max(window, 1) / 1000;
  let count = 0;
  const within = limits.map((limit, nth) => [limit, (count += requests[nth] ?? 0) / seconds]);
  const rate = (count + (requests[limits.length] ?? 0)) / seconds;
  return { at, rate, within, errors: errors / seconds, cpu: cpu / seconds / 10, memory, available: available ?? undefined };
}

const latestRun = store => [...runs.values()].filter(run => run.store === store).sort((a, b) => a.started - b.started).at(-1);

// Nodes take their samples at different moments, so each step adds up the samples whose windows contain it.
function clusterSamples() {
  const steps = new Map();
  for (const { samples } of runs.values()) {
    samples.forEach((sample, nth) => {
      const before = samples[nth - 1]?.at;
      const from = sample.at - before < GAP_MS ? before : sample.at - SAMPLE_MS;
      for (let step = Math.floor(from / SAMPLE_MS) + 1; step * SAMPLE_MS <= sample.at; step++) {
        if (!steps.has(step)) steps.set(step, []);
        steps.get(step).push(sample);
      }
    });
  }
  const sums = [...steps].map(([step, all]) => ({ at: step * SAMPLE_MS, ...sum(all), errors: all.reduce((total, one) => total + one.errors, 0) }));
  return sums.filter(one => one.at <= nodeTime - COMPLETE_MS).sort((a, b) => a.at - b.at);
}

// An axis from zero, in at most four round steps of `unit`. `part` gives the height of a value, from 0 to 1.
function linearAxis(values, suffix = "", unit = 1) {
  const most = values.reduce((a, b) => Math.max(a, b / unit), 4);
  const power = 10 ** Math.floor(Math.log10(most / 4));
  const step = [1, 2, 5, 10].map(factor => factor * power).find(step => 4 * step >= most);
  const steps = Math.ceil(most / step);
  const ticks = Array.from({ length: steps + 1 }, (_, nth) => nth * step * unit);
  return { ticks, part: value => value / ticks.at(-1), text: value => amount(value / unit) + suffix };
}

function bytesAxis(values) {
  const [name, unit] = [["TiB", 2 ** 40], ["GiB", 2 ** 30]].find(([, unit]) => values.some(value => value >= 2 * unit)) ?? ["MiB", 2 ** 20];
  return linearAxis(values, ` ${name}`, unit);
}

// An axis from 0.1 ms, in steps of a factor of ten.
function logarithmicAxis(values) {
  const steps = Math.ceil(Math.log10(values.reduce((a, b) => Math.max(a, b), 10))) + 1;
  const ticks = Array.from({ length: steps + 1 }, (_, nth) => 10 ** nth / 10);
  return { ticks, part: ms => Math.log10(ms * 10) / steps, text: ms => (ms < 1000 ? `${ms} ms` : `${ms / 1000} s`) };
}

function drawCharts() {
  drawnAt = nodeTime;
  const oldest = Math.min(nodeTime, ...[...runs.values()].map(run => run.samples[0]?.at ?? nodeTime));
  const span = chosenSpan ?? SPANS.find(minutes => nodeTime - oldest <= minutes * MINUTE_MS) ?? SPANS.at(-1);
  for (const button of at("spans").children) button.ariaPressed = Number(button.value) === span;
  const inSpan = all => all.filter(one => one.at >= nodeTime - span * MINUTE_MS);
  const charted = [...runs.values()].filter(run => run.store === (chosenStore() ?? run.store));
  const nodes = charted.map(({ store, samples }) => ({ name: nameOf(store), look: { stroke: colourOf(store) }, samples: inSpan(samples) }));
  const withSum = chosenStore() ? nodes : [{ name: "all nodes", look: { class: CLUSTER }, samples: inSpan(clusterSamples()) }, ...nodes];
  const kinds = kindLines.map(line => ({ ...line, samples: inSpan(line.samples) }));
  const frame = { span, marks: inSpan(marks) };
  drawChart(at("rate-chart"), frame, withSum, one => one.rate, linearAxis);
  drawChart(at("kinds-chart"), frame, kinds, one => one.rate, linearAxis);
  drawChart(at("slow-chart"), frame, withSum, one => p99(one)?.ms, logarithmicAxis);
  drawChart(at("errors-chart"), frame, withSum, one => one.errors, linearAxis);
  drawChart(at("cpu-chart"), frame, nodes, one => one.cpu, values => linearAxis(values, " %"));
  drawChart(at("memory-chart"), frame, nodes, one => one.memory, bytesAxis);
  drawChart(at("disk-chart"), frame, nodes, one => one.available, bytesAxis);
}

function shape(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  Object.entries(attributes).forEach(([name, value]) => element.setAttribute(name, value));
  element.append(...children);
  return element;
}

// The chart is drawn in pixels, so that its labels keep their size in every window.
function drawChart(chart, { span, marks }, lines, valueOf, axisOf) {
  const { width, height } = chart.getBoundingClientRect();
  // The chart belongs to another view.
  if (width === 0) return chart.replaceChildren();
  const axis = axisOf(lines.flatMap(({ samples }) => samples.map(valueOf)).filter(value => value !== undefined));
  const left = 10 + 8 * Math.max(6, ...axis.ticks.map(tick => axis.text(tick).length));
  const [right, top, bottom] = [width - 4, 10, height - 24];
  const x = when => right - (right - left) * Math.max(0, nodeTime - when) / (span * MINUTE_MS);
  const y = value => bottom - (bottom - top) * axis.part(value);
  const levels = axis.ticks.flatMap(tick => [
    shape("line", { x1: left, x2: right, y1: y(tick), y2: y(tick) }),
    shape("text", { class: "value", x: left - 6, y: y(tick) + 4, "text-anchor": "end" }, axis.text(tick)),
  ]);
  const ages = span === 5 ? [4, 2, 0] : [span, span * 2 / 3, span / 3, 0];
  const times = ages.flatMap(age => {
    const place = x(nodeTime - age * MINUTE_MS);
    return [
      shape("line", { x1: place, x2: place, y1: top, y2: bottom + 4 }),
      shape("text", { class: "time", x: place, y: height - 5, "text-anchor": age ? "middle" : "end" }, age ? `−${age} min` : "now"),
    ];
  });
  const events = marks.map(({ at, text }) => shape("line", { class: "mark", x1: x(at), x2: x(at), y1: top, y2: bottom }, shape("title", {}, text)));
  const paths = lines.map(({ name, look, samples }) => {
    const points = samples.map(sample => ({ at: sample.at, value: valueOf(sample) }));
    const steps = points.map(({ at, value }, nth) => {
      if (value === undefined) return "";
      const before = points[nth - 1];
      const point = `${x(at).toFixed(1)} ${y(value).toFixed(1)}`;
      // A point without neighbours is a line of no length, of which the round ends are seen.
      return before?.value !== undefined && at - before.at < GAP_MS ? `L${point}` : `M${point}h0`;
    });
    return shape("path", { d: steps.join(""), ...look }, shape("title", {}, name));
  });
  chart.replaceChildren(...levels, ...times, ...events, ...paths.filter(path => path.getAttribute("d")));
}

at("spans").addEventListener("click", ({ target }) => {
  if (target.tagName !== "BUTTON") return;
  chosenSpan = Number(target.value);
  drawCharts();
});
// In the overview, the charts take the height that the nodes leave.
new ResizeObserver(drawCharts).observe(at("rate-chart"));
