// The options of a reconciler, its lists of keys, and what it does with the lookup of one key.
//
// Invariant: a list only nominates a key; whether it is reopened or run again is decided under its lock, from the age in
// the grant.

import { inspect } from "node:util";
import {
  AlreadyDone,
  ClientClosed,
  ClusterReplaced,
  errorFromProblem,
  InDoubt,
  NotAcquired,
  PayloadMismatch,
  Pending,
  Sealed,
  UnknownOutcome,
  Unreachable,
  Unsuitable,
} from "../errors.js";
import { type Core, type Definition, NOT_DONE, type OnceCall, PENDING_NOT_FOUND } from "../once.js";
import { checkNames, checkRange } from "../options.js";
import { PaymentCall, PaymentDefinition } from "../payments/payment.js";
import { NEEDS_A_PERSON } from "../payments/stuck.js";
import { type ClosedKey, type ClosedPage, type Doubt, HOUR_MS } from "../wire.js";
import { ArgumentUnavailable, restoreCalls, type RestoredCall } from "./restoring.js";
import type { KeyOutcome, Verdict } from "./verdict.js";

/** After a lookup without a result, a key rests for this fraction of its age, and at most five times `olderThanMs`. */
const BACKOFF_FRACTION = 0.1;
const BACKOFF_FACTOR_MAX = 5;
const PAGE_KEYS = 500;
/** Several workers of one pass may meet at a customer's key. */
const CONCURRENT_WAIT_MS = 5_000;

export interface ReconcileOptions {
  /** Skips younger doubts, whose requests may be in transit. The default is a minute. */
  olderThanMs?: number;
  /** The age from which a key that `recover` does not find is reopened. The default is an hour. This and `rerun` do not apply to payments. */
  reopenAfterMs?: number;
  /** Runs the handler instead of reopening the key. */
  rerun?: boolean;
  /** The time after the first attempt from which `rerun` leaves the key open for a person. The default is 23 hours. */
  rerunWithinMs?: number;
  /** The most lookups a second. The default is 500. */
  rate?: number;
  /** The lookups at a time. The default is 1. One that is slow or hangs stops counting, so that it holds up no other key. */
  concurrency?: number;
  /** Gets each key's report. For `keepReconciling`, `total` is `Infinity`. */
  onProgress?: (report: ReconciledKey, done: number, total: number) => void;
  /** Ends the reconciler after its current keys. */
  signal?: AbortSignal;
}

export interface KeepReconcilingOptions extends ReconcileOptions {
  /** The time between two polls for due keys. The default is 10,000. */
  everyMs?: number;
}

export interface ReconciledKey {
  key: string;
  outcome: KeyOutcome;
  detail: string;
}

/** An unknown or unbooked outcome, or a routine check of a pending key. */
export type Kind = "doubts" | "checks";
/** @internal */
export type Settings = Required<Omit<ReconcileOptions, "onProgress" | "signal">> &
  Pick<ReconcileOptions, "onProgress">;

/** @internal */
export function checkSettings(options: ReconcileOptions, furtherNames = ""): Settings {
  checkNames(
    "reconcile",
    options,
    `olderThanMs, reopenAfterMs, rerun, rerunWithinMs, rate, concurrency, onProgress, signal${furtherNames}`,
  );
  const {
    olderThanMs = 60_000,
    reopenAfterMs = HOUR_MS,
    rerun = false,
    rerunWithinMs = 23 * HOUR_MS,
    rate = 500,
    concurrency = 1,
  } = options;
  if (typeof rerun !== "boolean")
    throw new TypeError(`rerun must be true or false, not ${inspect(rerun)}`);
  if (!(rate > 0))
    throw new RangeError(`rate must be a positive number of keys a second, not ${inspect(rate)}`);
  return {
    olderThanMs: checkRange("olderThanMs", olderThanMs, 0),
    reopenAfterMs: checkRange("reopenAfterMs", reopenAfterMs, 0),
    rerunWithinMs: checkRange("rerunWithinMs", rerunWithinMs, 0),
    concurrency: checkRange("concurrency", concurrency, 1, 256),
    rerun,
    rate,
    onProgress: options.onProgress,
  };
}

