// Live queries: loads one of the application's views again whenever a channel announces a change, or may have missed one.
//
//   import { live } from "/relay-live.js";
//   live(client, "board.7", loadCards).subscribe(({ value, status, error }) => render(value, status, error));
//
// A result is current if its load began while every channel was heard, and none has had a gap since. The channels need
// a history, because only a recovery tells whether a new session has missed anything. The time for which announcements
// wait in an outbox counts as a gap too. See relay-live.d.ts for the API.

import { RelayError, RequestError, SignedOut } from "./relay-form.js";

const PAUSE_MS = 250;
const PAUSE_MS_MAX = 10_000;
/** Each pause varies by this share in either direction, so the default allows at most five loads a second. */
const JITTER = 0.2;
/** After an outage, a load waits for a random part of this many pauses, so that pages do not all load at once. */
const SPREAD_PAUSES = 8;
const BACKOFF_MS_MIN = 50;
/** The longest time without a load. It bounds the harm of a change that nobody announces, such as a restored table. */
const RELOAD_MS = 300_000;
const TIMER_MS_MAX = 2 ** 31 - 1;
const LOAD_TIMEOUT_MS = 30_000;
/** How long the first load waits for the subscriptions of a connected client, which saves a second load. */
const FIRST_LOAD_WAIT_MS = 500;
const SUBSCRIBE_RETRY_MS = 2000;
const QUICK_RETRY_MS = 50;
const OUTBOX_RETRY_MS = 30_000;

const CONFIGURATION = 2;
const DENIED = 21;
const EXPIRED = 22;
const DEADLINE = 33;
const CONNECTION_CLOSED = 44;

/** Returns a store of `{value, status, error}`, which works while it has subscribers. */
export function live(client, channels, load, options = {}) {
  const { token, pauseMs = PAUSE_MS, reloadMs = RELOAD_MS, ...others } = options;
  const names = [...new Set([channels].flat())];
  checkArguments(client, names, load, { pauseMs, reloadMs });
  client._warnings.checkOptions("live", others);

  const subscribers = new Set();
  let state = { value: undefined, status: "loading", error: undefined };
  let query = null;

  function setState(next) {
    if (Object.keys(next).every((key) => Object.is(next[key], state[key]))) return;
    state = next;
    for (const subscriber of [...subscribers]) {
      try {
        if (subscribers.has(subscriber)) subscriber.listener(state);
      } catch (error) {
        console.error(error); // One failing listener must not affect the others, or stop the loads.
      }
    }
  }

  function subscribe(listener) {
    listener(state);
    const subscriber = { listener }; // The same function may subscribe twice.
    subscribers.add(subscriber);
    query ??= new Query(client, names, load, { token, pauseMs, reloadMs }, state, setState);
    return () => {
      if (!subscribers.delete(subscriber) || subscribers.size) return;
      query.stop();
      query = null;
      if (state.status === "live") state = { ...state, status: "stale" };
    };
  }

  return { subscribe, get: () => state, refresh: () => query?.refresh() };
}

function checkArguments(client, channels, load, { pauseMs, reloadMs }) {
  if (!client?.subscriptions) {
    throw new TypeError("live: the first argument must be a Client; if it comes from connect(), await it");
  }
  if (!channels.length || !channels.every((channel) => channel && typeof channel === "string")) {
    throw new TypeError("live: channels must be the name of a channel, or a list of at least one name");
  }
  const pattern = channels.find((channel) => /(^|\.)\*\*?(\.|$)/.test(channel));
  if (pattern) throw new TypeError(`live: ${pattern} is a pattern, which has no history; list the channels by name`);
  if (typeof load !== "function") throw new TypeError("live: load must be a function that returns the current value");
  if (!(Number.isFinite(pauseMs) && pauseMs >= 0)) throw new TypeError("live: pauseMs must be a number of at least 0");
  if (!(reloadMs > 0)) throw new TypeError("live: reloadMs must be a positive number, or Infinity");
}

