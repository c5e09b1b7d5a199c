import type { Client, Fields, Incoming, Value } from "./relay.js";

/** A message from a queue. Settle it once, with `ack` or `nack`. */
export interface Delivery<T = Value> extends Incoming<T> {
  readonly queue: string;
  readonly offset: number;
  /** How many times the message has been delivered, including this time. */
  readonly deliveries: number;
  /** When the message was enqueued, as Unix time in ms. */
  readonly acceptedAt: number;
  readonly settled: boolean;
  /** Renews the lease (ack timeout). This happens automatically while the handler runs. */
  renew(): Promise<void>;
  /** Acknowledges the message, and resolves when the server has stored that. */
  ack(): Promise<void>;
  /**
   * Returns the message for redelivery after `delayMs` (by default the queue's backoff). `dead` moves it to the dead
   * letters instead. With `counts: false` this delivery does not count towards the queue's limit.
   */
  nack(options?: { delayMs?: number; dead?: boolean; counts?: boolean; reason?: string }): Promise<void>;
}

/** A delivery, as a handler gets it. */
export interface Job<T = Value> extends Delivery<T> {
  /** Whether the sender has a handle for this job. */
  readonly tracked: boolean;
  /**
   * Is aborted after the consumer's `timeLimitMs`, or when the job is cancelled or is no longer this consumer's.
   * Unless the consumer is `cancellable`, the client starts to watch for that when this is first read.
   * Its `reason.message` is then "time limit", "cancelled", "lease lost" or "shutdown".
   */
  readonly signal: AbortSignal;
  /** Shows a JSON value of up to 4 KiB to the job's followers, who then get the handler's return value too. */
  progress(value: unknown): void;
}

/** Throw this in a handler to make its job a dead letter, without further attempts. */
export class FailJob extends Error {
  /** The job's followers see the first 400 characters of `message`, but nothing of the `cause`. */
  constructor(message?: string, options?: { cause?: unknown });
}

/** Throw this in a handler to have its job retried after a delay of your choice. */
export class RetryJob extends Error {
  /** With `counts: false`, the attempt does not count towards the queue's limit. */
  constructor(delayMs: number, options?: { counts?: boolean });
  readonly delayMs: number;
  readonly counts: boolean;
}

export interface ConsumeOptions {
  /** The prefetch count: how many messages may be unsettled at once. The default is 8. */
  credits?: number;
  /** The ack timeout, after which another consumer gets the message. The default is the queue's. */
  leaseMs?: number;
  /** If true, the handler must call `ack` or `nack` itself, even if it throws. */
  explicit?: boolean;
  /** How long each run of the handler may take. Its `signal` is then aborted, and the attempt fails. */
  timeLimitMs?: number;
  /** Sends the handler's return value to the followers of a tracked job, even if it has not called `progress`. */
  track?: boolean;
  /** Watches for a cancellation from the start of each job, instead of from the first use of its `signal`. */
  cancellable?: boolean;
}

export interface EnqueueOptions extends Fields {
  /** The message name that the consumer sees. The default is the queue's name. */
  name?: string;
  /** Do not deliver before this time. A number is Unix time in ms. */
  deliverAt?: number | Date;
  deliver_at?: number | Date;
  /** Do not deliver for this many milliseconds. */
  delayMs?: number;
  /** Messages with the same key are stored only once within the queue's deduplication window. */
  idempotencyKey?: string;
  idempotency_key?: string;
  /** Returns a `handle`, with which anybody in the realm can follow and cancel the job. */
  track?: boolean;
  /** Needed with both `track` and `idempotencyKey`: a secret of at least 16 characters, from which the handle is derived. */
  handleSecret?: string;
}

/** The result of enqueuing a tracked job. */
export interface Tracked {
  offset: number;
  /** The secret with which the job can be followed and cancelled. */
  handle: string;
  readonly repeated: boolean;
}

export type Op = "info" | "peek" | "dead" | "requeue" | "remove" | "purge" | "pause" | "resume";

// A subclass may override `enqueue` and `consume` with signatures that know nothing of tracking. TypeScript accepts that
// because it erases an overload's `Result`, and because `& object` makes it compare the handlers in both directions.

/** The work queue API. Create one instance per client. */
export class Queues {
  constructor(client: Client);
  /** Adds a tracked job to a queue. */
  enqueue<T = Value, Result extends Tracked = Tracked>(queue: string, value: T, options: EnqueueOptions & { track: true }):
    Promise<Result>;
  /** Adds a message to a queue. Resolves once it is stored; `repeated` is true for a duplicate idempotency key. */
  enqueue<T = Value>(queue: string, value?: T, options?: EnqueueOptions):
    Promise<{ offset: number; readonly repeated: boolean }>;
  /**
   * Consumes a queue, or the user's own `$inbox`. A message is acknowledged when the handler resolves, and redelivered
   * later if it throws. Rejects if this client is already consuming the queue.
   */
  consume<T = Value>(queue: string, handler: ((delivery: Job<T>) => unknown) & object,
    options?: ConsumeOptions): Promise<{ stop(): Promise<void> }>;
  /** Inspects or manages a queue. The operation `dead` lists its dead letters. */
  command(queue: string, op: Op, keys?: { after?: number; limit?: number; offsets?: number[] }):
    Promise<Record<string, Value>>;
}
