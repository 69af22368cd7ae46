// The console. `events` sends what has changed: `status`, `shards`, `stores`, `operators`, `timeline` and `top`, as in the
// API, the `sizes` of the shards, and the `consoles` of the other nodes. It sends the `traffic` of all nodes and their new
// `samples` every second or two.
const OPERATORS_SHOWN = 12;
const ANSWER_WITHIN_MS = 4000;
let silence;
const consoles = new Map(); // the address of each other node that has ever answered, by its name

function showTitle() {
  document.title = at("away").hidden && at("verdict").className === "good" ? "MatrixKV" : "⚠ MatrixKV";
}

// All that the page shows comes from one node. Without that node it is old.
function showAway(isAway) {
  if (at("away").hidden !== isAway) return;
  at("away").hidden = !isAway;
  const others = [...consoles.keys()].filter(name => lastStores.some(store => store.name === name && store.state !== "removed"));
  const links = others.sort(byName).flatMap((name, nth) =>
    [nth ? ", " : ": ", Object.assign(make("a", "", printable(name)), { href: `//${consoles.get(name)}/ui/` })]);
  at("away").replaceChildren(`${location.host} has not answered since ${new Date().toLocaleTimeString()}. `
    + "The state of the cluster is unknown, and all below is old. Open the console of another node", ...links, ".");
  at("link").textContent = isAway ? "trying again …" : `live from ${location.host}`;
  document.body.classList.toggle("old", isAway);
  showTitle();
}

function showStatus(status) {
  at("verdict").textContent = status.healthy ? "The cluster is healthy" : "The cluster is not healthy";
  at("verdict").className = status.healthy ? "good" : "bad";
  showTitle();
  silentStores = status["silent-store-ids"];
  showNodes();
  showShards();
  at("figures").textContent = `Stores in use: ${status.stores} · shards: ${status.shards} · replicas wanted: ${status.replicas}`;
  at("problems").replaceChildren(...status.problems.map(problem => {
    const since = problem["since-ms"] === null ? "" : ` (for ${time(problem["since-ms"])})`;
    const parts = make("dl");
    for (const [label, text] of [["under way", problem["under-way"]], ["to do", problem.remedy]]) {
      if (text) parts.append(make("dt", "", label), make("dd", "", ...withCode(text)));
    }
    return make("li", problem.severity, make("b", "", ...withCode(problem.what)), since, parts);
  }));
}

function showOperators({ running, recent }) {
  const shown = [...running, ...recent].sort((a, b) => a.age_ms - b.age_ms).slice(0, OPERATORS_SHOWN);
  at("operators").replaceChildren(...shown.map(one => {
    const text = `Shard ${one.shard}: ${one.steps.join(", ")}. Why: ${one.reason}. ${one.outcome ? `Ended: ${one.outcome}` : "Under way"}`;
    return make("li", "", make("time", "", `${time(one.age_ms)} ago`), make("span", "", ...withCode(named(text))));
  }));
  if (shown.length === 0) at("operators").append(make("li", "", make("span", "", "Nothing yet")));
}

function listen() {
  const events = new EventSource("events");
  const show = {
    status: showStatus,
    stores: takeStores,
    consoles: answer => answer.forEach(([name, address]) => consoles.set(name, address)),
    shards: answer => { shards = sortShards(answer); showShards(); },
    sizes: answer => { sizes = answer; showList(); },
    operators: showOperators,
    top: showTop,
    timeline: answer => { timeline = answer; showTimeline(); },
    samples: answer => { takeSamples(answer); showNodes(); },
    traffic: nodes => { expectEvent(); showTraffic(nodes); },
  };
  for (const [name, update] of Object.entries(show)) {
    events.addEventListener(name, event => update(JSON.parse(event.data)));
  }
  // A refusal opens a stream too, so only an event shows that the page is live.
  events.addEventListener("status", () => {
    at("link").textContent = `live from ${location.host}`;
    showAway(false);
  });
  events.onerror = () => showAway(true);
  expectEvent();
  return events;
}

// A frozen node breaks no connection, and a browser gives up on one that a proxy has refused with a status.
function expectEvent() {
  clearTimeout(silence);
  silence = setTimeout(() => {
    showAway(true);
    events.close();
    events = listen();
  }, ANSWER_WITHIN_MS);
}

async function ask(action, key, value) {
  // Behind a proxy, only this header shows the node that the request comes from its own page.
  const headers = { "MatrixKV-Same-Origin": "1" };
  const send = (path, body) => fetch(`../${path}`, { method: "POST", headers, body: JSON.stringify(body) });
  const answer = action === "get" ? await fetch(`../get?key=${encodeURIComponent(key)}`)
    : action === "set" ? await send("set", { key, value }) : await send("delete", { key });
  // A proxy answers with a page of its own when it loses the node, perhaps after the write.
  const said = await answer.json().catch(() => {
    throw new Error(`status ${answer.status} without an answer of the node${action === "get" ? "" : "; the key may have changed"}`);
  });
  if (!answer.ok) throw new Error(said.error);
  if (action === "get") return said.found ? said.value : `${key} is missing`;
  return action === "set" ? `${key} is written` : `${key} is deleted`;
}

async function where(key) {
  const shard = sortShards(await (await fetch("../shards")).json()).find(shard => holds(shard, sortable(key)));
  return shard ? describe(shard) : "no shard is known that holds it";
}

async function run(action) {
  const key = at("key").value;
  const answer = at("answer");
  try {
    answer.textContent = await (action === "where" ? where(key) : ask(action, key, at("value").value));
    answer.className = "";
  } catch (error) {
    answer.replaceChildren(...withCode(error.message));
    answer.className = "bad";
  }
}

at("try").addEventListener("submit", event => {
  event.preventDefault();
  run(event.submitter?.name ?? "get");
});

let events = listen();
showKeyspaces();

// `/ui/#KEY` shows that key.
if (location.hash.length > 1) {
  at("key").value = decodeURIComponent(location.hash.slice(1));
  run("get");
}
