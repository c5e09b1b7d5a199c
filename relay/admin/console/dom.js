/** DOM helpers. Data from the node is always inserted as text, never as markup. */

/** @typedef {Node | string | number | false | null | undefined} Child */
/** @typedef {Record<string, string | number | boolean | null | undefined | ((event: any) => void)>} Attributes */

const SVG = "http://www.w3.org/2000/svg";

/**
 * Create an HTML element. A function attribute becomes an event listener; false, null and undefined are skipped.
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Attributes} [attributes]
 * @param {...Child} children
 * @returns {HTMLElementTagNameMap[Tag]}
 */
export function h(tag, attributes = {}, ...children) {
  return filled(document.createElement(tag), attributes, children);
}

/**
 * Create an SVG element, with the same arguments as `h`.
 * @template {keyof SVGElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Attributes} [attributes]
 * @param {...Child} children
 * @returns {SVGElementTagNameMap[Tag]}
 */
export function svg(tag, attributes = {}, ...children) {
  return filled(/** @type {SVGElementTagNameMap[Tag]} */ (document.createElementNS(SVG, tag)), attributes, children);
}

/** @type {WeakMap<Node, Record<string, unknown>>} each element's event handlers, which `update` copies */
const handlers = new WeakMap();

/**
 * @template {Element} Made
 * @param {Made} element
 * @param {Attributes} attributes
 * @param {Child[]} children
 */
function filled(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") handlers.set(element, { ...handlers.get(element), [`on${name}`]: value });
    else if (value === true) element.setAttribute(name, "");
    else if (value !== false && value !== null && value !== undefined) element.setAttribute(name, String(value));
  }
  put(element, ...children);
  return Object.assign(element, handlers.get(element));
}

/** @param {Child[]} children */
const nodes = (children) => children.filter((each) => each !== false && each !== null && each !== undefined).map((each) => (each instanceof Node ? each : new Text(String(each))));

/** Replace the children of an element. @param {Element} element @param {...Child} children */
export const put = (element, ...children) => element.replaceChildren(...nodes(children));

/** @param {Node} node */
const keyOf = (node) => `${node.nodeName} ${(node instanceof Element && node.getAttribute("data-id")) || ""}`;

/**
 * Like `put`, but change the existing children in place, so that they keep the focus, selected text, scroll positions
 * and expanded details. Children are matched by tag and `data-id`, and then by their order.
 * @param {Element} element
 * @param {...Child} children
 */
export function update(element, ...children) {
  /** @type {Map<string, ChildNode[]>} */
  const unused = new Map();
  for (const each of element.childNodes) unused.get(keyOf(each))?.push(each) ?? unused.set(keyOf(each), [each]);
  const wanted = nodes(children).map((each) => patched(unused.get(keyOf(each))?.shift(), each));
  for (const each of [...unused.values()].flat()) each.remove();
  // A node that is moved loses the focus and the selection, so the others are moved around it.
  const selection = getSelection();
  const used = selection?.isCollapsed === false ? selection.anchorNode : document.activeElement;
  let next = element.firstChild;
  for (const each of wanted) {
    if (each === next || each.contains(used)) next = each.nextSibling;
    else element.insertBefore(each, next);
  }
}

