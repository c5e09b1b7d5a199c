// React hooks for the relay client. See relay-react.d.ts for the API and docs/guides/react.md for an example.
//
// Each hook adds its own listener, and the client merges the listeners of a channel into one subscription. Effects
// start their work in a microtask, so the extra mount and unmount of StrictMode never reaches the network.

"use client";

import { createContext, createElement, useCallback, useContext, useEffect, useMemo, useRef, useState } from "react";
import { Client, RelayError } from "./relay.js";

const RETRY_MS = 2000;
const PAGE_SIZE = 50;
const EVENTS_MAX = 1000;
/** As many events as a node replays to one subscription by default. */
const REPLAY_EVENTS_MAX = 20_000;
const GONE = 37;
const LIMIT = 41;

const Context = createContext(null);

/** Returns a ref to the newest `value`, so that an effect can use a callback without restarting when it changes. */
function useLatest(value) {
  const ref = useRef(value);
  useEffect(() => {
    ref.current = value;
  });
  return ref;
}

/** Returns a string that changes when an option does. All functions count as equal. */
const keyOf = (options) => JSON.stringify(options, (_, value) => (typeof value === "function" ? true : value));

// --- the connection --------------------------------------------------------------------------------------------------

/** Returns a value that stays the same when a token is renewed, and changes if it is a JWT for another user. */
function subjectOf(token) {
  if (typeof token !== "string") return token;
  try {
    return `sub:${JSON.parse(atob(token.split(".")[1].replaceAll("-", "+").replaceAll("_", "/"))).sub}`;
  } catch {
    return token && "opaque"; // Only the server can tell whose it is.
  }
}

export function RelayProvider({ children, ...options }) {
  const { token } = options;
  const latest = useLatest(options);
  const [reported, setReported] = useState(null);
  const [attempt, setAttempt] = useState(0);
  const reconnect = useCallback(() => setAttempt((count) => count + 1), []);
  // A client does nothing until it is connected, so it can be created while rendering, even on a server.
  const client = useMemo(
    () => new Client({ ...options, token: typeof token === "function" ? () => latest.current.token() : token }),
    [keyOf({ ...options, token: subjectOf(token) }), attempt],
  );

  useEffect(() => {
    if (client.state === "closed") {
      reconnect(); // React has restarted the effect, as it does for a hot reload.
      return undefined;
    }
    let active = true;
    const report = (status, error) => active && setReported({ client, status, error });
    for (const name of ["open", "resumed", "reset"]) client.addEventListener(name, () => report("connected"));
    client.addEventListener("away", () => client.welcome && report("reconnecting"));
    client.addEventListener("closed", ({ detail }) => {
      const isWaitingForToken = detail.name === "unavailable" && client._tokenFailure !== null;
      if (active && isWaitingForToken) reconnect();
      else report("closed", detail.name === "normal" ? undefined : client._farewell(detail));
    });
    queueMicrotask(() => active && client.connect().catch((error) => client.state === "new" && report("closed", error)));
    return () => {
      active = false;
      setReported(null); // <Activity> ends the effect but keeps the state, and may show it again at any time.
      if (client.state !== "new") client.close();
    };
  }, [client]);

  useEffect(() => {
    if (typeof token !== "string" || token === client.options.token) return undefined;
    let active = true;
    client.options.token = token;
    // This fails if the client has closed, or if the token is that of another user.
    client.refresh(token).catch(() => active && reconnect());
    return () => {
      active = false;
    };
  }, [client, token]);

  const value = useMemo(
    () => ({ ...(reported?.client === client ? reported : { client, status: "connecting" }), reconnect }),
    [client, reported],
  );
  return createElement(Context.Provider, { value }, children);
}

export function useConnection() {
  const connection = useContext(Context);
  if (!connection) throw new Error("relay's hooks must be used in a component inside <RelayProvider>");
  return connection;
}

export function useRelay() {
  return useConnection().client;
}

// --- channels --------------------------------------------------------------------------------------------------------

/**
 * Subscribes while the component is mounted, retrying after temporary failures, and returns the hook's state.
 *
 * `start(client, update)` is called once for each combination of client, channel, options and `variant`. It returns the
 * callbacks `onEvent`, `onSubscribed`, `onPresence`, `onGap` and `onStop`, all optional. `update(changes)` merges
 * changes into the state. A new `role`, `info` or token string is applied to the existing subscription.
 */
