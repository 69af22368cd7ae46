// Checks of the console, after tests/support/layout.js.

const texts = (selector, parent) => all(selector, parent).map(element => element.textContent);
const expect = (what, found, wanted) => (JSON.stringify(found) === JSON.stringify(wanted) ? [] : [`${what}: ${JSON.stringify(found)}, not ${JSON.stringify(wanted)}`]);
// Hands the page an event as if its node had sent it.
const send = (name, data) => events.dispatchEvent(new MessageEvent(name, { data: JSON.stringify(data) }));

// Each chart has both axes, and its lines stay between the first and the last value of its axis.
function chartFaults(view) {
  const charts = all("figure svg").filter(chart => chart.checkVisibility());
  return [...expect("charts", charts.length, { "": 4, nodes: 7 }[view] ?? 0), ...charts.flatMap(chart => {
    const faults = misplaced(all("text", chart).map(boxOf), boxOf(chart));
    if (faults.length) return faults;
    const levels = all("text.value", chart).map(boxOf);
    if (levels.length < 3 || all("text.time", chart).length < 3) return [`${chart.id} lacks an axis`];
    const frame = { ...boxOf(chart), left: levels[0].right, top: levels.at(-1).top, bottom: levels[0].bottom };
    return all("path", chart).filter(line => line.getAttribute("d") && !isInside(boxOf(line), frame)).map(line => `${line.textContent} leaves ${chart.id}`);
  })];
}

// The card of the node `dead` is red and the others are green. No colour that stands for a node is red, amber or green.
function colourFaults(dead) {
  const hue = colour => {
    const [red, green, blue] = colour.match(/[\d.]+/g).map(Number);
    if (green > red + 40 && green > blue + 30) return "green";
    return red > blue + 80 ? "red or amber" : "other";
  };
  const cards = all("#nodes li");
  const ofNodes = cards.map(card => hue(getComputedStyle(card.firstChild, "::before").backgroundColor));
  // On a busy machine, Prophet may rightly find a node slow.
  const wanted = [0, 1, 2, 3].map(nth => (`node${nth}` === dead || cards[nth].textContent.includes("slow store") ? "red or amber" : "green"));
  return [
    ...expect("the cards", cards.map(card => hue(getComputedStyle(card).borderLeftColor)), wanted),
    ...expect("the colours of the nodes", [...new Set(ofNodes)], ["other"]),
  ];
}

// The page does not scroll, and the verdict, each card, each chart and the latest event are in the window and in their sections.
function screenFaults() {
  const window = { left: 0, top: 0, right: innerWidth, bottom: innerHeight };
  const parts = all("#verdict, #nodes li, figure:not(.elsewhere), #timeline li:first-child");
  const cut = parts.filter(part => !isInside(boxOf(part), window) || !isInside(boxOf(part), boxOf(part.closest("section"))));
  return [...expect("the height of the page", document.documentElement.scrollHeight, innerHeight), ...cut.map(part => `${quoted(boxOf(part))} is cut`)];
}

// Each problem is whole, and the cards have the same counts of leaders as the legend of the shards.
function incidentFaults() {
  const status = document.getElementById("status");
  const led = entries => entries.map(text => /^(node\d+).*leads ([1-9]\d*)/.exec(text)?.slice(1)).filter(Boolean);
  const cards = all("#nodes li").map(card => `${card.querySelector("span").textContent} ${card.querySelector("small")?.textContent}`);
  return [
    ...expect("the hidden height of the problems", status.scrollHeight - status.clientHeight, 0),
    ...expect("the leaders on the cards", led(cards), led(texts("#leaders li"))),
  ];
}

// The overview has a death first, although hundreds of routine events have followed it.
function floodFaults() {
  const event = (kind, what) => ({ "at-ms": Date.now(), kind, what, nodes: ["node0"] });
  const flood = ["move", "election", "repair", "split"].flatMap(kind => Array(50).fill(event(kind, "routine")));
  send("timeline", { events: [event("node", "node9 does not answer"), ...flood], "missing-nodes": [] });
  return expect("the events", texts("#timeline span"), ["node9 does not answer"]);
}

// The rows of the list have the number, range and replicas that `ctl shards` has printed.
function listFaults(printed) {
  const rows = printed.split("\n").filter(line => /^\| \d/.test(line)).map(line => line.split("|").slice(1, -1).map(cell => cell.trim()));
  const listed = all("#shards tbody tr").map(row => texts("td", row));
  return expect("the list", listed.map(row => [row[0], row[1], row[4]]).sort(), rows.map(row => [row[0], row[1], row[3]]).sort());
}

// Rates and percentiles of known counts: store 1 has 990 fast requests in two seconds, store 2 has 30 slow ones.
function arithmeticFaults() {
  const node = (store, incarnation, clock, fast, slow) =>
    ({ "store-id": store, counts: { incarnation, clock, requests: fast + slow, within: [[1, fast], [64, fast + slow]] } });
  send("traffic", [node(1, 0, 1000, 10, 0), node(2, 0, 7000, 0, 5), node(3, 0, 0, 9, 0)]);
  send("traffic", [node(1, 0, 3000, 1000, 0), node(2, 0, 9000, 0, 35), node(3, -1, 2000, 1, 0)]);
  return expect("the legend, with a restarted node", texts("#legend span").sort(), ["15/s, p99 64 ms", "495/s, p99 1 ms", "510/s, p99 64 ms", "…"]);
}

