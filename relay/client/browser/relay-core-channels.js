// The client's subscriptions to channels and patterns, and their listeners.

import { ErrorCode, SessionLost, isSignedOut, refusal } from "./relay-core-errors.js";
import { fetchToken } from "./relay-core-identity.js";
import { Interest, InterestTable } from "./relay-core-interests.js";
import { Throttle } from "./relay-core-throttle.js";
import { incoming, matches } from "./relay-form.js";

const TOKEN_EARLY_MS = 30_000; // A subscription token is renewed this long before it expires.
const TOKEN_RETRY_MS = 2000;
const TOKEN_REJECTIONS = [ErrorCode.UNAUTHENTICATED, ErrorCode.DENIED, ErrorCode.EXPIRED];
const QUICK_RETRY_MS = 250; // A cluster elects a leader in less time than this.

/** Returns the key that identifies a presence member. */
const keyOf = (member) => member.id ?? member.session;

const hasSameInfo = (one, other) => JSON.stringify([one.role, one.info]) === JSON.stringify([other.role, other.info]);

const hasTags = (message, tags) => Object.entries(tags).every(([key, value]) => message.tags?.[key] === value);

const hasWildcard = (pattern) => pattern.split(".").some((each) => each === "*" || each === "**");

/**
 * Merges the options of several listeners: presence if any wants it, the most recent role, info and token, tags if all
 * agree, and the highest rate if all agree on `latest`.
 */
function mergeOptions(listeners) {
  const all = [...listeners].map((listener) => listener.options);
  const merged = { presence: all.some(({ presence }) => presence) };
  if (merged.presence) merged.updates = true;
  for (const { role, info, token } of all) {
    if (role) merged.role = role;
    if (info !== undefined) merged.info = info;
    if (token) merged.token = token;
  }
  const [{ tags }] = all;
  if (tags && all.every((each) => JSON.stringify(each.tags) === JSON.stringify(tags))) merged.tags = tags;
  if (all.every(({ maxRate, latest }) => maxRate && !latest === !all[0].latest)) {
    merged.max_rate = Math.max(...all.map(({ maxRate }) => maxRate));
    merged.latest = all.every(({ latest }) => latest);
  }
  if (all.every(({ skipOwn }) => skipOwn)) merged.skip_own = true;
  return merged;
}

/** A tree of the segments of names and patterns, which finds those that match a channel without trying them all. */
class PatternTree {
  constructor() {
    this.children = new Map();
    this.value = undefined;
  }

  add([segment, ...rest], value) {
    if (segment === undefined) {
      this.value = value;
      return;
    }
    if (!this.children.has(segment)) this.children.set(segment, new PatternTree());
    this.children.get(segment).add(rest, value);
  }

  remove([segment, ...rest]) {
    if (segment === undefined) {
      this.value = undefined;
      return;
    }
    const child = this.children.get(segment);
    child?.remove(rest);
    if (!child?.value && !child?.children.size) this.children.delete(segment);
  }

  /** Adds to the set `found` the values whose patterns match `segments`, from the index `at` on. */
  collect(segments, at, found) {
    if (at === segments.length) {
      if (this.value) found.add(this.value);
      return;
    }
    const anyRest = this.children.get("**")?.value;
    if (anyRest) found.add(anyRest);
    this.children.get("*")?.collect(segments, at + 1, found);
    if (segments[at] !== "*") this.children.get(segments[at])?.collect(segments, at + 1, found);
  }
}

/** One subscription on the node, which all of the program's listeners for its channel or pattern share. */
class Subscription extends Interest {
  constructor(table, pattern, hasReplay) {
    super(table, pattern);
    this.number = table.createdCount++;
    this.hasReplay = hasReplay;
    this.listeners = new Set();
    this.options = {}; // The body of the next join, except that its token may be a function.
    this.acceptedOptions = {};
    this.updateCount = 0; // The number of changes to `options` that the node has yet to decide on.
    this.token = undefined; // The token function's latest result.
    this.tokenError = undefined; // Its latest failure.
    this.fetchedOn = null; // The socket that was open when it returned.
    this.isInterrupted = false; // The node has ended the subscription because its token has ended.
    this.hasMissedEvents = false; // The node has been without it since the latest reply.
    this.isRestoring = false; // Its token, which may allow publishing, has to be accepted again.
    this.precedesSeats = false; // The latest rejoin began while the client was regaining its seats in rooms.
    this.members = undefined;
    this.hasAllMembers = false;
    this.unlistedCount = 0; // The members that the node has counted, but not listed.
    this.userState = undefined;
  }

