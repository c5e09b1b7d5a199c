/**
 * The console's entry point: handles signing in, and routes URLs to pages.
 *
 *     /console?realm=acme#/sessions/ID?q=ann    a realm, a page, the selected item and the page's state; can be bookmarked
 *     /console#relay_…                          a single-use ticket, which is removed from the URL immediately
 *
 * Browsers do not send the fragment (after #) to any server.
 */

import { authEvents, may, ownRealm, Problem, realm, restoreLogin, signIn, signOut, signOuts, SITE_LOGIN, who } from "./api.js";
import { Application } from "./application.js";
import { Banner } from "./banner.js";
import { bridges } from "./bridges.js";
import { channels, retained } from "./channels.js";
import { Cluster } from "./cluster.js";
import { dismissNotices, h, marked, notices, notify, put, settleAddress, svg } from "./dom.js";
import { discardDrafts } from "./drafts.js";
import { Features, OPTIONAL_PAGES } from "./features.js";
import { showHelp } from "./help.js";
import { keys } from "./keys.js";
import { Log, Refusals } from "./log.js";
import { Maintenance } from "./maintenance.js";
import { Network } from "./network.js";
import { describeNode } from "./nodes.js";
import { Overview } from "./overview.js";
import { procedures } from "./procedures.js";
import { queues } from "./queues.js";
import { addressIn, realmChooser, realms } from "./realms.js";
import { Reference } from "./reference.js";
import { rooms } from "./rooms.js";
import { schedules } from "./schedules.js";
import { sessions } from "./sessions.js";
import { Settings } from "./settings.js";
import { Tokens } from "./tokens.js";
import { Trace } from "./trace.js";
import { Try } from "./try.js";
import { users } from "./users.js";
import { webhooks } from "./webhooks.js";

/**
 * @typedef {object} Page
 * @property {string} title
 * @property {HTMLElement} element
 * @property {() => void} close
 * @property {(id: string) => void} [open] opens an item's details, or closes them if `id` is ''
 * @property {HTMLInputElement} [search] focused by the / key
 * @property {URLSearchParams} [state] the page's filters and other options
 */

/** @typedef {(id: string, state: URLSearchParams) => Page} Make */

