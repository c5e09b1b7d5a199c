/** The relay client for browsers and Node.js. See docs/guides/clients.md. */

import type { Direct, Ring } from "./relay-direct.js";

/** A message body: a string, bytes or any JSON value. */
// eslint-disable-next-line @typescript-eslint/no-explicit-any
export type Value = any;

/** The client's identity, timeouts and limits. */
export interface Options {
  /** The node's WebSocket URL, or several for failover. It may be omitted only if a node served this module. */
  url?: string | string[];
  /** The WebSocket class to use instead of the global one, such as that of the `ws` package. */
  WebSocket?: new (url: string, protocols: string[]) => unknown;
  user?: string;
  device?: string;
  realm?: string;
  /**
   * A bearer token, or a function that is called for one on each connect and when the server requests a refresh. A
   * function that fails is called again, unless it throws `SignedOut`.
   */
  token?: string | (() => string | Promise<string>);
  password?: string;
  /** A small JSON value for the server's hooks. */
  info?: Value;
  /** How long `connect` keeps trying. The default is 10,000. */
  connectTimeoutMs?: number;
  /** The timeout for one connection attempt. It doubles after each failure, up to eight times this value. */
  attemptTimeoutMs?: number;
  /** The default timeout for requests and calls. The default is 30,000. */
  requestTimeoutMs?: number;
  backoffMinMs?: number;
  backoffMaxMs?: number;
  /** The heartbeat interval to request; 0 uses the server's default. */
  heartbeatMs?: number;
  /** The limit on requests awaiting a response. */
  pendingMax?: number;
  /** The limit on frames buffered until the server acknowledges them, including while disconnected. */
  keptMax?: number;
  /** The number of channels whose history position is tracked for recovering missed events. */
  positionsMax?: number;
  /** Check for missed events after a channel with history has been idle this long; 0 disables the check. */
  positionCheckMs?: number;
  /** The limit on live events buffered while missed ones are being fetched. */
  heldMax?: number;
  /** How long a conversation without a working path waits for the clients to reconnect. The default is 60,000. */
  rejoinTimeoutMs?: number;
  /** Has no effect, because every falsy result of the `accept` callback of `onDirect` declines. */
  strictAccess?: true;
  /** Called for each outgoing message to get its W3C Trace Context. */
  trace?(): { traceparent?: string; tracestate?: string } | undefined;
}

/** A position in a channel's history, just after the event with this offset. */
export interface Position {
  offset: number;
  epoch: string;
}

/** A frame in the JSON encoding (docs/reference/protocol.md). */
export interface Message {
  kind: string | number;
  seq?: number;
  name?: string;
  flags?: (string | number)[];
  refused?: string;
  [key: string]: unknown;
}

/** The server's description of the session. */
export interface Welcome {
  session: string;
  node: string;
  realm: string;
  user?: string;
  device?: string;
  resumed?: boolean;
  heartbeat_ms: number;
  resume_window_ms?: number;
  expires_in_ms?: number;
  subscriptions?: string[];
  features?: string[];
  limits?: Record<string, number>;
}

/** A received event, push or call. */
export interface Incoming<T = Value> {
  name: string;
  value: T;
  from: { user: string; session: string; device: string };
  metadata: Record<string, string>;
  /** The event's number in its channel's history, if the channel keeps one. */
  offset?: number;
  /** The epoch of that history. It changes if the history is lost, and offsets then start again. */
  epoch?: string;
  /** Unix time in ms: when the server accepted a stored message, or when this client received a live one. */
  time: number;
  message: Message;
}

/** An event of a channel that keeps history. */
export interface StoredEvent<T = Value> extends Incoming<T> {
  offset: number;
  epoch: string;
}

/** An incoming call. `signal` is aborted if the caller cancels it. */
export interface Call<T = Value> extends Incoming<T> {
  signal: AbortSignal;
  /** Sends an intermediate reply, which the caller receives in `onProgress`. */
  progress(value: Value): void;
}

