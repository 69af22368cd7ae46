// The shards: as blocks in the order of their keys, and as a list. Neither grows with their number.
const BLOCKS_MAX = 100;
const ROWS_IN_PAGE = 15;
let shards = []; // in the order of their keys
let sizes = {}; // by the number of the shard; a shard whose leader has not answered has none
let loads = null; // requests a second, by the number of the shard; null until the first report
const list = { order: "keys", page: 0 };

function sortShards(answer) {
  const all = (answer.shards ?? []).map(({ "shard-id": id, range, replicas, unserved }) => ({
    id, range, replicas, unserved, start: exactBytes(range, "start"), end: exactBytes(range, "end"),
  }));
  return all.sort((a, b) => (a.start < b.start ? -1 : Number(a.start > b.start)));
}

// A route keeps a dead node's replica, and its role, until the shard has replaced it.
const isMissing = replica => isSilent(replica["store-id"]);
const leaderOf = shard =>
  (shard.unserved ? undefined : shard.replicas.find(replica => replica.role === "L" && !isMissing(replica))?.["store-id"]);
const holds = (shard, key) => shard.start <= key && (!shard.end || key < shard.end);
const sizeOf = shard => (shard.id in sizes ? bytes(sizes[shard.id]) : "unknown");
const loadOf = shard => loads?.[shard.id] ?? 0;
// Prophet's counts lag behind during an incident, so all views count the same list of shards.
const ledBy = store => shards.filter(shard => leaderOf(shard) === store).length;
const replicasOn = store => shards.filter(shard => shard.replicas.some(replica => replica["store-id"] === store)).length;
const isUnavailable = shard => !leaderOf(shard);
// As in `ctl status`, a shard that is unavailable does not count here again.
const lacksReplica = shard => !isUnavailable(shard) && shard.replicas.some(replica => isMissing(replica) || replica.quarantined);
const span = (first, last) => printable(`from ${first.range.start || "the first key"} to ${last.range.end || "the last key"}`);

function describe(shard) {
  const leader = leaderOf(shard);
  const led = leader ? `led by ${nameOf(leader)}` : shard.unserved === "no-majority" ? "without a majority" : "without a leader";
  const followers = shard.replicas.filter(replica => replica["store-id"] !== leader)
    .map(replica => nameOf(replica["store-id"]) + (isMissing(replica) ? " (missing)" : ""));
  return `Shard ${shard.id}, ${span(shard, shard)}, ${led}; replicas on ${followers.join(", ") || "no other node"}`;
}

// The blocks by the number of their first shard, each with its last leaders and range.
const blocks = new Map();

function showBlocks() {
  const isFirst = blocks.size === 0;
  const inBlock = Math.ceil(shards.length / BLOCKS_MAX);
  const row = new Map();
  for (let place = 0; place < shards.length; place += inBlock) {
    const own = shards.slice(place, place + inBlock);
    const block = blocks.get(own[0].id) ?? { button: make("button"), state: "" };
    showBlock(block, own, !isFirst && inBlock === 1);
    block.button.value = place;
    row.set(own[0].id, block);
  }
  blocks.clear();
  row.forEach((block, id) => blocks.set(id, block));
  const buttons = [...row.values()].map(block => block.button);
  const keys = at("keys");
  // Moving a block that has the focus would take it away.
  if (buttons.length !== keys.children.length || buttons.some((button, nth) => keys.children[nth] !== button)) keys.replaceChildren(...buttons);
}

// A block of several shards has a stripe for each.
function showBlock(block, own, mayLightUp) {
  const leaderless = own.filter(isUnavailable).length;
  const short = own.filter(lacksReplica).length;
  const range = span(own[0], own.at(-1));
  const stripes = leaderless ? [] : own.map(leaderOf).map((leader, nth) => `${colourOf(leader)} ${100 * nth / own.length}% ${100 * (nth + 1) / own.length}%`);
  const state = `${stripes} ${range} ${short}`;
  if (block.state !== state) {
    block.button.className = leaderless ? "none" : short ? "short" : "";
    if (mayLightUp) requestAnimationFrame(() => block.button.classList.add("fresh"));
    block.button.style.setProperty("--of", leaderless ? "" : `linear-gradient(${stripes})`);
    block.state = state;
  }
  const several = `${own.length} shards, ${range}${leaderless ? `, ${leaderless} without a leader` : ""}${short ? `, ${short} with a missing replica` : ""}`;
  block.button.setAttribute("aria-label", own.length === 1 ? describe(own[0]) : several);
}

// The shard with this number, those with a replica on this node, and those that may hold keys with this prefix.
function found(text) {
  const prefix = sortable(text);
  const isNamed = ({ "store-id": store }) => nameOf(store) === text || `store-${store}` === text;
  return shards.filter(shard => `${shard.id}` === text || holds(shard, prefix) || shard.start.startsWith(prefix) || shard.replicas.some(isNamed));
}