  /**
   * Whether events are for these listeners. Before the first reply they are not, if they may be left over from an
   * earlier subscription, or would come again in the replay. Otherwise they are: a cluster delays its reply, and a
   * program may publish without waiting for it.
   */
  get isReceiving() {
    return this.isEstablished || !(this.hasReplay || this.table.leaving.has(this.name));
  }

  /**
   * Whether one event is for these listeners. A replay cannot bring an event that has no position. But one that an
   * earlier subscription accounts for may be older than this subscription.
   */
  receives(message) {
    if (this.isReceiving) return true;
    const { table } = this;
    const mayComeAgain = message.offset !== undefined || message.flags?.includes("retained");
    const mayBeOlder = table.isLeaving(message.name) || [...table.matching(message.name)].some((each) => each.isActive);
    return !(mayComeAgain || mayBeOlder || table.leaving.has(this.name));
  }

  /** True if a listener wants the last values, which a new session then requests again. Otherwise undefined. */
  get retained() {
    return [...this.listeners].find((listener) => listener.retained)?.retained;
  }

  /** The callbacks that relay-live.js has given each listener, or undefined for a listener of the program's own. */
  get watchers() {
    return [...this.listeners].map(({ options }) => options._watcher);
  }

  /** Adds a listener, and resolves with the body of the reply. `replay` has the options that ask for earlier events. */
  async addListener(listener, replay) {
    listener.retained = replay.retained;
    this.listeners.add(listener);
    this.options = { ...mergeOptions(this.listeners), ...replay, retained: this.retained };
    try {
      return await this.updateRetryingToken();
    } catch (error) {
      const hasChanged = this.detach(listener, this.acceptedOptions.token);
      if (!this.listeners.size) this.giveUp(error);
      else if (hasChanged && error?.outcome === "unknown") this.update().catch((failure) => this.report(failure));
      throw error;
    }
  }

  async removeListener(listener) {
    // The remaining listeners may have relied on this one's token.
    if (!this.detach(listener, this.options.token)) return;
    try {
      await this.withTimeout(this.listeners.size ? this.update() : this.leave());
    } catch (error) {
      if (this.client.state !== "closed") throw error;
    }
  }

  /** Forgets a listener, and returns whether that changes what the node should send. */
  detach(listener, fallbackToken) {
    if (this.hasEnded || !this.listeners.has(listener)) return false;
    const before = mergeOptions(this.listeners);
    this.listeners.delete(listener);
    listener.throttle?.stop();
    if (!this.listeners.size) return true;
    const after = mergeOptions(this.listeners);
    this.options = { token: fallbackToken, retained: this.retained, ...after };
    return JSON.stringify(after) !== JSON.stringify(before);
  }

  /** Changes the options of one listener. If the node rejects them, the previous ones remain. */
  async changeListener(listener, changes) {
    if (this.hasEnded || !this.listeners.has(listener)) {
      throw refusal(ErrorCode.NOT_FOUND, `the subscription to ${this.name} has ended`);
    }
    const use = (options) => {
      listener.options = options;
      const { token, retained } = this.options;
      this.options = { token, retained, ...mergeOptions(this.listeners) };
    };
    listener.acceptedOptions ??= listener.options;
    const options = { ...listener.options, ...changes };
    // The last listener's options win. A new set leaves a delivery that is in progress undisturbed.
    const others = [...this.listeners].filter((other) => other !== listener);
    this.listeners = new Set([...others, listener]);
    use(options);
    try {
      await this.update({ reusesToken: true });
      listener.acceptedOptions = options;
    } catch (error) {
      if (!error.temporary && listener.options === options && this.listeners.has(listener)) use(listener.acceptedOptions);
      throw error;
    }
  }