/** The work of a store while it has subscribers. It decides when a load is needed, and what the status is. */
class Query {
  constructor(client, channels, load, { token, pauseMs, reloadMs }, state, setState) {
    this.client = client;
    this.setState = setState;
    this.value = state.value;
    this.hasValue = state.status !== "loading";
    this.loadError = undefined;
    this.closedError = undefined;
    this.gapCount = 1; // How often changes may have gone unannounced. The time before the start counts too.
    this.coveredGapCount = 0; // What that count was when the latest successful load began.
    this.hasSeenOutage = client.state === "away";
    this.outbox = client._outboxWatch ??= new OutboxWatch(client);
    this.isDelayed = false; // Announcements are known to wait in an outbox.
    this.firstLoadTimer = undefined;
    this.reloadMs = reloadMs;
    this.reloadTimer = undefined;
    this.stopping = new AbortController();
    this.watches = channels.map((channel) => new ChannelWatch(this, channel, token));
    this.scheduler = new LoadScheduler(() => this.loadOnce(load), pauseMs);
    // Svelte's `get` and React's StrictMode unsubscribe at once, which must not reach the network.
    queueMicrotask(() => this.isStopped || this.start());
  }

  get isStopped() {
    return this.stopping.signal.aborted;
  }

  start() {
    const observer = {};
    const on = (name, handle) => {
      observer[name] = (detail) => {
        handle(detail);
        this.report();
      };
    };
    on("open", () => this.subscribe());
    on("away", () => {
      this.hasSeenOutage = true;
    });
    on("resumed", () => {
      this.subscribe();
      if (this.watches.every((watch) => watch.isHeard)) this.hasSeenOutage = false;
    });
    on("reset", () => {
      for (const watch of this.watches) watch.awaitRecovery();
      this.subscribe();
    });
    on("recovered", ({ channel, recovered }) => this.watches.find((watch) => watch.channel === channel)?.endRecovery(recovered));
    on("gap", () => {
      // A new session begins with this event, and its recovery shows whether anything was missed.
      if (!this.watches.every((watch) => watch.isRecovering)) this.catchUp();
    });
    on("closed", () => this.ensureFirstLoad());
    this.stopping.signal.addEventListener("abort", this.client._observe(observer));
    this.outbox.queries.add(this);
    this.isDelayed = this.outbox.delaysAny(this.watches);

    this.subscribe();
    if (this.client.state === "open") this.firstLoadTimer = setTimeout(() => this.ensureFirstLoad(), FIRST_LOAD_WAIT_MS);
    else this.ensureFirstLoad();
  }

  stop() {
    this.stopping.abort();
    clearTimeout(this.firstLoadTimer);
    clearTimeout(this.reloadTimer);
    this.outbox.queries.delete(this);
    this.scheduler.stop();
    for (const watch of this.watches) watch.unsubscribe();
  }

  subscribe() {
    this.outbox.subscribe();
    for (const watch of this.watches) if (!watch.hasGivenUp) watch.subscribe();
  }

  refresh() {
    for (const watch of this.watches) watch.subscribe();
    this.scheduler.request();
  }

  ensureFirstLoad() {
    if (!this.scheduler.hasBeenAsked) this.scheduler.request();
  }

  handleAnnouncement() {
    if (this.scheduler.isSpreading) this.catchUp(); // It is from the outage, and its load has to wait.
    else this.scheduler.request();
  }

  handleOutboxReport() {
    const wasDelayed = this.isDelayed;
    this.isDelayed = this.outbox.delaysAny(this.watches);
    if (wasDelayed && !this.isDelayed) {
      // The announcements may still be on their way, and all pages get this report at once.
      this.scheduler.spread();
      this.catchUp();
    }
    this.report();
  }

  /** Handles a channel that is heard from now on. `mayHaveMissed` says whether there was a gap before. */
  handleHeard(mayHaveMissed) {
    if (mayHaveMissed) this.gapCount += 1;
    const isSettled = this.watches.every((watch) => watch.isHeard || watch.error);
    if (isSettled) {
      if (this.hasSeenOutage) this.scheduler.spread();
      this.hasSeenOutage = false;
    }
    // The first load is worth delaying until the last subscription, because only then can it miss nothing.
    const isStarting = !this.scheduler.hasBeenAsked && !isSettled;
    if (mayHaveMissed && !isStarting) this.scheduler.request();
    this.report();
  }

