// The keyspaces of etcd's API. Their figures cost a pass over the rows, so the page asks for them now and then.
const KEYSPACES_EVERY_MS = 5000;

async function showKeyspaces() {
  // The banner of the page says it if the node does not answer, and the last figures stay.
  const answer = await fetch("../keyspaces").then(answer => answer.json()).catch(() => ({}));
  if (answer.keyspaces) {
    const measured = (figure, show) => figure === null ? "–" : show(figure);
    at("etcd").hidden = answer.keyspaces.length === 0;
    fillRows("keyspaces", answer.keyspaces.map(one => [
      printable(one.name), `${one.revision}`, measured(one["key-bytes"], bytes), measured(one["history-bytes"], bytes),
      measured(one.leases, String), `${one.watchers}`, `${one.lag}`, printable(one.sequencer ?? "–"),
    ]));
  }
  setTimeout(showKeyspaces, KEYSPACES_EVERY_MS);
}