  /** Updates the subscription for a new listener. A token function that fails is retried for `connectTimeoutMs`. */
  async updateRetryingToken() {
    const { token } = this.options; // A retry must not succeed with the token of a later listener.
    const deadline = performance.now() + this.client.options.connectTimeoutMs;
    for (;;) {
      try {
        return await this.withTimeout(this.update());
      } catch (error) {
        const isOwnFailure = this.tokenError === error && this.options.token === token;
        const canRetry = isOwnFailure && !isSignedOut(error) && this.isWanted;
        if (!canRetry || performance.now() + TOKEN_RETRY_MS >= deadline) throw error;
        this.report(error);
      }
      await new Promise((resolve) => setTimeout(resolve, TOKEN_RETRY_MS));
    }
  }

  /** Sends the listeners' options to the node, and again if the session is lost first. */
  async update({ reusesToken = false } = {}) {
    this.updateCount += 1;
    try {
      for (;;) {
        try {
          return await this.subscribe(() => this.options, reusesToken && this.isActive);
        } catch (error) {
          if (!(error instanceof SessionLost)) throw error;
        }
      }
    } finally {
      this.updateCount -= 1;
    }
  }

  /** Gets a token if necessary, joins with the result of `getOptions()`, and resolves with the body of the reply. */
  async subscribe(getOptions, reusesToken) {
    const { positions } = this.client;
    const { since, last, since_time, retained, token: source } = getOptions();
    const hasTokenFunction = typeof source === "function";
    const fetches = hasTokenFunction && this.isWanted && !(reusesToken && this.token);
    try {
      if (fetches) {
        this.token = await fetchToken(source, this.client.options);
        this.fetchedOn = this.client.state === "open" ? this.client.socket : null;
      }
    } catch (error) {
      this.tokenError = error;
      throw error;
    }
    // One request at a time: the node cancels a subscribe that is still reading the history when the next arrives.
    while (this.pending) await this.pending;
    if (this.hasEnded) return {};

    // Another listener may have joined in the meantime, and this request must not undo its options.
    const options = { ...getOptions(), since, last, since_time, retained, token: source };
    const token = hasTokenFunction ? this.token : source;
    const body = positions.options(this.name, { ...options, token }, !this.isActive);
    if (this.client.state !== "open") this.markRestoring(); // The old token may expire before the connection is back.
    const onReply = (reply) => {
      if (this.hasEnded) return;
      this.acceptedOptions = options;
      const { hasMissedEvents } = this;
      this.isInterrupted = this.hasMissedEvents = false;
      this.finishRestoring();
      const leftMs = reply.body?.expires_in_ms;
      if (fetches && leftMs !== undefined) this.schedule(Math.max(leftMs - TOKEN_EARLY_MS, leftMs / 2, TOKEN_RETRY_MS));
      positions.confirmed(this.name, body, reply.body, hasMissedEvents);
      this.table.storePresence(this, reply.body ?? {}, body.presence);
    };
    const onError = () => this.isActive && this.finishRestoring();
    const reply = await this.join({ body }, onReply, onError);
    return reply.body ?? {};
  }

  restore() {
    this.hasMissedEvents = this.isEstablished;
    this.markRestoring();
    super.restore();
  }

  markRestoring() {
    this.isRestoring = this.isEstablished && Boolean(this.options.token);
  }

  finishRestoring() {
    if (!this.isRestoring) return;
    this.isRestoring = false;
    this.client._sender.releaseChannels();
  }

  repeatJoin() {
    this.precedesSeats = this.client._isRejoiningRooms();
    // The refusal of an undecided change must not end the subscription. Only a new token cannot wait for its turn.
    const withoutChanges = () => ({ ...this.acceptedOptions, token: this.options.token });
    return this.subscribe(() => (this.updateCount ? withoutChanges() : this.options), false);
  }

