// The form that reads, writes and locates one key.
async function ask(action, key, value) {
  // Behind a proxy, only this header shows the node that the request comes from its own page.
  const headers = { "MatrixKV-Same-Origin": "1" };
  const send = (path, body) => fetch(`../${path}`, { method: "POST", headers, body: JSON.stringify(body) });
  const answer = action === "get" ? await fetch(`../get?key=${encodeURIComponent(key)}`)
    : action === "set" ? await send("set", { key, value }) : await send("delete", { key });
  // A proxy answers with a page of its own when it loses the node, perhaps after the write.
  const said = await answer.json().catch(() => {
    throw new Error(`status ${answer.status} without an answer of the node${action === "get" ? "" : "; the key may have changed"}`);
  });
  if (!answer.ok) throw new Error(said.error);
  if (action === "get") return said.found ? (said.value ?? escapedBytes(exactBytes(said, "value"))) : `${key} is missing`;
  return action === "set" ? `${key} is written` : `${key} is deleted`;
}

async function where(key) {
  const shard = sortShards(await (await fetch("../shards")).json()).find(shard => holds(shard, sortable(key)));
  return shard ? describe(shard) : "no shard is known that holds it";
}

async function run(action) {
  const key = at("key").value;
  const answer = at("answer");
  try {
    answer.textContent = await (action === "where" ? where(key) : ask(action, key, at("value").value));
    answer.className = "";
    if (action === "set" || action === "delete") refreshBrowser();
  } catch (error) {
    answer.replaceChildren(...withCode(error.message));
    answer.className = "bad";
  }
}

at("try").addEventListener("submit", event => {
  event.preventDefault();
  run(event.submitter?.name ?? "get");
});
