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
/** How long to wait for data. A node that hangs must not look as if nothing had changed. */
const READ_MS = 15_000;
const CHANGE_MS = 120_000;

/**
 * Whether the site that serves the console has signed the user in, so that there is no key. The node sets this.
 * @type {boolean}
 */
export const SITE_LOGIN = false;

/** Which requests carry the browser's cookies and passwords. */
export const CREDENTIALS = SITE_LOGIN ? "same-origin" : "omit";

/** @typedef {{key: string, who: string, may: string[], realm: string}} Login */
/** @typedef {"done" | "partly" | "refused" | "unknown"} Outcome */

/** @type {Login | undefined} */
let login;

/** A request failed or got no response. `message` can be shown to the user. */
export class Problem extends Error {
  /**
   * @param {string} message
   * @param {number} status the HTTP status, or 0 if there was no response
   * @param {Outcome} [outcome] what became of the request
   */
  constructor(message, status, outcome = "refused") {
    super(message);
    this.status = status;
    this.outcome = outcome;
  }
}

const noResponse = () => new Problem("The node is not responding.", 0, "unknown");

/** Fires `out`, with the reason, when the node no longer accepts the key, and `changed` when its permissions change. */
export const authEvents = new EventTarget();

/** The address of the API, which may be below a proxy's prefix. */
export const API_URL = new URL("./api/v1/", location.href).href;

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
  const answer = await fetch(API_URL + path, { method: "POST", headers, body: stringify(request), credentials: CREDENTIALS, signal }).catch(() => undefined);
  if (!answer) throw noResponse();
  if (answer.ok) return answer;
  const { detail, outcome } = (await answer.json().catch(() => undefined)) ?? {};
  // A proxy that reports an error may have passed the request on.
  const isUnknown = detail ? outcome === "unknown" : answer.status >= 500;
  throw new Problem(withNodeNames(detail ?? `The node responded with ${answer.status} ${answer.statusText}`), answer.status, isUnknown ? "unknown" : "refused");
}

/**
 * Make a request with the current login, and return its reply.
 * @param {string} path @param {unknown} request @param {number} timeoutMs
 */
async function exchange(path, request, timeoutMs) {
  const used = login;
  try {
    const answer = await post(path, request, used?.key ?? "", AbortSignal.timeout(timeoutMs));
    return parse(await answer.text());
  } catch (error) {
    if (!(error instanceof Problem)) throw noResponse();
    // The answer to an earlier login's request must not end the present one.
    if (error.status === 401 && used && used === login) {
      forgetLogin();
      authEvents.dispatchEvent(new CustomEvent("out", { detail: error.message }));
    }
    throw error;
  }
}

/**
 * Run an operation and return its reply. One that changes something goes through `send` in actions.js.
 * @template {keyof Requests & keyof Replies} Name
 * @param {Name} name
 * @param {Requests[Name]} request
 * @returns {Promise<Replies[Name]>}
 */
export const ask = (name, request) => exchange(name, inRealm(request), READ_MS).catch((error) => {
  throw Object.assign(error, { outcome: "refused" }); // Nothing has changed, even if the reply was lost.
});

/** Like `ask`, for `send`. @param {string} name @param {object} request */
export const change = (name, request) => exchange(name, inRealm(request), CHANGE_MS);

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
    const { body } = await post(name, inRealm(request), login?.key ?? "", signal);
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

/** Return the only realm that the login may name, or "" if it may choose. */
export const ownRealm = () => (login?.realm === "*" ? "" : login?.realm ?? "");

/** Return the realm in which the console acts, or * for all. It precedes the # in the URL, so that every link keeps it. */
export const realm = () => ownRealm() || new URLSearchParams(location.search).get("realm") || "default";

/** Name the realm in a request, unless that names another. @template {object} Request @param {Request} request */
export const inRealm = (request) => ({ realm: realm(), ...request });

/** Return the temporary key. */
export const temporaryKey = () => login?.key ?? "";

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
  const found = await (await post("login", {}, key, AbortSignal.timeout(READ_MS))).json();
  if (!found.may.includes("read")) {
    const credential = SITE_LOGIN ? "login" : "key";
    throw new Problem(`This ${credential} can only ${found.may.join(", ")}. The console needs a ${credential} with the role read, operate or admin.`, 403);
  }
  login = found;
  storeLogin();
}

function storeLogin() {
  if (!SITE_LOGIN) localStorage.setItem(STORAGE_KEY, JSON.stringify(login));
}

/** Ask the node what the login may do now, because a reload of the configuration can change its key's role or realm. */
export async function reviewLogin() {
  const used = login;
  /** @type {Login} */
  const { may, realm } = await exchange("whoami", {}, READ_MS);
  if (!used || used !== login || `${may} ${realm}` === `${used.may} ${used.realm}`) return;
  Object.assign(used, { may, realm });
  storeLogin();
  authEvents.dispatchEvent(new Event("changed"));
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
    const { missing } = await (await post("logout", {}, key, AbortSignal.timeout(READ_MS))).json();
    const nodes = missing.map(({ node }) => `node ${node}`).join(", ");
    return nodes && withNodeNames(`You are signed out, but the sign-in may still work on ${nodes}, which did not answer.`);
  } catch (error) {
    const { message, status } = /** @type {Problem} */ (error);
    if (status === 401) return ""; // The login has already ended.
    return `This browser has forgotten the sign-in, but it may work until it expires. ${message}`;
  }
}

/** Tells the other tabs that the user has pressed "Sign out". They may have logins of their own, which have to end too. */
export const signOuts = new BroadcastChannel(STORAGE_KEY);
