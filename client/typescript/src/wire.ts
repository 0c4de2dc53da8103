// The fields of the HTTP API that this client uses, under their names in openapi.yaml.

// BEGIN GENERATED from the msgspec types by `make generate`. Do not edit.
export interface Problem {
  status: number;
  detail: string;
  code: string;
  field?: string;
  ended?: string;
  holders?: Array<Holder>;
  queue_length?: number;
  closed?: ClosedKey;
  retry_after_ms?: number;
}

export interface Holder {
  token: number;
  session_ref: string;
  owner: string | null;
  context: string | null;
  mode: string;
  limit: number | null;
  held_ms: number;
  remaining_ms: number;
  redis?: boolean;
  ttl_ms?: number;
  other_keys?: Array<string>;
}

export interface Waiter {
  mode: string;
}

export interface LockState {
  holders: Array<Holder>;
  waiters: Array<Waiter>;
}

export interface ClosedKey {
  key: string;
  by: string;
  token: number;
  result: string | null;
  ended_wall_ms?: number;
  doubt?: Doubt;
  payment?: {
    state: string;
    label: string;
    next_step: string;
    booked: string;
    outcome?: string;
    reference?: string;
    second_reference?: string;
    reason?: string;
    loss?: string;
    is_automatic?: boolean;
  };
}

export interface Doubt {
  age_ms: number;
  arguments: string | null;
  check_after_ms: number | null;
  later_attempts: number;
  later_age_ms: number | null;
  later_wall_ms: number | null;
  later_error: string | null;
  recovering: boolean;
  note?: string;
  has_empty_note?: boolean;
}

export interface OnceAttempt {
  digest: string;
  recover?: boolean | null;
  arguments?: string | null;
  lookup?: boolean | null;
  any_digest?: boolean | null;
  verify?: boolean | null;
  payment?: boolean | null;
  reopen?: boolean | null;
  confirms?: boolean | null;
}

export interface Grant {
  token: number;
  fence: number | Record<string, number> | null;
  keys: Array<string>;
  previous: Previous | Record<string, Previous | null> | null;
  recovering?: number;
  generation?: number;
  doubt_age_ms?: number;
  doubt_later_attempts?: number;
  doubt_check_after_ms?: number;
  verification?: number;
  idempotency_key?: string;
  doubt_first_age_ms?: number;
  doubt_note?: string;
  unconfirmed?: boolean;
}

export interface Previous {
  token: number;
  failed?: boolean;
}

export interface Renewed {
  remaining_ms: number;
  forced: Array<number>;
  cluster_id?: string;
  format_level?: number;
}

export interface ClosedPage {
  closed: Array<ClosedKey>;
  next: string | null;
}

export type ReleaseOutcome = "failed" | "unclean" | "no_effect" | "unused";
// END GENERATED

/** The lease in the response to opening or renewing a session. Only a renewal has `forced`. */
export type Lease = Omit<Renewed, "forced"> & Partial<Renewed>;

/** The format level of a cluster that states none. */
export const FORMAT_LEVEL_UNSTATED = 12;
/** The format level from which a cluster accepts the flag `confirms` of an attempt. */
export const FORMAT_LEVEL_CONFIRMS = 13;

export const HOUR_MS = 3_600_000;
export const DAY_MS = 24 * HOUR_MS;
/** The default and the limit of the time until a pending key is looked up. */
export const CHECK_AFTER_MS = HOUR_MS;
export const CHECK_AFTER_MS_MAX = 366 * DAY_MS;
export const KEY_BYTES_MAX = 512;
/** The cluster remembers this many forced and unreleased holds of a session, and drops the oldest. */
export const FORCED_TOKENS_MAX = 1_000;
export const PERMITS_MAX = 1_000_000;
export const WAIT_MS_MAX = 30_000;
export const RETAIN_MS_MAX = 30 * DAY_MS;
/** The limit of a result, and of the kept arguments. */
export const TEXT_BYTES_MAX = 4_096;

export function isSessionGone(problem: Problem | undefined): boolean {
  return problem?.code === "session_expired" || problem?.code === "no_such_session";
}

/** Return whether an acquire with a wait would have been queued instead of getting this refusal. */
export function isKeyBusy(problem: Problem | undefined): problem is Problem {
  return ["held", "wait_timeout"].includes(problem?.code ?? "") || problem?.closed?.by === "delay";
}

/** Return whether the retry of an acquire was refused for a result that the key no longer has. */
export function isResultGone(problem: Problem): boolean {
  return ["already_done", "declined"].includes(problem.code) && problem.closed === undefined;
}

export function isHoldGone(problem: Problem | undefined): boolean {
  return problem?.code === "not_held" || isSessionGone(problem);
}
