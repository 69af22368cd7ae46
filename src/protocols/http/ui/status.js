// The health of the cluster: the verdict with its problems, and the banner if the page's own node is away.
const consoles = new Map(); // the address of each other node that has ever answered, by its name

function showTitle() {
  const health = at("away").hidden ? at("verdict").className : "";
  document.title = `${health === "good" ? "" : "⚠ "}${VIEWS[route.view]} · MatrixKV`;
  at("health").className = health;
  setText(at("health"), { good: "healthy", bad: "not healthy" }[health] ?? "unknown");
}

// All that the page shows comes from one node. Without that node it is old.
function showAway(isAway) {
  if (at("away").hidden !== isAway) return;
  at("away").hidden = !isAway;
  const others = [...consoles.keys()].filter(name => lastStores.some(store => store.name === name && store.state !== "removed"));
  const links = others.sort(byName).flatMap((name, nth) =>
    [nth ? ", " : ": ", Object.assign(make("a", "", printable(name)), { href: `//${consoles.get(name)}/ui/` })]);
  at("away").replaceChildren(`${location.host} has not answered since ${clockTime(Date.now())}. `
    + "The state of the cluster is unknown, and all below is old. Open the console of another node", ...links, ".");
  at("link").textContent = isAway ? "trying again …" : `live from ${location.host}`;
  document.body.classList.toggle("old", isAway);
  showTitle();
}

function showStatus(status) {
  at("verdict").textContent = status.healthy ? "The cluster is healthy" : "The cluster is not healthy";
  at("verdict").className = status.healthy ? "good" : "bad";
  showTitle();
  silentStores = status["silent-store-ids"];
  problems = status.problems;
  showNodes();
  showShards();
  const backup = status["last-backup"] ? clockTime(1000 * status["last-backup"]) : "none known";
  at("figures").textContent =
    `Stores in use: ${status.stores} · shards: ${status.shards} · replicas wanted: ${status.replicas} · last backup: ${backup}`;
  at("problems").replaceChildren(...status.problems.map(problem => {
    const since = problem["since-ms"] === null ? "" : ` (for ${time(problem["since-ms"])})`;
    const parts = make("dl");
    for (const [label, text] of [["under way", problem["under-way"]], ["to do", problem.remedy]]) {
      if (text) parts.append(make("dt", "", label), make("dd", "", ...withCode(text)));
    }
    return make("li", problem.severity, make("b", "", ...withCode(problem.what)), since, parts);
  }));
}
