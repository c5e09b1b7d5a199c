/** Finds out which optional features the nodes use, so that the menu can leave out the others. */

import { ask } from "./api.js";
import { loadNames, rememberServingNode } from "./nodes.js";
import { Reader } from "./reader.js";

const EACH_MS = 15_000;
/** The URL names of the pages that are listed only if their feature is in use. */
export const OPTIONAL_PAGES = ["rooms", "webhooks", "cluster", "network", "bridges", "application"];
/** The pages of those features in `node.show` that have none of their own. @type {Record<string, string>} */
const PAGE_OF = { tunnels: "network", turn: "network", peers: "cluster" };

export class Features extends Reader {
  /** @param {() => void} changed */
  constructor(changed) {
    super(EACH_MS, "status");
    this.changed = changed;
    /** A page stays once it has been seen in use, so that the menu does not shift when a node is down. @type {Set<string>} */
    this.used = new Set();
    void this.read();
  }

  /** @param {string} page */
  isUnused(page) {
    return OPTIONAL_PAGES.includes(page) && !this.used.has(page);
  }

  async load() {
    const [{ features, node }] = await Promise.all([ask("node.show", { node: "all" }), loadNames()]);
    rememberServingNode(node);
    for (const feature of features) this.used.add(PAGE_OF[feature] ?? feature);
    this.changed();

    // Peer-to-peer connections need no configuration.
    if (this.isUnused("network") && (await ask("direct.list", { limit: 1 })).conversations.length) {
      this.used.add("network");
      this.changed();
    }
  }
}