  rejoinFailed(error) {
    const hasToken = this.tokenError !== error;
    if (hasToken && error.code === ErrorCode.UNAVAILABLE && error.temporary) {
      this.schedule(QUICK_RETRY_MS);
    } else if (hasToken && error.code === ErrorCode.DENIED && this.precedesSeats) {
      this.rejoinAfterSeats();
    } else if (hasToken && TOKEN_REJECTIONS.includes(error.code) && !this.isActive && this.prepareNewerToken()) {
      this.rejoin();
    } else if (hasToken ? !error.temporary && !this.isActive : isSignedOut(error)) {
      this.fail(error);
    } else {
      this.schedule(TOKEN_RETRY_MS);
      this.report(error);
    }
  }

  /** The permission to subscribe may depend on a seat in a room. */
  rejoinAfterSeats() {
    if (this.client._isRejoiningRooms()) this.schedule(QUICK_RETRY_MS, () => this.rejoinAfterSeats());
    else this.rejoin();
  }

  /** Returns whether the next join can have a newer token than the rejected one, which an outage may have delayed. */
  prepareNewerToken() {
    if (typeof this.options.token === "function") return this.fetchedOn !== this.client.socket;
    return this.switchToTokenFunction();
  }

  /** Gives up a fixed token in favour of another listener's token function, and returns whether there is one. */
  switchToTokenFunction() {
    const renewer = [...this.listeners].findLast(({ options }) => typeof options.token === "function");
    if (!renewer) return false;
    for (const listener of this.listeners) {
      if (listener.options.token === this.options.token) listener.options = { ...listener.options, token: undefined };
    }
    this.options = { ...this.options, token: renewer.options.token };
    return true;
  }

  /** Ends the subscription, unless its token has merely expired, and can be replaced. */
  revoked(error, message) {
    const hasExpired = error.code === ErrorCode.EXPIRED; // A revocation is final, because programs use it to remove users.
    const canRenew = hasExpired && (typeof this.options.token === "function" || this.switchToTokenFunction());
    if (!canRenew) {
      this.fail(error, message);
      return;
    }
    this.isInterrupted = this.hasMissedEvents = true;
    this.markRestoring();
    this.client.positions.interrupt(this.name);
    this.rejoin();
    for (const watcher of this.watchers) watcher?.onInterrupted();
  }

  /** Ends a subscription that only live queries use, so that the program can start one with a replay. */
  yieldToProgram() {
    const { watchers } = this;
    if (!watchers.every(Boolean)) return;
    this.leave().catch((error) => this.report(error, this.table.leaveKind));
    for (const watcher of watchers) watcher.onDisplaced();
  }

  fail(error, message) {
    const isHeard = this.endCallbacks().some(Boolean) || this.client._hasListener("trouble");
    if (!isHeard) console.warn(`relay: the subscription to ${this.name} has ended, and has no onEnd: ${error.message}`);
    super.fail(error, message);
  }

  end() {
    super.end();
    for (const { throttle } of this.listeners) throttle?.stop();
    this.client.positions.released(this.name);
    this.finishRestoring();
  }

  endCallbacks() {
    return [...this.listeners].map(({ onEnd }) => onEnd);
  }
}

/** The table of subscriptions, which passes events and changes of presence to their listeners. */
export class Subscriptions extends InterestTable {
  constructor(client) {
    super(client, "subscribe", "unsubscribe");
    this.tree = new PatternTree();
    this.createdCount = 0;
  }

  set(pattern, subscription) {
    this.tree.add(String(pattern).split("."), subscription); // The join refuses a name that is not a text.
    return super.set(pattern, subscription);
  }

  delete(pattern) {
    this.tree.remove(String(pattern).split("."));
    return super.delete(pattern);
  }

