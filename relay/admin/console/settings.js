/** The Configuration page: the active settings with their descriptions, and checking and reloading the file. */

/** @import {ConfigChanges, SettingShown} from "./operations.js" */

import { ask } from "./api.js";
import { confirm } from "./confirm.js";
import { action } from "./detail.js";
import { h, marked, notify, put, replaceAddress, searchField, toolbar, update } from "./dom.js";
import { several } from "./format.js";
import { chooser } from "./nodes.js";
import { Polled } from "./reader.js";

/** Return whether the operator has changed a setting. @param {SettingShown} setting */
const isChanged = (setting) => !setting.default;

export class Settings extends Polled {
  /** @param {URLSearchParams} state */
  constructor(state) {
    super("Configuration", 0);
    this.state = state;
    /** @type {readonly SettingShown[]} */
    this.all = [];
    this.file = "";
    this.search = searchField("Search settings", state, () => this.draw());
    this.only = h("input", { type: "checkbox", id: "changed", checked: true, change: () => this.draw() });
    this.notes = h("div", { role: "status" });
    this.body = h("div", { class: "cards stack" });
    this.buttons = h("span", { class: "actions" });
    this.tools.append(chooser(state, () => void this.read()), this.buttons);
    this.text = h("textarea", { id: "config-text", rows: 12, spellcheck: "false", class: "code", dir: "ltr", required: true, placeholder: "limits:\n  frame_bytes_max: 65536" });
    this.other = h("details", { class: "card note" }, h("summary", {}, "Check another configuration"), h("form", { class: "form", submit: (/** @type {Event} */ event) => {
      event.preventDefault();
      void this.check(this.text.value);
    } }, h("label", { for: "config-text" }, "Configuration ", h("small", {}, "YAML, JSON or TOML; it is not applied or saved")), this.text, h("div", { class: "actions" }, action("Check", null, { needs: "admin" }))));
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
    this.draw();
  }

  draw() {
    const part = this.search.value.trim().toLowerCase();
    if (part) this.state.set("q", part);
    else this.state.delete("q");
    replaceAddress(`#/settings${this.state.size ? `?${this.state}` : ""}`);
    const rows = this.all.filter((each) => (part || !this.only.checked || isChanged(each)) && `${each.path} ${each.value} ${each.about}`.toLowerCase().includes(part));
    const changed = this.all.filter(isChanged).length;
    put(this.under, this.file ? h("span", {}, "Loaded from ", h("code", {}, this.file)) : "This node has no configuration file to check or reload", ` · ${changed} of ${several(this.all.length, "setting")} changed from the default`);
    /** @type {Map<string, SettingShown[]>} */
    const sections = new Map();
    for (const each of rows) {
      const section = /^[^.]+(?=\.)/.exec(each.path)?.[0] ?? "";
      sections.set(section, [...(sections.get(section) ?? []), each]);
    }
    put(this.body, ...[...sections].map(([name, settings]) => h("section", { class: "card" }, h("h2", {}, name || "General"), h("dl", { class: "settings" }, ...settings.map((each) => h("div", {},
      h("dt", {}, h("code", {}, name ? each.path.slice(name.length + 1) : each.path), each.about && h("small", {}, ...marked(each.about))),
      h("dd", { class: isChanged(each) ? "" : "none" }, h("code", { dir: "auto" }, each.value))))))), !rows.length && h("p", { class: "empty" }, part ? "No matching settings." : "All settings have their default values."));
  }

  /** @param {ConfigChanges} found @param {string} nothing */
  #showChanges(found, nothing) {
    put(this.notes, h("div", { class: "card note" }, found.live.length + found.restart.length === 0 && h("p", {}, nothing),
      found.live.length > 0 && h("p", {}, "Applied by a reload: ", h("code", {}, found.live.join(", "))), found.restart.length > 0 && h("p", { class: "warn" }, "Requires a restart: ", h("code", {}, found.restart.join(", ")))));
  }

  /** @param {string} [text] a configuration to check instead of the file */
  async check(text = "") {
    const format = /^\s*[\w.-]+\s*=/m.test(text) && !/^\s*[\w-]+:/m.test(text) ? "toml" : "yaml";
    try {
      this.#showChanges(await ask("node.check", { node: this.node, text, format }), `The ${text ? "text" : "file"} is valid and matches the active configuration.`);
    } catch (error) {
      put(this.notes, h("p", { class: "failed" }, /** @type {Error} */ (error).message));
    }
  }

  async reload() {
    const sure = await confirm("Reload the configuration file?", ["Settings that need no restart apply immediately. Connections stay open.", "If the file has an error, nothing changes."], "Reload");
    if (sure === null) return;
    try {
      const found = await ask("node.reload", { node: this.node });
      notify("Configuration reloaded.");
      this.#showChanges(found, "No settings changed.");
      await this.read();
    } catch (error) {
      put(this.notes, h("p", { class: "failed" }, /** @type {Error} */ (error).message));
    }
  }
}
