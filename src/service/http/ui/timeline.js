// The timeline: the events of all nodes, the latest first.
const EVENTS_SHOWN = 10;
let timeline = { events: [], "missing-nodes": [] };
let showsAllEvents = false;

// The day stands only before a time that is not of today.
function clockTime(ms) {
  const date = new Date(ms);
  const day = date.toDateString() === new Date().toDateString() ? "" : `${date.toLocaleDateString("en", { month: "short", day: "numeric" })}, `;
  return day + date.toLocaleTimeString("en", { hourCycle: "h23" });
}

function showTimeline() {
  const all = timeline.events.map(event => ({ at: event["at-ms"], kind: event.kind, text: named(printable(event.what)), nodes: event.nodes }));
  const isOfChosen = ({ text }) => text.split(/[\s,:()]+/).includes(nameOf(chosenStore));
  const events = (chosenStore ? all.filter(isOfChosen) : all).reverse();
  at("timeline").replaceChildren(...events.slice(0, showsAllEvents ? Infinity : EVENTS_SHOWN).map(({ at, kind, text, nodes }) => {
    const item = make("li", "", make("time", "", clockTime(at)), make("small", "", kind), make("span", "", ...withCode(text)));
    item.title = `Recorded by ${printable(nodes.join(", "))}`;
    return item;
  }));
  at("more-events").hidden = events.length <= EVENTS_SHOWN;
  setText(at("more-events"), showsAllEvents ? "Show fewer" : `Show all ${events.length}`);
  const missing = printable(timeline["missing-nodes"].join(", "));
  setText(at("timeline-missing"), missing && `The latest samples and events of ${missing} may be missing.`);
  marks = events.filter(event => event.kind === "node");
  drawCharts();
}

at("more-events").addEventListener("click", () => {
  showsAllEvents = !showsAllEvents;
  showTimeline();
});