export interface Member<Info = Value> {
  session: string;
  user?: string;
  device?: string;
  role?: string;
  info?: Info;
  since?: number;
  unverified?: boolean;
  /** Identifies the member in presence events and lists. If absent, use `session`. */
  id?: string;
}

export interface UserState {
  online: boolean;
  sessions: number;
  /** Unix time in ms, or 0 if the user is online or has never been seen. */
  last_seen: number;
}

export interface SubscribeOptions {
  /** Track the channel's members, and call the presence callbacks. */
  presence?: boolean;
  role?: string;
  info?: Value;
  /**
   * Replay the history after this position before live events. 0 replays every event of the channel, but none if the
   * first is no longer stored. `last` replays those that are.
   */
  since?: Position | 0;
  /** Replay this many of the most recent events first. */
  last?: number;
  /** Replay the history since this time. A number is Unix time in ms. */
  sinceTime?: number | Date;
  /** Deliver the last value (retained message) of each matching channel first, flagged `retained`. */
  retained?: boolean;
  /** Deliver only events that have all of these tags. */
  tags?: Record<string, string>;
  /** Deliver at most this many events per second. */
  maxRate?: number;
  /** With `maxRate`, deliver the newest event for each conflation key. */
  latest?: boolean;
  /** Do not deliver events that this client published. */
  skipOwn?: boolean;
  /** Join the shared subscription with this name. Each event goes to one member of the group. */
  group?: string;
  /** A subscription token for a private channel, or a function that is called for one again before each expires. */
  token?: string | (() => string | Promise<string>);
  /**
   * Called if the server ends the subscription, for example because its subscription token has expired. Without
   * it, the client emits `trouble`, or warns in the console if that has no listener. It is also called if the client
   * closes for any reason other than `close`.
   */
  onEnd?(error: RelayError): void;
  onJoined?(member: Member, channel: string): void;
  onLeft?(member: Member, channel: string): void;
  /** Called when a member's `info` or `role` changes. */
  onUpdated?(member: Member, channel: string): void;
  /** Called when a matching channel gets its first member or, for `$user.NAME`, when the user comes online. */
  onOccupied?(channel: string): void;
  /** Called when a matching channel loses its last member or, for `$user.NAME`, when the user goes offline. */
  onVacated?(channel: string): void;
}

export interface Subscription {
  /** The channel's current members, if presence was requested. It is null if there were more than the node lists. */
  readonly members: Member[] | null;
  /** The number of members, even if `members` is null. */
  readonly memberCount: number;
  /** The user's presence at the time of subscribing, for `$user.NAME`. */
  user?: UserState;
  /** Whether the requested history is being replayed, or undefined if none was requested. */
  recovered?: boolean;
  /** The position after which the events start, if the channel keeps history. */
  since?: Position;
  /** Replaces the `info` that other members see for this client. */
  setInfo(info: Value): Promise<void>;
  unsubscribe(): Promise<void>;
}

export interface HistoryOptions {
  after?: number;
  before?: number;
  sinceTime?: number | Date;
  limit?: number;
  backwards?: boolean;
  epoch?: string;
  tags?: Record<string, string>;
}

export interface History<T = Value> {
  events: StoredEvent<T>[];
  epoch: string;
  first: number;
  last: number;
  /** The offset to pass as `after` (or `before`, going backwards) for the next page, or 0 at the end. */
  next: number;
  /** Set if newer events may be missing, because the node could not catch up with its cluster. */
  stale?: boolean;
}

