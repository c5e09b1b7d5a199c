/** The Try page: publishes, subscribes, pushes and calls, and shows the equivalent curl, Python and JavaScript. */

/** @import {Page} from "./main.js" */
/** @import {Procedure, Schema} from "./signature.js" */

import { action, copyButton, onAllNodes, send, submitting } from "./actions.js";
import { ask, inRealm, may, realm, who } from "./api.js";
import { sampleRequest } from "./body.js";
import { h, notify, put, share, update } from "./dom.js";
import { Draft } from "./drafts.js";
import { BodyEditor, nameIn } from "./editor.js";
import { micros, several } from "./format.js";
import { isJson } from "./json.js";
import { explainKey, LANGUAGES, writeSample } from "./samples.js";
import { Signature } from "./signature.js";
import { Subscription } from "./subscription.js";
import { whole } from "./value.js";

const KINDS = {
  publish: { title: "Publish", name: "Channel", about: "Send to all subscribers of a channel" },
  subscribe: { title: "Subscribe", name: "Channel or pattern", about: "Show a channel's events as they arrive" },
  push: { title: "Push", name: "Message name", about: "Send to a user or a session, or enqueue in a queue" },
  call: { title: "Call", name: "Procedure", about: "Call a procedure and wait for the result" },
};
const TARGETS = { user: "User", session: "Session", queue: "Queue" };

/** @typedef {keyof typeof KINDS} Kind */

/** @implements {Page} */
export class Try {
  title = "Try";

  /** @param {URLSearchParams} state */
  constructor(state) {
    this.state = state;
    this.draft = new Draft("try");
    this.#restoreState();
    const wanted = state.get("what") ?? "";
    /** @type {Kind} */
    this.kind = Object.hasOwn(KINDS, wanted) ? /** @type {Kind} */ (wanted) : "publish";
    this.language = Object.keys(LANGUAGES).find((each) => each === state.get("language")) ?? "curl";
    const changed = () => this.#changed();
    this.name = h("input", { id: "try-name", value: state.get("name") ?? state.get("channel") ?? "", dir: "auto", autocomplete: "off", spellcheck: "false", required: true, input: changed });
    this.nameLabel = h("label", { for: "try-name" });
    /** The plugins' procedures, once the first call form has asked for them. @type {Map<string, Procedure> | undefined} */
    this.procedures = undefined;
    this.picker = h("select", { id: "try-procedures", "aria-label": "Procedures of the plugins", change: () => this.#choose(this.picker.value) });
    this.summary = h("p", { id: "try-summary", class: "about" });
    /** The types to which the procedures refer. @type {Record<string, Schema>} */
    this.schemas = {};
    this.signature = new Signature("card");
    const target = /** @type {(keyof typeof TARGETS)[]} */ (Object.keys(TARGETS)).find((each) => state.get(each)) ?? "user";
    this.target = h("select", { "aria-label": "Target", change: changed }, ...Object.entries(TARGETS).map(([value, label]) => h("option", { value, selected: value === target }, label)));
    this.to = h("input", { value: state.get(target) ?? "", dir: "auto", autocomplete: "off", spellcheck: "false", "aria-label": "Name of the user, session or queue", input: changed });
    this.targets = h("div", { class: "pair" }, this.target, this.to);
    const written = { format: state.get("format") ?? "auto", value: state.get("value") ?? '{"text": "hi"}', codec: state.get("codec") ?? undefined };
    this.editor = new BodyEditor("try-value", written, changed);
    this.retained = h("input", { type: "checkbox", id: "try-retained", checked: state.has("retained"), change: changed });
    this.retainedLabel = h("label", { class: "tick" }, this.retained, "Keep it as the last value");
    this.metadata = h("input", { id: "try-metadata", value: state.get("metadata"), placeholder: '{"tenant": "north"}', autocomplete: "off", spellcheck: "false", input: changed });
    this.metadataLabel = h("label", { for: "try-metadata" }, "Metadata ", h("small", {}, "optional"));
    this.buttons = h("div", { class: "actions" });
    this.keyNote = h("small", { class: "about" });
    this.message = h("label", { for: "try-value" }, "Message");
    this.readOnly = h("p", { class: "about" }, "Your API key is read-only. Sending requires one with the role publish or operate.");
    this.subscription = new Subscription();
    this.answer = h("div", { class: "answer", role: "status" });
    this.code = h("pre", { class: "value code", tabindex: 0 });
    this.element = h("div", {}, h("header", { class: "head" }, h("div", {}, h("h1", {}, "Try"), h("p", { class: "under" }, "Send or receive messages through the HTTP API."))),
      h("div", { class: "cards low" },
        h("form", { class: "card form", submit: submitting(() => this.go()) },
          this.#kinds(), this.nameLabel, this.picker, this.name, this.summary, this.targets, this.message, this.editor.element,
          this.metadataLabel, this.metadata, this.retainedLabel, this.buttons, this.readOnly, this.answer),
        h("section", { class: "card form" }, h("h2", {}, "The same request in code"), this.#languages(), this.code,
          h("div", { class: "actions" }, copyButton("Copy", () => this.code.textContent ?? ""), this.keyNote))),
      this.signature.element, this.subscription.element);
    this.#written();
  }

  /** Take the form from the draft, unless the URL has one that is not left over from an earlier login. */
  #restoreState() {
    const draft = this.draft.read();
    const typedBy = history.state?.typedBy;
    const isLeftOver = typedBy !== undefined && (typedBy !== who() || draft === undefined);
    if (this.state.size && !isLeftOver) return;
    for (const name of [...this.state.keys()]) this.state.delete(name);
    for (const [name, value] of new URLSearchParams(draft)) this.state.set(name, value);
    this.#share({});
  }

  /** @param {Record<string, string>} changes */
  #share(changes) {
    share(this.state, changes, { typedBy: who() });
    if (this.state.size) this.draft.write(`${this.state}`);
  }

