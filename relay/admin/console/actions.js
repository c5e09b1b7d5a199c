/**
 * Runs the user's actions, and reports how each one ended: done, partly done, refused, or unknown.
 *
 * An action is an async function. It may `confirm`, makes its changes with `send`, and returns the text that says what
 * was done. Afterwards every view reloads. The tests find the actions by the buttons that `action` creates.
 */

import { change, may, Problem, realm as chosenRealm } from "./api.js";
import { dismissNotices, h, named, notify } from "./dom.js";
import { Draft } from "./drafts.js";
import { stringify } from "./json.js";
import { describeNode, nodeName } from "./nodes.js";

/** @import {Replies, Requests} from "./operations.js" */
/** @import {Answered} from "./nodes.js" */

/** @typedef {() => Promise<string | void>} Work */

const UNSETTLED_KEY = "relay-console-unsettled";
const UNSETTLED_MAX = 100;
const MESSAGES = ["publish", "push", "call"];
/** Ends an action that the user has called off. */
const CANCELLED = new Error("cancelled");

/** The buttons and forms whose action has not ended. @type {WeakSet<Element>} */
const running = new WeakSet();

/** @param {Element} source a button or a form @param {Work} work */
async function run(source, work) {
  if (running.has(source)) return;
  running.add(source);
  const form = source instanceof HTMLFormElement ? source : undefined;
  const label = (form?.querySelector("[type=submit]") ?? source).textContent?.replace(" …", "");
  form?.querySelector(":scope > .failed")?.remove();
  dismissNotices();
  try {
    const text = await work();
    if (text) notify(text);
  } catch (error) {
    if (error === CANCELLED) return;
    const { message, outcome = "refused" } = /** @type {Problem} */ (error);
    const verdict = { done: "is done", partly: "is partly done", refused: "was not done", unknown: "may or may not have been done" }[outcome];
    const text = `“${label}” ${verdict}: ${message}`;
    notify(text, outcome);
    form?.append(h("p", { class: "failed" }, text));
  } finally {
    running.delete(source);
  }
  document.dispatchEvent(new Event("acted"));
}

/**
 * Create an action's button. If the key lacks the permission, or there is a reason why it `cannot` work, it is disabled and says why.
 * @param {string} label
 * @param {Work | null} work null to submit the enclosing form, which has a handler from `submitting`
 * @param {{bad?: boolean, needs?: string, cannot?: string | false}} [more]
 */
export function action(label, work, { bad = false, needs = "operate", cannot = false } = {}) {
  const why = may(needs) ? cannot : `Requires an API key with the role ${needs}.`;
  const click = work && ((/** @type {Event} */ event) => void run(/** @type {Element} */ (event.currentTarget), work));
  const attributes = work ? { type: "button", class: bad ? "bad" : "", click } : { type: "submit", class: "main" };
  return h("button", { ...attributes, disabled: Boolean(why), title: why || null, "data-id": label, "data-action": true }, label);
}

/** Return the `submit` handler of a form that runs an action. @param {Work} work */
export const submitting = (work) => (/** @type {Event} */ event) => {
  event.preventDefault();
  void run(/** @type {Element} */ (event.currentTarget), work);
};

/** Return a notice for users with a read-only key, or null for others. */
export const readOnlyNotice = () => (may("operate") ? null : h("p", { class: "about" }, "Your API key is read-only. Changes require one with the role operate."));

/**
 * Run an operation that changes something, and return its reply.
 * @template {keyof Requests & keyof Replies} Name
 * @param {Name} name
 * @param {Requests[Name]} request
 * @returns {Promise<Replies[Name]>}
 */
export function send(name, request) {
  return MESSAGES.includes(name) ? sendOnce(name, request) : change(name, request);
}

/**
 * Send a message. If the outcome of the same message is still unknown, repeat its idempotency key.
 * @param {string} name @param {any} request
 */
async function sendOnce(name, request) {
  const digest = digestOf(stringify([chosenRealm(), name, request]));
  const earlierKey = unsettled().get(digest);
  if (earlierKey && !request.queue && !request.level) {
    const risk = "Only queues, inboxes and histories recognize a repetition, so the receivers may get it twice.";
    await confirm("Send this message again?", ["The last attempt may have been delivered.", risk], "Send again");
  }

  // The key is stored first, because the page may be reloaded before the reply arrives.
  const key = earlierKey ?? `console-${crypto.getRandomValues(new BigUint64Array(1))[0]}`;
  setUnsettled(digest, key);
  try {
    const reply = await change(name, { ...request, idempotency_key: key });
    setUnsettled(digest);
    return reply;
  } catch (error) {
    if (!earlierKey && /** @type {Problem} */ (error).outcome === "refused") setUnsettled(digest);
    throw error;
  }
}

