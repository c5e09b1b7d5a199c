/** The dialog that enqueues an edited copy of a job. */

/** @import {QueuedShown} from "./operations.js" */

import { ask } from "./api.js";
import { toWritten } from "./body.js";
import { h, named } from "./dom.js";
import { BodyEditor, nameIn } from "./editor.js";
import { JsonText, sourceOf } from "./json.js";

const INBOX = "$inbox.";

/** Return the target of a push into a queue. An inbox is addressed through its user. @param {string} queue */
export const targetOf = (queue) => (queue.startsWith(INBOX) ? { user: queue.slice(INBOX.length) } : { queue });

/**
 * Let the user edit a job, and enqueue the result.
 * @param {string} queue
 * @param {QueuedShown} job
 * @returns {Promise<number | undefined>} the offset of the copy, or undefined if the user cancelled
 */
export function enqueueCopy(queue, job) {
  const name = h("input", { id: "copy-name", value: job.name ?? "", required: true, dir: "auto", autocomplete: "off", spellcheck: "false" });
  const editor = new BodyEditor("copy-body", toWritten(job));
  const failed = h("p", { class: "failed", role: "alert", hidden: true });
  const send = h("button", { class: "main" }, "Enqueue the copy");
  /** @type {number | undefined} */
  let offset;

  async function submit(/** @type {Event} */ event) {
    event.preventDefault();
    send.disabled = true;
    const target = targetOf(queue);
    /** @type {any} */
    const metadata = job.metadata && new JsonText(sourceOf(job.metadata));
    const kept = { priority: job.priority ?? 0, ordering_key: job.ordering_key, metadata };
    try {
      const level = "user" in target ? 1 : undefined;
      ({ offset } = await ask("push", { ...target, level, name: nameIn(name), ...kept, ...editor.content() }));
      dialog.close();
    } catch (error) {
      failed.textContent = /** @type {Error} */ (error).message;
      failed.hidden = false;
    }
    send.disabled = false;
  }

  const form = h(
    "form",
    { submit },
    h("h2", { id: "copy-title" }, `Copy job ${job.offset} of `, named(queue)),
    h("p", { class: "about" }, "The copy is due at once, with the same priority, ordering key and metadata. The original stays as it is."),
    h("label", { for: "copy-name" }, "Name"),
    name,
    h("label", { for: "copy-body" }, "Body"),
    editor.element,
    failed,
    h("div", { class: "answers" }, h("button", { type: "button", click: () => dialog.close() }, "Cancel"), send),
  );
  const dialog = h("dialog", { class: "broad", "aria-labelledby": "copy-title" }, form);
  document.body.append(dialog);
  dialog.showModal();
  editor.area.focus();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => {
      dialog.remove();
      resolve(offset);
    });
  });
}
