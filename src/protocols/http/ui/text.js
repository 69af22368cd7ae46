// Elements, and sizes, keys and names in the words of `ctl`.
"use strict";

const at = id => document.getElementById(id);
// These tell nodes apart. None is red, amber or green, which mean health.
const COLOURS = ["#2f6fdb", "#a855d6", "#22b8dd", "#8c6d4f", "#e58fd8", "#64748b", "#9aa5f5", "#6d3fb0"];
const names = new Map(); // by the number of the store
const colours = new Map(); // by the name of the node

let silentStores = [];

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

function legendEntry(name, colour, text) {
  const item = make("li", "", make("b", "", name), " ", make("span", "", text));
  item.style.setProperty("--of", colour);
  return item;
}

const ESCAPES = { "\0": "\\0", "\t": "\\t", "\n": "\\n", "\r": "\\r" };
const printable = text => text.replace(/\p{Cc}/gu, control => ESCAPES[control] ?? `\\u{${control.charCodeAt(0).toString(16)}}`);

// A character for each byte of a key. Keys ascend by their bytes, but strings by UTF-16.
const encoder = new TextEncoder();
const sortable = key => (/^[\0-\x7f]*$/.test(key) ? key : Array.from(encoder.encode(key), byte => String.fromCharCode(byte)).join(""));
// The same for a field of an answer, whose text has lost the bytes that are not UTF-8.
const exactBytes = (answer, name) => (answer[`${name}-base64`] ? atob(answer[`${name}-base64`]) : sortable(answer[name]));
const textOf = key => new TextDecoder("utf-8", { ignoreBOM: true }).decode(Uint8Array.from(key, byte => byte.charCodeAt(0)));
const hexOf = byte => byte.charCodeAt(0).toString(16).padStart(2, "0");
const escapedBytes = key => key.replace(/[^ -~]/g, byte => `\\x${hexOf(byte)}`);
const shownKey = key => (sortable(textOf(key)) === key ? printable(textOf(key)) : escapedBytes(key));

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

// The day stands only before a time that is not of today.
function clockTime(ms) {
  const date = new Date(ms);
  const day = date.toDateString() === new Date().toDateString() ? "" : `${date.toLocaleDateString("en", { month: "short", day: "numeric" })}, `;
  return day + date.toLocaleTimeString("en", { hourCycle: "h23" });
}

// `toFixed` would round 1152 bytes to 1.13 KiB, where `ctl` has 1.12 KiB.
const HUNDREDTHS = new Intl.NumberFormat("en", { minimumFractionDigits: 2, maximumFractionDigits: 2, roundingMode: "halfEven", useGrouping: false });

function bytes(count) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
  let unit = 0;
  for (; count >= 1024; unit++) count /= 1024;
  return `${unit ? HUNDREDTHS.format(count) : count} ${units[unit]}`;
}

