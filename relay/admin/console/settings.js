/** The Configuration page: the active settings with their descriptions, and checking and reloading the file. */

/** @import {ConfigChanges, SettingShown} from "./operations.js" */

import { action, confirm, send, submitting } from "./actions.js";
import { ask, Problem } from "./api.js";
import { h, marked, put, searchField, share, toolbar, update } from "./dom.js";
import { Draft } from "./drafts.js";
import { several } from "./format.js";
import { chooser, describeNode } from "./nodes.js";
import { Polled } from "./reader.js";

/** Return whether the operator has changed a setting. @param {SettingShown} setting */
const isChanged = (setting) => !setting.default;

export class Settings extends Polled {
  /** @param {URLSearchParams} state */
  constructor(state) {
    super("Configuration", 5000);
    this.state = state;
    /** @type {readonly SettingShown[]} */
    this.all = [];
    this.file = "";
    this.search = searchField("Search settings", state, () => this.draw());
    this.only = h("input", { type: "checkbox", id: "changed", checked: !state.has("all"), change: () => {
      share(state, { all: this.only.checked ? "" : "1" });
      this.draw();
    } });
    this.notes = h("div", { role: "status" });
    this.body = h("div", { class: "cards stack" });
    this.buttons = h("span", { class: "actions" });
    this.tools.append(chooser(state), this.buttons);
    this.text = h("textarea", { id: "config-text", rows: 12, spellcheck: "false", class: "code", dir: "ltr", required: true, placeholder: "limits:\n  frame_bytes_max: 65536" });
    new Draft("configuration").bind(this.text);
    this.other = h("details", { class: "card note", open: Boolean(this.text.value) }, h("summary", {}, "Check another configuration"), h("form", { class: "form", submit: submitting(() => this.check(this.text.value)) },
      h("label", { for: "config-text" }, "Configuration ", h("small", {}, "YAML, JSON or TOML; it is not applied or saved")), this.text, h("div", { class: "actions" }, action("Check", null, { needs: "admin" }))));
    this.element.append(this.notes, this.other, toolbar(this.search, h("label", { class: "tick", for: "changed" }, this.only, "Show only changed settings")), this.body);
    void this.read();
  }

  /** The selected node, or '' for this one. */
  get node() {
    return this.state.get("node") ?? "";
  }

  async load() {
    const found = await ask("node.config", { node: this.node });
    if (this.closed) return;
    this.all = found.settings;
    this.file = found.file;
    const cannot = !found.file && "This node was started without a configuration file.";
    update(this.buttons, action("Check the file", () => this.check(), { needs: "read", cannot }), action("Reload …", () => this.reload(), { needs: "admin", cannot }));
    const source = this.file ? h("span", {}, "loaded from ", h("code", {}, this.file)) : "without a file to check or reload";
    update(this.under, `The settings of ${describeNode(this.node)}, `, source, ` · ${this.all.filter(isChanged).length} of ${several(this.all.length, "setting")} changed from the default`);
    this.draw();
  }

  draw() {
    const part = this.search.value.trim().toLowerCase();
    const rows = this.all.filter((each) => (part || !this.only.checked || isChanged(each)) && `${each.path} ${each.value} ${each.about}`.toLowerCase().includes(part));
    /** @type {Map<string, SettingShown[]>} */
    const sections = new Map();
    for (const each of rows) {
      const section = /^[^.]+(?=\.)/.exec(each.path)?.[0] ?? "";
      sections.set(section, [...(sections.get(section) ?? []), each]);
    }
    update(this.body, ...[...sections].map(([name, settings]) => h("section", { class: "card" }, h("h2", {}, name || "General"), h("dl", { class: "settings" }, ...settings.map((each) => h("div", {},
      h("dt", {}, h("code", {}, name ? each.path.slice(name.length + 1) : each.path), each.about && h("small", {}, ...marked(each.about))),
      h("dd", { class: isChanged(each) ? "" : "none" }, h("code", { dir: "auto" }, each.value))))))), !rows.length && h("p", { class: "empty" }, part ? "No matching settings." : "All settings have their default values."));
  }

  /** @param {ConfigChanges} found @param {string} heading describes the changes that need no restart */
  #showChanges({ live, restart }, heading) {
    put(this.notes, live.length + restart.length > 0 && h("div", { class: "card note" },
      live.length > 0 && h("p", {}, heading, h("code", {}, live.join(", "))), restart.length > 0 && h("p", { class: "warn" }, "Requires a restart: ", h("code", {}, restart.join(", ")))));
  }

  /** @param {string} [text] a configuration to check instead of the file */
  async check(text = "") {
    const format = /^\s*[\w.-]+\s*=/m.test(text) && !/^\s*[\w-]+:/m.test(text) ? "toml" : "yaml";
    put(this.notes);
    const found = await ask("node.check", { node: this.node, text, format });
    this.#showChanges(found, "Not applied yet. A reload would apply: ");
    return `The ${text ? "text" : "file"} is valid, and ${found.live.length + found.restart.length ? "differs from" : "matches"} the active configuration.`;
  }

  async reload() {
    const happens = ["Settings that need no restart apply immediately. Connections stay open.", "If the file has an error, nothing changes."];
    await confirm("Reload the configuration file?", happens, "Reload", { node: this.node, realm: "*" });
    put(this.notes);
    const found = await send("node.reload", { node: this.node });
    this.#showChanges(found, "Applied by the reload: ");
    const text = `Configuration reloaded; ${several(found.live.length, "setting")} changed.`;
    if (found.restart.length) throw new Problem(`${text} These need a restart: ${found.restart.join(", ")}.`, 0, "partly");
    return text;
  }
}
