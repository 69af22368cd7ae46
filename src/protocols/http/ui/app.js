// The console. `events` sends what has changed: `status`, `shards`, `stores`, `operators`, `timeline` and `top`, as in the
// API, the `sizes` and `loads` of the shards, and the `consoles` of the other nodes. It sends the `traffic` of all nodes
// and their new `samples` every second or two.
const ANSWER_WITHIN_MS = 4000;
let silence;

function listen() {
  const events = new EventSource("events");
  const show = {
    status: showStatus,
    stores: takeStores,
    consoles: answer => answer.forEach(([name, address]) => consoles.set(name, address)),
    shards: answer => { ownStore = answer["store-id"]; shards = sortShards(answer); showShards(); showNodes(); },
    sizes: answer => { sizes = answer; showList(); },
    loads: answer => { loads = answer; showList(); },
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

let events = listen();
showView();
showKeyspaces();
followKinds();
