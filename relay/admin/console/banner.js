/** The banner above every page that lists the current problems of the node or cluster, and says when it does not respond. */

import { clusterStatus, reviewLogin } from "./api.js";
import { h, update } from "./dom.js";
import { withNodeNames } from "./format.js";
import { rememberNames } from "./nodes.js";
import { Reader } from "./reader.js";

const SHOWN_MAX = 3;

export class Banner extends Reader {
  constructor() {
    super(5000, "status");
    this.element = h("div", { class: "banner", role: "status", hidden: true });
    void this.read();
  }

  async load() {
    const [{ troubles, views }] = await Promise.all([clusterStatus(), reviewLogin()]);
    rememberNames(views);
    const more = troubles.length - SHOWN_MAX;
    this.element.hidden = troubles.length === 0;
    update(this.element, ...troubles.slice(0, SHOWN_MAX).map((each) => h("p", {}, withNodeNames(each))), more > 0 && h("a", { href: "#/overview" }, `${more} more`));
  }

  /** @param {Error} [error] */
  finish(error) {
    this.element.classList.toggle("stale", Boolean(error));
    if (!error) return;
    this.element.hidden = false;
    update(this.element, h("p", {}, `The state of the nodes is unknown. ${error.message}`));
  }
}