  /**
   * Yields the subscriptions that match a channel, oldest first. Like the iterator of a Map, it includes those that a
   * callback creates meanwhile, and skips those that a callback ends.
   */
  *matching(channel) {
    let searchedCount = 0;
    while (searchedCount < this.createdCount) {
      const firstNumber = searchedCount;
      searchedCount = this.createdCount;
      const found = new Set();
      this.tree.collect(channel.split("."), 0, found);
      for (const subscription of [...found].sort((one, other) => one.number - other.number)) {
        if (subscription.number >= firstNumber && !subscription.hasEnded) yield subscription;
      }
    }
  }

  /** Adds a listener, and resolves with the program's handle for it. */
  async subscribe(pattern, callback, { since, last, sinceTime, retained, ...others }) {
    this.client._checkNotClosed();
    const replay = { since: since === 0 ? { offset: 0, epoch: "" } : since, last, retained };
    if (sinceTime) replay.since_time = Number(sinceTime); // This accepts a Date too.
    const hasReplay = Boolean(replay.since || last || sinceTime);
    if (hasReplay || retained) this.get(pattern)?.yieldToProgram();
    if (!this.has(pattern)) {
      this.set(pattern, new Subscription(this, pattern, hasReplay));
    } else if (hasReplay || retained) {
      throw refusal(ErrorCode.CONFLICT, `already subscribed to ${pattern}; use history() to read its history`);
    }

    const subscription = this.get(pattern);
    const { onJoined, onLeft, onUpdated, onOccupied, onVacated, onEnd, ...options } = others;
    const listener = { callback, onJoined, onLeft, onUpdated, onOccupied, onVacated, onEnd, options };
    const body = await subscription.addListener(listener, replay);
    if (since === 0 && body.recovered === false && !this.client._hasListener("recovered")) {
      this.client._warnings.warnOfMissingReplay(pattern);
    }
    const change = (changes) => subscription.withTimeout(subscription.changeListener(listener, changes));
    return {
      get members() {
        if (!subscription.members) return [];
        return subscription.hasAllMembers ? [...subscription.members.values()] : null;
      },
      get memberCount() {
        return subscription.members ? subscription.members.size + subscription.unlistedCount : 0;
      },
      user: pattern.startsWith("$user.") ? body : undefined,
      recovered: body.recovered,
      since: body.offset === undefined ? undefined : { offset: body.offset, epoch: body.epoch },
      setInfo: (info) => change({ info }),
      _change: change,
      unsubscribe: () => subscription.removeListener(listener),
    };
  }

  /** Returns whether any subscription receives the channel's events. `isExcluded(options)` can rule some out. */
  covers(channel, isExcluded) {
    for (const { options, isReceiving, isInterrupted } of this.matching(channel)) {
      if (!isReceiving) continue;
      if (!isExcluded || !(isInterrupted || isExcluded(options))) return true;
    }
    return false;
  }

  /**
   * Calls the matching callbacks and returns their pending promises. Dispatches `unclaimed` if no subscription matches,
   * as happens when the node created the subscription. `isAddressee(pattern)`, if given, can rule subscriptions out.
   */
  deliver(message, isAddressee) {
    const { client } = this;
    const event = incoming(message);
    const promises = [];
    const isForAskers = message.flags?.includes("retained") && this.hasAskedForLastValue(event.name);
    let isClaimed = false;
    const subscriptions = message.group ? [this.get(message.group)].filter(Boolean) : this.matching(event.name);
    for (const subscription of subscriptions) {
      isClaimed = true;
      if (!subscription.receives(message) || (isForAskers && !subscription.retained)) continue;
      if (isAddressee && !isAddressee(subscription.name)) continue;
      for (const listener of subscription.listeners) {
        const { options } = listener;
        if (options.tags && !hasTags(message, options.tags)) continue;
        if (options.skipOwn && client.positions.sessions.includes(message.from_session)) continue;
        if (options.maxRate && !this.isWithinRate(subscription, listener, message)) continue;
        const promise = this.callListener(listener, message, event);
        if (promise) promises.push(promise);
      }
    }
    if (!isClaimed) client.dispatchEvent(new CustomEvent("unclaimed", { detail: event }));
    return promises;
  }

