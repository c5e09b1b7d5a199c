// Tracks the position of a relay.js client in channels with history, and recovers missed events.
//
//   offset == position + 1        deliver the event and advance
//   offset <= position            drop it as a duplicate
//   offset > position + 1         buffer it and fetch the gap from the history
//   new session                   exact subscriptions pass `since`; channels matched by a pattern use the history
//   dropped frames, or long idle  check the history for newer events
//
// If a gap cannot be filled, the client dispatches "recovered" with {channel, recovered: false} and continues from the
// newest event. It also does so for each pattern, which cannot recover the channels that it has not seen, and for each
// subscription without a history, whenever these are restored.

import { RequestError, matches } from "./relay-form.js";

const PAGE = 1000;
const FILLS_MAX = 4;
const TRIES_MAX = 5;
const FILL_RETRY_MS = 1000;
const SESSIONS_MAX = 16;

const staleHistoryError = () => new RequestError("the node cannot reach a majority of its cluster", 43, true, "not_done");
const unborn = (track) => track.offset === 0 && track.epoch.startsWith("-");

/** Returns whether a subscription with these options skips some of its channel's events. */
export const isPartial = (options) => Boolean(options.tags || options.max_rate || options.skip_own);

/** The client can apply `tags` and `skip_own` to the events that it fetches after a loss, but not a rate limit. */
const isThrottled = (options) => Boolean(options.max_rate);

const asksForReplay = (options) => Boolean(options.since || options.last || options.since_time);

/**
 * Returns whether an event is for the subscription with this name or pattern. The node sends each event once per
 * session, so a replay for a subscription by name and the events for patterns arrive as one sequence. `replay` has:
 *
 * - `nameAfter`, the offset after which the subscription by name starts;
 * - `patternsAfter`, the offset up to which the patterns have had the events;
 * - `patternsSince`, the time at which the patterns start, if they have had no event.
 */
function isAddressee(pattern, message, replay) {
  if (message.epoch !== replay.epoch) return true;
  if (pattern === message.name) return message.offset > replay.nameAfter;
  const acceptedAt = message.accepted_at ?? Infinity; // A live event has no time.
  return message.offset > replay.patternsAfter && acceptedAt >= replay.patternsSince;
}

export class Positions {
  constructor(client) {
    this.client = client;
    this.tracks = new Map(); // channel -> {name, epoch, offset, heardAt, filling, away, again, tries, number, held}
    this.sessions = []; // This client's recent session IDs, for filtering out its own events.
    this.waiting = []; // Queued backfills, as [track, number].
    this.active = 0;
    this.session = 0;
    this.timer = undefined;
    this.handling = new Map(); // channel -> Set of messages whose callbacks have not finished.
  }

  /** Returns the position up to which the application has finished handling the channel's events. */
  of(name) {
    const [first] = this.handling.get(name) ?? [];
    return first ? { offset: first.offset - 1, epoch: first.epoch ?? "" } : this._heard(name);
  }

  _heard(name) {
    const track = this.tracks.get(name);
    return track && { offset: track.offset, epoch: track.epoch };
  }

  close() {
    clearInterval(this.timer);
    this.timer = undefined;
  }

  // --- events --------------------------------------------------------------------------------------------------------

  event(message) {
    if (message.offset === undefined) {
      this._deliver(message);
      return;
    }
    const track = this.tracks.get(message.name);
    if (message.flags?.includes("retained")) {
      if (track && this._overtakesBackfill(track, message)) track.lastValue = message;
      else this._deliver(message);
    } else if (track) {
      track.heardAt = performance.now();
      this._take(track, message);
    } else {
      if (this.client._listens(message.name)) {
        const added = this._track(message.name, message.epoch ?? "", message.offset);
        // A subscription by name has had its replay, even if its position has been evicted since.
        added.isNamed = Boolean(this.client.subscriptions.get(message.name)?.isActive);
      }
      this._deliver(message);
    }
  }

  /** Checks every channel for missed events, because the server has dropped frames. */
  leftOut() {
    for (const track of this.tracks.values()) this._check(track, isThrottled);
  }