function useChannel(channel, options, initial, start, variant) {
  const { role, info, token, ...fixed } = options;
  const client = useRelay();
  const latest = useLatest(options);
  // The state is tagged with this object, so that no render shows one channel's data under another's name.
  const owner = useMemo(() => ({}), [client, channel, keyOf(fixed), typeof token, variant]);
  const onOptionsChanged = useRef(null);
  const [stored, setStored] = useState(null);

  useEffect(() => {
    if (!channel) return undefined;
    let active = true;
    let state = initial;
    let isJoining = true;
    let subscription, timer, sentKey;
    const update = (changes) => active && setStored({ owner, state: (state = { ...state, ...changes }) });
    const { onEvent, onSubscribed, onPresence, onGap, onStop } = start(client, update);
    const onMember = () => subscription && onPresence?.(subscription);
    const onRecovered = (detail) => subscription && detail.channel === channel && !detail.recovered && onGap?.();
    const fetchToken = async () => {
      try {
        return await (active ? latest.current.token : token)(channel);
      } catch (error) {
        if (!subscription) update({ error }); // Show it while the client retries.
        throw error;
      }
    };
    const takeOptions = () => {
      const { current } = latest;
      sentKey = keyOf(current);
      return { role: current.role, info: current.info, token: typeof token === "function" ? fetchToken : current.token };
    };
    const settings = {
      ...fixed,
      onJoined: onMember,
      onLeft: onMember,
      onUpdated: onMember,
      onEnd: (error) => {
        subscription = undefined;
        update({ subscribed: false, error });
      },
    };
    const leave = () => subscription?.unsubscribe().catch((error) => {
      if (client.state !== "closed") client._complain({ kind: "unsubscribe", name: channel }, error);
    });
    const join = async () => {
      if (!active) return;
      clearTimeout(timer);
      isJoining = true;
      try {
        const listener = (event) => active && onEvent?.(event);
        subscription = await client.subscribe(channel, listener, { ...settings, ...takeOptions() });
      } catch (error) {
        update({ error });
        // Any other kind of error comes from the token callback, which may succeed next time. So may newer options.
        const temporary = error?.temporary || !(error instanceof RelayError) || sentKey !== keyOf(latest.current);
        if (active && temporary && client.state !== "closed") timer = setTimeout(join, RETRY_MS);
        return;
      } finally {
        isJoining = false;
      }
      if (!active) {
        leave();
        return;
      }
      update({ subscribed: true, error: undefined });
      onSubscribed?.(subscription);
      applyOptions();
    };
    const applyOptions = () => {
      if (!active || isJoining || sentKey === keyOf(latest.current)) return;
      if (!subscription) join();
      else subscription._change(takeOptions()).then(() => update({ error: undefined }), (error) => update({ error }));
    };
    onOptionsChanged.current = applyOptions;
    update({});
    const stopObserving = client._observe({ recovered: onRecovered });
    queueMicrotask(join);
    return () => {
      active = false;
      setStored(null); // <Activity> would otherwise show this state again, as if it were still subscribed.
      clearTimeout(timer);
      stopObserving();
      onStop?.();
      leave();
    };
  }, [owner]);

  useEffect(() => onOptionsChanged.current?.(), [keyOf({ role, info, token })]);

  return stored?.owner === owner ? stored.state : initial;
}

const UNSUBSCRIBED = { subscribed: false, error: undefined };
const NO_MEMBERS = { ...UNSUBSCRIBED, members: [], memberCount: 0 };
const NO_EVENTS = { ...UNSUBSCRIBED, events: [], fetching: false, hasMore: false, loadMore: async () => {} };

export function useSubscription(channel, onEvent, options = {}) {
  const handler = useLatest(onEvent);
  return useChannel(channel, options, UNSUBSCRIBED, () => ({ onEvent: (event) => handler.current(event) }));
}

export function usePresence(channel, options = {}) {
  return useChannel(channel, { ...options, presence: true }, NO_MEMBERS, (client, update) => {
    const list = ({ members, memberCount }) => update({ members, memberCount });
    return { onSubscribed: list, onPresence: list };
  });
}

export function useHistory(channel, { since, pageSize = PAGE_SIZE, eventsMax, token, ...others } = {}) {
  const isFromStart = since === 0;
  const sizes = useLatest({ pageSize, eventsMax: eventsMax ?? (isFromStart ? REPLAY_EVENTS_MAX : EVENTS_MAX) });
  const start = (client, update) => {
    client._warnings.checkOptions("useHistory", others);
    const timeline = new (isFromStart ? Replay : Timeline)(client, channel, sizes, update);
    return {
      onEvent: (event) => timeline.append(event),
      onGap: () => timeline.reload(),
      onStop: () => timeline.stop?.(),
      onSubscribed: (subscription) => {
        const text = `channel ${channel} keeps no history; add \`history\` to its channel rule, or use useSubscription`;
        if (subscription.since) timeline.reload();
        else update({ error: new RelayError(text, 12, false, "not_done") });
      },
    };
  };
  const variant = isFromStart ? `replay ${eventsMax}` : "newest";
  const { fetching, replayError, ...state } = useChannel(channel, { token }, NO_EVENTS, start, variant);
  const loading = fetching || Boolean(channel && !state.subscribed && !state.error);
  return { ...state, error: state.error ?? replayError, loading };
}

