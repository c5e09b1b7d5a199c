/** The Tokens page: creates tokens for test users and inspects existing tokens. */

/**
 * @import {Page} from "./main.js"
 * @import {TokenSeen} from "./operations.js"
 */

import { action, confirm, copyButton, onAllNodes, send, submitting } from "./actions.js";
import { ask, Problem } from "./api.js";
import { h, named, pairs, put } from "./dom.js";
import { Draft } from "./drafts.js";
import { dateAndTime, duration, several } from "./format.js";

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
    new Draft("token").bind(this.user, this.lasts, this.token, ...this.patterns.values());
    this.element = h("div", {}, h("header", { class: "head" }, h("div", {}, h("h1", {}, "Tokens"), h("p", { class: "under" }, "Clients sign in with tokens (JWT)."))),
      h("div", { class: "cards low" },
        h("form", { class: "card form", submit: submitting(() => this.make()) }, h("h2", {}, "Create a token"), h("label", { for: "token-user" }, "User"), this.user, h("label", { for: "token-lasts" }, "Lifetime"), this.lasts,
        h("details", {}, h("summary", {}, "Permissions"), h("p", { class: "about" }, "Enter names or patterns, separated by spaces. Leave all fields empty to use the issuer's default permissions."),
          ...[...this.patterns].flatMap(([each, input]) => [h("label", { for: input.id }, each), input])),
        this.issuer, this.create, this.made),
        h("form", { class: "card form", submit: submitting(() => this.check()) }, h("h2", {}, "Inspect a token"), h("label", { for: "token" }, "Token"), this.token, h("div", { class: "actions" }, action("Check", null)), this.seen)));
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
    const user = this.user.value.trim();
    put(this.made);
    const made = await send("token.issue", { user, lifetime_s: Number(this.lasts.value), permissions, issuer: this.issuer.value });
    put(this.made, h("p", { class: "about" }, `Valid until ${dateAndTime(made.expires_at_ms)}.`), copyButton("Copy token", () => made.token));
    this.token.value = made.token;
    await this.check().catch((error) => put(this.seen, h("p", { class: "failed" }, error.message)));
    return `Created a token for ${user}.`;
  }

  async check() {
    put(this.seen);
    const seen = await ask("token.check", { token: this.token.value.trim() });
    const cannot = !seen.id && "It has no ID. Revoke all tokens of its user on the Users page.";
    put(this.seen, ...shown(seen), seen.valid && action("Revoke this token …", () => this.#revoke(seen), { bad: true, cannot }));
  }

  /** @param {TokenSeen} seen */
  async #revoke({ id, user, realm, expires_at_ms }) {
    await confirm(`Revoke this token of ${user}?`, ["This one token stops working, and the sessions that signed in with it are closed."], "Revoke", { realm });
    const reply = await send("token.revoke", { token: id, realm, expires_at: Math.ceil(expires_at_ms / 1000) });
    put(this.seen);
    put(this.made);
    return onAllNodes(reply, `The token is revoked; ${several(reply.sessions, "session")} ended.`);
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
