// Decides which lock `releaseLock(key)` and `grantOf(key)` mean.
//
// `withLock` and `tryLock` give their caller an object that releases only its own lock. `acquireLock` gives only true or
// false, and all requests of a process share one client. So the client judges by the *own calls* of the running code: its
// earlier calls of `acquireLock` for this key on this client, as far as callers.ts can follow them. The first case that fits
// decides:
//
//     case                      releaseLock(key)                    grantOf(key)
//     hasUnreleasedLock         releases its own newest lock (*)    that lock
//     isUnknownCaller           is counted (unreleased.ts)          the key's lock, or undefined if there are several
//     mayHaveAcquiredInHelper   as for an unknown caller            as for an unknown caller
//     otherwise                 releases nothing, and warns         undefined
//
// (*) Or is counted, once, if that lock is lost and a helper may have got the key again (`hasLaterGrant`).
//
// If the key has only one lock, a counted release ends that lock at once. No lock is re-entrant: a holder's second acquire
// goes to the cluster like anyone's, and finds the key held.
//
// Invariants:
// * A call that could come from a stale holder or from its successor frees no live lock, and gets no live fence.
// * A caller that is known to be refused, or to have released, gets nobody else's lock. An unknown caller may. The holder's
//   own release then warns.

import { attachCall, type Call, followPromises, listCurrentCalls } from "./callers.js";
import { warn } from "./errors.js";
import type { Lock } from "./grant.js";
import { type ReleaseOptions, UnreleasedLocks } from "./unreleased.js";

/** The lost and unreleased locks that a client keeps. Nothing shows that a worker has ended, and one may never release its lock. */
const LOST_LOCKS_MAX = 10_000;

/** Is called when a lock is released. It returns the release of any other lock that has ended through this. */
export type ReleaseListener = () => Promise<unknown> | undefined;
type TakeLock = (onRelease: ReleaseListener) => Promise<Lock | null>;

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
 * Return whether the caller has got the key after its latest own call, in a way whose result cannot be followed:
 *
 *     if (!(await hf.acquireLock("k"))) await retryUntilAcquired("k");
 *     await hf.releaseLock("k");   // its own call was refused, but the helper has got the lock for it
 */
function mayHaveAcquiredInHelper(ownCalls: Call[]): boolean {
  const latest = ownCalls.at(-1);
  return latest !== undefined && latest.hasLaterGrant;
}

/** Return whether a caller without an unreleased lock of its own may still be the holder of one of the key's locks. */
function mayBeHolder(ownCalls: Call[]): boolean {
  // Otherwise the caller was refused, has failed or has released. This `finally` must not free the lock of the request that has won:
  //
  //     try { if (await hf.acquireLock("k")) await work(); } finally { await hf.releaseLock("k"); }
  return isUnknownCaller(ownCalls) || mayHaveAcquiredInHelper(ownCalls);
}

/** The locks of one client's `acquireLock`. */
export class KeyedLocks {
  /** A lost lock stays until it is released. No key has an empty entry. */
  readonly #locksByKey = new Map<string, UnreleasedLocks>();
  /** The same locks with their keys, oldest first. */
  readonly #keyOfLock = new Map<Lock, string>();
  #grantCount = 0;

  constructor(private readonly lostLocksMax = LOST_LOCKS_MAX) {}

  /** Run `take`, and return whether it has got a lock. `take` must call `onRelease` when that lock is released. */
  acquire(key: string, take: TakeLock): Promise<boolean> {
    followPromises();
    const call: Call = {
      owner: this,
      key,
      lock: undefined,
      hasLaterGrant: false,
      isReleaseCounted: false,
    };
    const earlierCalls = this.#listCalls(key).map((each) => each.call);
    const acquired = this.#take(call, earlierCalls, take);
    attachCall(acquired, call);
    return acquired;
  }

  /** Return the caller's lock of `key`. If one was lost and another granted, an unknown caller gets neither. */
  findGrant(key: string): Lock | undefined {
    const ownCalls = this.#listOwnCalls(key);
    const holding = ownCalls.findLast(hasUnreleasedLock);
    if (holding) return holding.lock;
    const locks = this.#locksByKey.get(key);
    return locks?.count === 1 && mayBeHolder(ownCalls) ? locks.newest : undefined;
  }

