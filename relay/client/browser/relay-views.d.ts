import type { Client, Incoming, RelayError, Value } from "./relay.js";

/** A read-only map from each channel that matches a pattern to its last value. It keeps itself up to date. */
export interface LastValuesView<T = Value> extends ReadonlyMap<string, Incoming<T>> {
  /** The channel name or pattern. */
  readonly pattern: string;
  /**
   * Whether the view has every change that was acknowledged more than ten seconds ago, unless the store itself has lost
   * it. While this is false, the view keeps its values.
   */
  readonly isCurrent: boolean;
  /** Why the view is not current, as a sentence, or "" if it is. */
  readonly staleReason: string;
  /** Why the view has ended, unless it runs or was closed. A view that has lost its permission is empty. */
  readonly error: RelayError | undefined;
  /** Stops following the changes. The values remain, and `onChange` is not called again. */
  close(): void;
}

/** The options of `lastValuesView`. */
export interface LastValuesViewOptions {
  /**
   * A subscription token for a private channel, or a function that returns one. A function is called again when the
   * token has expired. If a string is given, the view ends then.
   */
  token?: string | (() => string | Promise<string>);
  /** How long to wait for the values; by default, the client's `requestTimeoutMs`. It may be `Infinity`. */
  timeoutMs?: number;
  /** Closes the view, or cancels the wait for its values with an error whose `cause` is the signal's reason. */
  signal?: AbortSignal;
}

/**
 * Resolves with a view of the last values that match `pattern`, once all have arrived. The view then applies
 * replacements, removals and expiry, also across lost sessions. It can skip values that are soon replaced.
 *
 * `onChange` gets the channels whose values were set, removed or have expired, starting with all of them before the
 * promise resolves. It is also called when `isCurrent` changes or the view fails.
 */
export function lastValuesView<T = Value>(client: Client, pattern: string,
  onChange?: ((view: LastValuesView<T>, channels: readonly string[]) => void) | null,
  options?: LastValuesViewOptions): Promise<LastValuesView<T>>;
