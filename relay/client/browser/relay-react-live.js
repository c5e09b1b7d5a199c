// The React hook for live queries. See relay-react-live.d.ts for the API.

"use client";

import { useCallback, useEffect, useMemo, useRef, useSyncExternalStore } from "react";
import { live } from "./relay-live.js";
import { useRelay } from "./relay-react.js";

const LOADING = { value: undefined, status: "loading", error: undefined };
const IDLE_QUERY = { subscribe: () => () => {}, get: () => LOADING, refresh: () => {} };

export function useLive(channels, load, dependencies = [], { token, pauseMs, reloadMs, ...others } = {}) {
  const client = useRelay();
  const latest = useRef({ load, token });
  useEffect(() => {
    latest.current = { load, token };
  });

  // Each combination has a query of its own, so that no render shows one view's value in place of another's.
  const query = useMemo(() => {
    if (!channels) return IDLE_QUERY;
    client._warnings.checkOptions("useLive", others);
    const latestToken = (channel) => {
      const source = latest.current.token;
      return typeof source === "function" ? source(channel) : source;
    };
    const options = { token: token && latestToken, pauseMs, reloadMs };
    return live(client, channels, (context) => latest.current.load(context), options);
  }, [client, JSON.stringify(channels), Boolean(token), pauseMs, reloadMs, ...dependencies]);

  // A new token may be accepted where the previous one was not.
  const fixedToken = typeof token === "string" ? token : undefined;
  useEffect(() => {
    if (query.get().error) query.refresh();
  }, [fixedToken]);

  const subscribe = useCallback((onChange) => {
    const unsubscribe = query.subscribe(onChange);
    return () => {
      unsubscribe();
      onChange(); // The query is stale now. <Activity> would otherwise show the live render again before it subscribes.
    };
  }, [query]);
  const state = useSyncExternalStore(subscribe, query.get, query.get);
  return { ...state, refresh: query.refresh };
}
