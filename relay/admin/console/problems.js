/** The card on the Overview that lists the problems that have ended. */

/** @import {EndedProblem} from "./operations.js" */

import { ask } from "./api.js";
import { h, update } from "./dom.js";
import { duration, several, since, withNodeNames } from "./format.js";
import { answered, nodeLabel } from "./nodes.js";
import { Reader } from "./reader.js";

/** @param {EndedProblem} problem */
function problemItem({ kind, message, unready, started_at_ms, ended_at_ms, node }) {
  const facts = [`lasted ${duration(ended_at_ms - started_at_ms)}`, node && nodeLabel(node), kind, unready && "not ready"];
  return h("li", {}, h("small", {}, "Ended ", since(ended_at_ms), ` · ${facts.filter(Boolean).join(" · ")}`), h("p", {}, withNodeNames(message)));
}

export class EndedProblems extends Reader {
  constructor() {
    super(5000, "status");
    this.list = h("details");
    this.element = h("section", { class: "card ended", hidden: true }, this.failed, this.list);
    void this.read();
  }

  async load() {
    const reply = await ask("problem.list", {});
    const { problems } = reply;
    this.element.hidden = !problems.length;
    update(
      this.list,
      h("summary", {}, `${several(problems.length, "recent problem has", "recent problems have")} ended`, answered(reply)),
      h("ol", { class: "said" }, ...problems.map(problemItem)),
    );
  }
}
