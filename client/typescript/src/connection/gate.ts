// A counter of places with a queue, and the cheap way to listen to a signal that many calls share.

import { now } from "./clock.js";

export type Signals = readonly (AbortSignal | undefined)[];

/** The longest time that `setTimeout` accepts. */
export const TIMER_MS_MAX = 2 ** 31 - 1;

/** The waiters of one rank, in order. `head` is kept, because a new iterator would pass all deleted entries again. */
interface Queue {
  waiters: Set<() => void>;
  head?: Iterator<() => void>;
}

/** Admits a bounded number of callers: the lowest rank first, and in order within a rank. Each operation is O(1). */
export class Gate {
  /** The number of callers that have a place or wait for one. */
  load = 0;
  readonly #queues: (Queue | undefined)[] = [];

  constructor(private readonly places: number) {}

  get isFull(): boolean {
    return this.load >= this.places;
  }

  /** Take a place and return true, or return false at the time `until`. An abort throws its reason. */
  enter(rank: number, signals: Signals, until = Infinity): Promise<boolean> {
    for (const signal of signals) signal?.throwIfAborted();
    if (this.load++ < this.places) return Promise.resolve(true);
    const queue = (this.#queues[rank] ??= { waiters: new Set() });
    return new Promise((resolve, reject) => {
      const dequeue = () => {
        clearTimeout(timer);
        stopListening();
        queue.waiters.delete(admit);
        if (queue.waiters.size === 0) this.#queues[rank] = undefined;
      };
      const admit = () => (dequeue(), resolve(true));
      const giveUp = () => (dequeue(), this.load--, resolve(false));
      const stopListening = onAbort(signals, (reason) => (reject(reason), giveUp()));
      const waitMs = until - now();
      const timer = waitMs < TIMER_MS_MAX ? setTimeout(giveUp, Math.max(1, waitMs + 1)) : undefined;
      queue.waiters.add(admit);
    });
  }

  /** Pass a place to the next waiter, or free it. */
  leave(): void {
    this.load--;
    const queue = this.#queues.find(Boolean);
    if (queue) (queue.head ??= queue.waiters.values()).next().value();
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
