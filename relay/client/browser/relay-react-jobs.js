// Adds `useJob` to the hooks of relay-react.js. It is a separate file because applications that copy relay-react.js
// into their sources need not have relay-jobs.js.

"use client";

import { useCallback, useEffect, useMemo, useState } from "react";
import { cancelJob, followJob } from "./relay-jobs.js";
import { useConnection } from "./relay-react.js";

// Next.js does not allow `export *` in a client module.
export { RelayProvider, useConnection, useHistory, usePresence, useRelay, useSubscription } from "./relay-react.js";

const UNKNOWN_JOB = { state: "unknown", progress: null, result: null, deliveries: 0, ended: false };

function unfollowed(followed) {
  if (!followed || followed.status.ended) return followed;
  return { ...followed, status: { ...followed.status, state: "unknown" } };
}

export function useJob(handle) {
  const { client, status: connection } = useConnection();
  // The states are tagged with this object, so that no render shows one job's status under another's handle.
  const owner = useMemo(() => ({}), [client, handle]);
  const [followed, setFollowed] = useState(null);
  const [cancellation, setCancellation] = useState(null);
  // `followJob` would notice the first connection only at its next poll, up to a second later.
  const isConnecting = connection === "connecting";

  useEffect(() => {
    if (!handle || isConnecting) return undefined;
    const following = new AbortController();
    const { signal } = following;
    queueMicrotask(async () => {
      let status = UNKNOWN_JOB;
      try {
        for await (status of followJob(client, handle, { signal })) setFollowed({ owner, status });
      } catch (error) {
        if (!signal.aborted) setFollowed({ owner, status: { ...status, state: "unknown" }, error });
      }
    });
    return () => {
      following.abort();
      setFollowed(unfollowed); // <Activity> ends the effect but keeps the state, and may show it again at any time.
    };
  }, [owner, isConnecting]);

  const cancel = useCallback(async () => {
    setCancellation(null);
    await cancelJob(client, handle).catch((error) => setCancellation({ owner, error }));
  }, [owner]);

  const { status, error } = followed?.owner === owner ? followed : { status: UNKNOWN_JOB };
  const cancelError = cancellation?.owner === owner && !status.ended ? cancellation.error : undefined;
  return { ...status, error: error ?? cancelError, cancel };
}
