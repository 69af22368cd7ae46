// The timeline: the events of all nodes, the latest first.
const EVENTS_SHOWN = { "": 30, nodes: 30, events: 1000 };
// A node's death causes many elections, repairs and moves, which would hide it. So they show only on request.
const HEALTH_KINDS = ["outage", "node", "decision"];
let timeline = { events: [], "missing-nodes": [] };

// A filter is a kind, "all", or empty for the events of health.
const passes = (filter, { kind }) => (filter ? filter === "all" || filter === kind : HEALTH_KINDS.includes(kind));

function showFilters(events, chosen) {
  const filters = ["", "all", ...[...new Set(events.map(event => event.kind))].sort()];
  const links = at("kinds");
  while (links.children.length > filters.length) links.lastChild.remove();
  filters.forEach((filter, nth) => {
    // Replacing a link would take the focus from it.
    const link = links.children[nth] ?? links.appendChild(make("a"));
    link.href = linkTo("events", { kind: filter });
    link.ariaCurrent = filter === chosen ? "true" : null;
    setText(link, `${filter || "health"} ${events.filter(event => passes(filter, event)).length}`);
  });
}

function showTimeline() {
  const all = timeline.events.map(event => ({ at: event["at-ms"], kind: event.kind, text: named(printable(event.what)), nodes: event.nodes }));
  const isOfChosen = ({ text }) => text.split(/[\s,:()]+/).includes(nameOf(chosenStore()));
  const events = (chosenStore() ? all.filter(isOfChosen) : all).reverse();
  const filter = (route.view === "events" && route.kind) || "";
  const shown = events.filter(event => passes(filter, event)).slice(0, EVENTS_SHOWN[route.view] ?? 0);
  showFilters(all, filter);
  at("timeline").replaceChildren(...shown.map(({ at, kind, text, nodes }) => {
    const item = make("li", "", make("time", "", clockTime(at)), make("small", "", kind), make("span", "", ...withCode(text)));
    item.title = `Recorded by ${printable(nodes.join(", "))}`;
    return item;
  }));
  const missing = printable(timeline["missing-nodes"].join(", "));
  const notes = [shown.length === 0 && "No such event is known.", missing && `The latest samples and events of ${missing} may be missing.`];
  setText(at("timeline-note"), notes.filter(Boolean).join(" "));
  marks = events.filter(event => event.kind === "node");
  drawCharts();
}

