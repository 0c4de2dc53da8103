// One pass of `reconcile`: which keys it looks up, and what it does with the answers.
//
// Invariant: a list only nominates a key; whether it is reopened or run again is decided under its lock, from the age in
// the grant.

import { setTimeout as sleep } from "node:timers/promises";
import { inspect } from "node:util";
import { now } from "../connection/clock.js";
import {
  AlreadyDone,
  ClientClosed,
  ClusterReplaced,
  errorFromProblem,
  InDoubt,
  NotAcquired,
  PayloadMismatch,
  Pending,
  UnknownOutcome,
  Unreachable,
  Unsuitable,
} from "../errors.js";
import { type Core, type Definition, NOT_DONE, type OnceCall, PENDING_NOT_FOUND } from "../once.js";
import { checkNames, checkRange } from "../options.js";
import { PaymentCall } from "../payments/payment.js";
import { type ClosedKey, type ClosedPage, type Doubt, HOUR_MS } from "../wire.js";
import { ArgumentUnavailable, restoreCalls, type RestoredCall } from "./restoring.js";

/** After a lookup without a result, a key rests for this fraction of its age, and at most five times `olderThanMs`. */
const BACKOFF_FRACTION = 0.1;
const BACKOFF_FACTOR_MAX = 5;
/** The time between lookups while they fail. */
const FAILING_INTERVAL_MS = 50;
/** Several workers of one pass may meet at a customer's key. */
const CONCURRENT_WAIT_MS = 5_000;

export interface ReconcileOptions {
  /** Skips younger doubts, whose requests may be in transit. The default is a minute. */
  olderThanMs?: number;
  /** The age from which a key that `recover` does not find is reopened. The default is an hour. This and `rerun` do not apply to payments. */
  reopenAfterMs?: number;
  /** Runs the body instead of reopening the key. */
  rerun?: boolean;
  /** The time after the first attempt from which `rerun` leaves the key open for a person. The default is 23 hours. */
  rerunWithinMs?: number;
  /** The most lookups a second. The default is 500. */
  rate?: number;
  concurrency?: number;
  onProgress?: (report: ReconciledKey, done: number, total: number) => void;
  /** Ends the pass after its current keys. */
  signal?: AbortSignal;
}

/** The first four outcomes end the doubt. The others say why the key is still open. */
export type KeyOutcome =
  | "settled"
  | "declined"
  | "reopened"
  | "changed"
  | "young"
  | "backoff"
  | "pending"
  | "missing"
  | "busy"
  | "not_done"
  | "failed"
  | "no_arguments"
  | "review";

export interface ReconciledKey {
  key: string;
  outcome: KeyOutcome;
  detail: string;
}

/** @internal */
export type Verdict = [outcome: KeyOutcome, detail?: string];
type Settings = Required<Omit<ReconcileOptions, "onProgress" | "signal">>;

/** @internal */
export async function reconcile(
  core: Core,
  definitions: Definition[],
  options: ReconcileOptions,
): Promise<ReconciledKey[]> {
  const settings = checkSettings(options);
  if (definitions.length === 0)
    throw new TypeError("reconcile needs at least one function of once or payment");
  const listed = await listOpenKeys(core, definitions, options.signal);
  const total = listed.length;
  const reports: ReconciledKey[] = [];
  const runWorker = async () => {
    let nextLookupAt = 0;
    try {
      for (let closed = listed.pop(); closed; closed = listed.pop()) {
        options.signal?.throwIfAborted();
        let verdict = findReasonToWait(closed.doubt as Doubt, settings.olderThanMs);
        if (!verdict) {
          if (nextLookupAt > now())
            await sleep(Math.max(1, nextLookupAt - now()), undefined, { signal: options.signal });
          const startedAt = now();
          verdict = await lookUpKey(core, definitions, closed, settings);
          const intervalMs = Math.max(
            1000 / settings.rate,
            verdict[0] === "failed" ? FAILING_INTERVAL_MS : 0,
          );
          nextLookupAt = startedAt + intervalMs * settings.concurrency;
        }
        const report = { key: closed.key, outcome: verdict[0], detail: verdict[1] ?? "" };
        reports.push(report);
        options.onProgress?.(report, reports.length, total);
      }
    } finally {
      listed.length = 0;
    }
  };
  for (const ending of await Promise.allSettled(
    Array.from({ length: settings.concurrency }, runWorker),
  )) {
    if (ending.status === "rejected") throw ending.reason;
  }
  return reports.toSorted((a, b) => (a.key < b.key ? -1 : 1));
}

function checkSettings(options: ReconcileOptions): Settings {
  checkNames(
    "reconcile",
    options,
    "olderThanMs, reopenAfterMs, rerun, rerunWithinMs, rate, concurrency, onProgress, signal",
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
  };
}

/** Return the open keys of the functions, last first. Pending keys are listed first, so that none is missed as it falls due. */
async function listOpenKeys(
  core: Core,
  definitions: Definition[],
  signal?: AbortSignal,
): Promise<ClosedKey[]> {
  const found = new Map<string, ClosedKey>();
  for (const prefix of new Set(definitions.map((each) => each.key.prefix))) {
    for (const by of ["pending", "in_doubt"]) {
      let after: string | null = null;
      do {
        const body: object = { prefix, by, after };
        const { data, problem } = await core.transport.post<ClosedPage>("closed/read", () => body, {
          signals: [signal],
        });
        if (problem?.field === "by" || data?.closed.some((each) => !each.doubt)) {
          throw new Unsuitable(
            "reconcile needs format level 8, and a node runs an older version; upgrade all nodes",
          );
        }
        if (problem) throw errorFromProblem(problem, `the keys below '${prefix}' cannot be listed`);
        for (const each of data.closed) found.set(each.key, each);
        after = data.next;
      } while (after !== null);
    }
  }
  const own = [...found.values()].filter((closed) =>
    definitions.some((each) => isKeyOf(each, closed)),
  );
  return own.toSorted((a, b) => (a.key < b.key ? 1 : -1));
}

/** A value with a slash belongs to a longer template, unless the kept arguments give the key. */
function isKeyOf(definition: Definition, closed: ClosedKey): boolean {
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

function findReasonToWait(doubt: Doubt, olderThanMs: number): Verdict | undefined {
  if (doubt.recovering) return ["busy", "another call is recovering it"];
  if (doubt.check_after_ms) return ["pending", `due in ${doubt.check_after_ms} ms`];
  if (doubt.age_ms < olderThanMs) return ["young", `its last attempt ended ${doubt.age_ms} ms ago`];
  const restMs = Math.min(BACKOFF_FRACTION * doubt.age_ms, BACKOFF_FACTOR_MAX * olderThanMs);
  const isDue = doubt.check_after_ms === 0 && doubt.later_error === Pending.name;
  if (isDue || (doubt.later_age_ms ?? Infinity) >= restMs) return undefined;
  return ["backoff", `it was looked up ${doubt.later_age_ms} ms ago`];
}

async function lookUpKey(
  core: Core,
  definitions: Definition[],
  closed: ClosedKey,
  settings: Settings,
): Promise<Verdict> {
  const waitMs = settings.concurrency === 1 ? 0 : CONCURRENT_WAIT_MS;
  const remedy = "deliver the message again, or resolve the key";
  const [definition, ...others] = definitions.filter((each) => isKeyOf(each, closed));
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
    await call.storeResult(found);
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
  return ["settled", "the body ran again"];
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
      [Unreachable, UnknownOutcome, Unsuitable, ClientClosed, ClusterReplaced].some(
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
