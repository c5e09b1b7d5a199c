import type { Client, Value } from "./relay.js";

/** What is known about a tracked job. */
export interface JobStatus<Progress = Value, Result = Value> {
  /** It is `unknown` while the queue cannot be reached. The last four states are final. */
  readonly state:
    | "waiting" | "delayed" | "running" | "retrying" | "stopping" | "unknown"
    | "done" | "dead" | "cancelled" | "gone";
  /** The value that the running attempt has reported last. */
  readonly progress: Progress | null;
  /** The handler's return value, if the job is `done`. */
  readonly result: Result | null;
  /** The number of attempts so far, including a running one. It can go back after a node crashes. */
  readonly deliveries: number;
  /** The message of the `FailJob` that has made the job `dead`, if it has one. */
  readonly message?: string;
  /** Whether this is the job's last status. */
  readonly ended: boolean;
}

/** Resolves with the current status of a tracked job. Rejects if its queue cannot be reached. */
export function jobStatus<Progress = Value, Result = Value>(client: Client, handle: string):
  Promise<JobStatus<Progress, Result>>;

/**
 * Yields the status of a tracked job, at once and after each change, until the job has ended or `signal` is aborted. It
 * goes on across reconnections and failovers, and throws if the client is closed.
 */
export function followJob<Progress = Value, Result = Value>(client: Client, handle: string,
  options?: { signal?: AbortSignal }): AsyncGenerator<JobStatus<Progress, Result>, void>;

/**
 * Cancels a tracked job, even a running one unless `running` is false. `stopping` means that it will not be retried,
 * but that its work may already have happened.
 */
export function cancelJob(client: Client, handle: string, options?: { running?: boolean }):
  Promise<{ outcome: "cancelled" | "stopping" | "running" | "gone" }>;
