// To *ask* is to make one try of an acquire. The admission decides when to ask, and on which terms. It is given the function
// that does the asking, so it knows nothing of sessions or nodes.

import type { Problem } from "../wire.js";
import type { Place } from "./places.js";

export interface AskTerms {
  /** The time until which the try waits at the cluster if a key is held. It is 0 for a try that does not wait. */
  seatedUntil: number;
  /** The time from which the client's timeout counts. For a call with a wait, that is the end of the wait. */
  timeoutFrom: number;
  /** Whether an earlier try has found the keys held, so that a long silence is no sign of a failed node. */
  isBusy?: boolean;
  /** The place of a try that does not wait. */
  place?: Place;
}

/** The cluster's answer to a try: either the granted lock or a refusal. */
export interface Answer<T> {
  hold?: T;
  problem?: Problem;
}

/** Makes one try. It rejects if the call is aborted or gets no answer. */
export type Ask<T> = (terms: AskTerms) => Promise<Answer<T>>;

/** Make a try that does not wait at the cluster, and free its `place` however it ends. */
export function askWithoutWaiting<T>(
  ask: Ask<T>,
  place: Place,
  timeoutFrom = place.timeoutFrom,
): Promise<Answer<T>> {
  return ask({ seatedUntil: 0, timeoutFrom, place }).finally(() => place.leave());
}
