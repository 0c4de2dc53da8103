// The fields of the HTTP API that this client uses, under their names in openapi.yaml.

export interface Problem {
  code: string;
  status: number;
  detail: string;
  field?: string;
  closed?: ClosedKey;
  retry_after_ms?: number;
}

export interface ClosedKey {
  key: string;
  by: string;
  token: number;
  result: string | null;
  ended_wall_ms?: number | null;
  doubt?: Doubt;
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
}

export interface OnceAttempt {
  digest: string;
  recover?: boolean;
  arguments?: string;
  lookup?: boolean;
  any_digest?: boolean;
  verify?: boolean;
}

export interface Grant {
  token: number;
  keys: string[];
  idempotency_key?: string;
  recovering?: number;
  doubt_age_ms?: number;
  doubt_later_attempts?: number;
  doubt_check_after_ms?: number;
  verification?: number;
}

export interface Renewed {
  remaining_ms: number;
  forced?: number[];
  cluster_id?: string;
}

export interface Periods {
  periods: { prefix: string; operator?: string | null }[];
}

export interface ClosedPage {
  closed: ClosedKey[];
  next: string | null;
}

export type ReleaseOutcome = "failed" | "no_effect" | "unused";

export const DAY_MS = 86_400_000;
export const WAIT_MS_MAX = 30_000;
export const RETAIN_MS_MAX = 30 * DAY_MS;
/** The limit of a result, and of the kept arguments. */
export const TEXT_BYTES_MAX = 4_096;

export function isSessionGone(problem: Problem | undefined): boolean {
  return problem?.code === "session_expired" || problem?.code === "no_such_session";
}

export function isHoldGone(problem: Problem | undefined): boolean {
  return problem?.code === "not_held" || isSessionGone(problem);
}
