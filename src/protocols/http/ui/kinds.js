// Reads and writes apart. The samples that nodes copy from each other have no kinds of requests, so these come from the
// metrics of the page's own node, and begin when the page opens.
const KINDS = [
  { name: "reads", look: { class: "reads" }, pattern: /^(get|scan|export|list|etcd_range)$/ },
  { name: "writes", look: { class: "writes" }, pattern: /^(set|delete|delete_range|etcd_put|etcd_delete)$/ },
  // A transaction may do either.
  { name: "transactions", look: { class: "transactions" }, pattern: /^(txn|etcd_txn)$/ },
];
// A rate needs two counts, so the second one follows the first one soon.
const FIRST_PAUSE_MS = 1000;
let lastKindCounts;

// The requests so far, for each of KINDS.
function countKinds(metrics) {
  const series = [...metrics.matchAll(/^matrixkv_request_duration_seconds_count\{.*\bkind="(\w+)".*\} (\d+)$/gm)];
  return KINDS.map(({ pattern }) => series.filter(([, kind]) => pattern.test(kind)).reduce((total, [, , count]) => total + Number(count), 0));
}

function takeKindCounts(counts, clock) {
  const before = lastKindCounts;
  lastKindCounts = { counts, clock };
  // A node counts from zero again after a restart.
  if (!before || counts.some((count, nth) => count < before.counts[nth])) return;
  KINDS.forEach(({ name, look }, nth) => {
    const rate = (counts[nth] - before.counts[nth]) * 1000 / (clock - before.clock);
    kindLines[nth] ??= { name, look, samples: [] };
    const { samples } = kindLines[nth];
    samples.push({ at: nodeTime, rate });
    while (samples[0].at < nodeTime - SPANS.at(-1) * MINUTE_MS) samples.shift();
    setText(at(`${name}-rate`), amount(rate));
  });
  drawCharts();
}

async function followKinds() {
  for (; ; await pause(kindLines.length ? SAMPLE_MS : FIRST_PAUSE_MS)) {
    // The banner of the page says it if the node does not answer.
    const metrics = await fetched("../metrics", AbortSignal.timeout(SAMPLE_MS)).then(answer => answer.text()).catch(() => undefined);
    if (metrics !== undefined) takeKindCounts(countKinds(metrics), performance.now());
  }
}