/** Optional message fields. The protocol's snake-cased names are aliases of the camel-cased ones. */
export interface Fields {
  /** Discard the message if it has not been delivered within this time. */
  ttlMs?: number;
  /** Messages with the same key are accepted only once within the deduplication window. */
  idempotencyKey?: string;
  /** Messages with the same key stay in order. */
  orderingKey?: string;
  /** A newer message with the same key may replace this one for a slow subscriber. */
  conflationKey?: string;
  ttl_ms?: number;
  idempotency_key?: string;
  ordering_key?: string;
  conflation_key?: string;
  label?: string;
  priority?: number;
  metadata?: Record<string, string>;
  traceparent?: string;
  tracestate?: string;
  tags?: Record<string, string>;
}

/** The recipient of a push. */
export type Target =
  | { user: string; device?: string }
  | { session: string }
  | { procedure: string; provider?: string }
  | { all: true };

/** Options for `Client.call`. `user`, `device`, `session` and `provider` address a particular client. */
export interface CallOptions extends Fields {
  timeoutMs?: number;
  /** Called with each intermediate reply. */
  onProgress?(value: Value): void;
  /** Cancels the call. */
  signal?: AbortSignal;
  user?: string;
  device?: string;
  session?: string;
  provider?: string;
}

/** An alias of `CallOptions`. */
export type PullOptions = CallOptions;

export type Policy = "single" | "round_robin" | "random" | "least_pending" | "weighted" | "sticky" | "first" | "last";

/**
 * The error with which every operation rejects. `temporary` means that a retry may succeed, and `outcome` says whether
 * the request may have taken effect.
 */
export class RelayError extends Error {
  constructor(message: string, code?: number, temporary?: boolean, outcome?: "not_done" | "unknown", data?: Value);
  readonly code: number;
  readonly temporary: boolean;
  readonly outcome: "not_done" | "unknown";
  readonly data?: Value;
}

/** Names for the values of `RelayError.code`. The codes of an application's own errors begin at `APPLICATION`. */
export const ErrorCode: {
  readonly INTERNAL: 1;
  readonly CONFIGURATION: 2;
  readonly PROTOCOL: 10;
  readonly TOO_LARGE: 11;
  readonly UNSUPPORTED: 12;
  readonly BAD_NAME: 13;
  readonly BAD_BODY: 14;
  readonly FILTER: 15;
  readonly UNAUTHENTICATED: 20;
  readonly DENIED: 21;
  readonly EXPIRED: 22;
  readonly AUTH_UNAVAILABLE: 23;
  readonly REFUSED: 24;
  readonly NO_RECEIVER: 30;
  readonly NO_PROVIDER: 31;
  readonly PROVIDER_LOST: 32;
  readonly DEADLINE: 33;
  readonly CANCELLED: 34;
  readonly NOT_FOUND: 35;
  readonly CONFLICT: 36;
  readonly GONE: 37;
  readonly RATE: 40;
  readonly LIMIT: 41;
  readonly FULL: 42;
  readonly UNAVAILABLE: 43;
  readonly CONNECTION_CLOSED: 44;
  readonly APPLICATION: 1000;
};

/** Throw this from a token function to close the client, or end the subscription, instead of being called again. */
export class SignedOut extends RelayError {
  constructor(message?: string);
}

export type Flag = "unordered" | "unreliable" | "latest" | "independent" | "no_echo" | "retained" | "no_count";

/** The reason for which a connection or session is closed. */
export interface Goodbye {
  reason: number;
  name?: string;
  text?: string;
  reconnect?: boolean;
}

/** The events of a `Client`, each with the type of its `detail`. */
export interface ClientEvents {
  /** The first session has started. */
  open: Welcome;
  /** The connection is lost, and the client is reconnecting. */
  away: { code?: number; attempts: number };
  /** The session continues on a new connection. */
  resumed: Welcome;
  /** A new session has replaced the old one. `lost` counts the messages with `ack: false` that may not have arrived. */
  reset: Welcome & { lost?: number };
  /** Reports whether missed events are being delivered. They never are for a pattern itself, or without a history. */
  recovered: { channel: string; recovered: boolean };
  /** A push arrived that has no handler. */
  push: Incoming;
  /** An event arrived that matches no subscription of this client. */
  unclaimed: Incoming;
  /** At least `frames` messages may have been missed, through a fault or because this client was too slow. */
  gap: { frames: number };
  /** The server requests a new token. */
  refresh: { expires_in_ms?: number };
  /** An operation failed that no caller is waiting for. */
  trouble: { message: Message; error: Error };
  /** The server is closing the connection. */
  goodbye: Goodbye;
  /** The client has closed permanently. */
  closed: Goodbye;
}

