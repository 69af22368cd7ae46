// The browser of keys: a page of the keys and folders under a prefix, and the value of one key. A folder stands for all keys
// that are equal up to their next separator. Keys have a character for each byte here.
const ENTRIES_IN_PAGE = 25;
const KEYS_IN_SCAN = 100;
const VALUE_LETTERS_SHOWN = 10_000;
const SEPARATOR = /[/:]/;
let browsing; // the AbortController of the present page

const rowKey = row => exactBytes(row, "key");

async function scanKeys(prefix, start, more, signal) {
  const bounds = Object.entries({ "prefix-base64": prefix, "start-base64": start }).filter(([, key]) => key);
  const query = new URLSearchParams([...bounds.map(([name, key]) => [name, btoa(key)]), ...Object.entries({ ...more, consistent: false })]);
  return (await fetched(`../scan?${query}`, signal)).json();
}

// The first key behind all keys of a folder. Its last byte is a separator, so adding one never overflows.
const behindFolder = folder => folder.slice(0, -1) + String.fromCharCode(folder.charCodeAt(folder.length - 1) + 1);

// A scan that ends within a folder resumes behind it. So a page costs at most a scan for each entry, however large the folders are.
async function listEntries(prefix, from, signal) {
  const entries = [];
  let start = from;
  for (let scans = 0; scans <= ENTRIES_IN_PAGE; scans++) {
    const page = await scanKeys(prefix, start, { "keys-only": true, limit: KEYS_IN_SCAN }, signal);
    for (const key of page.rows.map(rowKey)) {
      const separator = key.slice(prefix.length).search(SEPARATOR);
      const isFolder = separator >= 0;
      const name = isFolder ? key.slice(0, prefix.length + separator + 1) : key;
      if (name === entries.at(-1)?.name) continue;
      if (entries.length === ENTRIES_IN_PAGE) return { entries, next: name };
      entries.push({ name, isFolder });
    }
    if (!page.next && !page["next-base64"]) return { entries };
    start = exactBytes(page, "next");
    const last = entries.at(-1);
    if (last?.isFolder && start.startsWith(last.name)) start = behindFolder(last.name);
  }
  return { entries, next: start };
}

function showPath(prefix) {
  const ends = [...prefix].flatMap((byte, place) => (SEPARATOR.test(byte) || place === prefix.length - 1 ? [place + 1] : []));
  const steps = ends.map((end, nth) => makeLink(linkTo("keys", { prefix: prefix.slice(0, end) }), shownKey(prefix.slice(ends[nth - 1] ?? 0, end))));
  at("path").replaceChildren(makeLink(linkTo("keys"), "all keys"), ...steps);
}

async function showEntries(prefix, from, signal) {
  const { entries, next } = await listEntries(prefix, from, signal);
  const focused = document.activeElement.closest("#entries a")?.hash;
  at("entries").replaceChildren(...entries.map(({ name, isFolder }) => {
    // A prefix that was typed may end within a name, or within a character.
    const folderLength = prefix.replace(/[^/:]*$/, "").length;
    const label = name.length > folderLength ? shownKey(name.slice(folderLength)) : make("i", "", "the prefix itself");
    const link = makeLink(linkTo("keys", isFolder ? { prefix: name } : { prefix, from, key: name }), label);
    link.ariaCurrent = !isFolder && name === route.key ? "true" : null;
    return make("li", isFolder ? "folder" : "", link);
  }));
  [...at("entries").querySelectorAll("a")].find(link => link.hash === focused)?.focus({ preventScroll: true });
  const pages = [from && makeLink(linkTo("keys", { prefix }), "First page"), next && makeLink(linkTo("keys", { prefix, from: next }), "Next page")];
  at("entry-pages").replaceChildren(...pages.filter(Boolean));
  showBrowserState(entries.length || next ? "" : from ? "No further key has this prefix." : "No key has this prefix.");
}

function showBrowserState(text, isBad) {
  at("browser-state").replaceChildren(...withCode(text));
  at("browser-state").className = isBad ? "bad" : "";
}

// `/get` takes only text as its key, so the value comes from a scan.
async function showValue(key, signal) {
  const [row] = (await scanKeys(key, "", { limit: 1 }, signal)).rows;
  if (!row || rowKey(row) !== key) return setText(at("opened-facts"), "The key is missing.");
  const value = exactBytes(row, "value");
  const isText = !row["value-base64"];
  const text = isText ? row.value.slice(0, VALUE_LETTERS_SHOWN).split("\n").map(printable).join("\n") : escapedBytes(value.slice(0, VALUE_LETTERS_SHOWN));
  const isCut = (isText ? row.value : value).length > VALUE_LETTERS_SHOWN;
  const shard = shards.find(shard => holds(shard, key));
  setText(at("opened-value"), text);
  at("opened-facts").replaceChildren(`${bytes(value.length)}${isText ? "" : ", not UTF-8"}${isCut ? ", of which the beginning is shown" : ""}`);
  if (shard) at("opened-facts").append(", in ", makeLink(linkTo("shards", { find: shard.id }), `shard ${shard.id}`));
}

// An input drops line breaks and cannot hold every byte. Its buttons would then act on another key, so it stays empty.
function offerKey(input, key) {
  input.value = textOf(key);
  if (sortable(input.value) !== key) input.value = "";
}

function showBrowser() {
  const { prefix = "", key } = route;
  showPath(prefix);
  offerKey(at("browsed"), prefix);
  if (!watching || watching.signal.aborted) offerKey(at("prefix"), prefix);
  at("opened").hidden = !key;
  if (key) {
    offerKey(at("key"), key);
    setText(at("opened-key"), shownKey(key));
    at("opened").scrollIntoView({ block: "nearest" });
  }
  refreshBrowser();
}

function refreshBrowser() {
  const { prefix = "", from = "", key } = route;
  browsing?.abort();
  browsing = new AbortController();
  const { signal } = browsing;
  showBrowserState("…");
  showEntries(prefix, from, signal).catch(error => {
    if (signal.aborted) return;
    at("entries").replaceChildren();
    at("entry-pages").replaceChildren();
    showBrowserState(error.message, true);
  });
  if (!key) return;
  setText(at("opened-value"), "");
  setText(at("opened-facts"), "…");
  showValue(key, signal).catch(error => {
    if (!signal.aborted) at("opened-facts").replaceChildren(...withCode(error.message));
  });
}

at("browse").addEventListener("submit", event => {
  event.preventDefault();
  const link = linkTo("keys", { prefix: sortable(at("browsed").value) });
  if (link === location.hash) refreshBrowser();
  else location.hash = link;
});

