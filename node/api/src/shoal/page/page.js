// Refreshes the contents while the page is visible. The server has escaped all text in them.
//
// A refresh changes only what differs, so that the focus, a selection and a click outlast it.

const INTERVAL_MS = 2000;
const TIMEOUT_MS = 4000;

const main = /** @type {HTMLElement} */ (document.querySelector("main"));
const notice = /** @type {HTMLElement} */ (document.getElementById("lost"));
let receivedAt = new Date();
let pressedAt = Number.NEGATIVE_INFINITY;

/**
 * Returns what a node and its new version have in common.
 * @param {Node} node
 * @returns {string}
 */
function identity(node) {
  const key = node instanceof HTMLElement ? node.dataset.key : undefined;
  return `${node.nodeName} ${key ?? ""}`;
}

/**
 * Gives a node the text, the attributes and the children of its new version.
 * @param {Node} node
 * @param {Node} next
 */
function update(node, next) {
  if (node.isEqualNode(next)) return;
  if (!(node instanceof Element && next instanceof Element)) {
    node.nodeValue = next.nodeValue;
    return;
  }

  for (const name of node.getAttributeNames()) {
    if (!next.hasAttribute(name)) node.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) node.setAttribute(name, value);
  updateChildren(node, next);
}

/**
 * @param {Element} parent
 * @param {Node} next
 */
function updateChildren(parent, next) {
  const existing = Map.groupBy(parent.childNodes, identity);
  const children = Array.from(next.childNodes, (child) => {
    const known = existing.get(identity(child))?.shift();
    if (known) update(known, child);
    return known ?? child;
  });

  // What is gone leaves first, so that nothing else has to move.
  for (const child of [...existing.values()].flat()) child.remove();
  children.forEach((child, position) => {
    const occupant = parent.childNodes[position] ?? null;
    if (occupant !== child) parent.insertBefore(child, occupant);
  });
}

/** @param {string} html */
function show(html) {
  const template = document.createElement("template");
  template.innerHTML = html;
  updateChildren(main, template.content);
}

async function refresh() {
  let cause = `No response from ${location.host}`;
  try {
    const response = await fetch("/shoal/page", { cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) });
    const text = await response.text();
    if (response.headers.get("content-type")?.startsWith("text/html")) {
      // A row that moves between the press and the release of a button loses the click.
      if (performance.now() - pressedAt >= INTERVAL_MS) show(text);
      receivedAt = new Date();
      notice.textContent = "";
      return;
    }
    cause = `No response from the node (${text.trim()})`;
  } catch {
    // The cause above says all that a browser tells.
  }

  const text = `${cause}. The data below is from ${receivedAt.toLocaleTimeString()}.`;
  if (notice.textContent !== text) notice.textContent = text;
}

async function poll() {
  if (!document.hidden) await refresh();
  setTimeout(poll, INTERVAL_MS);
}

addEventListener("pointerdown", () => {
  pressedAt = performance.now();
});
addEventListener("pointerup", () => {
  pressedAt = Number.NEGATIVE_INFINITY;
});
setTimeout(poll, INTERVAL_MS);