/** A session with a relay server. It reconnects and resumes when the connection is lost, and emits `ClientEvents`. */
export class Client extends EventTarget {
  constructor(options?: Options);
  constructor(url: string | string[], options?: Options);
  /** The connection state. `away` means disconnected and waiting to reconnect. */
  readonly state: "new" | "connecting" | "open" | "away" | "closed";
  readonly welcome: Welcome | null;
  readonly user: string;
  readonly session: string;
  /** Called with the text of every frame, for debugging. */
  onframe: ((direction: "in" | "out", text: string) => void) | null;
  /** Receives queue messages. `Queues` in relay-queues.js sets it. */
  deliveries: ((message: Message) => void) | null;
  /** Connects and resolves with the welcome. Rejects if the server refuses, or after `connectTimeoutMs`. */
  connect(): Promise<Welcome>;
  /**
   * Publishes to all subscribers of a channel. Resolves with the number of sessions reached, and with the offset if the
   * channel keeps history. With an `idempotencyKey`, the message is resent if the session is lost first. With
   * `count: false`, the server does not wait for other nodes to count their subscribers, and reports them as `unsure`.
   */
  publish<T = Value>(channel: string, value?: T,
    options?: Fields & { noEcho?: boolean; retained?: boolean; flags?: Flag[]; ack?: true; count?: boolean }):
    Promise<{ reached: number; unsure: number; offset?: number; epoch?: string; readonly repeated: boolean }>;
  /** Publishes without waiting for an acknowledgement. A rejection is reported as a `trouble` event. */
  publish<T = Value>(channel: string, value: T,
    options: Fields & { noEcho?: boolean; retained?: boolean; flags?: Flag[]; ack: false }): Promise<void>;
  /**
   * Subscribes to a channel or pattern, and resolves when the server confirms. Rejects if it is not permitted, or if a
   * replay is requested for a pattern that this client already subscribes to.
   */
  subscribe<T = Value>(pattern: string, callback?: ((event: Incoming<T>) => void) | null, options?: SubscribeOptions):
    Promise<Subscription>;
  /** Fetches up to `limit` (by default 100) stored events with offsets between `after` and `before`. */
  history<T = Value>(channel: string, options?: HistoryOptions): Promise<History<T>>;
  /**
   * Fetches the last value (retained message) of each matching channel, sorted by name and starting after `after`. The
   * array has `stale` if the node is cut off from the others or catching up.
   */
  lastValues<T = Value>(pattern: string, options?: { after?: string; limit?: number }):
    Promise<Incoming<T>[] & { stale?: true }>;
  /**
   * Sets the last will, which the server publishes if this client disconnects without calling `close`. It is published
   * `delayMs` after the connection is lost, or by default when the session ends. An empty `channel` removes it.
   */
  setWill(channel: string, value?: Value, options?: Fields & { delayMs?: number; retained?: boolean }): Promise<void>;
  /** Returns the position up to which callbacks have handled a channel with history, for use as `since`. */
  position(channel: string): Position | undefined;
  /**
   * Sends a one-way message to `target`, and resolves with the number of sessions addressed and reached. With `level` 1
   * or 2 it is stored in the user's inbox, where `deliverAt` or `delayMs` can postpone it. `count` is as in `publish`.
   */
  push<T = Value>(target: Target, name: string, value?: T,
    options?: Fields & {
      noEcho?: boolean; flags?: Flag[]; ack?: true; count?: boolean; level?: 0 | 1 | 2;
      deliver_at?: number | Date; deliverAt?: number | Date; delayMs?: number;
    }):
    Promise<{ addressed: number; reached: number; unsure: number; offset?: number; readonly repeated: boolean }>;
  /** Sends a one-way message without waiting for an acknowledgement. */
  push<T = Value>(target: Target, name: string, value: T,
    options: Fields & { noEcho?: boolean; flags?: Flag[]; ack: false }): Promise<void>;
  /**
   * Calls a remote procedure (request/reply) and resolves with its result. Rejects with the handler's error, if there
   * is no provider, or after `timeoutMs`.
   */
  call<Result = Value, T = Value>(name: string, value?: T, options?: CallOptions): Promise<Result>;
  /** An alias of `call`, after the protocol's name for it. */
  pull<Result = Value, T = Value>(name: string, value?: T, options?: CallOptions): Promise<Result>;
  /**
   * Provides a procedure. The handler's result is the reply, and an error that it throws is sent to the caller. `onEnd`
   * is called if the server ends the registration, or refuses it in a new session, or if the client closes for any reason
   * other than `close`. If another provider has taken the name during an outage, the client emits `trouble` and waits
   * until the name is free. With `waitForName`, it does so at the first registration too, instead of failing.
   */
  register<T = Value, Result = Value>(name: string, handler: (value: T, call: Call<T>) => Result | Promise<Result>,
    options?: { policy?: Policy; weight?: number; labels?: string[]; waitForName?: boolean;
      onEnd?(error: RelayError): void }):
    Promise<{ unregister(): Promise<void> }>;
  /** Sets the handler for pushes named `name`. Pushes without a handler are dispatched as `push` events. */
  onPush<T = Value>(name: string, handler: (event: Incoming<T>) => void | Promise<void>): void;
  /** Resolves with the members of a channel, or only their count. Those on `unsure` unreachable nodes are missing. */
  presence(channel: string, options?: { countOnly?: boolean }):
    Promise<{ count: number; members: Member[]; unsure: number }>;
  /** Resolves with whether a user is online. The user may have further sessions on `unsure` unreachable nodes. */
  presence(of: { user: string }): Promise<UserState & { unsure: number }>;
  /** Opens a peer-to-peer conversation, and resolves when the other client accepts. See docs/guides/peer-to-peer.md. */
  direct(target: string | { user: string; device?: string } | { session: string }, options?: { info?: Value }):
    Promise<Direct>;
  /** Accepts peer-to-peer conversations. If `accept` is given, an invitation is declined unless it returns true. */
  onDirect(handler: (direct: Direct) => void | Promise<void>, options?: { accept?(ring: Ring): boolean | Promise<boolean> }):
    Promise<void>;
  /**
   * Changes the session's user by token, by name (with the `bind` permission), or to anonymous with `{}`. The change is
   * repeated in each new session.
   */
  bind(to: { token: string } | { user: string } | Record<string, never>): Promise<{ user: string }>;
  /** Sends the server a new token before the old one expires. New sessions use it too, unless `token` is a function. */
  refresh(token: string): Promise<{ expires_in_ms: number | null }>;
  /**
   * Ends the session. Pending requests are rejected. For a planned stop, pass `releaseJobs`: running jobs then do not
   * count as failed, and `cancellable` handlers are aborted.
   */
  close(options: { releaseJobs?: boolean }): void;
  /** Ends the session, without those options. */
  close(): void;
  /** Adds a listener for one of the events in `ClientEvents`. */
  addEventListener<K extends keyof ClientEvents>(type: K, listener: (event: CustomEvent<ClientEvents[K]>) => void,
    options?: boolean | AddEventListenerOptions): void;
  addEventListener(...args: Parameters<EventTarget["addEventListener"]>): void;
  removeEventListener<K extends keyof ClientEvents>(type: K, listener: (event: CustomEvent<ClientEvents[K]>) => void,
    options?: boolean | EventListenerOptions): void;
  removeEventListener(...args: Parameters<EventTarget["removeEventListener"]>): void;
}

