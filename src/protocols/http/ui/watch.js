// The live view of a prefix: its first keys, and its latest changes. Neither grows with the number of keys or changes.
// The keys come from a scan that is repeated after changes, since a list would send all keys of the prefix.
const KEYS_SHOWN = 50;
const CHANGES_SHOWN = 20;
const LETTERS_SHOWN = 200;
const REDRAW_MS = 250;
const RETRY_MS = 1000;
// A node sends an event at least every five seconds.
const WATCH_SILENCE_MS = 12_000;
let watching; // the AbortController of the present view

// A slice alone would keep the whole text in memory.
const shortened = text => printable([...text.slice(0, LETTERS_SHOWN)].join("")) + (text.length > LETTERS_SHOWN ? "…" : "");
const rangeText = ({ start, end }) => `[${shortened(start)}, ${shortened(end)})`;

const CHANGES = {
  put: ({ key, value }) => `${shortened(key)} is set to ${value === undefined ? "bytes that are not text" : shortened(value)}`,
  delete: ({ key }) => `${shortened(key)} is deleted`,
  expire: ({ key }) => `${shortened(key)} has expired`,
  "delete-range": range => `the keys in ${rangeText(range)} are deleted`,
  "read-again": range => `changes in ${rangeText(range)} may be missing here`,
};

// Calls `take` with the name and the data of each event. An EventSource would hide why a node has refused.
async function readEvents(answer, take) {
  const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
  let [rest, name] = ["", ""];
  for (let read; !(read = await reader.read()).done;) {
    const lines = read.value.split("\n");
    lines[0] = rest + lines[0];
    rest = lines.pop();
    for (const line of lines) {
      if (line.startsWith("event:")) name = line.slice("event:".length).trim();
      if (line.startsWith("data:")) take(name, JSON.parse(line.slice("data:".length)));
    }
  }
}

function noteChange(view, text) {
  view.changes.unshift({ when: Date.now(), text });
  view.changes.splice(CHANGES_SHOWN);
  view.isStale = true;
}

function showWatchState(text, isBad) {
  setText(at("watch-state"), text);
  at("watch-state").className = isBad ? "bad" : "";
}

// Follows one stream until it ends, which is always an error.
async function followStream(view) {
  const silent = new AbortController();
  let timer;
  const expectMore = () => {
    clearTimeout(timer);
    timer = setTimeout(() => silent.abort(new Error("the node does not answer")), WATCH_SILENCE_MS);
  };
  try {
    expectMore();
    const path = view.prefix ? `../watch?prefix=${encodeURIComponent(view.prefix)}` : "../watch";
    const answer = await fetched(path, AbortSignal.any([view.signal, silent.signal]));
    if (view.hasBegun) noteChange(view, "the watch was interrupted, and changes may be missing here");
    Object.assign(view, { hasBegun: true, isStale: true });
    showWatchState("live");
    await readEvents(answer, (name, data) => {
      expectMore();
      if (name === "error") throw Object.assign(new Error(data.error), { isFinal: data.code === "forbidden" });
      if (Object.hasOwn(CHANGES, name)) noteChange(view, CHANGES[name](data));
    });
    throw new Error("the node has ended the watch");
  } finally {
    clearTimeout(timer);
    silent.abort();
  }
}

async function followPrefix(view) {
  while (true) {
    const error = await followStream(view).catch(error => error);
    if (view.signal.aborted) return;
    showWatchState(`${printable(error.message)}${error.isFinal ? "" : "; trying again …"}`, true);
    if (error.isFinal) return watching.abort();
    await pause(RETRY_MS);
  }
}

// The first text behind all that begin with `prefix`; empty if there is none. Surrogates are no characters.
function textBehind(prefix) {
  const letters = [...prefix.replace(/\u{10ffff}+$/u, "")];
  const last = letters.pop()?.codePointAt(0);
  return last === undefined ? "" : letters.join("") + String.fromCodePoint(last === 0xd7ff ? 0xe000 : last + 1);
}

async function showWatchedKeys({ prefix, signal }) {
  const range = `start=${encodeURIComponent(prefix)}&end=${encodeURIComponent(textBehind(prefix))}`;
  const { rows, next } = await (await fetched(`../scan?${range}&limit=${KEYS_SHOWN}&consistent=false`, signal)).json();
  const shown = rows.filter(row => row.key.startsWith(prefix));
  at("watched").tBodies[0].replaceChildren(...shown.map(row => make("tr", "", make("td", "", shortened(row.key)), make("td", "", shortened(row.value ?? escapedBytes(exactBytes(row, "value")))))));
  setText(at("watched").caption, next?.startsWith(prefix) ? `The first ${shown.length} keys` : `Keys: ${shown.length}`);
}

async function drawWatch(view) {
  for (; !view.signal.aborted; await pause(REDRAW_MS)) {
    if (!view.isStale || document.hidden) continue;
    view.isStale = false;
    at("changes").replaceChildren(...view.changes.map(({ when, text }) => make("li", "", make("time", "", clockTime(when)), make("span", "", text))));
    await showWatchedKeys(view).catch(error => {
      if (view.signal.aborted) return;
      setText(at("watched").caption, `These keys may be old: ${printable(error.message)}`);
      view.isStale ||= !error.isFinal;
    });
  }
}

at("watch").addEventListener("submit", event => {
  event.preventDefault();
  watching?.abort();
  if (event.submitter?.name === "stop") return showWatchState("stopped");
  watching = new AbortController();
  const view = { prefix: at("prefix").value.toWellFormed(), signal: watching.signal, changes: [], hasBegun: false, isStale: false };
  [at("changes"), at("watched").tBodies[0], at("watched").caption].forEach(part => part.replaceChildren());
  showWatchState("connecting …");
  followPrefix(view);
  drawWatch(view);
});
