// Cheap ways to listen to an abort signal that many calls share.

/** The signals that can end a call, such as its caller's and that of the client's `close`. */
export type Signals = readonly (AbortSignal | undefined)[];

/** Throw the reason of the first signal that has aborted. */
export function throwIfAborted(signals: Signals): void {
  for (const signal of signals) signal?.throwIfAborted();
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
    let listeners = listenersOfSignal.get(signal);
    if (!listeners) listenersOfSignal.set(signal, (listeners = new Set()));
    if (listeners.size === 0) signal.addEventListener("abort", notifyListeners);
    listeners.add(listener);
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
