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

/**
 * @template {Element} Made
 * @param {Made} element
 * @param {Attributes} attributes
 * @param {Child[]} children
 */
function filled(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") element.addEventListener(name, value);
    else if (value === true) element.setAttribute(name, "");
    else if (value !== false && value !== null && value !== undefined) element.setAttribute(name, String(value));
  }
  put(element, ...children);
  return element;
}

/**
 * Replace the children of an element.
 * @param {Element} element
 * @param {...Child} children
 */
export function put(element, ...children) {
  const shown = children.filter((each) => each !== false && each !== null && each !== undefined);
  element.replaceChildren(.../** @type {(Node | string)[]} */ (shown.map((each) => (each instanceof Node ? each : String(each)))));
}

/** @type {WeakMap<Element, string>} */
const drawn = new WeakMap();

/**
 * Re-render an element if `data` has changed, keeping the focus on the element with the same `data-row`.
 * @param {Element} element
 * @param {unknown} data
 * @param {() => Child[]} make
 */
export function update(element, data, make) {
  const text = JSON.stringify(data) ?? "";
  if (drawn.get(element) === text) return;
  drawn.set(element, text);
  const focused = element.contains(document.activeElement) ? /** @type {HTMLElement} */ (document.activeElement).dataset.row : undefined;
  put(element, ...make());
  if (focused) /** @type {HTMLElement | null} */ (element.querySelector(`[data-row="${CSS.escape(focused)}"]`))?.focus({ preventScroll: true });
}

/**
 * Render a user-supplied name, isolated so that right-to-left text does not reorder its surroundings.
 * @param {string} text
 * @param {string} [otherwise] shown if the name is empty
 */
export function named(text, otherwise = "–") {
  return text ? h("bdi", { title: text }, text) : h("span", { class: "none" }, otherwise);
}

/** @type {HTMLElement | undefined} */
let notes;

/**
 * Show a temporary notification, which screen readers also announce.
 * @param {string} text
 * @param {boolean} [bad]
 */
export function notify(text, bad = false) {
  if (!notes) document.body.append((notes = h("div", { class: "notes", role: "status" })));
  const note = h("p", { class: bad ? "bad" : "" }, text);
  notes.append(note);
  setTimeout(() => note.remove(), 6000);
}
