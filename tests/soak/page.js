// Checks of the page of a run, after tests/support/layout.js. They see what reaches the canvas, not what the page means to draw.

// Draws the page again, and returns its labels and its rectangles.
function painted() {
  const pen = document.getElementById("canvas").getContext("2d");
  const labels = [];
  const bars = [];
  const { fillText, fillRect } = CanvasRenderingContext2D.prototype;
  pen.fillText = (text, left, baseline) => {
    const { width, actualBoundingBoxAscent: above, actualBoundingBoxDescent: below } = pen.measureText(text);
    labels.push({ text, left, right: left + width, top: baseline - above, bottom: baseline + below });
    fillText.call(pen, text, left, baseline);
  };
  pen.fillRect = (left, top, width, height) => {
    bars.push({ text: `a band at ${left}, ${top}`, left, top, right: left + width, bottom: top + height, colour: pen.fillStyle, alpha: pen.globalAlpha });
    fillRect.call(pen, left, top, width, height);
  };
  onresize();
  delete pen.fillText;
  delete pen.fillRect;
  return { labels, bars };
}

async function unpack() {
  const packed = Uint8Array.from(atob(document.getElementById("run").textContent), character => character.charCodeAt(0));
  return new Response(new Blob([packed]).stream().pipeThrough(new DecompressionStream("gzip"))).json();
}

// Shows so many microseconds from a moment on.
function show(from, span) {
  document.getElementById("from").value = from / 1e6;
  document.getElementById("span").value = span / 1e6;
  document.getElementById("span").onchange();
  return painted();
}

const joined = texts => texts.join("").replaceAll(" ", "");
const hasWhole = (labels, text) => joined(labels.map(label => label.text)).includes(joined([text]));

function viewFaults(run, from, span) {
  const { labels, bars } = show(from, span);
  const canvas = document.getElementById("canvas");
  const frame = { left: 0, top: 0, right: canvas.parentElement.clientWidth, bottom: canvas.clientHeight };
  const has = text => labels.some(label => label.text === text);
  const faults = run.faults.filter(([begins, ends]) => ends > from && begins < from + span).map(fault => fault[2]);
  const short = text => [text.split(":")[0], ...new Set(text.match(/node\d+/g))];
  const cut = faults.filter(text => !hasWhole(labels, text) && !has(short(text)[0]) && !(short(text).length > 1 && hasWhole(labels, short(text).join(" "))));
  // Leaderships are the only translucent rectangles. The plots have the colours of requests too, but grow upwards.
  const bands = bars.filter(bar => bar.alpha < 1);
  const requests = bars.filter(bar => ["#7cb342", "#b0bec5", "#ffb300"].includes(bar.colour) && bar.bottom > bar.top);
  const named = bar => labels.some(label => label.left < 10 && label.top >= bar.top - 1 && label.bottom <= bar.bottom + 1);
  const isNamed = band => labels.some(label => /^(shard \d+|Prophet)/.test(label.text) && isInside(label, band));
  const nodes = run.events.length ? Array.from({ length: run.nodes }, (_, node) => `node${node}`) : [];
  return [
    ...misplaced(labels, frame),
    ...cut.map(text => `the fault "${text}" has no whole label`),
    ...overlaps(bands),
    ...bands.filter(band => band.right - band.left > 100 && band.bottom - band.top > 12 && !isNamed(band)).map(band => `${band.text} has no name`),
    ...[...new Set(requests.filter(bar => !named(bar)).map(bar => `the lane at ${bar.top} has no name`))],
    ...nodes.filter(node => !has(node)).map(node => `${node} has no name`),
    ...(span === run.end && requests.length === 0 ? ["no request is drawn"] : []),
  ].map(fault => `from ${from} for ${span} us: ${fault}`);
}

// The whole run, and ever shorter stretches at its start, in its middle and at its end. Close up, a fault has its whole text.
async function labelFaults() {
  const run = await unpack();
  const spans = [run.end / 8, run.end / 200, 100].map(span => Math.max(20, Math.floor(span)));
  const views = spans.flatMap(span => [0, 0.4, 1].map(part => [Math.floor((run.end - span) * part), span]));
  const close = run.faults.slice(0, 3).filter(([from, , text]) => !hasWhole(show(from - 500, 1000).labels, text));
  return [
    ...close.map(fault => `the fault "${fault[2]}" is not written out`),
    ...[...views, [0, run.end]].flatMap(([from, span]) => viewFaults(run, from, span)),
  ];
}
