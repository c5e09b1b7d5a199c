import type { Client } from "./relay.js";

export interface Progress {
  readonly name: string;
  /** Bytes that the receiver has. */
  readonly done: number;
  readonly size: number;
  readonly path: "node" | "direct" | "store" | "waiting";
  /** Of the last three seconds. */
  readonly bytesPerS: number;
  /** Absent while the rate is not known. */
  readonly leftS?: number;
}

/** A file in the node's store. */
export interface Stored {
  readonly id: string;
  readonly name: string;
  readonly size: number;
  readonly root: string;
  readonly sender: string;
  readonly to: string;
  readonly expires_at_ms: number;
  /** For a link: who has it may download the file from the node. */
  readonly path: string;
}

export interface SendOptions {
  /** Default: the file's. */
  name?: string;
  device?: string;
  /** When the node is to keep the file. Default: never. */
  store?: "never" | "away" | "always";
  keepMs?: number;
  /** Use a direct path where there is one. Default: true. */
  direct?: boolean;
  /** Wait for a receiver that is not there yet. */
  wait?: boolean;
  /** Give up after so long without progress. Default: 60 000. */
  patienceMs?: number;
  /** Aborting also deletes what the other side has of the file. */
  signal?: AbortSignal;
  onProgress?: (progress: Progress) => void;
}

export interface ReceiveOptions {
  /** `resumed`: a part of it is here, so it was accepted before. */
  accept: (incoming: { user: string; name: string; size: number; resumed: boolean }) => boolean | Promise<boolean>;
  /** The sender is told that the file has arrived when this has resolved. */
  onFile: (file: File, user: string) => unknown;
  onProgress?: (progress: Progress) => void;
  /** Take direct paths, in place of the client's `onDirect`. Default: true. */
  direct?: boolean;
}

export interface Receiver {
  /** The files that the node has stored for this user. The push `$files.stored` tells of a new one. */
  waiting(): Promise<Stored[]>;
  /** Receives one of them, if it is accepted, and deletes it there. */
  fetch(stored: Stored): Promise<void>;
}

/** Resolves when the user has the file, or with what the node has stored. */
export function sendFile(client: Client, file: File, to: string, options?: SendOptions): Promise<Stored | undefined>;
export function receiveFiles(client: Client, options: ReceiveOptions): Promise<Receiver>;
