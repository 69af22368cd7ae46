// Prophet's latest operators.
const OPERATORS_SHOWN = 12;

function showOperators({ running, recent }) {
  const shown = [...running, ...recent].sort((a, b) => a.age_ms - b.age_ms).slice(0, OPERATORS_SHOWN);
  at("operators").replaceChildren(...shown.map(one => {
    const text = `Shard ${one.shard}: ${one.steps.join(", ")}. Why: ${one.reason}. ${one.outcome ? `Ended: ${one.outcome}` : "Under way"}`;
    return make("li", "", make("time", "", `${time(one.age_ms)} ago`), make("span", "", ...withCode(named(text))));
  }));
  if (shown.length === 0) at("operators").append(make("li", "", make("span", "", "Nothing yet")));
}
