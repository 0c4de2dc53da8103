// A gate lets a limited number of callers in at a time, and queues the others. It is a semaphore with priorities.
//
// Each queued caller has a *rank*. When there is room, the lowest rank goes first, and equal ranks go in order of arrival.
// That alone could starve the high ranks. So every eighth caller taken from the queue is the oldest, whatever its rank.
//
// Contract: a caller for which `tryEnter` or `enter` has given true is inside, and calls `leave` or `handOverTo` exactly once.
// Any other caller is not inside, and calls neither.

import { Unreachable } from "../errors.js";
import { now, TIMER_MS_MAX } from "./clock.js";
import { onAbort, type Signals, throwIfAborted } from "./signals.js";

/** The other seven in eight suffice to finish payments faster than new ones begin. */
const OLDEST_EVERY = 8;

export interface EnterOptions {
  /** A small whole number. The default is 0, which goes first. */
  rank?: number;
  /** Returns the time at which the caller gives up. It is asked again at that time, and may then name a later one. */
  findEnd?: () => number;
  /** The end of the caller's wait for its lock. Only `failQueued` reads it. */
  waitUntil?: number;
}

interface QueuedCaller {
  waitUntil: number;
  /** Remove the caller from the queue, and give its `enter` this result. */
  finish(result: boolean | Promise<never>): void;
}

export class Gate {
  #taken = 0;
  /** Each queued caller is both in `#byArrival` and in the queue of its rank. */
  readonly #byArrival = new Queue();
  readonly #byRank: (Queue | undefined)[] = [];
  #admittedFromQueue = 0;

  /** `findLimit` returns how many callers may be inside now. If the limit shrinks, those inside stay. */
  constructor(private readonly findLimit: () => number) {}

  /** The number of callers inside. */
  get taken(): number {
    return this.#taken;
  }

  hasRoom(): boolean {
    return this.#taken < this.findLimit();
  }

  /** Enter if that needs no wait and overtakes nobody. Return whether the caller is inside. */
  tryEnter(): boolean {
    this.#admitQueued(); // the limit may have grown
    if (!this.hasRoom()) return false;
    this.#taken++;
    return true;
  }

  /**
   * Enter at once if there is room, and queue otherwise. Return true once inside, or false at the time `findEnd`.
   *
   * Rejects with the reason of a signal that aborts before that, or with `Unreachable` through `failQueued`.
   */
  enter(signals: Signals, options: EnterOptions = {}): Promise<boolean> {
    return new Promise((resolve) => {
      throwIfAborted(signals);
      if (this.hasRoom()) {
        this.#taken++;
        resolve(true);
      } else {
        this.#enqueue(signals, options, resolve);
      }
    });
  }

  /** Leave, and let queued callers in while there is room. They count as inside at once, before their code resumes. */
  leave(): void {
    this.#taken--;
    this.#admitQueued();
  }

  /** Leave, but run the synchronous `step` before any queued caller is let in. An `enter` within `step` thus finds room. */
  handOverTo<T>(step: () => T): T {
    this.#taken--;
    try {
      return step();
    } finally {
      this.#admitQueued();
    }
  }

  /** Throw `Unreachable` in each queued caller whose `waitUntil` is not after `waitEndedBy`. Those inside are not affected. */
  failQueued(reason: string, waitEndedBy = Infinity): void {
    const message = `the request was not sent, because ${reason}; check the endpoints and the cluster`;
    for (const caller of this.#byArrival) {
      if (caller.waitUntil <= waitEndedBy) caller.finish(Promise.reject(new Unreachable(message)));
    }
  }

  #enqueue(signals: Signals, options: EnterOptions, resolve: QueuedCaller["finish"]): void {
    const { rank = 0, waitUntil = 0, findEnd = () => Infinity } = options;
    this.#byRank[rank] ??= new Queue();
    const sameRank = this.#byRank[rank];
    let timer: NodeJS.Timeout | undefined;

    const caller: QueuedCaller = {
      waitUntil,
      finish: (result) => {
        clearTimeout(timer);
        stopListening();
        this.#byArrival.delete(caller);
        sameRank.delete(caller);
        resolve(result);
      },
    };
    const giveUpWhenDue = () => {
      const remainingMs = findEnd() - now();
      if (remainingMs <= 0) caller.finish(false);
      else if (remainingMs < TIMER_MS_MAX)
        timer = setTimeout(giveUpWhenDue, Math.ceil(remainingMs));
    };

    const stopListening = onAbort(signals, (reason) => caller.finish(Promise.reject(reason)));
    this.#byArrival.add(caller);
    sameRank.add(caller);
    giveUpWhenDue();
  }

  #admitQueued(): void {
    while (this.hasRoom() && !this.#byArrival.isEmpty()) {
      this.#taken++;
      this.#admittedFromQueue++;
      const caller = this.#chooseQueue().takeFirst();
      caller.finish(true);
    }
  }

  /** Return the queue whose first caller is next. At least one caller must be queued. */
  #chooseQueue(): Queue {
    const isOldestDue = this.#admittedFromQueue % OLDEST_EVERY === 0;
    if (isOldestDue) return this.#byArrival;
    return this.#byRank.find((queue) => queue && !queue.isEmpty()) as Queue;
  }
}

/** Callers in order of arrival. Adding or removing any of them takes constant time. */
class Queue {
  readonly #callers = new Set<QueuedCaller>();
  /** Stands before the first caller. It is kept, because a new iterator would pass all deleted entries again. */
  #head: Iterator<QueuedCaller> | undefined;

  isEmpty(): boolean {
    return this.#callers.size === 0;
  }

  add(caller: QueuedCaller): void {
    this.#callers.add(caller);
  }

  /** Remove `caller` if it is queued. */
  delete(caller: QueuedCaller): void {
    this.#callers.delete(caller);
    if (this.isEmpty()) this.#head = undefined;
  }

  /** Remove and return the first caller. The queue must not be empty. */
  takeFirst(): QueuedCaller {
    this.#head ??= this.#callers.values();
    const first: QueuedCaller = this.#head.next().value;
    this.delete(first);
    return first;
  }

  [Symbol.iterator](): Iterator<QueuedCaller> {
    return this.#callers.values();
  }
}