/** @type {[string, Record<string, [string, Make]>][]} navigation groups, each mapping URL names to a title and a page factory */
const GROUPS = [
  ["Monitor", {
    overview: ["Overview", (_, state) => new Overview(state)], sessions: ["Sessions", sessions], users: ["Users", users], channels: ["Channels", channels],
    procedures: ["Procedures", procedures], queues: ["Queues", queues], keys: ["Keys", keys], rooms: ["Rooms", rooms], webhooks: ["Webhooks", webhooks], cluster: ["Cluster", () => new Cluster()],
    network: ["Network", (_, state) => new Network(state)],
    bridges: ["Bridges", bridges],
    application: ["Application", (_, state) => new Application(state)],
  }],
  ["Develop", {
    trace: ["Trace", (_, state) => new Trace(state)], try: ["Try", (_, state) => new Try(state)], tokens: ["Tokens", () => new Tokens()], api: ["API", (_, state) => new Reference(state)],
  }],
  ["Operate", {
    refusals: ["Rejections", (_, state) => new Refusals(state)], log: ["Log", (_, state) => new Log(state)], maintenance: ["Maintenance", (_, state) => new Maintenance(state)], settings: ["Configuration", (_, state) => new Settings(state)],
  }],
];
/** @type {Record<string, [string, Make, string]>} pages that are reached from another page, with that page's URL name */
const SUBPAGES = { retained: ["Last values", retained, "channels"], schedules: ["Schedules", schedules, "queues"], realms: ["Realms", realms, "realms"] };
/** What a page shows of all realms, whichever is chosen. @type {Record<string, string>} */
const ACROSS_REALMS = {
  overview: "The charts and totals cover", keys: "Keys, locks and leases belong to",
  ...Object.fromEntries(["cluster", "application", "log", "maintenance", "settings", "realms"].map((name) => [name, "This page covers"])),
};
const PAGES = Object.assign({}, SUBPAGES, ...GROUPS.map(([, pages]) => pages));
/** SVG paths in a square of 16 units. @type {Record<string, string>} */
const ICONS = {
  overview: "M1 9h3l2-6 4 10 2-5h3", sessions: "M2 3h12v8H2zM5 14h6", users: "M8 8a3 3 0 1 0-.1 0M2 15c1-6 11-6 12 0", channels: "M7 2 5 14m6-12L9 14M3 6h11M2 10h11",
  procedures: "M2 5h12l-3-3m3 9H2l3 3", queues: "M2 4v8m4-8v8m3-4h6l-3-3m3 3-3 3", webhooks: "M7 3H2v11h11V9M7 9l7-7h-4m4 0v4", cluster: "M6 1h4v4H6zM1 11h4v4H1zm10 0h4v4h-4zM3 11l5-6 5 6",
  keys: "M2 3h3v3H2zm6 1.5h6M2 10h3v3H2zm6 1.5h6",
  rooms: "M2 2h12v12H2zM5 5h1m1.5 3h1m1.5 3h1",
  network: "M8 2a6 6 0 1 0 .1 0M2 8h12M8 2c-3.5 3-3.5 9 0 12c3.5-3 3.5-9 0-12",
  application: "M5 1v4m6-4v4M3 5h10v3a5 4 0 0 1-10 0zM8 12v3",
  bridges: "M1 12h14M3 12V4m10 8V4M3 5c2 5 8 5 10 0M8 9v3",
  trace: "M2 3h6M5 8h6m-2 5h5", try: "M4 2v12l9-6z", tokens: "M5 8a3 3 0 1 0 .1 0M7 9l7-7m-2 2 2 2", api: "M5 4 1 8l4 4m6-8 4 4-4 4",
  refusals: "M8 2a6 6 0 1 0 .1 0M4 4l8 8", log: "M3 1h10v14H3zm3 4h4M6 8h4m-4 3h2", maintenance: "M2 14l6-6a4 4 0 0 1 3-6v3h3A4 4 0 0 1 8 8", settings: "M2 5h12M2 11h12M6 3v4m4 2v4",
};
const WAYS_IN = "A node on a terminal prints a link that signs you in. If it has a configuration file, you can also run "
  + "`relay key api NAME --role operate --add-to FILE`, and reload the node. The browser stores a temporary key, never your own.";
const THEMES = ["auto", "light", "dark"];
const THEME = "relay-console-theme";

/** @type {Page | undefined} */
let page;
/** @type {Banner | undefined} */
let banner;
/** @type {Features | undefined} */
let features;
let shown = "";
/** Says whose data the page has. */
let scope = h("div");
const source = h("span");
/** The part of the URL that named the realm when the navigation was rendered. */
let enteredSearch = "";

