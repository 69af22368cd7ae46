// The nodes: a card for each, and the view of the chosen one, to which charts and timeline are then limited.
let lastStores = [];
let ownStore; // the store of the node that serves the page
const cards = new Map(); // by the number of the store; replacing a card would take the focus from its link
// The problems whose text begins with the node that has them.
const OWN_PROBLEMS = ["disk-full", "slow-store", "values-damaged", "file-damaged"];
let problems = [];

function takeStores({ stores }) {
  lastStores = stores;
  const hasNewName = stores.some(store => names.get(store["store-id"]) !== store.name);
  stores.forEach(store => names.set(store["store-id"], store.name));
  showNodes();
  if (!hasNewName) return;
  showShards();
  showTimeline();
}

const uptime = run => time(Math.max(0, nodeTime - run.started));

function showNodes() {
  const shown = lastStores.filter(store => store.state !== "removed").sort((a, b) => byName(a.name, b.name));
  const items = shown.map(showCard);
  const list = at("nodes");
  if (items.length !== list.children.length || items.some((item, nth) => list.children[nth] !== item)) list.replaceChildren(...items);
  showChosen(lastStores.find(store => store["store-id"] === chosenStore()));
}

// The class of a node's card, and the same in words.
function healthOf({ "store-id": id, state }) {
  if (isSilent(id)) return ["bad", state === "up" ? "does not answer" : `${state}, does not answer`];
  if (state !== "up") return [state === "draining" ? "warn" : "bad", state];
  const own = problems.find(({ code, what }) => OWN_PROBLEMS.includes(code) && what.startsWith(`${names.get(id)} `));
  return own ? ["warn", own.code.replace("-", " ")] : ["good", "up"];
}

function showCard(store) {
  const id = store["store-id"];
  if (!cards.has(id)) cards.set(id, make("li", "", make("a", "", make("span"), make("span", "detail")), make("b"), make("div")));
  const card = cards.get(id);
  const [link, state, figures] = card.children;
  const [health, words] = healthOf(store);
  setText(link.firstChild, nameOf(id));
  setText(link.lastChild, fullNameOf(id).slice(nameOf(id).length));
  link.href = linkTo("nodes", { store: id });
  link.ariaCurrent = id === chosenStore() ? "true" : null;
  setText(state, words);
  card.className = health;
  card.style.setProperty("--of", colourOf(id));
  const space = make("progress", "detail");
  Object.assign(space, { max: store.capacity || 1, value: Math.max(0, store.capacity - store.available) });
  space.title = `${bytes(store.available)} of ${bytes(store.capacity)} are free`;
  const run = latestRun(id);
  figures.replaceChildren(...(isSilent(id) ? [] : [
    make("small", "", `${replicasOn(id)} replicas, leads ${ledBy(id)}`),
    make("small", "detail", `${bytes(store.available)} free`),
    make("small", "detail", run ? `version ${printable(run.version)}, up ${uptime(run)}` : ""),
    space,
  ]));
  return card;
}

function showChosen(store) {
  at("node").hidden = !store;
  at("kinds-figure").hidden = Boolean(store) && store["store-id"] !== ownStore;
  setText(at("own-node"), ownStore ? nameOf(ownStore) : "this node");
  if (!store) return;
  const id = store["store-id"];
  const run = latestRun(id);
  const last = run?.samples.at(-1);
  const isLive = !isSilent(id);
  const facts = [
    ["state", healthOf(store)[1]],
    ["version", run?.version],
    ["uptime", isLive && run && uptime(run)],
    ["started", run && clockTime(run.started)],
    ["last sample", !isLive && last && clockTime(last.at)],
    ["raft address", store["raft-address"]],
    ["replicas", isLive && `${replicasOn(id)}, leads ${ledBy(id)}`],
    ["CPU", isLive && last && `${amount(last.cpu)} % of a core`],
    ["memory", isLive && last && bytes(last.memory)],
    ["disk", isLive && `${bytes(store.available)} of ${bytes(store.capacity)} free`],
  ];
  setText(at("node-title"), fullNameOf(id));
  at("node-shards").href = linkTo("shards", { find: `store-${id}` });
  at("node-facts").replaceChildren(...facts.filter(([, text]) => text).map(([label, text]) =>
    make("div", "", make("dt", "", label), make("dd", "", printable(text)))));
}
