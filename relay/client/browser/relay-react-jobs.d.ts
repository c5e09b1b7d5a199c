import type { Value } from "./relay.js";
import type { JobStatus } from "./relay-jobs.js";

export * from "./relay-react.js";

/** The result of `useJob`. */
export interface JobState<Progress = Value, Result = Value> extends JobStatus<Progress, Result> {
  /** Why following or cancelling failed. A job's own failure is the state `dead`. */
  readonly error?: Error;
  /** Cancels the job, even if it is running. It never rejects; a failure is reported in `error`. */
  cancel(): Promise<void>;
}

/**
 * Follows a tracked job to its end, across reconnections and failovers. The state is `unknown` until the first status
 * arrives, and for a null `handle`. Unmounting does not cancel the job.
 */
export function useJob<Progress = Value, Result = Value>(handle: string | null | undefined): JobState<Progress, Result>;