/** The names of the procedures in `Paths`, the type `paths` that openapi-typescript generates from `relay openapi`. */
export type ProcedureName<Paths> =
  { [Path in keyof Paths]: Path extends `/call/${infer Name}` ? Name : never }[keyof Paths];

/** The OpenAPI operation of a procedure in `Paths`. */
export type ProcedureOperation<Paths, Name extends string> =
  Paths[`/call/${Name}` & keyof Paths] extends { post: infer Operation } ? Operation : never;

/** The argument of a procedure in `Paths`. It includes `undefined` if the procedure can be called without one. */
export type ProcedureArgument<Paths, Name extends string> =
  ProcedureOperation<Paths, Name> extends { requestBody?: never } ? undefined :
  | (ProcedureOperation<Paths, Name> extends { requestBody: unknown } ? never : undefined)
  | (ProcedureOperation<Paths, Name> extends { requestBody?: { content: { "application/json": infer Argument } } } ?
    Argument : Uint8Array | string);

/** The result of a procedure in `Paths`. */
export type ProcedureResult<Paths, Name extends string> =
  ProcedureOperation<Paths, Name> extends { responses: { 200: { content: { "application/json": infer Reply } } } } ?
  Required<Reply> extends { body: infer Result } ? (unknown extends Result ? Value : Result) :
  string extends keyof Reply ? undefined : Uint8Array | undefined : never;

