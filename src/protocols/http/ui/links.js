// The address of the page names its view, as in `#/keys?prefix=shop/`. A parameter has a character for each byte, since a
// key need not be UTF-8.
const VIEWS = { "": "Overview", nodes: "Nodes", shards: "Shards", keys: "Keys", events: "Events" };
let route = parseLink(location.hash);

function parseLink(hash) {
  const decoded = text => sortable(text).replace(/%([0-9a-f]{2})/gi, (_, hex) => String.fromCharCode(parseInt(hex, 16)));
  const [, view, query = ""] = /^#\/(\w*)(?:\?(.*))?$/s.exec(hash || "#/") ?? [];
  // `/ui/#KEY` is older than the views, and shows that key.
  if (!Object.hasOwn(VIEWS, view)) return { view: "keys", key: decoded(hash.slice(1)) };
  const pairs = query.split("&").map(pair => /^([^=]*)=?(.*)$/s.exec(pair));
  return { ...Object.fromEntries(pairs.map(([, name, value]) => [name, decoded(value)])), view };
}

function linkTo(view, parameters = {}) {
  const encoded = value => `${value}`.replace(/[^\w./:-]/g, byte => `%${hexOf(byte).toUpperCase()}`);
  const query = Object.entries(parameters).filter(([, value]) => value).map(([name, value]) => `${name}=${encoded(value)}`).join("&");
  return `#/${view}${query && `?${query}`}`;
}

const makeLink = (href, ...children) => Object.assign(make("a", "", ...children), { href });

// The store whose node's view is open.
const chosenStore = () => (route.view === "nodes" && Number(route.store)) || undefined;

