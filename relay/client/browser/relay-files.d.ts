import type { Client } from "./relay.js";

/** The progress of a transfer. */
export interface Progress {
  readonly name: string;
  /** The number of bytes that the receiver has. */
  readonly done: number;
  readonly size: number;
  readonly path: "node" | "direct" | "store" | "waiting";
  /** The average rate over the last three seconds. */
  readonly bytesPerS: number;
  /** The estimated number of seconds left, once the rate is known. */
  readonly leftS?: number;
}

/** A file in the node's file store. */
export interface Stored {
  readonly id: string;
  readonly name: string;
  readonly size: number;
  readonly root: string;
  readonly sender: string;
  readonly to: string;
  readonly expires_at_ms: number;
  /** The file's HTTP path on the node. Anyone who knows it can download the file. */
  readonly path: string;
}

export interface SendOptions {
  /** The file name that the recipient sees. The default is the file's own name. */
  name?: string;
  /** Send only to this device of the user. */
  device?: string;
  /** When to leave the file on the node: `never` (the default), `away` (if no client is receiving) or `always`. */
  store?: "never" | "away" | "always";
  /** How long the node keeps a stored file. */
  keepMs?: number;
  /** Whether to use a direct path if one can be opened. The default is true. */
  direct?: boolean;
  /** Whether to wait for a recipient that is not online yet. */
  wait?: boolean;
  /** How long to keep retrying without progress. The default is 60,000. */
  patienceMs?: number;
  /** Aborts the transfer and deletes the recipient's partial copy. */
  signal?: AbortSignal;
  onProgress?: (progress: Progress) => void;
}

export interface ReceiveOptions {
  /** Decides whether to accept a file. `resumed` means that part of it is already here, so it was accepted before. */
  accept: (incoming: { user: string; name: string; size: number; resumed: boolean }) => boolean | Promise<boolean>;
  /** Called with each complete file. The sender is notified once the result has resolved. */
  onFile: (file: File, user: string) => unknown;
  onProgress?: (progress: Progress) => void;
  /** Whether to accept direct paths. The default is true. */
  direct?: boolean;
}

export interface Receiver {
  /** Lists the files that the node has stored for this user. The push `$files.stored` announces a new one. */
  waiting(): Promise<Stored[]>;
  /** Downloads a stored file if `accept` allows it, then deletes it from the node. */
  fetch(stored: Stored): Promise<void>;
}

/**
 * Sends a file to the user `to`. Resolves when the user has it, or with its description if the node stored it. Rejects
 * with a `RelayError` if it is declined or the transfer fails.
 */
export function sendFile(client: Client, file: File, to: string, options?: SendOptions): Promise<Stored | undefined>;
/** Starts receiving files. Partial files are kept in IndexedDB, so transfers survive a page reload. */
export function receiveFiles(client: Client, options: ReceiveOptions): Promise<Receiver>;