/** A gapless run of a channel's newest events, which grows forwards with live events and backwards by pages. */
class Timeline {
  constructor(client, channel, sizes, update) {
    this.client = client;
    this.channel = channel;
    this.sizes = sizes;
    this.update = update;
    this.events = []; // Sorted by offset.
    this.before = 0; // The upper bound of the next page, or 0 for the newest page.
    this.hasMore = false;
    this.paged = 0; // The length after the last page, which live events never reduce.
    this.request = null; // The page in flight.
    this.loadMore = () => this.request ?? (this.hasMore ? this._fetch() : Promise.resolve());
  }

  /** Starts again from the newest page. This follows the subscription, so no event can fall between the two. */
  reload() {
    Object.assign(this, { events: [], before: 0, paged: 0 });
    this._fetch();
  }

  append(event) {
    if (event.offset === undefined) return;
    this._merge([event]);
    const excess = this.events.length - Math.max(this.sizes.current.eventsMax, this.paged);
    // Trimming while a page is in flight would leave a gap between that page and the rest.
    if (excess > 0 && !this.request) {
      this.events = this.events.slice(excess);
      this.before = this.events[0]?.offset ?? 0;
      this.hasMore = true;
    }
    this._show();
  }

  _fetch() {
    const options = { before: this.before, limit: this.sizes.current.pageSize, backwards: true };
    const finish = (handle) => (result) => {
      if (this.request !== request) return; // A reload has replaced it.
      this.request = null;
      handle(result);
    };
    const request = this.client.history(this.channel, options).then(
      finish(({ events, first, next }) => {
        this._merge(events);
        Object.assign(this, { before: next, hasMore: next > first, paged: this.events.length });
        this._show({ error: undefined });
      }),
      finish((error) => {
        this.hasMore = true; // Let loadMore try again.
        this._show({ error });
      }),
    );
    this.request = request;
    this._show();
    return request;
  }

  _merge(events) {
    const byOffset = new Map([...events, ...this.events].map((event) => [event.offset, event]));
    this.events = [...byOffset.values()].sort((one, other) => one.offset - other.offset);
  }

  _show(changes) {
    const { events, hasMore, loadMore } = this;
    this.update({ events, hasMore, loadMore, fetching: this.request !== null, ...changes });
  }
}

/**
 * A channel's events from its first one onwards. It reports an error whenever it knows that it lacks any.
 *
 * It reads the history instead of subscribing with `since`, because another component may hold the subscription.
 */
class Replay {
  constructor(client, channel, sizes, update) {
    this.client = client;
    this.channel = channel;
    this.eventsMax = sizes.current.eventsMax;
    this.update = update;
    this.events = [];
    this.held = []; // The live events that wait for the history, or null once it is loaded.
    this.generation = 0; // Changes to disown the request in flight.
    this.retryTimer = undefined;
  }

  /** Reads the whole history. This follows the subscription, so no event can fall between the two. */
  async reload() {
    this.stop();
    const { generation } = this;
    this.held = [];
    this.update({ fetching: true });
    let page;
    try {
      page = await this.client.history(this.channel, { limit: this.eventsMax + 1 });
    } catch (error) {
      if (generation !== this.generation) return;
      if (error.temporary && this.client.state !== "closed") this._retryLater();
      this.update({ fetching: false, replayError: error });
      return;
    }
    if (generation !== this.generation) return;

    this.events = [];
    this.update({ fetching: Boolean(page.stale), replayError: this._checkForLoss(page) });
    this._extend(page.events);
    if (page.stale) {
      this._retryLater(); // Events may be missing between this page and the live ones.
    } else {
      this._extend(this.held);
      this.held = null;
    }
  }

  append(event) {
    if (event.offset === undefined) return;
    if (this.held === null) this._extend([event]);
    else if (this.held.length <= this.eventsMax) this.held.push(event);
  }

  stop() {
    this.generation += 1;
    clearTimeout(this.retryTimer);
  }

  _retryLater() {
    this.retryTimer = setTimeout(() => this.reload(), RETRY_MS);
  }

  /** Returns an error if the history has lost events. Offsets count from 1, so the last one is their number. */
  _checkForLoss({ events, last }) {
    if (events.length >= last) return undefined;
    const text = `channel ${this.channel} no longer has all its events; raise the limits of \`history\` in its channel rule`;
    return new RelayError(text, GONE, false, "not_done");
  }

  _extend(events) {
    const lastOffset = this.events.at(-1)?.offset ?? 0;
    this.events = this.events.concat(events.filter(({ offset }) => offset > lastOffset));
    if (this.events.length > this.eventsMax) {
      this.events.length = this.eventsMax;
      const text = `channel ${this.channel} has more than ${this.eventsMax} events; raise \`eventsMax\` to get the rest`;
      this.update({ replayError: new RelayError(text, LIMIT, false, "not_done") });
    }
    this.update({ events: this.events });
  }
}