/** Return the idempotency keys of the messages whose outcome is unknown, by digest. They outlast a sign-out. @returns {Map<number, string>} */
const unsettled = () => new Map(JSON.parse(localStorage.getItem(UNSETTLED_KEY) ?? "[]"));

/** @param {number} digest @param {string} [key] */
function setUnsettled(digest, key) {
  const others = [...unsettled()].filter(([other]) => other !== digest).slice(-UNSETTLED_MAX);
  localStorage.setItem(UNSETTLED_KEY, JSON.stringify(key ? [...others, [digest, key]] : others));
}

/** Hash a text with FNV-1a. Browsers offer SHA-256 only over HTTPS. @param {string} text */
const digestOf = (text) => new TextEncoder().encode(text).reduce((hash, byte) => Math.imul(hash ^ byte, 16_777_619), 2_166_136_261);

/**
 * Return the text for a change that concerns all nodes. If some did not confirm it, end the action as partly done instead.
 * @param {Answered & {unsure?: number}} reply @param {string} text
 */
export function onAllNodes({ missing = [], unsure = 0 }, text) {
  const doubts = missing.map(({ node, why }) => `Node ${nodeName(node)} did not confirm it: ${why}.`);
  if (unsure) doubts.push(`${unsure} of the nodes did not confirm it.`);
  if (doubts.length) throw new Problem([text, ...doubts].join(" "), 0, "partly");
  return text;
}

/**
 * Explain the consequences of an action and where it applies, and wait for the user. If they decline, the action ends here.
 * @param {string} title
 * @param {import("./dom.js").Child[]} happens the consequences, one sentence each
 * @param {string} label the label of the confirm button
 * @param {object} [more]
 * @param {string} [more.node] the only node that is affected, or '' for the one that serves the console
 * @param {string} [more.realm] the realm that is affected if it is not the chosen one, or * for all
 * @param {string} [more.wanted] the label of a text field
 * @param {string} [more.exactly] the text that the user must enter there
 * @param {boolean} [more.required] whether the user must enter something there
 * @param {string} [more.dismissal] the label of the button that changes nothing
 * @returns {Promise<string>} the entered text
 */
export async function confirm(title, happens, label, { node, realm = chosenRealm(), wanted, exactly, required, dismissal = "Cancel" } = {}) {
  const check = () => text.setCustomValidity(exactly === undefined || text.value === exactly ? "" : `Enter ${exactly}.`);
  const text = h("input", { maxlength: 255, autocomplete: "off", dir: "auto", id: "confirm-text", required, input: check });
  check();
  if (wanted && exactly === undefined) new Draft("confirm", title).bind(text);
  const realms = realm === "*" ? ["For all realms"] : ["In realm ", named(realm)];
  const form = h(
    "form",
    { method: "dialog" },
    h("h2", { id: "confirm-title" }, title),
    h("p", { class: "scope" }, ...realms, `, ${node === undefined ? "through" : "on"} ${describeNode(node)}`),
    h("ul", { id: "confirm-happens" }, ...happens.filter(Boolean).map((each) => h("li", {}, each))),
    wanted && h("label", { for: text.id }, wanted),
    wanted && text,
    h("div", { class: "answers" }, h("button", { type: "button", autofocus: true, click: () => dialog.close() }, dismissal),
      h("button", { value: "yes", class: "main bad" }, label)),
  );
  const dialog = h("dialog", { "aria-labelledby": "confirm-title", "aria-describedby": "confirm-happens" }, form);
  await showDialog(dialog);
  if (dialog.returnValue !== "yes") throw CANCELLED;
  return text.value.trim();
}

/** Show a modal dialog, and wait until it has been closed. @param {HTMLDialogElement} dialog */
export async function showDialog(dialog) {
  document.body.append(dialog);
  dialog.showModal();
  await new Promise((resolve) => dialog.addEventListener("close", resolve));
  dialog.remove();
}

/** Create a button that copies a text. @param {string} label @param {() => string} text */
export function copyButton(label, text) {
  // Over plain HTTP, there is no `navigator.clipboard`.
  const copy = async () => navigator.clipboard.writeText(text());
  const click = () => copy().then(() => notify("Copied."), () => notify("The browser denied access to the clipboard.", "refused"));
  return h("button", { type: "button", click }, label);
}

// The second click of a double click may come after the action has ended, and may hit another button in the same place.
document.addEventListener("click", (event) => {
  if (event.detail < 2 || !(event.target instanceof Element && event.target.closest("[data-action], dialog button"))) return;
  event.preventDefault();
  event.stopPropagation();
}, true);
