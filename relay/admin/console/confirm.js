/** The confirmation dialog shown before a change. */

import { h } from "./dom.js";

/**
 * Explain the consequences of an action, and wait for the user to confirm or cancel.
 * @param {string} title
 * @param {import("./dom.js").Child[]} happens the consequences, one sentence each
 * @param {string} action the label of the confirm button
 * @param {string} [wanted] the label of an optional text field
 * @param {string} [dismissal] the label of the button that changes nothing
 * @returns {Promise<string | null>} the entered text, or null if the user cancelled
 */
export function confirm(title, happens, action, wanted, dismissal = "Cancel") {
  const text = h("input", { maxlength: 200, autocomplete: "off", dir: "auto", id: "confirm-text" });
  const dialog = h(
    "dialog",
    { "aria-labelledby": "confirm-title", "aria-describedby": "confirm-happens" },
    h(
      "form",
      { method: "dialog" },
      h("h2", { id: "confirm-title" }, title),
      h("ul", { id: "confirm-happens" }, ...happens.filter(Boolean).map((each) => h("li", {}, each))),
      wanted ? h("label", { for: "confirm-text" }, wanted) : null,
      wanted ? text : null,
      h("div", { class: "answers" }, h("button", { type: "button", autofocus: true, click: () => dialog.close() }, dismissal),
        h("button", { value: "yes", class: "main bad" }, action)),
    ),
  );
  document.body.append(dialog);
  dialog.showModal();
  return new Promise((resolve) =>
    dialog.addEventListener("close", () => {
      dialog.remove();
      resolve(dialog.returnValue === "yes" ? text.value.trim() : null);
    }));
}