/** Make `old` look and behave like `fresh`, and return the one to show. @param {Node | undefined} old @param {Node} fresh */
function patched(old, fresh) {
  if (old instanceof Element && fresh instanceof Element) {
    for (const name of old.getAttributeNames()) if (name !== "open" && !fresh.hasAttribute(name)) old.removeAttribute(name);
    for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
    for (const name in handlers.get(old)) Object.assign(old, { [name]: null });
    handlers.set(old, handlers.get(fresh) ?? {});
    update(Object.assign(old, handlers.get(fresh)), ...fresh.childNodes);
  } else if (old && old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
  return old ?? fresh;
}

/** Render label and value pairs for a `dl`, skipping those whose value is null. @param {[string, Child][]} facts */
export const pairs = (facts) => facts.map(([name, value]) => value !== null && h("div", { "data-id": name }, h("dt", {}, name), h("dd", {}, value)));

/** Render text between backticks as code. @param {string} text */
export const marked = (text) => text.split(/`+/).map((each, number) => (number % 2 ? h("code", {}, each) : each));

/** Link to the descriptions of some settings on the Configuration page. @param {string} path */
export const settingsLink = (path) => h("a", { href: `#/settings?q=${path}` }, `See the settings for ${path}.`);

/** Create a page's search field. @param {string} label @param {URLSearchParams} state @param {() => void} changed */
export const searchField = (label, state, changed) => shared(state, "q", changed, h("input", {
  type: "search", class: "search", placeholder: label, "aria-label": label, "aria-keyshortcuts": "/", dir: "auto", autocomplete: "off", spellcheck: "false",
}));

/** Create the toolbar that starts with a search field. @param {HTMLElement} search @param {...Child} more */
export const toolbar = (search, ...more) => h("div", { class: "tools" }, h("div", { class: "seek" }, search, h("kbd", { "aria-hidden": "true" }, "/")), ...more);

/**
 * Render a user-supplied name, isolated so that right-to-left text does not reorder its surroundings.
 * @param {string} text
 * @param {string} [otherwise] shown if the name is empty
 */
export function named(text, otherwise = "–") {
  return text ? h("bdi", {}, text) : h("span", { class: "none" }, otherwise);
}

/** Render a name that wraps after its punctuation, rather than within a word. @param {string} text */
export const breakable = (text) => h("bdi", {}, ...text.split(/(?<=[./:_@])/).flatMap((each) => [each, h("wbr")]));

/** Let the browser save a file. @param {string} name @param {string} type @param {...BlobPart} parts */
export function save(name, type, ...parts) {
  const file = URL.createObjectURL(new Blob(parts, { type }));
  h("a", { href: file, download: name }).click();
  URL.revokeObjectURL(file);
}

const DONE_MS = 6000;
const NOTICES_MAX = 5;
/** Belongs in the body at all times, so that the outcome of an action outlasts the sign-in that a restart ends. */
export const notices = h("div", { class: "notes", role: "status" });

/**
 * Show a notice, which screen readers also announce. Unless it reports a success, it stays until it is dismissed.
 * @param {string} text
 * @param {import("./api.js").Outcome} [outcome]
 */
export function notify(text, outcome = "done") {
  const notice = h("p", { class: outcome === "done" ? "" : "bad", "data-outcome": outcome, title: "Dismiss (Esc)", click: () => notice.remove() }, text);
  put(notices, ...[...notices.children, notice].slice(-NOTICES_MAX));
  if (outcome === "done") setTimeout(() => notice.remove(), DONE_MS);
}

export const dismissNotices = () => put(notices);

/** The fragment of the URL of the page that is shown. */
let shownAddress = "";

/** Record that the page in the URL is the one that is shown. */
export function settleAddress() {
  shownAddress = location.hash;
}

/** Return the address of the current page with another state. @param {URLSearchParams} state */
export const addressWith = (state) => `${location.hash.split("?")[0] || "#/overview"}${state.size ? `?${state}` : ""}`;

/**
 * Change a page's state, and put it into the URL. An empty value is left out.
 * @param {URLSearchParams} state
 * @param {Record<string, string>} changes
 * @param {object | null} [entryState] what to keep with the entry in the browser's history
 */
export function share(state, changes, entryState = null) {
  for (const [name, value] of Object.entries(changes)) {
    if (value) state.set(name, value);
    else state.delete(name);
  }
  // `hashchange` fires later than the URL changes, so this could otherwise undo a navigation.
  if (location.hash !== shownAddress) return;
  history.replaceState(entryState, "", addressWith(state));
  settleAddress();
}

/**
 * Fill in a field from a page's state, and keep its value in the URL unless that is the default.
 * @template {HTMLInputElement | HTMLSelectElement} Field
 * @param {URLSearchParams} state @param {string} name @param {() => void} changed @param {Field} field
 */
export function shared(state, name, changed, field) {
  const initial = field.value;
  field.value = state.get(name) ?? initial;
  field.value ||= initial; // A list has no value for an option that it lacks.
  field.addEventListener(field instanceof HTMLSelectElement ? "change" : "input", () => {
    share(state, { [name]: field.value === initial ? "" : field.value.trim() });
    changed();
  });
  return field;
}
