/**
 * The console's client for the node's HTTP API.
 *
 * Signing in exchanges an API key or a single-use ticket for a temporary key. Only that key is stored in the browser.
 *
 * `operations.d.ts` is generated from the node's catalog of operations when the types are checked.
 */

import { withNodeNames } from "./format.js";
import { parse, stringify } from "./json.js";

/** @import {Replies, Requests} from "./operations.js" */

const STORAGE_KEY = "relay-console";

/**
 * Whether the site that serves the console has signed the user in, so that there is no key. The node sets this.
 * @type {boolean}
 */
export const SITE_LOGIN = false;

/** Which requests carry the browser's cookies and passwords. */
export const CREDENTIALS = SITE_LOGIN ? "same-origin" : "omit";

/** @typedef {{key: string, who: string, may: string[]}} Login */

/** @type {Login | undefined} */
let login;

/** A request failed or got no response. `message` can be shown to the user. */
export class Problem extends Error {
  /**
   * @param {string} message
   * @param {number} status the HTTP status, or 0 if there was no response
   */
  constructor(message, status) {
    super(message);
    this.status = status;
  }
}

/** Fires `out` when the node no longer accepts the key. */
export const authEvents = new EventTarget();

/**
 * @param {string} path
 * @param {unknown} request
 * @param {string} key
 * @param {AbortSignal} [signal]
 */
async function post(path, request, key, signal) {
  /** @type {Record<string, string>} */
  const headers = { "Content-Type": "application/json", "Relay-Bodies": "verbatim" };
  if (key) headers.Authorization = `Bearer ${key}`;
  /** @type {Response} */
  let answer;
  try {
    answer = await fetch(`./api/v1/${path}`, { method: "POST", headers, body: stringify(request), credentials: CREDENTIALS, signal });
  } catch {
    throw new Problem("The node is not responding.", 0);
  }
  if (answer.ok) return answer;
  const value = await answer.json().catch(() => ({ detail: `The node responded with ${answer.status} ${answer.statusText}` }));
  throw new Problem(withNodeNames(value.detail ?? value.title), answer.status);
}

/**
 * Run an operation and return its reply.
 * @template {keyof Requests & keyof Replies} Name
 * @param {Name} name
 * @param {Requests[Name]} request
 * @returns {Promise<Replies[Name]>}
 */
export async function ask(name, request) {
  try {
    return parse(await (await post(name, request, login?.key ?? "")).text());
  } catch (error) {
    if (error instanceof Problem && error.status === 401) {
      forgetLogin();
      authEvents.dispatchEvent(new Event("out"));
    }
    throw error;
  }
}

/** Return the status of all nodes. It is empty for a key that is limited to a realm, which may not read it. */
export const clusterStatus = () => ask("cluster.status", {}).catch((error) => {
  if (error.status === 403) return { troubles: [], views: [] };
  throw error;
});

/**
 * Run a streaming operation, calling `each` with every reply until `signal` aborts. Resolves when the stream ends.
 * @template {keyof Requests & keyof Replies} Name
 * @param {Name} name
 * @param {Requests[Name]} request
 * @param {AbortSignal} signal
 * @param {(reply: Replies[Name]) => void} each
 */
export async function follow(name, request, signal, each) {
  try {
    const { body } = await post(name, request, login?.key ?? "", signal);
    if (!body) return;
    // Events are separated by a blank line. Lines that start with a colon are keep-alives.
    const reader = body.pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    for (;;) {
      const { done, value } = await reader.read();
      if (done) return;
      const events = (rest + value).split("\n\n");
      rest = events.pop() ?? "";
      for (const event of events) {
        const data = event.split("\n").filter((line) => line.startsWith("data: ")).map((line) => line.slice(6));
        if (/^event: error$/m.test(event)) throw new Problem(JSON.parse(data.join("\n")).message, 401);
        if (data.length) each(parse(data.join("\n")));
      }
    }
  } catch (error) {
    if (signal.aborted) return;
    if (error instanceof Problem) throw error;
    throw new Problem("The connection to the node was lost.", 0);
  }
}

/**
 * Return whether the key has a permission: read, publish, operate or admin.
 * @param {string} permission
 */
export const may = (permission) => login?.may.includes(permission) ?? false;

/** Return the name of the signed-in caller. */
export const who = () => login?.who ?? "";

/** Restore the login stored in this browser. Return false if there is none. */
export function restoreLogin() {
  try {
    login = JSON.parse(localStorage.getItem(STORAGE_KEY) ?? "null") ?? undefined;
  } catch {
    login = undefined;
  }
  return login !== undefined;
}

/**
 * Exchange a key for a temporary one, and store that.
 * @param {string} key an API key, a one-time ticket, or "" for the site's login
 */
export async function signIn(key) {
  /** @type {Login} */
  const found = await (await post("login", {}, key)).json();
  if (!found.may.includes("read")) {
    const credential = SITE_LOGIN ? "login" : "key";
    throw new Problem(`This ${credential} can only ${found.may.join(", ")}. The console needs a ${credential} with the role read, operate or admin.`, 403);
  }
  login = found;
  if (!SITE_LOGIN) localStorage.setItem(STORAGE_KEY, JSON.stringify(found));
}

/** Forget this tab's key, and delete it from the storage unless another tab has stored a newer one. */
function forgetLogin() {
  const key = login?.key;
  login = undefined;
  if (key && localStorage.getItem(STORAGE_KEY)?.includes(key)) localStorage.removeItem(STORAGE_KEY);
}

/**
 * Forget the key, and end its login on all nodes.
 * @returns {Promise<string>} a warning for the user if the login may still work somewhere, or else ""
 */
export async function signOut() {
  const key = login?.key ?? "";
  login = undefined;
  localStorage.removeItem(STORAGE_KEY);
  try {
    /** @type {{missing: {node: string}[]}} */
    const { missing } = await (await post("logout", {}, key)).json();
    const nodes = missing.map(({ node }) => `node ${node}`).join(", ");
    return nodes && withNodeNames(`You are signed out, but the sign-in may still work on ${nodes}, which did not answer.`);
  } catch (error) {
    const { message, status } = /** @type {Problem} */ (error);
    if (status === 401) return ""; // The login has already ended.
    return `This browser has forgotten the sign-in, but it may work until it expires. ${message}`;
  }
}

// Another tab has signed out. This one may have a login of its own, which has to end too.
window.addEventListener("storage", (event) => {
  if (event.key !== STORAGE_KEY || event.newValue !== null || !login?.key) return;
  void signOut();
  authEvents.dispatchEvent(new Event("out"));
});
