// The locks of `acquireLock`, which `releaseLock` and `grantOf` name only by their key.
//
// The rule: a client has at most one unreleased `acquireLock` of a key, lost or not. So a call by key has one possible subject.
//
//     time 0   A is granted the key. Its lock is lost, which the client may not know yet.
//     time 1   B asks, and the cluster grants the key. A's claim still stands, so the grant goes back unused.
//     time 2   B waits in the client, or is refused. Other clients get the key as usual.
//     time 3   A releases, which ends only its own lost lock. B asks again.
//
// While the earlier lock counts as held, B waits at the cluster, where it keeps its place in the queue.

import type { CallSiteObject } from "node:util";
import { type Call, mayActFor } from "./callers.js";
import type { AcquireCall } from "./connection/call.js";
import { now } from "./connection/clock.js";
import type { Hold } from "./connection/hold.js";
import { onAbort, type Signals, throwIfAborted } from "./connection/signals.js";
import { emitWarning, warn } from "./errors.js";
import type { Lock } from "./grant.js";
import { quoteKeys } from "./keys.js";

/** The lost and unreleased locks that a client keeps. Nothing shows that a worker has ended, and one may never release its lock. */
const LOST_LOCKS_MAX = 10_000;

/** What the locks need from their client. */
interface Source {
  readonly ttlMs: number;
  /** Aborts when the client is closed. */
  readonly closed: AbortSignal;
  /** Return a hold, or null if the key is not free within the wait. */
  acquire(request: AcquireCall): Promise<Hold | null>;
  createLock(hold: Hold, onRelease: () => void): Lock;
}

/** An unreleased `acquireLock`. */
interface Claim {
  readonly call: Call;
  /** Where the program has called it. */
  readonly site: CallSiteObject | undefined;
  readonly hold: Hold;
  readonly lock: Lock;
  /** Wakes the calls that wait in the client for the release. */
  readonly waiters: Set<() => void>;
  reportedAt: number;
}

/** @internal The claims of one client. */
export class KeyedLocks {
  readonly #claims = new Map<string, Claim>();
  /** The claims whose locks are lost, in the order of the losses. */
  readonly #lost = new Set<Claim>();

  constructor(private readonly source: Source) {}

  /** Claim the key of `call`, and return whether that has succeeded within the wait of `request`. */
  async take(call: Call, request: AcquireCall, site: CallSiteObject | undefined): Promise<boolean> {
    const waitUntil = now() + request.waitMs;
    const signals = [request.signal, this.source.closed];
    let { waitMs } = request;
    for (;;) {
      const earlier = this.#claims.get(call.key);
      if (earlier?.hold.remainingMs() === 0) {
        throwIfAborted(signals);
        this.#reportBlockedKey(earlier);
        if (waitMs === 0) return false;
        await waitForRelease(earlier, Math.min(waitMs, this.source.ttlMs), signals);
      } else {
        const hold = await this.source.acquire({
          keys: request.keys,
          waitMs,
          signal: request.signal,
        });
        if (!hold) return false;
        // Timing: there is no `await` between this check and the claim.
        const rival = this.#claims.get(call.key);
        if (!rival) {
          this.#claim(call, hold, site);
          return true;
        }
        await giveBack(hold, rival);
      }
      waitMs = Math.max(Math.ceil(waitUntil - now()), 0);
    }
  }

  /** Return the unreleased lock of `key`, unless the running code is known not to be its holder. */
  find(key: string): Lock | undefined {
    const claim = this.#claims.get(key);
    return claim && mayActFor(claim.call) ? claim.lock : undefined;
  }

  /** Release the lock that `find` returns, or warn that there is none. */
  async release(key: string, options: { failed?: boolean }): Promise<boolean> {
    const lock = this.find(key);
    if (lock) return lock.release(options);
    warn(
      `releaseLock(${quoteKeys([key])}) has released nothing, because its caller does not hold that lock; await acquireLock, and release once, on the same client, if it returns true. If this caller did so, a refused caller has freed its lock early; tryLock and withLock prevent that. Release a lock of tryLock with lock.release()`,
      "not held",
    );
    return false;
  }

  #claim(call: Call, hold: Hold, site: CallSiteObject | undefined): void {
    const lock = this.source.createLock(hold, () => {
      this.#claims.delete(call.key);
      this.#lost.delete(claim);
      for (const wake of claim.waiters) wake();
    });
    const claim: Claim = { call, site, hold, lock, waiters: new Set(), reportedAt: -Infinity };
    this.#claims.set(call.key, claim);
    hold.whenLost(() => this.#keepLost(claim));
  }

  #keepLost(claim: Claim): void {
    this.#lost.add(claim);
    if (this.#lost.size <= LOST_LOCKS_MAX) return;
    const oldest = this.#lost.values().next().value as Claim;
    void oldest.lock.release({ failed: true });
    warn(
      `more than ${LOST_LOCKS_MAX} lost locks were never released, so the client has forgotten the oldest, ${describe(oldest)}. A late releaseLock of that key can now free a later holder's lock; call releaseLock in a finally, even after a loss, or use tryLock or withLock`,
      "forgotten",
    );
  }

  /** Name the worker that blocks its key, at most once in a TTL. */
  #reportBlockedKey(claim: Claim): void {
    if (now() < claim.reportedAt + this.source.ttlMs) return;
    claim.reportedAt = now();
    const message = `this client cannot acquire a key, because a worker has lost its lock and has not released it: ${describe(claim)}. Call releaseLock in a finally, even after a loss. If that worker hangs, end it or restart this process`;
    const fields = { name: "HoldfastWarning", code: "HOLDFAST_KEY_BLOCKED", key: claim.call.key };
    emitWarning(Object.assign(new Error(message), fields));
  }
}

/** Return a grant that the rule forbids. An ordinary release would erase the key's checkpoint and the unclean end of its last hold. */
async function giveBack(surplus: Hold, rival: Claim): Promise<void> {
  // Responses can overtake each other, so the surplus grant may be the older one, and the rival's lock still held.
  if (surplus.response.token > rival.lock.token)
    rival.hold.lose("the cluster has granted the key again");
  await surplus.release("unused");
}

/** Wait until `claim` is released or `waitMs` has passed. Reject if a signal aborts before that. */
async function waitForRelease(claim: Claim, waitMs: number, signals: Signals): Promise<void> {
  const { promise, resolve, reject } = Promise.withResolvers<void>();
  const timer = setTimeout(resolve, waitMs);
  const stopListening = onAbort(signals, reject);
  claim.waiters.add(resolve);
  try {
    await promise;
  } finally {
    claim.waiters.delete(resolve);
    stopListening();
    clearTimeout(timer);
  }
}

function describe({ call, site }: Claim): string {
  const place = site?.scriptName ? ` at ${site.scriptName}:${site.lineNumber}` : "";
  return `${quoteKeys([call.key])}, from acquireLock${place}`;
}