/** The arguments of `Client.call` that follow the name of a procedure in `Paths`. */
export type CallArguments<Paths, Name extends string> = undefined extends ProcedureArgument<Paths, Name> ?
  [value?: ProcedureArgument<Paths, Name>, options?: CallOptions] :
  [value: ProcedureArgument<Paths, Name>, options?: CallOptions];

/** A client that calls only the procedures in `Paths`, with checked types. Assign it to a `Client` to call others. */
export interface TypedClient<Paths> extends Client {
  call<Name extends ProcedureName<Paths>>(name: Name, ...rest: CallArguments<Paths, Name>):
    Promise<ProcedureResult<Paths, Name>>;
  // The overloads with `never` match no call. They keep the type assignable to `Client`.
  call<Result = Value, T = Value>(name: never, value?: T, options?: CallOptions): Promise<Result>;
  pull<Name extends ProcedureName<Paths>>(name: Name, ...rest: CallArguments<Paths, Name>):
    Promise<ProcedureResult<Paths, Name>>;
  pull<Result = Value, T = Value>(name: never, value?: T, options?: CallOptions): Promise<Result>;
}

/**
 * Connects and resolves with a client. Without a URL, it connects to the node that served this module, if any. With
 * the type parameter `Paths`, the client is a `TypedClient`.
 */
export function connect<Paths = unknown>(options?: Options):
  Promise<unknown extends Paths ? Client : TypedClient<Paths>>;
export function connect<Paths = unknown>(url: string | string[], options?: Options):
  Promise<unknown extends Paths ? Client : TypedClient<Paths>>;
/** Parses a frame in the JSON encoding. Throws a `RelayError` if it is invalid. */
export function decodeMessage(text: string): Message;
/** Serializes a frame in the JSON encoding. Throws a `RelayError` if it is invalid. */
export function encodeMessage(message: Message): string;
/** Returns whether `name` matches `pattern`, where `*` matches one segment and a final `**` one or more. */
export function matches(pattern: string, name: string): boolean;
/**
 * Escapes `.`, `*`, `%` and control characters, so that `text` is one literal segment of a name, as `{user}` is in a
 * permission. A leading `$` is not escaped, so do not use the result as the first segment.
 */
export function toSegment(text: string): string;