  /** Abandons all backfills and marks every channel as possibly having a gap, because a new session has started. */
  fresh(session) {
    this.sessions = [...this.sessions, session].slice(-SESSIONS_MAX);
    this.session += 1;
    this.active = 0;
    this.waiting = [];
    for (const track of [...this.tracks.values()]) {
      this._markAway(track);
      if (!this.client._listens(track.name)) this.tracks.delete(track.name);
    }
  }

  /** Makes the next subscribe request for a channel recover the events that are missed from now on. */
  interrupt(name) {
    const track = this.tracks.get(name);
    if (track) this._markAway(track);
  }

  /** Abandons the backfill. The next subscribe request asks for its events, and for a waiting last value. */
  _markAway(track) {
    if (track.lastValue) track.lacksLastValue = true;
    this._stop(track);
    track.away = true;
  }

  _track(name, epoch, offset) {
    const { positionsMax, positionCheckMs } = this.client.options;
    if (this.tracks.size >= positionsMax) this._drop(this.tracks.values().next().value);
    // `isNamed` says that a subscription by name has started at this position. Otherwise, only patterns have.
    const track = { name, epoch, offset, heardAt: performance.now(), away: false, number: 0, isNamed: false, replay: null };
    this._stop(track);
    this.tracks.set(name, track);
    if (this.timer === undefined && positionCheckMs > 0) {
      this.timer = setInterval(() => this._checkQuiet(positionCheckMs), positionCheckMs);
    }
    return track;
  }

  _drop(track) {
    this._releaseLastValue(track);
    this.tracks.delete(track.name);
    for (const message of track.held) this._deliver(message, track.replay);
    this._stop(track);
  }

  _stop(track) {
    Object.assign(track, { filling: false, again: false, tries: 0, number: track.number + 1, held: [], lastValue: null });
  }

  /** Returns whether a requested last value is newer than events that are still being fetched. */
  _overtakesBackfill(track, lastValue) {
    const isAhead = lastValue.epoch === track.epoch && lastValue.offset > track.offset;
    return track.filling && isAhead && this.client.subscriptions.hasAskedForLastValue(track.name);
  }

  /** Delivers the last value that has waited for the backfill, unless those who asked for it have left. */
  _releaseLastValue(track) {
    const { lastValue } = track;
    track.lastValue = null;
    if (lastValue && this.client.subscriptions.hasAskedForLastValue(track.name)) this._deliver(lastValue);
  }

  _take(track, message) {
    const { offset, epoch = "" } = message;
    if (track.filling) {
      if (track.held.length >= this.client.options.heldMax) {
        track.held = [];
        track.again = true; // The discarded events will be fetched later.
      }
      track.held.push(message);
    } else if (epoch !== track.epoch && !unborn(track)) {
      this._tell(track, false); // The epoch changed, so the old history is lost.
      Object.assign(track, { epoch, offset });
      this._deliver(message);
    } else if (offset === track.offset + 1 || (offset > track.offset && !this.client._listens(track.name, isPartial))) {
      Object.assign(track, { epoch, offset }); // A channel gets its real epoch with its first publication.
      this._deliver(message);
    } else if (offset > track.offset) {
      track.held = [message];
      this._fill(track);
    }
  }

  _tell(track, recovered) {
    track.away = false;
    this.client.dispatchEvent(new CustomEvent("recovered", { detail: { channel: track.name, recovered } }));
  }

  _deliver(message, replay = this.tracks.get(message.name)?.replay) {
    // This client published it with no_echo, possibly in an earlier session.
    if (message.flags?.includes("no_echo") && this.sessions.includes(message.from_session)) return;
    if (message.offset === undefined || message.flags?.includes("retained")) {
      this.client._deliver(message);
      return;
    }
    const { name } = message;
    const handling = this.handling.get(name) ?? new Set();
    this.handling.set(name, handling.add(message));
    const done = () => {
      handling.delete(message);
      if (!handling.size && this.handling.get(name) === handling) this.handling.delete(name);
    };
    const rest = this.client._deliver(message, replay && ((pattern) => isAddressee(pattern, message, replay)));
    if (rest.length) Promise.all(rest).then(done);
    else done();
  }