  /** Loads again, and keeps the status `stale` until then. */
  catchUp() {
    this.gapCount += 1;
    this.scheduler.request();
    this.report();
  }

  /** Loads and shows the result. Resolves with whether the load must be retried. */
  async loadOnce(load) {
    const { gapCount } = this;
    let mustRetry = false;
    clearTimeout(this.reloadTimer);
    try {
      this.value = await loadWithDeadline(load, this.stopping.signal);
      this.hasValue = true;
      this.coveredGapCount = gapCount;
      this.loadError = undefined;
      this.scheduleReload();
    } catch (error) {
      this.loadError = error instanceof Error ? error : new Error("the load failed", { cause: error });
      mustRetry = !(error instanceof SignedOut);
    }
    this.report();
    return mustRetry;
  }

  /** Loads again even if nothing is announced. Each page does so a little early, so that they drift apart. */
  scheduleReload() {
    if (this.isStopped || this.reloadMs === Infinity) return;
    const reload = () => this.client.state === "closed" || this.scheduler.request();
    this.reloadTimer = setTimeout(reload, Math.min(this.reloadMs, TIMER_MS_MAX) * (1 - JITTER * Math.random()));
    this.reloadTimer.unref?.(); // A program in Node.js must be able to end once it has closed its client.
  }

  report() {
    if (this.isStopped) return;
    if (this.client.state === "closed") {
      this.closedError ??= new RequestError("the client is closed; create a new one", CONNECTION_CLOSED, false, "not_done");
    }
    const error = this.loadError ?? this.closedError ?? this.watches.find((watch) => watch.problem)?.problem;
    const hearsAll = this.client.state === "open" && this.watches.every((watch) => watch.isHeard);
    const isPrompt = this.outbox.hasReported && !this.isDelayed;
    const isCurrent = hearsAll && isPrompt && this.coveredGapCount === this.gapCount && !error;
    let status = "loading";
    if (this.hasValue) status = isCurrent ? "live" : "stale";
    this.setState({ value: this.value, status, error });
  }
}

/** Calls `load`, and abandons it if it takes too long or `stopSignal` is aborted, even if it ignores its own signal. */
async function loadWithDeadline(load, stopSignal) {
  const loading = new AbortController();
  const { signal } = loading;
  const abandoned = new Promise((_, reject) => signal.addEventListener("abort", () => reject(signal.reason)));
  const stop = () => loading.abort();
  const timeOut = () => loading.abort(new RequestError(`the load took more than ${LOAD_TIMEOUT_MS} ms`, DEADLINE, true));
  const timer = setTimeout(timeOut, LOAD_TIMEOUT_MS);
  stopSignal.addEventListener("abort", stop);
  try {
    return await Promise.race([load({ signal }), abandoned]);
  } finally {
    clearTimeout(timer);
    stopSignal.removeEventListener("abort", stop);
  }
}

/** Runs one load at a time, with a pause after each. Any number of requests during a load or pause cause one more. */
class LoadScheduler {
  constructor(loadOnce, pauseMs) {
    this.loadOnce = loadOnce;
    this.pauseMs = pauseMs;
    this.hasBeenAsked = false;
    this.isWanted = false;
    this.isBusy = false; // A load, or the pause after it, is in progress.
    this.isSpreading = false;
    this.isStopped = false;
    this.failureCount = 0;
    this.pauseTimer = undefined;
    this.spreadTimer = undefined;
  }

  request() {
    this.hasBeenAsked = true;
    this.isWanted = true;
    this.runIfDue();
  }

  /** Holds back the next load for a random time. */
  spread() {
    if (this.isSpreading) return; // Otherwise a connection that keeps failing could prevent every load.
    this.isSpreading = true;
    this.spreadTimer = setTimeout(() => {
      this.isSpreading = false;
      this.runIfDue();
    }, Math.random() * Math.min(SPREAD_PAUSES * this.pauseMs, PAUSE_MS_MAX));
  }

  stop() {
    this.isStopped = true;
    clearTimeout(this.pauseTimer);
    clearTimeout(this.spreadTimer);
  }

