// Admission bounds what one client asks of the cluster at a time. It may delay a call, but never starves or refuses it.
//
// A program may start 100,000 calls at once, and each request in flight takes a connection. So a call first passes *gates*
// (gate.ts), each of which lets a limited number in and queues the rest in the client. There are five kinds:
//
//     to get              is needed by                                              limit        see
//     a place             a request that the cluster answers promptly               128          places.ts
//     a background place  the retry of a release or cancel that no caller awaits    32           places.ts
//     a line's front      a waiter, among this client's waiters for the same keys   8, or 1      lines.ts
//     a seat              a waiter at a front, to wait at the cluster               512 + 128    seats.ts
//     a permit            the retry for a key that the cluster is still clearing    16           crowded.ts
//
// An acquire without a wait takes a place, asks once, and is done. One that may wait for held keys is a *waiter* (waiter.ts).
// 512 waiters may keep their seats for their whole wait, and further ones share the other seats in *turns*.
// Opening, renewing and closing a session pass no gate, so no queue can cost the client its locks.
//
// Invariants:
// * Nobody has a place while it waits for a holder, a front, a seat or a permit. So a release never queues behind such a wait.
// * Only the cluster refuses a lock. A wait that ends in the client makes a last ask.
// * A queued call fails only where its request would have failed too: on an abort, in an outage, or without a session.
//
// Differences from the Python client (client/holdfast/stores/connection/admission.py):
//
//                          here                                          in Python
//     a line               is for one list of keys, in the given order   is for one key, and a waiter joins several
//     seats and turns      share one gate                                have four gates
//     a holder that waits  stays in its line                             may skip its lines
//     a front shrinks to 1 once a quarter of the kept seats are in use   once the next seats are used up
//     turns grow           only on refusals that follow a turn           also by comparison with the first refusal
//     the last ask         is always made                                is left out if an equal request was just refused
//     "permit"             is only for the retry of a crowded key        is the word for what any gate gives
//
// A permit of a semaphore is a lock like any other here: it passes the gates while it is asked for, and none while it is held.

import { AsyncLocalStorage } from "node:async_hooks";
import { type AcquireCall, type Answer, type Ask, askWithoutWaiting } from "./call.js";
import { now } from "./clock.js";
import { Gate } from "./gate.js";
import { Lines } from "./lines.js";
import { Places, RANK } from "./places.js";
import { Seats } from "./seats.js";
import type { Signals } from "./signals.js";
import { Waiter } from "./waiter.js";

/** With eight connections for each kept seat and four for each turn, this stays within a node's 5,000 per address. */
const CAPACITY = { places: 128, keptSeats: 512 };
const CROWDED_KEY_PERMITS = 16;

export class Admission {
  readonly places: Places;
  readonly seats: Seats;
  readonly lines: Lines;
  /** Without this gate, a batch for one crowded key would fill the places with its retries, and starve calls for other keys. */
  readonly crowdedKeyPermits = new Gate(() => CROWDED_KEY_PERMITS);
  /** Within `runAsHolder`, the rank of the acquires that the running code makes. */
  readonly #holder = new AsyncLocalStorage<{ rank: number }>();
  #runningHolders = 0;

  constructor(timeoutMs: number, capacity = CAPACITY) {
    const seatsForTurns = capacity.places;
    this.places = new Places(capacity.places, timeoutMs);
    this.seats = new Seats(capacity.keptSeats, seatsForTurns);
    this.lines = new Lines(this.seats);
  }

  /**
   * Admit an acquire, and `ask` until it is granted, is refused for good, or has waited for `waitMs`.
   *
   * Timing: the first place is requested before any `await`, so that the call gets a place that `Place.handOverTo` has freed.
   */
  acquire<T>(call: AcquireCall, signals: Signals, ask: Ask<T>): Promise<Answer<T>> {
    const rank = call.rank ?? this.rankAcquire();
    if (call.outageMs) {
      const waitUntil = now() + call.outageMs;
      const taking = this.places.take(signals, rank, call.outageMs);
      return taking.then((place) => askWithoutWaiting(ask, place, { waitUntil }));
    }
    if (call.waitMs === 0) {
      return this.places.take(signals, rank).then((place) => askWithoutWaiting(ask, place));
    }
    return new Waiter(this, call, signals, ask).run(rank);
  }

  /** Throw `Unreachable` in all queued calls, because the client has no session and cannot open one. */
  failQueued(reason: string): void {
    this.places.failQueued(reason);
    this.seats.failQueued(reason);
    this.crowdedKeyPermits.failQueued(reason);
    this.lines.failQueued(reason);
  }

  /**
   * Run the work under a lock, and give its acquires a better rank than that of the code around it.
   *
   * Otherwise a batch of nested locks would take all its outer locks before the first inner one. Following the work slows
   * every promise of the process, so it is done only if all places are taken when the work begins.
   */
  async runAsHolder<T>(work: () => T): Promise<Awaited<T>> {
    if (this.places.hasRoom()) return await work();
    const holder = { rank: Math.max(this.rankAcquire() - 1, RANK.finishing + 1) };
    this.#runningHolders++;
    try {
      return await this.#holder.run(holder, work);
    } finally {
      holder.rank = RANK.new; // for tasks that outlive the lock
      this.#runningHolders--;
      if (this.#runningHolders === 0) this.#holder.disable();
    }
  }

  /** Return the rank of an acquire that the running code makes. */
  rankAcquire(): number {
    return this.#holder.getStore()?.rank ?? RANK.new;
  }
}
