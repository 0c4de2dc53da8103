// Decides which lock `releaseLock(key)` and `grantOf(key)` mean.
//
// `withLock` and `tryLock` give their caller an object that releases only its own lock. `acquireLock` gives only true or
// false, and all requests of a process share one client. So the client judges by the *own calls* of the running code: its
// earlier calls of `acquireLock` for this key on this client, as far as callers.ts can follow them. The first case that fits
// decides:
//
//     case                      releaseLock(key)                    grantOf(key)
//     hasUnreleasedLock         releases its own newest lock        that lock
//     isUnknownCaller           releases the key's oldest lock      the key's lock, or undefined if there are several
//     mayHaveAcquiredInHelper   as for an unknown caller            as for an unknown caller
//     otherwise                 releases nothing, and warns         undefined
//
// A key has several locks if one was lost, is not yet released, and another has been granted. No lock is re-entrant: a
// holder's second acquire goes to the cluster like anyone's, and finds the key held.
//
// Invariant: a caller that is known to be refused, or to have released, gets nobody else's lock. An unknown caller may. The
// holder's own release then warns.

import { attachCall, type Call, followPromises, listCurrentCalls } from "./callers.js";
import { warn } from "./errors.js";
import type { Lock } from "./grant.js";

/**
 * Return whether an own call has got a lock that is not yet released. Even after a loss, the caller means that lock:
 *
 *     await hf.acquireLock("k");
 *     await work();                // the lock is lost, and another request of this process gets the key
 *     await hf.releaseLock("k");   // must not free the successor's lock
 */
function hasUnreleasedLock(call: Call): call is Call & { lock: Lock } {
  return call.lock !== undefined;
}

/**
 * Return whether the running code has no own call. It is trusted, or this lock could never be released:
 *
 *     await hf.acquireLock("k");
 *     setTimeout(() => hf.releaseLock("k"), 1_000);
 */
function isUnknownCaller(ownCalls: Call[]): boolean {
  return ownCalls.length === 0;
}

/**
 * Return whether the caller has asked again after its latest own call, in a way whose result cannot be followed:
 *
 *     if (!(await hf.acquireLock("k"))) await retryUntilAcquired("k");
 *     await hf.releaseLock("k");   // its own call was refused, but the helper has got the lock for it
 */
function mayHaveAcquiredInHelper(ownCalls: Call[]): boolean {
  const latest = ownCalls.at(-1);
  return latest !== undefined && latest.isRepeated;
}

/** The locks of one client's `acquireLock`. */
export class KeyedLocks {
  /** The locks by key, oldest first. A lost one stays until its caller releases it. */
  readonly #locks = new Map<string, Lock[]>();

  /** Run `take`, and return whether it has got a lock. `take` must call `onRelease` when that lock is released. */
  acquire(key: string, take: (onRelease: () => void) => Promise<Lock | null>): Promise<boolean> {
    followPromises();
    for (const each of this.#listOwnCalls(key)) each.isRepeated = true;
    const call: Call = { owner: this, key, lock: undefined, isRepeated: false };
    const acquired = this.#take(call, take);
    attachCall(acquired, call);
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

  /** Return the locks of `key` that may be the caller's, oldest first. */
  #listCandidates(key: string): Lock[] {
    const ownCalls = this.#listOwnCalls(key);
    const holding = ownCalls.findLast(hasUnreleasedLock);
    if (holding) return [holding.lock];
    if (isUnknownCaller(ownCalls)) return this.#listLocks(key);
    if (mayHaveAcquiredInHelper(ownCalls)) return this.#listLocks(key);
    // The caller was refused, has failed or has released. This `finally` must not free the lock of the request that has won:
    //
    //     try { if (await hf.acquireLock("k")) await work(); } finally { await hf.releaseLock("k"); }
    return [];
  }

  #listOwnCalls(key: string): Call[] {
    return listCurrentCalls().filter((each) => each.owner === this && each.key === key);
  }

  #listLocks(key: string): Lock[] {
    return this.#locks.get(key) ?? [];
  }

  async #take(call: Call, take: (onRelease: () => void) => Promise<Lock | null>): Promise<boolean> {
    const lock = await take(() => this.#forgetLock(call));
    if (!lock) return false;
    call.lock = lock;
    this.#locks.set(call.key, [...this.#listLocks(call.key), lock]);
    return true;
  }

  #forgetLock(call: Call): void {
    const others = this.#listLocks(call.key).filter((each) => each !== call.lock);
    if (others.length > 0) this.#locks.set(call.key, others);
    else this.#locks.delete(call.key);
    call.lock = undefined;
  }
}
