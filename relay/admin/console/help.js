/** The Help dialog. It refers only to what every installed copy has: the console itself, and the command line. */

import { showDialog } from "./actions.js";
import { h, marked, pairs } from "./dom.js";

/** @type {[string, string, string][]} a question, and the URL name and the title of the page that answers it */
const QUESTIONS = [
  ["What is wrong, and when did it start?", "overview", "Overview"],
  ["Why does a job fail?", "queues", "Queues"],
  ["Who holds a lock?", "keys", "Keys"],
  ["Which plugin raised an error?", "application", "Application"],
  ["Where did a message go?", "trace", "Trace"],
  ["Why was a client rejected?", "refusals", "Rejections"],
  ["What does a setting do?", "settings", "Configuration"],
  ["What can a program ask the node?", "api", "API"],
];
/** @type {[string, string][]} */
const KEYS = [["/", "Search"], ["↑ ↓", "Move through a list"], ["← →", "Read a chart"], ["Esc", "Close the details"]];

/** @param {[string, string][]} unused the URL names and titles of the pages that the menu leaves out */
export function showHelp(unused) {
  /** @param {string} name @param {string} title */
  const link = (name, title) => h("a", { href: `#/${name}`, click: () => dialog.close() }, title);
  /** @type {[string, HTMLElement][]} */
  const answers = QUESTIONS.map(([question, name, title]) => [question, link(name, title)]);
  const form = h(
    "form",
    { method: "dialog" },
    h("h2", {}, "Help"),
    h("dl", { class: "facts" }, ...pairs(answers)),
    unused.length > 0 && h("h3", {}, "Pages for features that are not in use"),
    unused.length > 0 && h("p", { class: "names" }, ...unused.map(([name, title]) => link(name, title))),
    h("h3", {}, "Keyboard"),
    h("dl", { class: "shortcuts" }, ...pairs(KEYS)),
    h("h3", {}, "On the command line"),
    h("p", {}, ...marked("`relay --help-all` lists the commands, and `relay config docs` describes every setting.")),
    h("div", { class: "answers" }, h("button", {}, "Close")),
  );
  const dialog = h("dialog", { class: "help", "aria-label": "Help" }, form);
  void showDialog(dialog);
}