// 5,000 shards with long keys, of which the last is the largest.
function manyShardsFaults(width) {
  const key = nth => (nth % 5000 ? `key/${String(nth).padStart(4, "0")}/<b>${"long".repeat(20)}` : "");
  const numbers = Array.from({ length: 5000 }, (_, nth) => nth);
  const replicas = nth => [0, 1, 2].map(place => ({ "store-id": 900_000 + (nth + place) % 4, role: place ? "F" : "L" }));
  const shard = nth => ({ "shard-id": 10_000 + nth, range: { start: key(nth), end: key(nth + 1) }, replicas: replicas(nth) });
  send("shards", { shards: numbers.map(nth => (nth === 3000 ? { ...shard(nth), unserved: "no-majority" } : shard(nth))) });
  send("loads", { 10_007: 9.5, 12_000: 1200 });
  send("sizes", Object.fromEntries(numbers.map(nth => [10_000 + nth, nth * 1024])));
  const first = () => texts("#shards tbody tr:first-child td");
  const find = text => Object.assign(document.getElementById("find"), { value: text }).dispatchEvent(new Event("input"));
  const show = value => Object.assign(document.getElementById("trouble"), { value }).dispatchEvent(new Event("change"));
  const after = (action, what, wanted) => (action(), expect(what, first()[0], wanted));
  const click = selector => () => document.querySelector(selector).click();
  return [
    ...(all("*").length < 1000 ? [] : [`the page has ${all("*").length} elements`]),
    ...widthFaults(width),
    ...after(click("#keys button:first-child"), "the first page", "10000"),
    ...after(click("#later"), "the second page", "10015"),
    ...after(click("#keys button:last-child"), "the page of the last block", "14950"),
    ...after(() => find("key/4321/x"), "the shard of a key", "14321"),
    ...expect("its row", first().slice(1), [`[${key(4321)}, ${key(4322)})`, "4.22 MiB", "0/s", "store-900001*  store-900002  store-900003"]),
    ...after(() => find("store-900003"), "the first shard of a store", "10001"),
    ...after(() => { find(""); click("th button[value=size]")(); }, "the largest shard", "14999"),
    ...after(click("th button[value=load]"), "the busiest shard", "12000"),
    ...after(() => show("unavailable"), "the unavailable shard", "13000"),
    ...expect("its count and its link", [texts("#leaders .none span"), location.hash], [["1"], "#/shards?trouble=unavailable"]),
  ];
}

// The view of a prefix is full, and has no whole value of 1,000 bytes.
function watchFaults() {
  const long = texts("#watched td, #changes span").filter(text => text.length > 250);
  return expect("rows, changes and long texts", [all("#watched tr").length, all("#changes li").length, long.length], [50, 20, 0]);
}

// In each table, the text of a heading begins or ends where that of its first cell does, and has room before the next one.
function headingFaults(section) {
  const textBox = cell => {
    const range = document.createRange();
    range.selectNodeContents(cell);
    return range.getBoundingClientRect();
  };
  const tables = all(`${section} table`).filter(table => !table.hidden);
  if (tables.length === 0) return ["there is no table"];
  return tables.flatMap(table => all("th", table).filter((heading, column) => {
    const [above, below] = [heading, table.tBodies[0].rows[0].cells[column]].map(textBox);
    if (heading.nextSibling && textBox(heading.nextSibling).left - above.right < 8) return true;
    return Math.abs(above.left - below.left) > 1 && Math.abs(above.right - below.right) > 1;
  }).map(heading => `${heading.textContent} is beside its column`));
}

// The command that the dead `leader` has taken is followed by its silence and by an election.
function timelineFaults(leader) {
  const events = texts("#timeline span");
  const later = events.slice(0, Math.max(0, events.findIndex(text => text.endsWith('split at "q"'))));
  return [new RegExp(`^${leader} .* does not answer$`), /leads Prophet/].filter(wanted => !later.some(text => wanted.test(text))).map(wanted => `no ${wanted}`);
}

// The last stretch of time in which `name` has no memory line is at least ten seconds, and node3 has a line across it.
function gapFaults(name, hasReturned) {
  const lines = node => all("#memory-chart path").filter(line => line.textContent === node).map(line => line.getBBox()).sort((a, b) => a.x - b.x);
  const [own, [other]] = [lines(name), lines("node3")];
  const level = document.querySelector("#memory-chart line");
  const second = (level.x2.baseVal.value - level.x1.baseVal.value) / document.querySelector("#spans [aria-pressed=true]").value / 60;
  const before = own.at(hasReturned ? -2 : -1);
  if (!before || !other) return ["a line is missing"];
  const [from, until] = [before.x + before.width, hasReturned ? own.at(-1).x : other.x + other.width];
  return until - from >= 10 * second && other.x < from ? [] : [`the gap is ${(until - from) / second} seconds`];
}