/** @internal Yield the pages of a list of open keys. */
export async function* listPages(
  core: Core,
  filter: { prefix: string; by?: string; due?: Kind },
  signal: AbortSignal,
): AsyncGenerator<ClosedKey[]> {
  const query = { ...filter, limit: PAGE_KEYS as number | undefined };
  for (let after: string | null | undefined; after !== null;) {
    const body: object = { ...query, after };
    const { data, problem } = await core.transport.post<ClosedPage>("closed/read", () => body, {
      signals: [signal],
    });
    if (problem?.code === "bad_request" && problem.field === "limit" && query.limit) {
      query.limit = undefined; // the node limits its pages to fewer keys
      continue;
    }
    if (problem)
      throw errorFromProblem(problem, `the keys below '${query.prefix}' cannot be listed`);
    yield data.closed;
    after = data.next;
  }
}

/** @internal */
export function findKind({ doubt }: ClosedKey): Kind {
  return doubt?.check_after_ms === null || doubt?.note ? "doubts" : "checks";
}

/** @internal Return whether a key has had a lookup since its last attempt, and that lookup has decided nothing. */
export function isRepeated({ doubt }: ClosedKey): boolean {
  const { age_ms, later_age_ms, check_after_ms, later_error } = doubt as Doubt;
  const isProcessing = check_after_ms !== null && later_error === Pending.name;
  return (later_age_ms ?? Infinity) < age_ms && !isProcessing;
}

/** @internal */
export function countFirstLookups(keys: ClosedKey[]): number {
  return keys.filter((each) => !isRepeated(each)).length;
}

/** @internal Order keys without a lookup first, and then those whose last lookup is oldest. */
export function compareTurns(a: ClosedKey, b: ClosedKey): number {
  const measureRest = (it: ClosedKey) =>
    isRepeated(it) ? (it.doubt?.later_age_ms ?? 0) : Number.MAX_SAFE_INTEGER;
  return measureRest(b) - measureRest(a);
}

/** @internal A value with a slash belongs to a longer template, unless the kept arguments give the key. */
export function isKeyOf(definition: Definition, closed: ClosedKey): boolean {
  const values = definition.key.split(closed.key);
  if (!values?.some((each) => each.includes("/"))) return values !== undefined;
  try {
    return (
      definition.key.render(definition.restore(closed.doubt?.arguments ?? "{}")) === closed.key
    );
  } catch {
    return false;
  }
}

/** @internal */
export function findReasonToWait(closed: ClosedKey, olderThanMs: number): Verdict | undefined {
  const doubt = closed.doubt as Doubt;
  if (doubt.recovering) return ["busy", "another call is recovering it"];
  if (doubt.check_after_ms) return ["pending", `due in ${doubt.check_after_ms} ms`];
  if (doubt.age_ms < olderThanMs) return ["young", `its last attempt ended ${doubt.age_ms} ms ago`];
  const restMs = Math.min(BACKOFF_FRACTION * doubt.age_ms, BACKOFF_FACTOR_MAX * olderThanMs);
  const isDue = doubt.check_after_ms === 0 && doubt.later_error === Pending.name;
  if (isDue || (doubt.later_age_ms ?? Infinity) >= restMs) return undefined;
  return ["backoff", `it was looked up ${doubt.later_age_ms} ms ago`];
}

/** @internal Look a key up. Once `patience` aborts, `find` or `recover` is no longer awaited. */
export async function lookUpKey(
  core: Core,
  definitions: Definition[],
  closed: ClosedKey,
  settings: Settings,
  patience: AbortSignal,
): Promise<Verdict> {
  const fitting = definitions.filter((each) => isKeyOf(each, closed));
  const verdict = await restoreAndLookUp(core, fitting, closed, settings, patience);
  if (verdict[0] === "no_arguments" && fitting[0] instanceof PaymentDefinition)
    fitting[0].stuckLog.report(closed.key, NEEDS_A_PERSON, verdict[1] ?? "");
  return verdict;
}

