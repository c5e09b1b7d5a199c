import type { LiveOptions, LiveState, Load } from "./relay-live.js";

/**
 * Runs a live query while the component is mounted, and returns its state. When `channels` or one of the `dependencies`
 * changes, it starts again with the status `loading`. With null for `channels`, it loads nothing.
 */
export function useLive<T>(channels: string | readonly string[] | null | undefined, load: Load<T>,
  dependencies?: readonly unknown[], options?: LiveOptions): LiveState<T> & { refresh(): void };