/** Parse the URL into the page name, the selected item and the page's state. */
function address() {
  const [path, query = ""] = location.hash.replace(/^#\/?/, "").split("?");
  const [name, id = ""] = path.split("/");
  let thing = "";
  try {
    thing = decodeURIComponent(id);
  } catch {
    // The URL has an invalid % escape, so select nothing.
  }
  return { name: Object.hasOwn(PAGES, name) ? name : "overview", id: thing, state: new URLSearchParams(query) };
}

/** Show the page named in the URL. */
function go() {
  const { name, id, state } = address();
  const main = document.querySelector("main.page");
  if (!main) return;
  closeDialogs();
  settleAddress();
  if (page?.open && name === shown && `${page.state}` === `${state}`) return page.open(id);
  page?.close();
  shown = name;
  /** @type {[string, Make, string?]} */
  const [title, make, place = name] = PAGES[name];
  page = make(id, state);
  document.title = `${title} · relay`;
  put(main, scope, banner?.element, page.element);
  places(false);
  const button = document.querySelector(".menu");
  if (button) button.textContent = title;
  for (const link of document.querySelectorAll("nav.places a")) {
    if (link.getAttribute("href") === `#/${place}`) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  describeSurroundings();
}

function describeSurroundings() {
  const isAcrossRealms = shown in ACROSS_REALMS && !(shown === "realms" && ownRealm());
  put(source, `${isAcrossRealms ? `${ACROSS_REALMS[shown]} all realms. ` : ""}Served by ${describeNode()}.`);
  hideUnused();
}

/** Leave the pages that are unused, or closed to this login, out of the menu, except for the current one. */
function hideUnused() {
  for (const link of document.querySelectorAll("nav.places a")) {
    const name = link.getAttribute("href")?.replace("#/", "") ?? "";
    const isUseless = features?.isUnused(name) || (name === "keys" && !may("admin"));
    link.toggleAttribute("hidden", isUseless && !link.hasAttribute("aria-current"));
  }
}

/** Open, close or toggle the navigation menu on narrow screens. @param {boolean} [open] */
function places(open) {
  const bar = document.querySelector(".bar");
  const now = bar?.classList.toggle("open", open);
  bar?.querySelector(".menu")?.setAttribute("aria-expanded", String(now ?? false));
}

function closeDialogs() {
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
}

function leave() {
  closeDialogs();
  page?.close();
  page = undefined;
  banner?.close();
  features?.close();
}

/** End the login, and discard what the user has typed, including the form that the URL may hold. */
async function signOutHere() {
  leave();
  dismissNotices();
  discardDrafts();
  history.replaceState(null, "", location.hash.split("?")[0]);
  ask(who() && (await signOut()));
}

/** Render the navigation, then the current page. */
function enter() {
  leave();
  banner = new Banner();
  features = new Features(describeSurroundings);
  const wanted = new URLSearchParams(location.search).get("realm") ?? realm();
  history.replaceState(history.state, "", addressIn(realm(), location.hash));
  enteredSearch = location.search;
  scope = h("div", { class: "scope" }, realmChooser(), source);
  put(
    document.body,
    h("a", { class: "skip", href: "#main", click: (/** @type {Event} */ event) => {
      event.preventDefault();
      document.querySelector("main")?.focus();
    } }, "Skip to content"),
    h(
      "header",
      { class: "bar" },
      h("a", { class: "brand", href: "#/overview" }, h("img", { src: "./icon.svg", alt: "", width: 26, height: 26 }), "relay"),
      h("button", { type: "button", class: "menu", "aria-expanded": "false", "aria-controls": "places", click: () => places() }),
      h("nav", { class: "places", id: "places", "aria-label": "Console" }, ...GROUPS.map(([title, pages]) =>
        h("div", { role: "group", "aria-label": title }, h("small", { "aria-hidden": "true" }, title), ...Object.entries(pages).map(([name, [each]]) => h("a", { href: `#/${name}`, click: () => places(false) },
          svg("svg", { viewBox: "0 0 16 16", "aria-hidden": "true" }, svg("path", { d: ICONS[name] })), each))))),
      h("div", { class: "me" }, h("span", { class: "who", title: who() }, h("small", {}, "Signed in as "), h("bdi", {}, who())), themes(),
        h("button", { type: "button", id: "help", click: help }, "Help"),
        h("button", { type: "button", id: "sign-out", hidden: SITE_LOGIN, click: () => {
          signOuts.postMessage(null);
          void signOutHere();
        } }, "Sign out")),
    ),
    h("main", { class: "page", id: "main", tabindex: -1 }),
    notices,
  );
  go();
  if (wanted !== realm()) notify(`The link is for the realm ${wanted}, but your key belongs to ${realm()}.`, "refused");
}

function help() {
  showHelp(OPTIONAL_PAGES.filter((name) => features?.isUnused(name)).map((name) => [name, PAGES[name][0]]));
}

/** Create the button that cycles through the system, light and dark themes. */
function themes() {
  const button = h("button", { type: "button", class: "theme", click: () => {
    const next = THEMES[(THEMES.indexOf(document.documentElement.dataset.theme ?? "auto") + 1) % THEMES.length];
    localStorage.setItem(THEME, next);
    applyTheme();
    label();
  } });
  const label = () => put(button, `Theme: ${document.documentElement.dataset.theme}`);
  label();
  return button;
}

function applyTheme() {
  const theme = localStorage.getItem(THEME) ?? "auto";
  document.documentElement.dataset.theme = THEMES.includes(theme) ? theme : "auto";
}

/**
 * Show the sign-in form.
 * @param {string} [problem] why the previous attempt or sign-in failed
 */
function ask(problem = "") {
  leave();
  document.title = "relay console";
  const key = h("input", { id: "key", type: "password", autocomplete: "current-password", required: true, spellcheck: "false" });
  const failed = h("p", { class: "failed", role: "alert", hidden: !problem }, problem);
  const button = h("button", { class: "main" }, "Sign in");
  const submit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    button.disabled = true;
    try {
      await signIn(key.value.trim());
      enter();
    } catch (error) {
      const { message } = /** @type {Error} */ (error);
      const remedy = ". Enter the whole key, not its name or hash. A new key works once the node has reloaded its configuration.";
      failed.textContent = message.startsWith("unknown API key") ? message + remedy : message;
      failed.hidden = false;
      key.select();
    }
    button.disabled = false;
  };
  put(
    document.body,
    h("main", { class: "door" }, h("form", { class: "card", submit }, h("img", { src: "./icon.svg", alt: "", width: 44, height: 44 }),
      h("h1", {}, "relay console"), h("input", { autocomplete: "username", value: "relay console", hidden: true }), h("label", { for: "key" }, "API key"), key, failed, button,
      h("p", { class: "about" }, ...marked(WAYS_IN)))),
    notices,
  );
  key.focus();
}

/**
 * Say why the site's login does not open the console. Only the site can sign the user in again.
 * @param {string} problem
 */
function showSiteProblem(problem) {
  leave();
  put(
    document.body,
    h("main", { class: "door" }, h("div", { class: "card" }, h("h1", {}, "relay console"), h("p", { class: "failed", role: "alert" }, problem),
      h("button", { type: "button", class: "main", click: () => location.reload() }, "Reload"))),
  );
}

/** Open the console as the user whom the site has signed in. */
async function startWithSiteLogin() {
  try {
    await signIn("");
  } catch (error) {
    return showSiteProblem(/** @type {Error} */ (error).message);
  }
  enter();
}

/** Sign in with a ticket from the URL or with the stored login, or else show the sign-in form. */
async function start() {
  if (SITE_LOGIN) return startWithSiteLogin();
  const ticket = /^#(relay_[\w-]+)$/.exec(location.hash)?.[1];
  if (ticket) {
    history.replaceState(null, "", location.pathname + location.search);
    try {
      await signIn(ticket);
    } catch (error) {
      const used = error instanceof Problem && error.status === 401;
      return ask(used ? "This link has expired or was already used. Sign in with an API key, or restart the node for a new link." : String(error));
    }
  } else if (!restoreLogin()) return ask();
  enter();
}

document.addEventListener("keydown", (event) => {
  const typing = event.target instanceof Element && event.target.closest("input, select, textarea, dialog");
  if (event.key === "/" && !typing && page?.search && !event.ctrlKey && !event.metaKey && !event.altKey) {
    event.preventDefault();
    page.search.select();
  } else if (event.key === "Escape" && !document.querySelector("dialog[open]")) {
    dismissNotices();
    /** @type {HTMLElement | null} */ (document.querySelector(".detail .close"))?.click();
  }
});
window.addEventListener("hashchange", () => (/^#relay_/.test(location.hash) ? void start() : go()));
authEvents.addEventListener("out", (event) => {
  const { detail } = /** @type {CustomEvent<string>} */ (event);
  if (SITE_LOGIN) showSiteProblem("The site has signed you out.");
  else ask(`You were signed out: ${detail.startsWith("unknown API key") ? "the sign-in expired, or the node restarted" : detail}.`);
});
authEvents.addEventListener("changed", enter);
signOuts.addEventListener("message", () => SITE_LOGIN || void signOutHere());
applyTheme();
await start();

// Back can lead to an address of an earlier login, in another realm. That fires no `hashchange`.
addEventListener("popstate", () => page && location.search !== enteredSearch && enter());
// A page that the browser has kept for Back still has its login and its data, even after "Sign out" on a later one.
addEventListener("pageshow", ({ persisted }) => persisted && location.reload());
