/**
 * The console's entry point: handles signing in, and routes URLs to pages.
 *
 *     /console#/sessions/ID?q=ann    a page, the selected item and the page's state; can be bookmarked
 *     /console#relay_…               a single-use ticket, which is removed from the URL immediately
 *
 * Browsers do not send the fragment (after #) to any server.
 */

import { authEvents, Problem, restoreLogin, signIn, signOut, who } from "./api.js";
import { Banner } from "./banner.js";
import { channels } from "./channels.js";
import { Cluster } from "./cluster.js";
import { h, put } from "./dom.js";
import { Log, Refusals } from "./log.js";
import { Maintenance } from "./maintenance.js";
import { Overview } from "./overview.js";
import { procedures } from "./procedures.js";
import { queues } from "./queues.js";
import { Reference } from "./reference.js";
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
  ["Browse", {
    overview: ["Overview", (_, state) => new Overview(state)], sessions: ["Sessions", sessions], users: ["Users", users], channels: ["Channels", channels],
    procedures: ["Procedures", procedures], queues: ["Queues", queues], webhooks: ["Webhooks", webhooks], cluster: ["Cluster", () => new Cluster()],
  }],
  ["Developer tools", {
    trace: ["Trace", (_, state) => new Trace(state)], try: ["Try", (_, state) => new Try(state)], tokens: ["Tokens", () => new Tokens()], api: ["API", (_, state) => new Reference(state)],
  }],
  ["Operations", {
    refusals: ["Rejections", (_, state) => new Refusals(state)], log: ["Log", (_, state) => new Log(state)], maintenance: ["Maintenance", (_, state) => new Maintenance(state)], settings: ["Configuration", (_, state) => new Settings(state)],
  }],
];
const PAGES = Object.assign({}, ...GROUPS.map(([, pages]) => pages));
const THEMES = ["auto", "light", "dark"];
const THEME = "relay-console-theme";

/** @type {Page | undefined} */
let page;
/** @type {Banner | undefined} */
let banner;
let shown = "";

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
  return { name: name in PAGES ? name : "overview", id: thing, state: new URLSearchParams(query) };
}

/** Show the page named in the URL. */
function go() {
  const { name, id, state } = address();
  const main = document.querySelector("main.page");
  if (!main) return;
  if (page?.open && name === shown && `${page.state}` === `${state}`) return page.open(id);
  page?.close();
  shown = name;
  /** @type {[string, Make]} */
  const [title, make] = PAGES[name];
  page = make(id, state);
  document.title = `${title} · relay`;
  put(main, banner?.element, page.element);
  places(false);
  const button = document.querySelector(".menu");
  if (button) button.textContent = title;
  for (const link of document.querySelectorAll("nav.places a")) {
    if (link.getAttribute("href") === `#/${name}`) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
}

/** Open, close or toggle the navigation menu on narrow screens. @param {boolean} [open] */
function places(open) {
  const bar = document.querySelector(".bar");
  const now = bar?.classList.toggle("open", open);
  bar?.querySelector(".menu")?.setAttribute("aria-expanded", String(now ?? false));
}

function leave() {
  page?.close();
  page = undefined;
  banner?.close();
}

/** Render the navigation, then the current page. */
function enter() {
  banner?.close();
  banner = new Banner();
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
        h("div", { role: "group", "aria-label": title }, ...Object.entries(pages).map(([name, [each]]) => h("a", { href: `#/${name}`, click: () => places(false) }, each))))),
      h("div", { class: "me" }, h("span", { class: "who", title: who() }, h("small", {}, "Signed in as "), h("bdi", {}, who())), themes(),
        h("button", { type: "button", id: "sign-out", click: () => {
          signOut();
          ask();
        } }, "Sign out")),
    ),
    h("main", { class: "page", id: "main", tabindex: -1 }),
  );
  go();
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
      failed.textContent = /** @type {Error} */ (error).message;
      failed.hidden = false;
      key.select();
    }
    button.disabled = false;
  };
  put(
    document.body,
    h("main", { class: "door" }, h("form", { class: "card", submit }, h("img", { src: "./icon.svg", alt: "", width: 44, height: 44 }),
      h("h1", {}, "relay console"), h("input", { autocomplete: "username", value: "relay console", hidden: true }), h("label", { for: "key" }, "API key"), key, failed, button,
      h("p", { class: "about" }, "Create a key with ", h("code", {}, "relay key api NAME --role operate"), ". The browser stores a temporary key, never your own."))),
  );
  key.focus();
}

/** Sign in with a ticket from the URL or with the stored login, or else show the sign-in form. */
async function start() {
  const ticket = /^#(relay_[\w-]+)$/.exec(location.hash)?.[1];
  if (ticket) {
    history.replaceState(null, "", location.pathname);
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
    /** @type {HTMLElement | null} */ (document.querySelector(".detail .close"))?.click();
  }
});
window.addEventListener("hashchange", () => (/^#relay_/.test(location.hash) ? void start() : go()));
authEvents.addEventListener("out", () => ask("You were signed out because your sign-in expired or the node restarted."));
applyTheme();
await start();
