import type { ChannelOptions } from "./relay-react.js";
import type { Incoming, Value } from "./relay.js";

/** The result of `useLastValues`. */
export interface LastValuesState<T = Value> {
  /** The last value of each channel. Each change makes a new map. */
  readonly values: ReadonlyMap<string, Incoming<T>>;
  /** `loading` until all values have arrived, then `live` while the view is current, and `stale` while it is not. */
  readonly status: "loading" | "live" | "stale";
  /** Why the status has become `stale`, or "". */
  readonly staleReason: string;
  /** Why the view could not open, or has ended. With another string as `token`, the hook tries again. */
  readonly error: Error | undefined;
}

/**
 * Keeps a view of the last values that match `pattern` while the component is mounted. When `pattern` changes, it starts
 * again with the status `loading`. With null, it loads nothing.
 */
export function useLastValues<T = Value>(pattern: string | null | undefined, options?: ChannelOptions): LastValuesState<T>;