  // --- subscribing ---------------------------------------------------------------------------------------------------

  /** Returns the options to send. The original replay is requested only once; a new session uses the position. */
  options(name, options, fresh) {
    const track = this.tracks.get(name);
    const { since, last, since_time, retained, ...others } = options;
    if (!fresh) return others;
    if (!track || (!track.isNamed && (asksForReplay(options) || !track.away))) return options;

    // A new subscription without a replay of its own takes over the recovery of the patterns.
    if (!track.isNamed) Object.assign(track, { isNamed: true, lacksLastValue: true });
    if (track.lacksLastValue) others.retained = retained; // An earlier request or its value may have been lost.
    return { ...others, since: this._heard(name) };
  }

  /** Updates the position from the server's response to a subscribe request, which may end an interruption. */
  confirmed(name, sent, body = {}, isRestored = false) {
    const track = this.tracks.get(name);
    if (body.offset === undefined) {
      if (track?.away) {
        this._tell(track, false);
        this._drop(track);
      } else if (isRestored && !name.startsWith("$user.")) {
        this._tell({ name }, false); // Presence reports its differences by itself.
      }
      for (const each of this.tracks.values()) {
        if (!each.away || this.client.subscriptions.has(each.name) || !matches(name, each.name)) continue;
        if (this.client._listens(each.name, isThrottled)) this._check(each, isThrottled);
        else if (isThrottled(sent)) this._tell(each, false);
      }
      return;
    }
    const { epoch = "", offset } = body;
    const isSameHistory = track && (track.epoch === epoch || unborn(track));
    if (!track) {
      const replay = { epoch, nameAfter: offset, patternsAfter: 0, patternsSince: body.patterns_since };
      this._track(name, epoch, offset).replay = replay.patternsSince ? replay : null;
    } else if (asksForReplay(sent) && isSameHistory && !track.isNamed) {
      this._shareReplay(track, epoch, offset);
    } else if (asksForReplay(sent)) {
      // A waiting last value may be discarded only if a replay follows, which contains the same event.
      if (!body.recovered) this._releaseLastValue(track);
      this._stop(track);
      if (track.away) this._tell(track, body.recovered === true && track.isNamed);
      // Since the request was sent, the first of the missed events may have arrived through a pattern.
      const received = isSameHistory && body.recovered ? track.offset : 0;
      Object.assign(track, { epoch, offset: Math.max(received, offset), heardAt: performance.now() });
    } else if (track.partial && isSameHistory && !track.filling) {
      // Earlier events were filtered out deliberately.
      Object.assign(track, { epoch, offset: Math.max(track.offset, offset) });
    } else if (track.epoch === epoch && track.offset < offset) {
      this._check(track); // Subscribing again has cut a replay short.
    }
    const current = this.tracks.get(name); // A listener for `recovered` may have unsubscribed.
    if (current) Object.assign(current, { partial: isPartial(sent), isNamed: true, lacksLastValue: false });
  }

  /** Starts a new subscription's replay after `offset`, without making the patterns repeat or skip events. */
  _shareReplay(track, epoch, offset) {
    const earlier = track.replay?.epoch === epoch ? track.replay : { patternsAfter: 0, patternsSince: 0 };
    const patternsAfter = Math.max(track.offset, earlier.patternsAfter); // An earlier replay may have been cut short.
    track.replay = { epoch, nameAfter: offset, patternsAfter, patternsSince: earlier.patternsSince };

    const { lastValue } = track;
    this._stop(track);
    Object.assign(track, { epoch, offset: Math.min(patternsAfter, offset), heardAt: performance.now() });
    if (track.away || patternsAfter < offset) this._check(track, isThrottled);
    // The last value waits for the new backfill. If there is none, the replay contains the same event.
    if (track.filling) track.lastValue = lastValue;
  }

