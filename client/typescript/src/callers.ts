// The guard of calls by key: a caller that was refused, or whose lock was released, gets nothing of another caller's lock.
//
//     try { if (await hf.acquireLock("k")) await work(); } finally { await hf.releaseLock("k"); }
//
// The guard never chooses between locks, because a key has only one (ownership.ts). It trusts code that it does not know.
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
// The caller of a `tryShared` is followed in the same way, so that its nested locks do not wait for it (readers.ts).
//
// `AsyncLocalStorage` cannot express a caller: a value that the acquire enters also reaches the code that has started the
// caller, and from there the next request.

import { promiseHooks } from "node:v8";
import { warn } from "./errors.js";

/** The calls that one caller remembers. It forgets the oldest. */
const CALLS_MAX = 64;
const NO_CALLS: readonly AwaitedCall[] = [];

/** A call whose caller is followed. */
export interface Followed {
  /** Identifies the client, and the kind of call. */
  readonly owner: object;
  /** Whether the call has ended in such a way that its caller may forget it. */
  readonly isOver?: boolean;
  /** The job that has last awaited it. */
  job: number | undefined;
}

/** One call of `acquireLock`. */
export interface Call extends Followed {
  readonly key: string;
  readonly id: number;
  /** The ids of the calls for the same key from which the code that has made this one continues. */
  readonly earlierIds: readonly number[];
}

interface AwaitedCall<Kind = Followed> {
  readonly call: Kind;
  /** Identifies the job that has awaited the call. */
  readonly job: number;
}

/** For the promise of a followed call, and each promise that is chained to it: that call. */
const callOfPromise = new WeakMap<Promise<unknown>, Followed>();
/** For the promise that an `await` or a `then` creates: the calls of the code that has created it. */
const callsOfContinuation = new WeakMap<Promise<unknown>, readonly AwaitedCall[]>();
/** For a promise that continues a job with calls: that job. */
const jobOfContinuation = new WeakMap<Promise<unknown>, number>();
/** The calls from which the running code continues, oldest first. */
let currentCalls = NO_CALLS;
let currentJob = 0;
let jobCount = 0;
let callCount = 0;
/** The last promise that the running code has created, if that code has calls. */
let lastPromise: Promise<unknown> | undefined;
let isFollowing = false;

/** Start a call of `acquireLock` with `run`, and return its promise. The code that continues from that is its caller. */
export function followCall<T>(
  owner: object,
  key: string,
  run: (call: Call) => Promise<T>,
): Promise<T> {
  const earlierIds = listCalls(owner, key).map(({ call }) => call.id);
  const call: Call = { owner, key, id: ++callCount, earlierIds, job: undefined };
  return follow(call, () => run(call));
}

/** Start `call` with `run`, and return its promise. The code that continues from that is its caller. */
export function follow<T>(call: Followed, run: () => Promise<T>): Promise<T> {
  followPromises();
  const promise = run();
  callOfPromise.set(promise, call);
  return promise;
}

/** Return the calls of `owner` from which the running code continues, oldest first. */
export function listFollowed(owner: object): Followed[] {
  return currentCalls.map(({ call }) => call).filter((call) => call.owner === owner);
}

/** Return whether the running code may read and release the lock that the call `granted` has got. */
export function mayActFor(granted: Call): boolean {
  const calls = listCalls(granted.owner, granted.key);
  const latest = calls.at(-1);
  // Code without a call of its own, such as a timer, may have been handed the key.
  if (!latest) return true;
  // A holder that asks again is refused, but keeps its lock. A job that it starts, and that asks for itself, has no part in it.
  const isHolder =
    granted.job === latest.job ||
    calls.some(({ call, job }) => call === granted && job === latest.job);
  // As in `if (!(await hf.acquireLock("k"))) await retryUntilAcquired("k")`.
  const mayHaveUsedHelper = granted.earlierIds.includes(latest.call.id);
  return isHolder || mayHaveUsedHelper;
}

/** Return the calls for a key from which the running code continues, oldest first. */
function listCalls(owner: object, key: string): AwaitedCall<Call>[] {
  const calls = currentCalls.filter(({ call }) => call.owner === owner) as AwaitedCall<Call>[];
  return calls.filter(({ call }) => call.key === key);
}

/** Begin to follow promises. That slows each promise of the process a little, so it waits for the first followed call. */
function followPromises(): void {
  if (isFollowing) return;
  isFollowing = true;
  try {
    promiseHooks.createHook({ init: passCallsOn, before: resumeCaller, after: suspendCaller });
  } catch (error) {
    warn(
      `releaseLock cannot tell callers apart in this runtime (${error}), and neither can tryShared; use tryLock, withLock or withShared`,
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
  if (!call || call.isOver) return;
  call.job = currentJob;
  const remembered = calls.filter((each) => !each.call.isOver).slice(1 - CALLS_MAX);
  currentCalls = [...remembered, { call, job: currentJob }];
}

/** Pass the job of the code that has just run on to its last promise. */
function suspendCaller(): void {
  if (lastPromise) jobOfContinuation.set(lastPromise, currentJob);
  lastPromise = undefined;
  currentCalls = NO_CALLS;
}