  async runIfDue() {
    if (!this.isWanted || this.isBusy || this.isSpreading || this.isStopped) return;
    this.isWanted = false;
    this.isBusy = true;
    const startedAt = performance.now();
    const mustRetry = await this.loadOnce();
    if (this.isStopped) return;

    this.isWanted ||= mustRetry;
    this.failureCount = mustRetry ? this.failureCount + 1 : 0;
    this.pauseTimer = setTimeout(() => {
      this.isBusy = false;
      this.runIfDue();
    }, this.nextPauseMs(performance.now() - startedAt));
  }

  /** A slow view rests for as long as it has worked, and each failure doubles the pause. */
  nextPauseMs(loadMs) {
    let wantedMs = Math.max(this.pauseMs, loadMs);
    if (this.failureCount) wantedMs = Math.max(wantedMs, BACKOFF_MS_MIN) * 2 ** this.failureCount;
    const limitMs = Math.max(this.pauseMs, PAUSE_MS_MAX);
    return Math.min(wantedMs, limitMs) * (1 + JITTER * (2 * Math.random() - 1));
  }
}

/** Keeps a query subscribed to one channel, and knows whether an announcement there would arrive. */
class ChannelWatch {
  constructor(query, channel, token) {
    this.query = query;
    this.client = query.client;
    this.channel = channel;
    this.token = typeof token === "function" ? () => token(channel) : token;
    this.attempt = null; // Identifies the subscription, from its request to its end.
    this.subscription = null;
    this.isRecovering = false;
    this.hasGivenUp = false;
    this.error = undefined;
    this.checkError = undefined; // Why the node could not read the history, as when it is cut off from the others.
    this.retryTimer = undefined;
  }

  get problem() {
    return this.error ?? this.checkError;
  }

  get isHeard() {
    return this.subscription !== null && !this.isRecovering && !this.error;
  }

  async subscribe() {
    // Requests would otherwise time out, and pile up in the client's buffer for as long as it is offline.
    if (this.attempt || this.client.state !== "open") return;
    clearTimeout(this.retryTimer);
    this.hasGivenUp = false;
    const shared = this.client.subscriptions.get(this.channel);
    if (shared?.hasReplay && !shared.isEstablished) {
      this.retryAfter(QUICK_RETRY_MS); // Overtaking the page's own request would cost the page its replay.
      return;
    }

    const attempt = (this.attempt = {});
    const whileCurrent = (handle) => (error) => this.attempt === attempt && handle(error);
    const onAnnouncement = whileCurrent(() => this.subscription && this.handleAnnouncement());
    const options = {
      token: this.token,
      onEnd: whileCurrent((error) => (error.code === EXPIRED ? this.replace() : this.fail(error, error.temporary))),
      _watcher: {
        onInterrupted: whileCurrent(() => this.awaitRecovery()),
        onDisplaced: whileCurrent(() => this.replace()),
        onChecked: whileCurrent((error) => this.handleCheck(error)),
      },
    };
    let subscription;
    try {
      subscription = await this.client.subscriptions.subscribe(this.channel, onAnnouncement, options);
    } catch (error) {
      // Any other kind of error comes from the token function, which may succeed next time.
      if (this.attempt === attempt) this.fail(error, error?.temporary || !(error instanceof RelayError));
      return;
    }
    if (this.attempt !== attempt) {
      this.leave(subscription);
      return;
    }

    this.subscription = subscription;
    this.isRecovering = false;
    this.checkError = undefined;
    this.error = subscription.since ? undefined : missingHistoryError(this.channel);
    if (this.error) this.giveUp();
    this.query.handleHeard(true);
  }

  unsubscribe() {
    clearTimeout(this.retryTimer);
    this.attempt = null;
    if (this.subscription) this.leave(this.subscription);
  }

  leave(subscription) {
    subscription.unsubscribe().catch((error) => this.client._complain({ kind: "unsubscribe", name: this.channel }, error));
  }

  handleAnnouncement() {
    this.handleCheck(undefined);
    this.query.handleAnnouncement();
  }