  close() {
    this.subscription.stop();
  }

  #kinds() {
    return h("fieldset", { class: "choice" }, h("legend", { class: "unseen" }, "Operation"), ...Object.entries(KINDS).map(([kind, { title, about }]) =>
      h("label", { title: about }, h("input", { type: "radio", name: "kind", checked: kind === this.kind, change: () => {
        this.kind = /** @type {Kind} */ (kind);
        this.#changed();
      } }), h("span", {}, title))));
  }

  #languages() {
    return h("fieldset", { class: "choice" }, h("legend", { class: "unseen" }, "Language"), ...Object.keys(LANGUAGES).map((language) =>
      h("label", {}, h("input", { type: "radio", name: "language", checked: language === this.language, change: () => {
        this.language = language;
        this.#changed();
      } }), h("span", {}, language))));
  }

  /** List the plugins' procedures, and fill in an example if the page was opened for one of them. */
  async #loadProcedures() {
    this.procedures = new Map();
    try {
      /** @type {any} */
      const { openapi } = await ask("application.openapi", {});
      this.schemas = openapi.components.schemas;
      for (const { post } of Object.values(openapi.paths)) this.procedures.set(post.operationId, post);
    } catch (error) {
      /** A key that is limited to a realm may not see the application. @type {any} */
      const { status, message } = error;
      if (status !== 403) notify(message, "refused");
    }
    const names = [...this.procedures.keys()];
    put(this.picker, h("option", { value: "" }, "Choose a procedure"), ...names.map((name) => h("option", { value: name }, name)));
    const isUnwritten = !this.state.has("value") && this.editor.area.value === this.editor.untouched;
    if (isUnwritten && this.kind === "call") this.#choose(nameIn(this.name));
    this.#written();
  }

  /** Fill in a procedure's name and an example of its argument. @param {string} name */
  #choose(name) {
    const procedure = this.procedures?.get(name);
    if (!procedure) return;
    this.name.value = name;
    this.editor.fill(JSON.stringify(procedure.requestBody?.content["application/json"]?.example, null, 2) ?? "");
    this.#changed();
  }

  /** Show the list of procedures, and the description of the one that the form names. */
  #showProcedures() {
    const calls = this.kind === "call";
    if (calls && !this.procedures) void this.#loadProcedures();
    const name = nameIn(this.name);
    const procedure = calls ? this.procedures?.get(name) : undefined;
    this.picker.hidden = !calls || !this.procedures?.size;
    this.picker.value = procedure ? name : "";
    this.summary.textContent = procedure?.summary ?? "";
    this.summary.hidden = !procedure?.summary;
    this.signature.show(procedure, this.schemas);
  }

  /** Build the request from the form. @returns {Record<string, unknown>} */
  #request() {
    const name = nameIn(this.name);
    if (this.kind === "subscribe") return { channel: name };
    const to = nameIn(this.to);
    const value = { ...this.editor.content(), metadata: this.#metadata() };
    if (this.kind === "publish") return { channel: name, ...value, retained: this.retained.checked || undefined };
    return { name, ...(this.kind === "push" && to && { [this.target.value]: to }), ...value };
  }

  #metadata() {
    const text = this.metadata.value.trim();
    if (text && !isJson(text)) throw new Error('Write the metadata as JSON, as in {"tenant": "north"}.');
    return text ? JSON.parse(text) : undefined;
  }

  /** Put the form into the draft, and into the URL, which shares it. */
  #changed() {
    this.#written();
    const { area, untouched, initial, format } = this.editor;
    if (area.value !== untouched || this.state.has("value")) this.state.set("value", area.value === untouched ? initial.value : area.value);
    this.#share({
      what: this.kind, name: this.name.value, channel: "", user: "", session: "", queue: "", [this.target.value]: this.to.value,
      format: format.value === "auto" ? "" : format.value, metadata: this.metadata.value, retained: this.retained.checked ? "1" : "",
      language: this.language === "curl" ? "" : this.language,
    });
  }

  /** Update the labels and the code sample after the form changes. */
  #written() {
    this.nameLabel.textContent = KINDS[this.kind].name;
    this.#showProcedures();
    this.targets.hidden = this.kind !== "push";
    const subscribes = this.kind === "subscribe";
    for (const element of [this.message, this.editor.element, this.metadataLabel, this.metadata, this.answer]) element.hidden = subscribes;
    this.retainedLabel.hidden = this.kind !== "publish";
    this.readOnly.hidden = subscribes || may("publish");
    const needs = subscribes ? "read" : "publish";
    update(this.buttons, action(subscribes ? "Subscribe" : "Send", null, { needs }));
    put(this.keyNote, ...explainKey(needs, realm()));
    try {
      this.code.textContent = writeSample(this.language, subscribes ? "channel.follow" : this.kind, sampleRequest(inRealm(/** @type {import("./body.js").Content} */ (this.#request()))));
    } catch (error) {
      this.code.textContent = /** @type {Error} */ (error).message;
    }
  }

  async go() {
    const { kind } = this;
    if (kind === "subscribe") return void this.subscription.start(nameIn(this.name));
    const began = performance.now();
    put(this.answer);
    /** @type {any} */
    const reply = await send(kind, /** @type {any} */ (this.#request()));
    const took = micros((performance.now() - began) * 1000);
    put(this.answer, h("h2", {}, "Response"), whole(kind === "call" ? reply : { body: reply }), h("p", { class: "about" }, `Round trip: ${took}`));
    if (kind === "call") return "The call has returned.";
    if (reply.repeated) return "The earlier attempt had sent it.";
    // With a history that the nodes share, `reached` counts only the sessions of one process.
    return onAllNodes(reply, reply.offset ? `Stored at offset ${reply.offset}.` : `Sent to ${several(reply.reached ?? 0, "session")}.`);
  }
}
