/** The Tokens page: creates tokens for test users and inspects existing tokens. */

/**
 * @import {Page} from "./main.js"
 * @import {TokenSeen} from "./operations.js"
 */

import { ask, Problem } from "./api.js";
import { action } from "./detail.js";
import { h, named, pairs, put, notify } from "./dom.js";
import { dateAndTime, duration } from "./format.js";

const HOURS = { "10 minutes": 600, "1 hour": 3600, "1 day": 86_400, "30 days": 2_592_000 };
const ACTIONS = /** @type {const} */ (["publish", "subscribe", "push", "enqueue", "call", "register", "broadcast", "presence", "bind", "consume", "manage", "direct", "expose",
  "history", "user_channels", "deny.publish", "deny.subscribe",
  "as_subscriber.publish", "as_subscriber.presence", "as_subscriber.join_leave", "as_subscriber.history", "as_subscriber.recover",
  "unmetered"]);

/** @implements {Page} */
export class Tokens {
  title = "Tokens";

  constructor() {
    this.user = h("input", { id: "token-user", dir: "auto", autocomplete: "off", spellcheck: "false", required: true });
    this.lasts = h("select", { id: "token-lasts" }, ...Object.entries(HOURS).map(([label, seconds]) => h("option", { value: seconds, selected: seconds === 3600 }, label)));
    this.patterns = new Map(ACTIONS.map((each) => [each, h("input", { id: `may-${each}`, dir: "auto", autocomplete: "off", spellcheck: "false" })]));
    this.token = h("textarea", { id: "token", rows: 5, spellcheck: "false", class: "code", dir: "ltr" });
    this.issuer = h("select", { "aria-label": "Issuer", hidden: true });
    this.create = h("div", { class: "actions" }, action("Create token", null, { needs: "admin" }));
    this.made = h("div", { role: "status" });
    this.seen = h("div", { role: "status" });
    this.element = h("div", {}, h("header", { class: "head" }, h("div", {}, h("h1", {}, "Tokens"), h("p", { class: "under" }, "Clients sign in with tokens (JWT)."))),
      h("div", { class: "cards low" },
        h("form", { class: "card form", submit: (/** @type {Event} */ event) => {
          event.preventDefault();
          void this.make();
        } }, h("h2", {}, "Create a token"), h("label", { for: "token-user" }, "User"), this.user, h("label", { for: "token-lasts" }, "Lifetime"), this.lasts,
        h("details", {}, h("summary", {}, "Permissions"), h("p", { class: "about" }, "Enter names or patterns, separated by spaces. Leave all fields empty to use the issuer's default permissions."),
          ...[...this.patterns].flatMap(([each, input]) => [h("label", { for: input.id }, each), input])),
        this.issuer, this.create, this.made),
        h("form", { class: "card form", submit: (/** @type {Event} */ event) => {
          event.preventDefault();
          void this.check();
        } }, h("h2", {}, "Inspect a token"), h("label", { for: "token" }, "Token"), this.token, h("div", { class: "actions" }, action("Check", null)), this.seen)));
    ask("node.config", {}).then(({ issuers }) => {
      const button = action("Create token", null, { needs: "admin", cannot: !issuers.length && "Requires an auth.jwt entry with a secret in the configuration." });
      put(this.create, button, h("small", {}, button.title));
      put(this.issuer, ...issuers.map((each) => h("option", { value: each }, `Signed by ${each}`)));
      this.issuer.hidden = issuers.length < 2;
    }, (error) => {
      // A key that is limited to a realm may not read the configuration, but may still create tokens.
      if (!(error instanceof Problem && error.status === 403)) put(this.made, h("p", { class: "failed" }, error.message));
    });
  }

  close() {}

  async make() {
    const permissions = Object.fromEntries([...this.patterns].map(([each, input]) => [each, input.value.split(/[\s,]+/).filter(Boolean)]).filter(([, patterns]) => patterns.length));
    try {
      const made = await ask("token.issue", { user: this.user.value.trim(), lifetime_s: Number(this.lasts.value), permissions, issuer: this.issuer.value });
      put(this.made, h("p", { class: "about" }, `Valid until ${dateAndTime(made.expires_at_ms)}. To revoke it, use its ID, `, h("code", {}, made.id), "."),
        h("button", { type: "button", click: () => navigator.clipboard.writeText(made.token).then(() => notify("Copied."), () => notify("The browser denied access to the clipboard.", true)) }, "Copy token"));
      this.token.value = made.token;
      await this.check();
    } catch (error) {
      put(this.made, h("p", { class: "failed" }, /** @type {Error} */ (error).message));
    }
  }

  async check() {
    try {
      put(this.seen, ...shown(await ask("token.check", { token: this.token.value.trim() })));
    } catch (error) {
      put(this.seen, h("p", { class: "failed" }, /** @type {Error} */ (error).message));
    }
  }
}

/** @param {TokenSeen} seen */
function shown(seen) {
  if (!seen.valid) return [h("p", { class: "failed" }, `The token is not valid: ${seen.why}.`)];
  const may = Object.entries(seen.permissions).filter(([, patterns]) => patterns.length);
  /** @type {[string, import("./dom.js").Child][]} */
  const facts = [
    ["User", named(seen.user)], ["Realm", named(seen.realm)], ["Issuer", named(seen.issuer)], ["ID", seen.id ? h("code", {}, seen.id) : "none"],
    ["Expires", seen.expires_at_ms ? `${dateAndTime(seen.expires_at_ms)}, in ${duration(seen.expires_at_ms - Date.now())}` : "never"], ["API role", seen.role || "none"],
    ...may.map(([each, patterns]) => /** @type {[string, import("./dom.js").Child]} */ ([`Permission: ${each}`, h("bdi", {}, patterns.join("  "))])),
  ];
  return [h("dl", { class: "facts" }, ...pairs(facts)), may.length ? null : h("p", { class: "warn" }, "This token has no permissions.")];
}
