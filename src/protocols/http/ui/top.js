// The origin of the load. Only an administrator gets it; for others the event has `null`.
function fillRows(id, rows) {
  at(id).tBodies[0].replaceChildren(...rows.map(cells => make("tr", "", ...cells.map(cell => make("td", "", cell)))));
  at(id).hidden = rows.length === 0;
}

function showTop(top) {
  at("top").hidden = top === null;
  if (top === null) return;
  for (const list of ["users", "addresses", "keys"]) {
    fillRows(`top-${list}`, top[list].map(busy => [busy.name, `${busy["requests-per-second"]}`, bytes(busy["bytes-per-second"])]));
  }
  fillRows("top-slow", top["slow-requests"].map(slow => [
    clockTime(slow["began-ms"]), `${slow.kind} ${slow.key}`, printable(`${slow.user} ${slow.address}`),
    `${slow["took-ms"]} ms, ${slow.outcome}`, printable(slow.spent),
  ]));
  const missing = top["missing-nodes"].map(printable).join(", ");
  setText(at("top-missing"), missing && `The requests to ${missing} are not counted.`);
}
