// node no_resumption.mjs MODULES WS_URL: the node resumes no sessions, and so acknowledges no frames by itself.

import { runChecks } from "./module_tools.mjs";

const [modules, url] = process.argv.slice(2);
const { connect } = await import(`${modules}/relay.js`);

const KEPT_MAX = 40;

const checks = {
  async "a publisher and a provider send more than keptMax frames"(ann) {
    const client = await connect(url, { keptMax: KEPT_MAX });
    try {
      await client.register("echo", (value) => value);
      for (let count = 0; count < 2 * KEPT_MAX; count += 1) await client.publish("news", count);
      for (let count = 0; count < 2 * KEPT_MAX; count += 1) await ann.call("echo", count);
    } finally {
      client.close();
    }
  },
};

await runChecks(checks, connect, url);
