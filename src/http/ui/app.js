// The console. `events` sends what has changed: `status`, `shards`, `stores`, `operators`, each as in the API.
"use strict";

const at = id => document.getElementById(id);
const COLOURS = ["#2f7ed8", "#e08214", "#1b9e77", "#9b59b6", "#c2416b", "#7a8b00", "#0e8fa8", "#8c6239"];
const OPERATORS_SHOWN = 12;
const names = new Map(); // by the number of the store
const colours = new Map(); // by the name of the node
const ANSWER_WITHIN_MS = 4000;
let silentStores = [];
let lastStores = [];

// An element with a class, a text or children.
function make(tag, name, ...children) {
  const element = document.createElement(tag);
  if (name) element.className = name;
  element.append(...children);
  return element;
}

function colourOf(store) {
  const name = names.get(store) ?? store;
  if (!colours.has(name)) colours.set(name, COLOURS[colours.size % COLOURS.length]);
  return colours.get(name);
}

const nameOf = store => names.get(store) || `store ${store}`;

function time(ms) {
  const seconds = Math.round(ms / 1000);
  if (seconds < 90) return `${seconds} s`;
  const minutes = Math.round(seconds / 60);
  return minutes < 90 ? `${minutes} min` : `${Math.round(minutes / 60)} h`;
}

function bytes(count) {
  const units = ["B", "kB", "MB", "GB", "TB"];
  let unit = 0;
  for (; count >= 1000 && unit < units.length - 1; unit++) count /= 1000;
  return `${count.toFixed(count < 10 && unit ? 1 : 0)} ${units[unit]}`;
}

function showTitle() {
  document.title = at("away").hidden && at("verdict").className === "good" ? "MatrixKV" : "⚠ MatrixKV";
}

// All that the page shows comes from one node. Without that node it is old.
function showAway(isAway) {
  if (at("away").hidden !== isAway) return;
  at("away").hidden = !isAway;
  at("away").textContent = `${location.host} has not answered since ${new Date().toLocaleTimeString()}. `
    + "The state of the cluster is unknown, and all below is old. Open the console of another node.";
  at("link").textContent = isAway ? "trying again …" : `live from ${location.host}`;
  document.body.classList.toggle("old", isAway);
  showTitle();
}

function showStatus(status) {
  at("verdict").textContent = status.healthy ? "The cluster is healthy" : "The cluster is not healthy";
  at("verdict").className = status.healthy ? "good" : "bad";
  showTitle();
  silentStores = status["silent-store-ids"];
  showStores({ stores: lastStores });
  at("figures").textContent = `Stores in use: ${status.stores} · shards: ${status.shards} · replicas wanted: ${status.replicas}`;
  at("problems").replaceChildren(...status.problems.map(problem => {
    const since = problem["since-ms"] === null ? "" : ` (for ${time(problem["since-ms"])})`;
    const parts = make("dl");
    for (const [label, text] of [["under way", problem["under-way"]], ["to do", problem.remedy]]) {
      if (text) parts.append(make("dt", "", label), make("dd", "", text));
    }
    return make("li", problem.severity, make("b", "", problem.what), since, parts);
  }));
}

function showStores({ stores }) {
  lastStores = stores;
  const shown = stores.filter(store => store.state !== "removed").sort((a, b) => a.name.localeCompare(b.name));
  stores.forEach(store => names.set(store["store-id"], store.name));
  at("nodes").replaceChildren(...shown.map(store => {
    const space = make("meter");
    Object.assign(space, { max: store.capacity || 1, value: Math.max(0, store.capacity - store.available), high: store.capacity * 0.8 });
    space.title = `${bytes(store.available)} of ${bytes(store.capacity)} are free`;
    const state = store.state === "up" ? "" : ` (${store.state})`;
    const isSilent = silentStores.includes(store["store-id"]);
    const figures = [make("small", "", `${store["shard-count"]} replicas, leads ${store["leader-count"]}`),
      make("small", "", `${bytes(store.available)} free`), space];
    const node = make("li", isSilent ? "away" : "", make("b", "", store.name), state, ...(isSilent ? [] : figures));
    node.style.setProperty("--of", colourOf(store["store-id"]));
    return node;
  }));
}

// The blocks by the number of their shard, each with its last leader and range.
const blocks = new Map();

function showShards({ shards }) {
  shards = (shards ?? []).sort((a, b) => (a.range.start < b.range.start ? -1 : 1));
  const isFirst = blocks.size === 0;
  const seen = new Set();
  const row = shards.map(shard => {
    const leader = shard.replicas.find(replica => replica.role === "L");
    const followers = shard.replicas.filter(replica => replica !== leader).map(replica => nameOf(replica["store-id"]));
    const range = `from ${shard.range.start || "the first key"} to ${shard.range.end || "the last key"}`;
    const state = `${leader?.["store-id"]} ${range}`;
    const block = blocks.get(shard["shard-id"]) ?? { button: make("button"), state: "" };
    blocks.set(shard["shard-id"], block);
    seen.add(shard["shard-id"]);
    if (block.state !== state) {
      block.button.className = leader ? "" : "none";
      if (!isFirst) requestAnimationFrame(() => block.button.classList.add("fresh"));
      block.button.style.setProperty("--of", leader ? colourOf(leader["store-id"]) : "");
      block.state = state;
    }
    const led = leader ? `led by ${nameOf(leader["store-id"])}` : "without a leader";
    const text = `Shard ${shard["shard-id"]}, ${range}, ${led}; replicas on ${followers.join(", ") || "no other node"}`;
    block.button.setAttribute("aria-label", text);
    return block.button;
  });
  [...blocks.keys()].filter(id => !seen.has(id)).forEach(id => blocks.delete(id));
  const keys = at("keys");
  keys.classList.toggle("many", row.length > 150);
  // Moving a block that has the focus would take it away.
  if (row.length !== keys.children.length || row.some((block, nth) => keys.children[nth] !== block)) keys.replaceChildren(...row);
}

