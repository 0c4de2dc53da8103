// An acquire as its caller wants it (`AcquireCall`), and the terms of each of its asks (`AskTerms`).
//
//     an *ask*      lasts from its admission to a grant or a refusal, and may take several requests   acquirer.ts
//     a *request*   has one request id, on one session, and may take several tries                    session.ts
//     a *try*       is one send of a request, to one node                                             request.ts
//
// The admission decides when to ask, and on which terms. It is given the function that does the asking, so it knows nothing
// of sessions or nodes. Each ask has three times, where 0 means "already over":
//
//     the ask                          seatedUntil       waitUntil         timeoutFrom
//     of a call without a wait         0                 0                 when it got its place (*)
//     before a waiter joins its line   0                 end of the wait   end of the wait
//     in a kept seat                   end of the wait   end of the wait   end of the wait
//     on a turn                        end of the turn   end of the wait   end of the wait
//     after a turn                     0                 end of the wait   the later of that and when it got its place (*)
//     a waiter's last ask              0                 0                 when it got its place (*)
//
// (*) Moved back by the time for which it has just queued without any node responding.
//
// With `outageMs`, a call without a wait has the `waitUntil` and the `timeoutFrom` of an ask after a turn.

import type { OnceAttempt, Problem } from "../wire.js";
import type { Place } from "./places.js";

export interface AcquireCall {
  /** The keys, which are granted together. With an `attempt`, the first is the work's own key, and the rest are its `lock` keys. */
  keys: readonly string[];
  /** Set for a reader, and for a permit of a semaphore. Any other call is exclusive. */
  mode?: "shared";
  /** The number of permits of a semaphore. */
  limit?: number;
  /** How long to wait if a key is held. */
  waitMs: number;
  /** For a call without a wait: how much longer than the timeout it bears an outage, because its caller is willing to wait. */
  outageMs?: number;
  /** Whether `waitMs` is the default of `once` or `payment`, which the client may extend, and not the caller's choice. */
  hasDefaultWait?: boolean;
  signal?: AbortSignal;
  /** The call's priority in the client's queue (`RANK`). By default, it depends on the locks under which the call is made. */
  rank?: number;
  /** Set by `once` and `payment`: the work that the cluster records under the first key. */
  attempt?: OnceAttempt;
}

export interface AskTerms {
  /** Until this time, the ask waits at the cluster if a key is held. */
  seatedUntil: number;
  /** The end of the call's wait. Until this time, the ask goes on however many of its sessions end. */
  waitUntil: number;
  /** The ask fails if no node has answered by this time plus the client's `timeoutMs`. */
  timeoutFrom: number;
  /** Whether an earlier ask has found the keys held, so that a late response is no sign of a failed node. */
  isBusy?: boolean;
  /** The place of an ask that does not wait. */
  place?: Place;
}

/** The cluster's answer to an ask: either the granted lock or a refusal. */
export interface Answer<T> {
  hold?: T;
  problem?: Problem;
}

/** Makes one ask. It rejects if the call is aborted or gets no answer. */
export type Ask<T> = (terms: AskTerms) => Promise<Answer<T>>;

/** Make an ask that does not wait at the cluster, and free its `place` however it ends. */
export function askWithoutWaiting<T>(
  ask: Ask<T>,
  place: Place,
  { waitUntil = 0, timeoutFrom = place.timeoutFrom } = {},
): Promise<Answer<T>> {
  return ask({ seatedUntil: 0, waitUntil, timeoutFrom, place }).finally(() => place.leave());
}
