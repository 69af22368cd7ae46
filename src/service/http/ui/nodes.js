// The nodes: a card for each, and the view of the chosen one, to which charts and timeline are then limited.
let lastStores = [];
const cards = new Map(); // by the number of the store; replacing a card would take the focus from its button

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
  showChosen(lastStores.find(store => store["store-id"] === chosenStore));
}

function showCard(store) {
  const id = store["store-id"];
  if (!cards.has(id)) cards.set(id, make("li", "", Object.assign(make("button"), { value: id }), make("span"), make("div")));
  const card = cards.get(id);
  const [button, state, figures] = card.children;
  setText(button, fullNameOf(id));
  button.ariaPressed = id === chosenStore;
  setText(state, store.state === "up" ? "" : ` (${store.state})`);
  card.className = isSilent(id) ? "away" : "";
  card.style.setProperty("--of", colourOf(id));
  const space = make("meter");
  Object.assign(space, { max: store.capacity || 1, value: Math.max(0, store.capacity - store.available), high: store.capacity * 0.8 });
  space.title = `${bytes(store.available)} of ${bytes(store.capacity)} are free`;
  const run = latestRun(id);
  figures.replaceChildren(...(isSilent(id) ? ["does not answer"] : [
    make("small", "", `${store["shard-count"]} replicas, leads ${store["leader-count"]}`),
    make("small", "", `${bytes(store.available)} free`),
    make("small", "", run ? `version ${printable(run.version)}, up ${uptime(run)}` : ""),
    space,
  ]));
  return card;
}

function showChosen(store) {
  at("node").hidden = !store;
  if (!store) return;
  const run = latestRun(chosenStore);
  const last = run?.samples.at(-1);
  const isLive = !isSilent(chosenStore);
  const facts = [
    ["state", isLive ? store.state : `${store.state}, does not answer`],
    ["version", run?.version],
    ["uptime", isLive && run && uptime(run)],
    ["started", run && clockTime(run.started)],
    ["last sample", !isLive && last && clockTime(last.at)],
    ["raft address", store["raft-address"]],
    ["replicas", isLive && `${store["shard-count"]}, leads ${store["leader-count"]}`],
    ["CPU", isLive && last && `${amount(last.cpu)} % of a core`],
    ["memory", isLive && last && bytes(last.memory)],
    ["disk", isLive && `${bytes(store.available)} of ${bytes(store.capacity)} free`],
  ];
  setText(at("node-title"), fullNameOf(chosenStore));
  at("node-facts").replaceChildren(...facts.filter(([, text]) => text).map(([label, text]) =>
    make("div", "", make("dt", "", label), make("dd", "", printable(text)))));
}

function choose(store) {
  chosenStore = store === chosenStore ? undefined : store;
  showNodes();
  showTimeline();
}

at("nodes").addEventListener("click", ({ target }) => {
  const card = target.closest("li");
  if (card) choose(Number(card.firstChild.value));
});
at("all-nodes").addEventListener("click", () => choose(undefined));