for (const event of ["mouseover", "focusin"]) {
  at("keys").addEventListener(event, ({ target }) => {
    if (target.tagName === "BUTTON") at("shard").textContent = target.getAttribute("aria-label");
  });
}

function showOperators({ running, recent, decisions }) {
  const operators = [...running, ...recent].map(one => ({
    age: one.age_ms,
    text: `Shard ${one.shard}: ${one.steps.join(", ")}. Why: ${one.reason}. ${one.outcome ? `Ended: ${one.outcome}` : "Under way"}`,
  }));
  const all = [...operators, ...decisions.map(one => ({ age: one.age_ms, text: one.what }))];
  const shown = all.sort((a, b) => a.age - b.age).slice(0, OPERATORS_SHOWN);
  const named = text => text.replace(/store-(\d+)/g, (all, store) => names.get(Number(store)) || all);
  at("operators").replaceChildren(...shown.map(one => make("li", "", make("time", "", `${time(one.age)} ago`), make("span", "", named(one.text)))));
  if (shown.length === 0) at("operators").append(make("li", "", make("span", "", "Nothing yet")));
}

function listen() {
  const events = new EventSource("events");
  const show = { status: showStatus, stores: showStores, shards: showShards, operators: showOperators };
  for (const [name, update] of Object.entries(show)) {
    events.addEventListener(name, event => update(JSON.parse(event.data)));
  }
  events.onopen = () => { at("link").textContent = `live from ${location.host}`; };
  events.addEventListener("status", () => showAway(false));
  events.onerror = () => showAway(true);
  return events;
}

// A frozen node breaks no connection, and a browser gives up on one that was refused with a status.
function listenAgain() {
  showAway(true);
  events.close();
  events = listen();
}

// The metrics of this node, from the text for Prometheus.
const BUCKET = /^matrixkv_request_duration_seconds_bucket\{le="([^"]+)".*\} (\d+)/;
const history = [];
let before;

async function measure() {
  const buckets = new Map();
  try {
    for (const line of (await (await fetch("../metrics", { signal: AbortSignal.timeout(ANSWER_WITHIN_MS) })).text()).split("\n")) {
      const found = BUCKET.exec(line);
      if (found) buckets.set(found[1], (buckets.get(found[1]) ?? 0) + Number(found[2]));
    }
  } catch {
    return listenAgain();
  }
  if (events.readyState === EventSource.CLOSED) listenAgain();
  const now = performance.now();
  if (before) {
    const since = [...buckets].map(([limit, count]) => [Number(limit), count - (before.buckets.get(limit) ?? 0)]);
    const total = Math.max(0, since.at(-1)?.[1] ?? 0);
    const finite = since.filter(([limit]) => Number.isFinite(limit));
    const limit = (finite.find(([, count]) => count >= total * 0.99) ?? finite.at(-1))?.[0];
    history.push({ rate: total * 1000 / (now - before.now), slow: total ? limit * 1000 : 0 });
    history.splice(0, history.length - 120);
    at("rate").textContent = history.at(-1).rate.toFixed(0);
    at("slow").textContent = total ? `${history.at(-1).slow} ms` : "–";
    draw("rate-chart", history.map(one => one.rate));
    draw("slow-chart", history.map(one => one.slow));
  }
  before = { now, buckets };
}

function draw(id, values) {
  const most = Math.max(...values, 1);
  const line = values.map((value, nth) => `${nth ? "L" : "M"}${120 - values.length + nth + 1} ${39 - 37 * value / most}`).join("");
  const path = document.createElementNS("http://www.w3.org/2000/svg", "path");
  path.setAttribute("d", line);
  at(id).replaceChildren(path);
}

async function ask(action, key, value) {
  const send = (path, body) => fetch(`../${path}`, { method: "POST", body: JSON.stringify(body) });
  const answer = action === "get" ? await fetch(`../get?key=${encodeURIComponent(key)}`)
    : action === "set" ? await send("set", { key, value }) : await send("delete", { key });
  const said = await answer.json();
  if (!answer.ok) throw new Error(said.error);
  if (action === "get") return said.found ? said.value : `${key} is missing`;
  return action === "set" ? `${key} is written` : `${key} is deleted`;
}

async function where(key) {
  const { shards } = await (await fetch("../shards")).json();
  const holds = ({ range }) => range.start <= key && (!range.end || key < range.end);
  const block = blocks.get((shards ?? []).find(holds)?.["shard-id"]);
  block?.button.focus();
  return block?.button.getAttribute("aria-label") ?? "no shard is known that holds it";
}

async function run(action) {
  const key = at("key").value;
  const answer = at("answer");
  try {
    answer.textContent = await (action === "where" ? where(key) : ask(action, key, at("value").value));
    answer.className = "";
  } catch (error) {
    answer.textContent = error.message;
    answer.className = "bad";
  }
}

at("try").addEventListener("submit", event => {
  event.preventDefault();
  run(event.submitter?.name ?? "get");
});

let events = listen();
measure();
setInterval(measure, 1000);

// `/ui/#KEY` shows that key.
if (location.hash.length > 1) {
  at("key").value = decodeURIComponent(location.hash.slice(1));
  run("get");
}