  /** Release the caller's lock of `key`, and return what its `release` does. Warn if nothing is released. */
  async release(key: string, options: ReleaseOptions): Promise<boolean> {
    const ownCalls = this.#listOwnCalls(key);
    const holding = ownCalls.filter((each) => !each.isReleaseCounted).findLast(hasUnreleasedLock);
    // A stale holder's call is also that of a job which it has started, and which has got the key through a helper.
    if (holding && !holding.hasLaterGrant) return holding.lock.release(options);

    const locks = this.#locksByKey.get(key);
    if (locks && (holding || mayBeHolder(ownCalls))) {
      if (holding) holding.isReleaseCounted = true;
      const releasing = locks.countRelease(options);
      if (releasing) return releasing;
      if (locks.newest?.remainingMs()) warnOfAmbiguousRelease(key);
    } else {
      warnOfReleaseWithoutLock(key);
    }
    return false;
  }

  /** Return the calls for `key` from which the running code continues, oldest first. */
  #listCalls(key: string) {
    return listCurrentCalls().filter(({ call }) => call.owner === this && call.key === key);
  }

  /**
   * Return the calls of the job that has asked for `key` last. A job that asks for itself has no claim to its starter's lock:
   *
   *     await hf.acquireLock("k");
   *     void handleNextPayment();    // is refused "k", and releases it in a `finally`
   *     await work();
   */
  #listOwnCalls(key: string): Call[] {
    const calls = this.#listCalls(key);
    const latestJob = calls.at(-1)?.job;
    return calls.filter((each) => each.job === latestJob).map((each) => each.call);
  }

  async #take(call: Call, earlierCalls: Call[], take: TakeLock): Promise<boolean> {
    const lock = await take(() => this.#forgetLock(call));
    if (!lock) return false;
    call.lock = lock;
    for (const each of earlierCalls) each.hasLaterGrant = true;

    const locks = this.#locksByKey.get(call.key) ?? new UnreleasedLocks();
    locks.add(lock);
    this.#locksByKey.set(call.key, locks);
    this.#keyOfLock.set(lock, call.key);
    this.#grantCount++;
    // The search reads every lock, so it is made only once in many grants.
    if (this.#grantCount % this.lostLocksMax === 0) this.#abandonOldestLostLocks();
    return true;
  }

  #forgetLock(call: Call): Promise<unknown> | undefined {
    const lock = call.lock as Lock;
    call.lock = undefined;
    this.#keyOfLock.delete(lock);
    const locks = this.#locksByKey.get(call.key);
    const releasingOthers = locks?.remove(lock);
    if (locks?.count === 0) this.#locksByKey.delete(call.key);
    return releasingOthers;
  }

  #abandonOldestLostLocks(): void {
    const lost = [...this.#keyOfLock].filter(([lock]) => lock.remainingMs() === 0);
    const oldest = lost.slice(0, -this.lostLocksMax);
    if (oldest.length === 0) return;
    for (const [lock, key] of oldest) this.#locksByKey.get(key)?.abandon(lock);
    warn(
      `${lost.length} lost locks of acquireLock were never released, so the client has forgotten the oldest ${oldest.length}, whose workers can now be taken for later holders; call releaseLock even after a loss, or use tryLock or withLock`,
    );
  }
}

function warnOfAmbiguousRelease(key: string): void {
  warn(
    `releaseLock('${key}') has left the key held, because its caller may be the holder of a lost lock or that holder's successor. The key stays held until both have released; keep the Lock from tryLock, withLock or grantOf, and release that`,
    "ambiguous release",
  );
}

function warnOfReleaseWithoutLock(key: string): void {
  warn(
    `releaseLock('${key}') has released nothing, because its caller does not hold that lock; await acquireLock, and release once, on the same client, if it returns true. If this caller did so, a refused caller has freed its lock early; tryLock and withLock prevent that. Release a lock of tryLock with lock.release()`,
    "not held",
  );
}
