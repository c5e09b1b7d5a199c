import type { Client } from "./relay.js";

/**
 * The state of a live query. The status is `loading` until the first result, `live` while every change will be shown,
 * and `stale` while one could be missed, or is known to wait in the outbox. `error` says why the latest load failed, or
 * why the subscription to a channel has failed.
 */
export type LiveState<T> =
  | { readonly status: "loading"; readonly value: undefined; readonly error: Error | undefined }
  | { readonly status: "live" | "stale"; readonly value: T; readonly error: Error | undefined };

/**
 * Returns a live query's current value. If it throws anything but `SignedOut`, it is retried with a backoff of up to
 * about ten seconds. `signal` is aborted, and the result ignored, after 30 seconds or when the query stops.
 */
export type Load<T> = (context: { signal: AbortSignal }) => T | Promise<T>;

/** The options of `live`. */
export interface LiveOptions {
  /** A subscription token for a private channel, or a function that is called for one again before each expires. */
  token?: string | ((channel: string) => string | Promise<string>);
  /** The pause between two loads, by default about 250 ms. After a slower load, it is as long as that load took. */
  pauseMs?: number;
  /**
   * The longest time from one load to the next, by default five minutes. It bounds how long a change that nobody has
   * announced stays hidden. It may be `Infinity`.
   */
  reloadMs?: number;
}

/** A store that follows Svelte's contract. It subscribes and loads only while it has listeners. */
export interface LiveQuery<T> {
  /** Calls `listener` at once and after each change, until you call the returned function. */
  subscribe(listener: (state: LiveState<T>) => void): () => void;
  /** Returns the current state. */
  get(): LiveState<T>;
  /** Loads again, and retries the channels that were denied. */
  refresh(): void;
}

/**
 * Calls `load` again whenever something is published to one of the channels, or may have been missed. Each channel needs
 * a history. Loads never overlap, and the first does not wait for a connection. After an outage, a load is delayed by up
 * to eight pauses, so that pages do not all load at once.
 */
export function live<T>(client: Client, channels: string | readonly string[], load: Load<T>,
  options?: LiveOptions): LiveQuery<T>;
