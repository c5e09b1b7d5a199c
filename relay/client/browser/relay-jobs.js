// Follows and cancels tracked jobs. A job's handle is the only right that this needs.
//
//   import { followJob } from "/relay-jobs.js";
//   for await (const { state, progress, result } of followJob(client, handle)) render(state, progress, result);
//
// Each request waits on the server until the status has changed, or for three seconds. The server keeps nothing between
// requests, so following goes on in any session and on any node. See relay-jobs.d.ts for the API.

import { RequestError } from "./relay-form.js";

const FINAL_STATES = ["done", "dead", "cancelled", "gone"];
/** The shortest time between two requests while nothing changes. */
const POLL_MS = 1000;
const TIMEOUT_MS = 8000;
const BAD_BODY = 14;

async function presentHandle(client, request, options) {
  if (typeof request.handle !== "string") {
    throw new RequestError("this is not a job's handle; enqueue the job with `track`", BAD_BODY, false, "not_done");
  }
  return (await client._request({ kind: "queue", name: "$job", body: request }, options)).body;
}

function statusOf({ state, progress = null, result = null, deliveries = 0, message }) {
  return { state, progress, result, deliveries, ended: FINAL_STATES.includes(state), ...(message && { message }) };
}

/** Resolves after `ms`, or when `signal` is aborted. */
function pause(ms, signal) {
  return new Promise((resolve) => {
    const timer = setTimeout(finish, ms);
    function finish() {
      clearTimeout(timer);
      signal?.removeEventListener("abort", finish);
      resolve();
    }
    signal?.addEventListener("abort", finish);
  });
}

/** Returns the reply that follows `latest`. If the queue cannot be reached, that has the state "unknown". */
async function nextReply(client, handle, latest, signal) {
  const unknown = { ...latest, state: "unknown", version: "" };
  // Requests would otherwise pile up in the client's buffer for as long as it is offline.
  if (signal?.aborted || !["open", "closed"].includes(client.state)) return unknown;

  const waiting = new AbortController();
  const stopWaiting = () => waiting.abort();
  const stopObserving = client._observe({ away: stopWaiting });
  signal?.addEventListener("abort", stopWaiting);
  try {
    const request = { op: "status", handle, version: latest.version };
    return await presentHandle(client, request, { timeoutMs: TIMEOUT_MS, signal: waiting.signal });
  } catch (error) {
    const isOutage = client.state !== "closed" && error.temporary;
    if (!isOutage && !waiting.signal.aborted) throw error;
    return unknown;
  } finally {
    stopObserving();
    signal?.removeEventListener("abort", stopWaiting);
  }
}

/** Resolves with the current status of a job. */
export async function jobStatus(client, handle) {
  return statusOf(await presentHandle(client, { op: "status", handle }));
}

/** Yields the status of a job, at once and after each change, until the job has ended or `signal` is aborted. */
export async function* followJob(client, handle, { signal, ...others } = {}) {
  client._warnings.checkOptions("followJob", others);
  let latest = {};
  while (!FINAL_STATES.includes(latest.state)) {
    const askedAt = performance.now();
    const reply = await nextReply(client, handle, latest, signal);
    if (signal?.aborted) return;
    if (reply.version === latest.version) {
      await pause(Math.max(0, askedAt + POLL_MS - performance.now()), signal);
    } else {
      latest = reply;
      yield statusOf(reply);
    }
  }
}

/** Cancels a job, and resolves with `{outcome}`. */
export async function cancelJob(client, handle, { running = true, ...others } = {}) {
  client._warnings.checkOptions("cancelJob", others);
  const { outcome } = await presentHandle(client, { op: "cancel", handle, running });
  return { outcome };
}
