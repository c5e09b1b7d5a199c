import type { Client, Fields, Incoming, RelayError, Value } from "./relay.js";

/** An invitation to a conversation, which identifies the caller. */
export interface Ring {
  call: string;
  session: string;
  user?: string;
  device?: string;
  info?: Value;
}

/** The events of a `Direct`, by name. */
export interface DirectEvents {
  /** The path has changed. */
  path: CustomEvent<{ path: "node" | "direct" }>;
  /** A push arrived that has no handler. */
  push: CustomEvent<Incoming>;
  /** The other client has added a media track. */
  track: Event & { track: MediaStreamTrack; streams: readonly MediaStream[] };
  /** The conversation has ended. `error` is set unless either side closed it, or closed its client. */
  closed: CustomEvent<{ reason: string; error?: RelayError }>;
}

/** A peer-to-peer conversation with another client. Messages arrive exactly once and in order on either path. */
export class Direct extends EventTarget {
  readonly client: Client;
  /** The conversation's ID. To call a procedure of the other client, use `pull`. */
  readonly call: string;
  readonly user: string;
  /** The other client's session ID. It changes if that client continues in a new session. */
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
  push<T = Value>(name: string, value?: T, fields?: Fields): Promise<void>;
  /** Calls a procedure that the other client has registered. Rejects with its error, or after `timeoutMs`. */
  pull<Result = Value, T = Value>(name: string, value?: T, options?: Fields & { timeoutMs?: number }): Promise<Result>;
  /** Sets the handler for pushes named `name`. */
  onPush<T = Value>(name: string, handler: (event: Incoming<T>) => void | Promise<void>): void;
  /** Sets the handler for calls to `name`. Its result is the reply. */
  register<T = Value, Result = Value>(name: string, handler: (value: T, call: Incoming<T>) => Result | Promise<Result>):
    void;
  /** Sends an audio or video track, which the other client gets as a `track` event. This needs the direct path. */
  addTrack(track: MediaStreamTrack, ...streams: MediaStream[]): void;
  /** Ends the conversation for both clients. */
  close(): void;
  /** Adds a listener for one of the events in `DirectEvents`. */
  addEventListener<K extends keyof DirectEvents>(type: K, listener: (event: DirectEvents[K]) => void,
    options?: boolean | AddEventListenerOptions): void;
  addEventListener(...args: Parameters<EventTarget["addEventListener"]>): void;
  removeEventListener<K extends keyof DirectEvents>(type: K, listener: (event: DirectEvents[K]) => void,
    options?: boolean | EventListenerOptions): void;
  removeEventListener(...args: Parameters<EventTarget["removeEventListener"]>): void;
}
