/** The dialog that enqueues an edited copy of a job. */

/** @import {QueuedShown} from "./operations.js" */

import { action, send, showDialog, submitting } from "./actions.js";
import { toWritten } from "./body.js";
import { h, named } from "./dom.js";
import { Draft } from "./drafts.js";
import { BodyEditor, nameIn } from "./editor.js";
import { JsonText, sourceOf } from "./json.js";

const INBOX = "$inbox.";

/** Return the target of a push into a queue. An inbox is addressed through its user. @param {string} queue */
export const targetOf = (queue) => (queue.startsWith(INBOX) ? { user: queue.slice(INBOX.length) } : { queue });

/**
 * Let the user edit a job, and enqueue the result.
 * @param {string} queue
 * @param {QueuedShown} job
 */
export async function editCopy(queue, job) {
  const name = h("input", { id: "copy-name", value: job.name ?? "", required: true, dir: "auto", autocomplete: "off", spellcheck: "false" });
  const editor = new BodyEditor("copy-body", toWritten(job));
  const draft = new Draft("copy", queue, `${job.offset} ${job.at_ms}`).bind(name, editor.area, editor.format);

  async function enqueue() {
    const target = targetOf(queue);
    /** @type {any} */
    const metadata = job.metadata && new JsonText(sourceOf(job.metadata));
    const kept = { priority: job.priority ?? 0, ordering_key: job.ordering_key, metadata };
    const level = "user" in target ? 2 : undefined;
    const { offset, repeated } = await send("push", { ...target, level, name: nameIn(name), ...kept, ...editor.content() });
    draft.discard();
    dialog.close();
    return `The copy is job ${offset}${repeated ? ", from the earlier attempt" : ""}.`;
  }

  const cancel = () => {
    draft.discard();
    dialog.close();
  };
  const form = h(
    "form",
    { submit: submitting(enqueue) },
    h("h2", { id: "copy-title" }, `Copy job ${job.offset} of `, named(queue)),
    h("p", { class: "about" }, "The copy is due at once, with the same priority, ordering key and metadata. The original stays as it is."),
    h("label", { for: "copy-name" }, "Name"),
    name,
    h("label", { for: "copy-body" }, "Body"),
    editor.element,
    h("div", { class: "answers" }, h("button", { type: "button", click: cancel }, "Cancel"), action("Enqueue the copy", null, { needs: "publish" })),
  );
  const dialog = h("dialog", { class: "broad", "aria-labelledby": "copy-title" }, form);
  editor.area.autofocus = true;
  await showDialog(dialog);
}