const ORDERS = {
  keys: () => 0,
  shard: (a, b) => a.id - b.id,
  size: (a, b) => (sizes[b.id] ?? -1) - (sizes[a.id] ?? -1),
  load: (a, b) => loadOf(b) - loadOf(a),
};
const TROUBLES = {
  "": { name: "all", has: () => true },
  unavailable: { name: "unavailable", has: isUnavailable },
  short: { name: "with a missing replica", has: lacksReplica },
};

function showList() {
  const matching = found(at("find").value);
  for (const option of at("trouble").options) {
    const { name, has } = TROUBLES[option.value];
    setText(option, `${name} (${matching.filter(has).length})`);
  }
  const all = matching.filter(TROUBLES[at("trouble").value].has).sort(ORDERS[list.order]);
  const lastPage = Math.max(0, Math.ceil(all.length / ROWS_IN_PAGE) - 1);
  list.page = Math.min(list.page, lastPage);
  const first = list.page * ROWS_IN_PAGE;
  const shown = all.slice(first, first + ROWS_IN_PAGE);
  const rows = at("shards").tBodies[0];
  while (rows.children.length > shown.length) rows.lastChild.remove();
  shown.forEach((shard, nth) => {
    const row = rows.children[nth] ?? rows.insertRow();
    cells(shard).forEach((text, column) => setText(row.cells[column] ?? row.insertCell(), text));
    showReplicas(row.cells[4] ?? row.insertCell(), shard);
    row.className = isUnavailable(shard) ? "none" : "";
  });
  const known = all.filter(shard => shard.id in sizes);
  const total = `${known.length < all.length ? "at least " : ""}${bytes(known.reduce((sum, shard) => sum + sizes[shard.id], 0))}`;
  setText(at("listed"), all.length ? `${first + 1} to ${first + shown.length} of ${all.length}, which hold ${total}` : shards.length ? "No shard matches" : "No shard is known");
  at("earlier").disabled = list.page === 0;
  at("later").disabled = list.page === lastPage;
  for (const button of at("shards").querySelectorAll("th button")) {
    button.parentElement.ariaSort = button.value !== list.order ? null : ["size", "load"].includes(list.order) ? "descending" : "ascending";
  }
}

// Range and replicas are written as in `ctl shards`.
const cells = shard => [
  `${shard.id}`, printable(`[${shard.range.start}, ${shard.range.end})`), sizeOf(shard), loads ? `${loadOf(shard).toLocaleString("en")}/s` : "unknown",
];

function showReplicas(cell, shard) {
  const parts = shard.replicas.flatMap((replica, nth) => {
    const name = nameOf(replica["store-id"]);
    const marks = (replica.role === "L" ? "*" : "") + (replica.learner ? "+" : "") + (replica.quarantined ? "!" : "");
    return [nth ? "  " : "", isMissing(replica) ? make("s", "", `${name}?`) : name + marks];
  });
  if (cell.textContent !== parts.map(part => part.textContent ?? part).join("")) cell.replaceChildren(...parts);
}

// The legend of the blocks.
function showLeaders() {
  const leaders = [...new Set(shards.map(leaderOf))].filter(Boolean).sort((a, b) => byName(nameOf(a), nameOf(b)));
  const marked = (className, name, has) => Object.assign(legendEntry(name, "", `${shards.filter(has).length}`), { className });
  at("leaders").replaceChildren(
    ...leaders.map(store => legendEntry(nameOf(store), colourOf(store), `leads ${ledBy(store)}`)),
    marked("none", "unavailable", isUnavailable),
    marked("short", "with a missing replica", lacksReplica),
  );
}

function showShards() {
  showBlocks();
  showLeaders();
  showList();
}

function changeList(change) {
  Object.assign(list, change);
  showList();
}

function findShards(text, trouble) {
  at("find").value = text;
  at("trouble").value = Object.hasOwn(TROUBLES, trouble) ? trouble : "";
  changeList({ page: 0 });
}

for (const event of ["mouseover", "focusin"]) {
  at("keys").addEventListener(event, ({ target }) => {
    if (target.tagName === "BUTTON") at("shard").textContent = target.getAttribute("aria-label");
  });
}
at("keys").addEventListener("click", ({ target }) => {
  if (target.tagName !== "BUTTON") return;
  at("find").value = "";
  at("trouble").value = "";
  history.replaceState(null, "", linkTo("shards"));
  changeList({ order: "keys", page: Math.floor(target.value / ROWS_IN_PAGE) });
});
at("shards").tHead.addEventListener("click", ({ target }) => {
  if (target.tagName === "BUTTON") changeList({ order: target.value, page: 0 });
});
for (const [field, event] of [["find", "input"], ["trouble", "change"]]) {
  at(field).addEventListener(event, () => {
    history.replaceState(null, "", linkTo("shards", { find: sortable(at("find").value), trouble: at("trouble").value }));
    changeList({ page: 0 });
  });
}
at("earlier").addEventListener("click", () => changeList({ page: list.page - 1 }));
at("later").addEventListener("click", () => changeList({ page: list.page + 1 }));

