// Tells which calls of `acquireLock` the running code has made. ownership.ts decides what follows from that.
//
// JavaScript has no identity for a task. The *caller* of an `acquireLock` is therefore the code that continues from the very
// promise that it has returned, through any later `await` or `then`:
//
//     await hf.acquireLock("k");             what follows in this function is the caller, as is any function that it calls
//     hf.acquireLock("k").then(f).then(g);   `f` and `g` are the caller, and so is code that awaits this chain
//     await asyncHelperThatAcquires("k");    what follows is not, because it continues from the helper's own promise
//     setTimeout(f);                         `f` is nobody's caller, because it continues from no promise
//
// A caller passes its calls on to the functions that it starts, so each call is noted with the *job* that has awaited it. A job
// is one run of an `async` function. When that function resumes, the last promise that it creates is that of its next `await`,
// which thus continues the job. Each earlier promise belongs to something that the function has started, and begins a new job.
//
// `AsyncLocalStorage` cannot express a caller: a value that the acquire enters also reaches the code that has started the
// caller, and from there the next request.

import { promiseHooks } from "node:v8";
import { warn } from "./errors.js";
import type { Lock } from "./grant.js";

/** The calls that one caller remembers. Those with an unreleased lock are forgotten last. */
const CALLS_MAX = 64;
const NO_CALLS: readonly AwaitedCall[] = [];

/** One call of `acquireLock`. */
export interface Call {
  /** Identifies the client. */
  readonly owner: object;
  readonly key: string;
  /** Its lock, from the grant until the release, even if it is lost meanwhile. */
  lock: Lock | undefined;
  /** Whether its caller, or a function that the caller has started, has asked for the key again and got it. */
  hasLaterGrant: boolean;
  /** Whether a release of its lock was counted. The lock may then stay unreleased, but gives no claim to a further release. */
  isReleaseCounted: boolean;
}

export interface AwaitedCall {
  readonly call: Call;
  /** Identifies the job that has awaited the call. */
  readonly job: number;
}

/** For the promise of an `acquireLock`, and each promise that is chained to it: that call. */
const callOfPromise = new WeakMap<Promise<unknown>, Call>();
/** For the promise that an `await` or a `then` creates: the calls of the code that has created it. */
const callsOfContinuation = new WeakMap<Promise<unknown>, readonly AwaitedCall[]>();
/** For a promise that continues a job with calls: that job. */
const jobOfContinuation = new WeakMap<Promise<unknown>, number>();
/** The calls from which the running code continues, oldest first. */
let currentCalls = NO_CALLS;
let currentJob = 0;
let jobCount = 0;
/** The last promise that the running code has created, if that code has calls. */
let lastPromise: Promise<unknown> | undefined;
let isFollowing = false;

/** Return the calls of which the running code is the caller, oldest first. */
export function listCurrentCalls(): readonly AwaitedCall[] {
  return currentCalls;
}

/** Make the code that continues from `promise` the caller of `call`. */
export function attachCall(promise: Promise<unknown>, call: Call): void {
  callOfPromise.set(promise, call);
}

/** Begin to follow promises. That slows each promise of the process a little, so it waits for the first `acquireLock`. */
export function followPromises(): void {
  if (isFollowing) return;
  isFollowing = true;
  try {
    promiseHooks.createHook({ init: passCallsOn, before: resumeCaller, after: suspendCaller });
  } catch (error) {
    warn(
      `releaseLock cannot tell callers apart in this runtime (${error}); use tryLock or withLock`,
    );
  }
}

/** Give a new promise the calls of the code that creates it, and the call of the `parent` to which it is chained. */
function passCallsOn(promise: Promise<unknown>, parent: Promise<unknown> | undefined): void {
  const awaitedCall = parent && callOfPromise.get(parent);
  if (awaitedCall) callOfPromise.set(promise, awaitedCall);
  else if (currentCalls === NO_CALLS) return;
  callsOfContinuation.set(promise, currentCalls);
  if (currentCalls !== NO_CALLS) lastPromise = promise;
}

/** Set the calls and the job of the code that `promise` is about to run. */
function resumeCaller(promise: Promise<unknown>): void {
  const calls = callsOfContinuation.get(promise);
  currentCalls = calls ?? NO_CALLS;
  if (!calls) return;
  currentJob = jobOfContinuation.get(promise) ?? ++jobCount;
  const call = callOfPromise.get(promise);
  if (call) currentCalls = [...makeRoom(calls), { call, job: currentJob }];
}

/** Pass the job of the code that has just run on to its last promise. */
function suspendCaller(): void {
  if (lastPromise) jobOfContinuation.set(lastPromise, currentJob);
  lastPromise = undefined;
  currentCalls = NO_CALLS;
}

/** Return `calls` with room for one more. A full list loses its oldest call without a lock, or else its oldest. */
function makeRoom(calls: readonly AwaitedCall[]): readonly AwaitedCall[] {
  if (calls.length < CALLS_MAX) return calls;
  const oldestWithoutLock = calls.findIndex((each) => !each.call.lock);
  if (oldestWithoutLock === -1) return calls.slice(1);
  return calls.toSpliced(oldestWithoutLock, 1);
}