  /** Calls a listener's callback, and returns its promise if it has one. Its failure does not affect the others. */
  callListener({ callback }, message, event) {
    const report = (error) => {
      console.error(error);
      this.client._complain(message, error);
    };
    try {
      const result = callback?.(event);
      if (typeof result?.then === "function") return Promise.resolve(result).catch(report);
    } catch (error) {
      report(error);
    }
    return undefined;
  }

  /** Returns whether a listener with a `maxRate` gets an event now. With `latest`, it may get it later. */
  isWithinRate(subscription, listener, message) {
    if (message.flags?.includes("retained")) return true;
    const { maxRate } = listener.options;
    const { options, acceptedOptions, isEstablished } = subscription;
    const hasOwnRate = options.max_rate === maxRate && (!isEstablished || acceptedOptions.max_rate === maxRate);
    const isShared = !message.group && [...this.matching(message.name)].length > 1;
    if (hasOwnRate && !isShared && !listener.throttle?.delayed.size) return true; // The node has limited it.
    listener.throttle ??= new Throttle(listener.options, (delayed) => this.callListener(listener, delayed, incoming(delayed)));
    return listener.throttle.accepts(message);
  }

  /** Returns whether the token of a subscription that matches the channel has yet to be accepted again. */
  isRestoring(channel) {
    return [...this.matching(String(channel))].some(({ isRestoring }) => isRestoring);
  }

  /** If no subscription has asked, the node has sent the last value of its own accord, as it does for `$SYS`. */
  hasAskedForLastValue(channel) {
    return this.isLeaving(channel) || [...this.matching(channel)].some(({ retained }) => retained);
  }

  /** Returns whether the node has yet to confirm the end of a subscription that matches the channel. */
  isLeaving(channel) {
    return [...this.leaving.keys()].some((pattern) => matches(pattern, channel));
  }

  /** Applies a `joined`, `updated` or `left` frame to the channel's members, and passes it to the named callback. */
  changeMember(callbackName, { kind, name, body: member }) {
    const subscription = this.get(name);
    const members = subscription?.members;
    if (kind === "left") {
      const wasListed = members?.delete(keyOf(member));
      if (!wasListed && subscription?.unlistedCount) subscription.unlistedCount -= 1;
    } else if (kind === "joined" || members?.has(keyOf(member))) {
      members?.set(keyOf(member), member);
    }
    this.notify(callbackName, name, member);
  }

  /** Calls a presence callback of the channel's listeners, with `details` and then the channel's name. */
  notify(callbackName, channel, ...details) {
    for (const { isReceiving, listeners } of this.matching(channel)) {
      if (!isReceiving) continue;
      for (const listener of listeners) listener[callbackName]?.(...details, channel);
    }
  }

  /** Stores the presence from a reply to subscribe. In a new session, it reports the differences as events. */
  storePresence(subscription, body, hasMembers) {
    const { name, members: before, hasAllMembers: hadAllMembers, userState } = subscription;
    if (name.startsWith("$user.")) {
      subscription.userState = body;
      if (userState && userState.online !== body.online) this.notify(body.online ? "onOccupied" : "onVacated", name);
      return;
    }
    if (!hasMembers) {
      subscription.members = undefined;
      return;
    }

    const list = body.presence ?? [];
    const members = new Map(list.map((member) => [keyOf(member), member]));
    subscription.members = members;
    subscription.unlistedCount = Math.max(0, (body.count ?? 0) - list.length);
    subscription.hasAllMembers = !subscription.unlistedCount;
    if (!before || !hadAllMembers || !subscription.hasAllMembers || hasWildcard(name)) return;
    // Joins come first, so that a user with a new ID never appears absent.
    for (const [key, member] of members) if (!before.has(key)) this.notify("onJoined", name, member);
    for (const [key, member] of before) if (!members.has(key)) this.notify("onLeft", name, member);
    for (const [key, member] of members) {
      if (before.has(key) && !hasSameInfo(before.get(key), member)) this.notify("onUpdated", name, member);
    }
  }
}
