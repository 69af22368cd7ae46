// Elements, and sizes, keys and names in the words of `ctl`.
"use strict";

const at = id => document.getElementById(id);
const COLOURS = ["#2f7ed8", "#e08214", "#1b9e77", "#9b59b6", "#c2416b", "#7a8b00", "#0e8fa8", "#8c6239"];
const names = new Map(); // by the number of the store
const colours = new Map(); // by the name of the node

let silentStores = [];
let chosenStore; // the store whose node's view is open

const isSilent = store => silentStores.includes(store);

// An element with a class, a text or children.
function make(tag, name, ...children) {
  const element = document.createElement(tag);
  if (name) element.className = name;
  element.append(...children);
  return element;
}

// Writing the same text again would end a selection in it.
function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

// The first counts of requests come before the names, and must not use up the colours.
function colourOf(store) {
  if (!names.has(store)) return "grey";
  const name = nameOf(store);
  if (!colours.has(name)) colours.set(name, COLOURS[colours.size % COLOURS.length]);
  return colours.get(name);
}

const ESCAPES = { "\0": "\\0", "\t": "\\t", "\n": "\\n", "\r": "\\r" };
const printable = text => text.replace(/\p{Cc}/gu, control => ESCAPES[control] ?? `\\u{${control.charCodeAt(0).toString(16)}}`);

const nameOf = store => printable(names.get(store) || `store-${store}`);
const byName = new Intl.Collator("en", { numeric: true }).compare;
const fullNameOf = store => (names.get(store) ? `${nameOf(store)} (store-${store})` : nameOf(store));
// Some texts have the full name already.
const named = text => text.replace(/\(store-\d+\)|store-(\d+)/g, (all, store) => (store ? fullNameOf(Number(store)) : all));

// The parts of a message, with its `commands` as code. Backticks within quotes belong to a user's key, and stay.
function withCode(text) {
  return text.split(/("(?:[^"\\]|\\.)*"|`[^`]+`)/).map((part, nth) => (nth % 2 && part[0] === "`" ? make("code", "", part.slice(1, -1)) : part));
}

function time(ms) {
  const seconds = Math.round(ms / 1000);
  if (seconds < 90) return `${seconds} s`;
  const minutes = Math.round(seconds / 60);
  if (minutes < 90) return `${minutes} min`;
  const hours = Math.round(minutes / 60);
  return hours < 72 ? `${hours} h` : `${Math.round(hours / 24)} days`;
}

// `toFixed` would round 1152 bytes to 1.13 KiB, where `ctl` has 1.12 KiB.
const HUNDREDTHS = new Intl.NumberFormat("en", { minimumFractionDigits: 2, maximumFractionDigits: 2, roundingMode: "halfEven", useGrouping: false });

function bytes(count) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
  let unit = 0;
  for (; count >= 1024; unit++) count /= 1024;
  return `${unit ? HUNDREDTHS.format(count) : count} ${units[unit]}`;
}

