// A counter of places with a queue, and the cheap way to listen to a signal that many calls share.

import { Unreachable } from "../errors.js";
import { now } from "./clock.js";

export type Signals = readonly (AbortSignal | undefined)[];

/** The longest time that `setTimeout` accepts. */
export const TIMER_MS_MAX = 2 ** 31 - 1;
/** One place in so many goes to the oldest caller. The others suffice to finish payments faster than new ones begin. */
const OLDEST_EVERY = 8;

type Caller = { waitUntil: number; end(outcome: boolean | Promise<never>): void };
/** Callers in order of arrival. `head` is kept, because a new iterator would pass all deleted entries again. */
type Queue = Set<Caller> & { head?: Iterator<Caller> };

/** A limited number of places. A freed one goes to the first caller of the lowest rank, or to the oldest, in O(1). */
export class Gate {
  taken = 0;
  readonly #all: Queue = new Set();
  readonly #byRank: (Queue | undefined)[] = [];
  #admitted = 0;

  constructor(private readonly countPlaces: () => number) {}

  get free(): number {
    return this.countPlaces() - this.taken;
  }

  /** Take a place if that overtakes nobody. */
  tryEnter(): boolean {
    this.leave(0); // the number of places may have grown
    return this.free > 0 && ++this.taken > 0;
  }

  /** Take a place and return true, or return false at the time `findEnd`, which may move. An abort rejects with its reason. */
  enter(signals: Signals, { rank = 0, waitUntil = 0, findEnd = (): number => Infinity } = {}) {
    return new Promise<boolean>((resolve) => {
      for (const signal of signals) signal?.throwIfAborted();
      if (this.free > 0) return resolve(++this.taken > 0);
      const queues: Queue[] = [this.#all, (this.#byRank[rank] ??= new Set())];
      let timer: NodeJS.Timeout | undefined;
      const end: Caller["end"] = (outcome) => {
        clearTimeout(timer);
        stopListening();
        for (const each of queues) if (each.delete(caller) && !each.size) each.head = undefined;
        resolve(outcome);
      };
      const endIfDue = () => {
        const waitMs = findEnd() - now();
        if (waitMs <= 0) end(false);
        else if (waitMs < TIMER_MS_MAX) timer = setTimeout(endIfDue, Math.ceil(waitMs));
      };
      const caller = { waitUntil, end };
      const stopListening = onAbort(signals, (reason) => end(Promise.reject(reason)));
      for (const each of queues) each.add(caller);
      endIfDue();
    });
  }

  /** Free `places`, and hand all free ones to queued callers. */
  leave(places = 1): void {
    for (this.taken -= places; this.free > 0 && this.#all.size > 0; this.taken++) {
      const isByRank = ++this.#admitted % OLDEST_EVERY > 0;
      const queue = (isByRank && this.#byRank.find((each) => each?.size)) || this.#all;
      (queue.head ??= queue.values()).next().value.end(true);
    }
  }

  /** Throw `Unreachable` in each queued caller whose `waitUntil` is not after `endedBy`. */
  fail(reason: string, endedBy = Infinity): void {
    const message = `the request was not sent, because ${reason}; check the endpoints and the cluster`;
    for (const { waitUntil, end } of this.#all)
      if (waitUntil <= endedBy) end(Promise.reject(new Unreachable(message)));
  }
}

type Listener = (reason: unknown) => void;
const listenersOfSignal = new WeakMap<AbortSignal, Set<Listener>>();

function notifyListeners(this: AbortSignal): void {
  for (const listener of listenersOfSignal.get(this) ?? []) listener(this.reason);
}

/** Listen to signals until the returned function is called. `addEventListener` alone takes linear time, and warns from 11 listeners. */
export function onAbort(signals: Signals, listener: Listener): () => void {
  for (const signal of signals) {
    if (!signal) continue;
    const listeners = listenersOfSignal.get(signal) ?? new Set();
    if (listeners.size === 0) signal.addEventListener("abort", notifyListeners);
    listenersOfSignal.set(signal, listeners.add(listener));
  }
  return () => {
    for (const signal of signals) {
      const listeners = signal && listenersOfSignal.get(signal);
      if (listeners?.delete(listener) && listeners.size === 0)
        signal?.removeEventListener("abort", notifyListeners);
    }
  };
}

/** Stop waiting for work that goes on. */
export function untilAborted<T>(work: T | Promise<T>, signal: AbortSignal | undefined): Promise<T> {
  return new Promise((resolve, reject) => {
    if (signal?.aborted) reject(signal.reason);
    Promise.resolve(work)
      .then(resolve, reject)
      .finally(onAbort([signal], reject));
  });
}

/** Return a controller whose signal is cheap to listen to for each request, because its one event listener stays. */
export function createLastingController(): AbortController {
  const controller = new AbortController();
  onAbort([controller.signal], () => {});
  return controller;
}
