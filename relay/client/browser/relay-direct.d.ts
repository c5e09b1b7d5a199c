import type { Client, Fields, Incoming, Value } from "./relay.js";

/** An invitation to a conversation, which identifies the caller. */
export interface Ring {
  call: string;
  session: string;
  user?: string;
  device?: string;
  info?: Value;
}

/**
 * A peer-to-peer conversation with another client. Messages arrive exactly once and in order on either path.
 *
 * Events: `path` (the path changed), `push` (a push with no handler), `track` (a media track) and `closed`
 * (`{reason}`).
 */
export class Direct extends EventTarget {
  readonly client: Client;
  /** The conversation's ID. To call a procedure of the other client, use `pull`. */
  readonly call: string;
  readonly user: string;
  readonly session: string;
  readonly device: string;
  /** The `info` value that the caller passed to `Client.direct`. */
  readonly info?: Value;
  /** The path that messages currently take. */
  readonly path: "node" | "direct";
  readonly closed: boolean;
  /** The WebRTC connection, for example to read statistics. It is replaced if the direct path is lost. */
  readonly connection: RTCPeerConnection | null;
  /** Sends a one-way message. Resolves when the other client has received it. */
  push(name: string, value?: Value, fields?: Fields): Promise<void>;
  /** Calls a procedure that the other client has registered. Rejects with its error, or after `timeoutMs`. */
  pull(name: string, value?: Value, options?: Fields & { timeoutMs?: number }): Promise<Value>;
  /** Sets the handler for pushes named `name`. */
  onPush(name: string, handler: (event: Incoming) => void | Promise<void>): void;
  /** Sets the handler for calls to `name`. Its result is the reply. */
  register(name: string, handler: (value: Value, call: Incoming) => Value | Promise<Value>): void;
  /** Sends an audio or video track, which the other client gets as a `track` event. This needs the direct path. */
  addTrack(track: MediaStreamTrack, ...streams: MediaStream[]): void;
  /** Ends the conversation for both clients. */
  close(): void;
}