  /** Handles the result of the client's check for missed events. After a failure, only a new load is current. */
  handleCheck(error) {
    const hasReturned = this.checkError && !error;
    this.checkError = error;
    if (hasReturned) this.query.catchUp();
    else if (error) this.query.report();
  }

  /** Notes that the node has lost the subscription. The client subscribes again, and then dispatches `recovered`. */
  awaitRecovery() {
    this.isRecovering = true;
    this.checkError = undefined; // The recovery is a check too.
    this.query.report();
  }

  endRecovery(isComplete) {
    if (!this.subscription) return; // The event is about the page's own subscription.
    this.isRecovering = false;
    this.query.handleHeard(!isComplete);
  }

  /** Subscribes again, because the subscription has ended although nothing is wrong. */
  replace() {
    this.attempt = null;
    this.subscription = null;
    this.retryAfter(QUICK_RETRY_MS);
    this.query.report();
  }

  fail(error, canRetry) {
    this.attempt = null;
    this.subscription = null;
    this.error = error?.code === DENIED ? deniedError(this.channel, error) : error;
    if (canRetry) this.retryAfter(SUBSCRIBE_RETRY_MS);
    else this.giveUp();
    this.query.ensureFirstLoad();
    this.query.report();
  }

  giveUp() {
    this.hasGivenUp = true;
    // Many pages show only the status, which does not tell their developer what to change.
    if (this.client.state !== "closed") console.warn(`relay: a live query stays stale: ${this.error.message}`);
  }

  retryAfter(delayMs) {
    if (!this.query.isStopped) this.retryTimer = setTimeout(() => this.subscribe(), delayMs);
  }
}

/** Tells a client's queries what the node reports on `$outbox`: whose announcements wait in a database's outbox. */
class OutboxWatch {
  constructor(client) {
    this.client = client;
    this.queries = new Set();
    this.delays = {};
    this.hasReported = false; // On the present connection. Until then, no query knows that it is live.
    this.attempt = null; // Aborts the subscription's request. It remains for as long as the connection does.
    this.isAsking = false;
    this.retryTimer = undefined;
    client._onOutboxReport = (delays) => this.handleReport(delays);
    client._observe({
      away: () => {
        this.cancel(); // The subscription does not move with a session to another node.
        this.hasReported = false;
      },
      closed: () => this.cancel(),
      gap: () => this.isAsking || this.subscribeAgain(), // A report may be among the dropped frames.
    });
  }

  delaysAny(watches) {
    const { all = false, channels = [] } = this.delays;
    return all || watches.some(({ channel }) => channels.includes(channel));
  }

  /** Subscribes once on each connection. The node then reports at once, and after each change. */
  async subscribe() {
    if (this.attempt || this.client.state !== "open") return;
    this.attempt = new AbortController();
    const { signal } = this.attempt;
    this.isAsking = true;
    const onReply = () => (this.isAsking = false);
    try {
      await this.client._request({ kind: "subscribe", name: "$outbox" }, { signal, onReply });
    } catch (error) {
      if (signal.aborted) return;
      this.isAsking = false;
      if (error.temporary) this.retryTimer = setTimeout(() => this.subscribeAgain(), OUTBOX_RETRY_MS);
      this.handleReport({}); // A hook may refuse the channel. Nothing is known to wait then.
    }
  }

  subscribeAgain() {
    this.cancel();
    if (this.queries.size) this.subscribe();
  }

  cancel() {
    clearTimeout(this.retryTimer);
    this.attempt?.abort();
    this.attempt = null;
    this.isAsking = false;
  }

  handleReport(delays) {
    this.delays = delays;
    this.hasReported = true;
    for (const query of this.queries) query.handleOutboxReport();
  }
}

function missingHistoryError(channel) {
  const text = `channel ${channel} has no history, so a missed change would go unnoticed; give it one in the node's `
    + `configuration, as in channels: [{pattern: "${channel}", history: {}}]`;
  return new RequestError(text, CONFIGURATION, false, "not_done");
}

function deniedError(channel, cause) {
  const text = `${cause.message}; if the user lacks the \`subscribe\` permission for ${channel}, add it, or pass a `
    + "subscription token as the option `token`";
  return new RequestError(text, DENIED, false, "not_done");
}
