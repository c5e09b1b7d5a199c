// The React hook for views of last values. See relay-react-views.d.ts for the API.

"use client";

import { useEffect, useMemo, useRef, useState } from "react";
import { useRelay } from "./relay-react.js";
import { lastValuesView } from "./relay-views.js";

const LOADING = { values: new Map(), status: "loading", staleReason: "", error: undefined };

function withoutView(stored) {
  if (stored?.state.status !== "live") return stored;
  return { ...stored, state: { ...stored.state, status: "stale", staleReason: "the component has been hidden" } };
}

export function useLastValues(pattern, { token, ...others } = {}) {
  const client = useRelay();
  const latestToken = useRef(token);
  useEffect(() => {
    latestToken.current = token;
  });
  // The state is tagged with this object, so that no render shows one pattern's values under another.
  const owner = useMemo(() => ({}), [client, pattern]);
  const [stored, setStored] = useState(null);
  const [attempt, setAttempt] = useState(0);
  const state = stored?.owner === owner ? stored.state : LOADING;

  useEffect(() => {
    if (!pattern) return undefined;
    client._warnings.checkOptions("useLastValues", others);
    const closing = new AbortController();
    const { signal } = closing;
    let values;
    let sentToken = latestToken.current;

    const getToken = () => {
      sentToken = latestToken.current;
      return typeof sentToken === "function" ? sentToken(pattern) : sentToken;
    };
    const show = (view, channels) => {
      if (!values || channels.length) values = new Map(view);
      const { isCurrent, staleReason, error } = view;
      setStored({ owner, sentToken, state: { values, status: isCurrent ? "live" : "stale", staleReason, error } });
    };
    // StrictMode unmounts at once, which must not reach the network.
    queueMicrotask(async () => {
      try {
        await lastValuesView(client, pattern, show, { token: getToken, timeoutMs: Infinity, signal });
      } catch (error) {
        if (!signal.aborted) setStored({ owner, sentToken, state: { ...LOADING, error } });
      }
    });
    return () => {
      closing.abort();
      setStored(withoutView); // <Activity> ends the effect but keeps the state, and may show it again at any time.
    };
  }, [owner, attempt]);

  // A new token may be accepted where the previous one was not.
  const hasNewToken = Boolean(state.error) && typeof token === "string" && token !== stored.sentToken;
  useEffect(() => {
    if (hasNewToken) setAttempt((count) => count + 1);
  }, [hasNewToken, token]);

  // A view does not call back when the application closes its client, but the provider renders again.
  if (state.status === "live" && client.state === "closed") {
    return { ...state, status: "stale", staleReason: "the client is closed" };
  }
  return state;
}
