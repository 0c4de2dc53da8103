// The locks of `acquireLock`, and which caller may release one by its key.
//
// JavaScript has no identity for a task. A caller is therefore the code that continues from the promise of its
// `acquireLock`, through any later `await` or `then`. `AsyncLocalStorage` cannot express that: a value that the acquire
// enters also reaches the code that has started the caller, and from there the next request.
//
// Invariant: a caller that is known to be refused, or to have released, gets nobody else's lock. An unknown caller, as
// behind a wrapper or in a timer, gets the key's lock. If that was another's, the holder's own release warns.

import { promiseHooks } from "node:v8";
import { warn } from "./errors.js";
import type { Lock } from "./grant.js";

/** The calls that one caller remembers. Those with an unreleased lock are forgotten last. */
const CALLS_MAX = 64;
const NO_CALLS: readonly Call[] = [];

/** One call of `acquireLock`. */
interface Call {
  owner: KeyedLocks;
  key: string;
  /** Its lock, until that is released. */
  lock?: Lock;
  /** Whether its caller has asked for the key again, perhaps in a helper whose result cannot be followed. */
  isRepeated: boolean;
}

const isOver = (call: Call) => !call.lock;
const callOfPromise = new WeakMap<Promise<unknown>, Call>();
const callsOfContinuation = new WeakMap<Promise<unknown>, readonly Call[]>();
/** The calls from which the running code continues, oldest first. */
let currentCalls = NO_CALLS;
let isFollowing = false;

/** Begin to follow promises. That slows each promise of the process a little, so it waits for the first `acquireLock`. */
function followPromises(): void {
  isFollowing = true;
  try {
    promiseHooks.createHook({
      init(promise, parent) {
        const call = parent && callOfPromise.get(parent);
        if (call) callOfPromise.set(promise, call);
        let calls = call ? [...currentCalls, call] : currentCalls;
        if (calls.length > CALLS_MAX)
          calls = calls.toSpliced(Math.max(0, currentCalls.findIndex(isOver)), 1);
        if (calls !== NO_CALLS) callsOfContinuation.set(promise, calls);
      },
      before: (promise) => void (currentCalls = callsOfContinuation.get(promise) ?? NO_CALLS),
      after: () => void (currentCalls = NO_CALLS),
    });
  } catch (error) {
    warn(
      `releaseLock cannot tell callers apart in this runtime (${error}); use tryLock or withLock`,
    );
  }
}

/** The locks of one client's `acquireLock`. */
export class KeyedLocks {
  /** The locks by key, oldest first. A lost one stays until its caller releases it. */
  readonly #locks = new Map<string, Lock[]>();

  /** Run `take`, and return whether it has got a lock. `take` must call `onRelease` when that lock is released. */
  acquire(key: string, take: (onRelease: () => void) => Promise<Lock | null>): Promise<boolean> {
    if (!isFollowing) followPromises();
    for (const each of this.#listOwnCalls(key)) each.isRepeated = true;
    const call: Call = { owner: this, key, isRepeated: false };
    const acquired = this.#take(call, take);
    callOfPromise.set(acquired, call);
    return acquired;
  }

  /** Return the caller's lock of `key`. If one was lost and another granted, an unknown caller gets neither. */
  findGrant(key: string): Lock | undefined {
    const candidates = this.#listCandidates(key);
    return candidates.length === 1 ? candidates[0] : undefined;
  }

  /** Return the lock that the caller releases by `key`, or warn that there is none. */
  findToRelease(key: string): Lock | undefined {
    const [oldest] = this.#listCandidates(key);
    if (!oldest) {
      warn(
        `releaseLock('${key}') has released nothing, because its caller does not hold that lock; await acquireLock, and release once, on the same client, if it returns true. If this caller did so, a refused caller has freed its lock early; tryLock and withLock prevent that. Release a lock of tryLock with lock.release()`,
        "not held",
      );
    }
    return oldest;
  }

  async #take(call: Call, take: (onRelease: () => void) => Promise<Lock | null>): Promise<boolean> {
    const { key } = call;
    const forget = () => {
      const others = this.#locks.get(key)?.filter((each) => each !== call.lock) ?? [];
      if (others.length > 0) this.#locks.set(key, others);
      else this.#locks.delete(key);
      call.lock = undefined;
    };
    call.lock = (await take(forget)) ?? undefined;
    if (call.lock) this.#locks.set(key, [...(this.#locks.get(key) ?? []), call.lock]);
    return call.lock !== undefined;
  }

  #listOwnCalls(key: string): Call[] {
    return currentCalls.filter((each) => each.owner === this && each.key === key);
  }

  /** Return the locks of `key` that may be the caller's. */
  #listCandidates(key: string): Lock[] {
    const calls = this.#listOwnCalls(key);
    const latest = calls.at(-1);
    const own = calls.findLast((each) => each.lock)?.lock;
    if (own) return [own];
    // The caller was refused or has released, and no helper has asked again for it.
    return latest && !latest.isRepeated ? [] : (this.#locks.get(key) ?? []);
  }
}
