// Runs in a page, before a check of `expect_none` in webdriver.sh. Each function returns a list of what is wrong.

const quoted = box => JSON.stringify(box.text.slice(0, 60));

// A box has a `text` and the fields of a DOMRect. Rounding may let two neighbours share a pixel.
function overlaps(boxes) {
  const shared = (a, b, from, until) => Math.min(a[until], b[until]) - Math.max(a[from], b[from]);
  const meet = (a, b) => shared(a, b, "left", "right") > 1 && shared(a, b, "top", "bottom") > 1;
  return boxes.flatMap((a, nth) => boxes.slice(nth + 1).filter(b => meet(a, b)).map(b => `${quoted(a)} overlaps ${quoted(b)}`));
}

const isInside = (box, frame) =>
  box.left >= frame.left - 1 && box.right <= frame.right + 1 && box.top >= frame.top - 1 && box.bottom <= frame.bottom + 1;

function misplaced(boxes, frame) {
  if (boxes.length === 0) return ["there is no label"];
  return [...overlaps(boxes), ...boxes.filter(box => !isInside(box, frame)).map(box => `${quoted(box)} is cut`)];
}

const boxOf = element => ({ ...element.getBoundingClientRect().toJSON(), text: element.textContent });
const all = (selector, parent = document) => [...parent.querySelectorAll(selector)];

// The labels of each SVG picture lie within it, and apart.
function pictureFaults() {
  if (all("svg").length === 0) return ["there is no picture"];
  return all("svg").flatMap(svg => misplaced(all("text", svg).map(boxOf), boxOf(svg)));
}

// Nothing reaches out of a window of this width, or out of its section.
function widthFaults(width) {
  const wide = all("section, main").filter(part => part.scrollWidth > part.clientWidth + 1).map(part => `too wide: ${part.textContent.trim().slice(0, 30)}`);
  return document.documentElement.scrollWidth > width ? [...wide, "the page is wider than its window"] : wide;
}