  /** Stops tracking the channels that match `pattern` and have no listeners left. */
  released(pattern) {
    if (this.tracks.has(pattern)) this.tracks.get(pattern).isNamed = false;
    for (const track of [...this.tracks.values()]) {
      if (matches(pattern, track.name) && !this.client._listens(track.name)) this._drop(track);
    }
  }

  // --- backfill ------------------------------------------------------------------------------------------------------

  _checkQuiet(period) {
    if (this.client.state !== "open") return;
    for (const track of this.tracks.values()) {
      if (performance.now() - track.heardAt >= period) {
        track.heardAt = performance.now();
        this._check(track);
      }
    }
  }

  _check(track, isExcluded = isPartial) {
    if (!track.filling && this.client._listens(track.name, isExcluded)) this._fill(track);
  }

  _fill(track) {
    track.filling = true;
    this.waiting.push([track, track.number]);
    this._goOn();
  }

  _goOn() {
    while (this.waiting.length && this.active < FILLS_MAX) {
      const [track, number] = this.waiting.shift();
      if (track.number === number) {
        this.active += 1;
        this._ask(track, number, this.session);
      }
    }
  }

  async _ask(track, number, session) {
    const current = () => session === this.session && track.number === number;
    let more = true;
    try {
      while (more && current()) {
        const page = await this.client._page(track.name, { after: track.offset, limit: PAGE, epoch: track.epoch });
        if (current()) this._reportCheck(track, page.end.stale ? staleHistoryError() : undefined);
        more = current() && this._page(track, page);
      }
    } catch (error) {
      if (current()) this._failed(track, number, error);
    }
    if (session === this.session) {
      this.active -= 1;
      this._goOn();
    }
  }

  /** Tells the channel's live queries whether the node could read its history. */
  _reportCheck(track, error) {
    for (const watcher of this.client.subscriptions.get(track.name)?.watchers ?? []) watcher?.onChecked?.(error);
  }

  _failed(track, number, error) {
    if (error.temporary) this._reportCheck(track, error);
    track.tries += 1;
    if (error.temporary && track.tries < TRIES_MAX && this.client.state !== "closed") {
      setTimeout(() => track.number === number && this._fill(track), FILL_RETRY_MS * track.tries);
    } else {
      this._lost(track, track.epoch, track.offset);
    }
  }

  /** Delivers a page of history, and returns whether to fetch the next one. */
  _page(track, { messages, end }) {
    const found = messages.filter(({ offset }) => offset > track.offset);
    const begun = unborn(track) && found[0]?.offset === 1;
    const last = end.last ?? 0;
    const trimmed = last > track.offset && end.first > track.offset + 1;
    if ((end.epoch !== track.epoch && !begun) || trimmed || last < track.offset) {
      this._lost(track, end.epoch ?? "", last);
      return false;
    }
    track.epoch = end.epoch ?? "";
    for (const message of found) {
      if (track.lastValue && message.offset > track.lastValue.offset) this._releaseLastValue(track);
      this._deliver({ ...message, kind: "event", seq: 0 });
    }
    track.offset = end.next || last;
    if (end.next) return true;
    if (track.away) this._tell(track, true);
    this._resume(track);
    return false;
  }

  _lost(track, epoch, offset) {
    // A filtered subscription may have missed nothing, so it continues with its buffered events.
    if (track.held.length && !this.client._listens(track.name, isPartial)) offset = 0;
    // If only the patterns have a gap, the replay is on its way.
    if (track.replay?.epoch === epoch && track.offset < track.replay.nameAfter) offset = track.replay.nameAfter;
    this._tell(track, false);
    const known = { [track.epoch]: track.offset };
    known[epoch] = Math.max(offset, known[epoch] ?? 0);
    Object.assign(track, { epoch, offset: known[epoch] });
    const [first] = track.held;
    if (first) {
      track.epoch = first.epoch ?? "";
      track.offset = Math.max(known[track.epoch] ?? 0, first.offset - 1);
    }
    this._resume(track);
  }

  _resume(track) {
    this._releaseLastValue(track);
    const { held, again } = track;
    this._stop(track);
    for (const message of held) this._take(track, message);
    if (again) this._check(track, isThrottled);
  }
}