async function restoreAndLookUp(
  core: Core,
  [definition, ...others]: Definition[],
  closed: ClosedKey,
  settings: Settings,
  patience: AbortSignal,
): Promise<Verdict> {
  const waitMs = settings.concurrency === 1 ? 0 : CONCURRENT_WAIT_MS;
  const remedy = "deliver the message again, or resolve the key";
  if (others.length > 0)
    return ["no_arguments", "the key fits several functions; give each its own key template"];
  let calls: RestoredCall[];
  try {
    calls = restoreCalls(core, definition as Definition, closed, waitMs);
  } catch (error) {
    return ["no_arguments", `${(error as Error).message}; ${remedy}`];
  }
  for (const restored of calls) {
    const { call } = restored;
    call.patience = patience;
    try {
      await call.takeKey();
    } catch (error) {
      if (error instanceof PayloadMismatch) continue;
      return judgeError(call, error);
    }
    try {
      return await settleOrReopen(restored, closed, settings);
    } catch (error) {
      return judgeError(call, error);
    } finally {
      await call.release();
    }
  }
  return [
    "no_arguments",
    `the attempt had other arguments or types; check keep, defaults and revive, or ${remedy}`,
  ];
}

async function settleOrReopen(
  { call, isComplete }: RestoredCall,
  listed: ClosedKey,
  settings: Settings,
): Promise<Verdict> {
  const { response } = call.hold;
  if (response.recovering === undefined) return ["changed", "it has been reopened meanwhile"];
  if (
    response.recovering !== listed.token ||
    response.doubt_later_attempts !== listed.doubt?.later_attempts
  ) {
    return ["busy", "another call has just tried it"];
  }
  if (call instanceof PaymentCall) return call.reconcile(isComplete);
  const found = await call.runRecover();
  if (found !== NOT_DONE) {
    await call.storeFinding(found);
    return ["settled"];
  }
  call.outcome = "no_effect";
  if (response.doubt_check_after_ms !== undefined) return ["missing", PENDING_NOT_FOUND];
  const leftMs = settings.reopenAfterMs - (response.doubt_age_ms ?? 0);
  if (leftMs > 0)
    return ["not_done", `not found, but a late request may arrive for another ${leftMs} ms`];
  if (!isComplete())
    return [
      "no_arguments",
      "not found, but some arguments were not kept; deliver the message again, or resolve the key",
    ];
  const firstAgeMs = measureFirstAge(listed, response.doubt_age_ms ?? 0);
  if (settings.rerun && firstAgeMs >= settings.rerunWithinMs)
    return [
      "review",
      `not found, but its first attempt was ${(firstAgeMs / HOUR_MS).toFixed(1)} h ago, which exceeds rerunWithinMs; ` +
        "if the work is still wanted, deliver the message again, and otherwise resolve the key",
    ];
  await call.hold.mark(settings.rerun ? "body" : "not_done");
  if (!settings.rerun) return ["reopened"];
  await call.runBody();
  return ["settled", "the handler ran again"];
}

/** Return the time since the first attempt, by the store's clocks. Each run of the body restarts `ageMs`, which is from the grant. */
function measureFirstAge({ doubt, ended_wall_ms: firstMs }: ClosedKey, ageMs: number): number {
  if (!doubt?.later_wall_ms || !firstMs) return ageMs;
  const listedAgeMs = doubt.later_wall_ms - firstMs + (doubt.later_age_ms ?? 0);
  return Math.max(ageMs, listedAgeMs + ageMs - doubt.age_ms);
}

/** Return what an error means for its key, or throw it if it would fail every other key too. */
function judgeError(call: OnceCall, error: unknown): Verdict {
  if (call.isDeclined) return ["declined", (error as Error).constructor.name];
  if (error instanceof Pending && error.key === call.key) return ["pending", error.message];
  if (error instanceof ArgumentUnavailable) return ["no_arguments", error.message];
  if (error !== call.userError) {
    if (
      [Unreachable, UnknownOutcome, Unsuitable, ClientClosed, ClusterReplaced, Sealed].some(
        (each) => error instanceof each,
      )
    )
      throw error;
    if (error instanceof AlreadyDone && error.problem.closed?.key === call.key)
      return ["changed", "it has been settled meanwhile"];
    if (error instanceof NotAcquired && !(error instanceof AlreadyDone || error instanceof InDoubt))
      return ["busy", error.message];
  }
  return [
    "failed",
    error instanceof Error ? `${error.constructor.name}: ${error.message}` : inspect(error),
  ];
}
