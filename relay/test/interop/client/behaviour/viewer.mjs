// The counterpart of viewer.go for a page. The test appends the call of `watch`.

import { connect } from "/relay.js";
import { lastValuesView } from "/relay-views.js";

function show(view, channels) {
  const values = Object.fromEntries([...view].map(([channel, { value }]) => [channel, value]));
  console.log({ values, channels, current: view.isCurrent, reason: view.staleReason, error: view.error?.code ?? 0 });
}

export async function watch(url, pattern, login) {
  const client = await connect({ url, token: login || undefined, backoffMaxMs: 300 });
  const token = login ? () => client.call("token", "page") : undefined;
  await lastValuesView(client, pattern, show, { token });
}
