// The retries of a request that is refused because its key is crowded: a node is still removing very many ended holds of it.
//
// The refusal has the code `overloaded`, but it comes from the lock table, so the node is alive and serves other keys. The
// request therefore leaves its place while it backs off. The places then no longer bound the retries. So a retry also
// needs a *permit*, from a small gate that all crowded keys share:
//
//     refused --> a pause --> a permit --> a place --> the retry --> answered: the next request gets the permit at once
//                    ^                                     |
//                    +------ refused: keeps the permit during the pause
//
// A retry that waits at the cluster for a holder gets no response, so it passes its permit on after a pause.
//
// A request that has no permit at its deadline makes a last try without one. So it fails only if its own key is still crowded.

import { Unreachable } from "../errors.js";
import type { Problem } from "../wire.js";
import type { Admission } from "./admission.js";
import { now } from "./clock.js";
import { type Place, RANK } from "./places.js";
import { onAbort, type Signals, throwIfAborted } from "./signals.js";

/** Nothing but this text tells the lock table's refusal from the overload of a node. */
const CROWDED_KEY_DETAIL = "very many ended holds of the key are still being removed";
/** The shortest pause after a refused retry. Jitter makes it up to twice as long. */
const PAUSE_MS_MIN = 250;

export function isKeyCrowded(problem: Problem | undefined): boolean {
  return problem?.code === "overloaded" && problem.detail === CROWDED_KEY_DETAIL;
}

/** Paces the retries of one request. A waiter in a seat has no `place`. Call `leavePermit` however the request ends. */
export class CrowdedKeyBackoff {
  #hasPermit = false;
  #permitTimer: ReturnType<typeof setTimeout> | undefined;

  constructor(
    private readonly admission: Admission,
    private readonly place: Place | undefined,
    private readonly signals: Signals,
  ) {}

  /** Wait until the request may be sent again. Return false if it must fail: no time is left, or the cluster is down. */
  async waitForRetry(refusal: Problem, timeoutFrom: number, deadline: number): Promise<boolean> {
    clearTimeout(this.#permitTimer);
    this.admission.places.recordResponse();
    if (now() >= deadline) return false;
    this.place?.leave();
    await this.#pause(Math.min(this.#choosePauseMs(refusal), deadline - now()));
    this.leavePermit();
    try {
      const permits = this.admission.crowdedKeyPermits;
      this.#hasPermit = await permits.enter(this.signals, { findEnd: () => deadline });
      // Last tries can be as many as the calls of a batch, so they must not go ahead of new calls.
      const rank = this.#hasPermit ? RANK.continuing : RANK.new;
      await this.place?.retake(this.signals, rank, timeoutFrom);
    } catch (error) {
      throwIfAborted(this.signals);
      if (error instanceof Unreachable) return false; // its "not sent" is untrue of a retry
      throw error;
    }
    const waitsAtCluster = this.place === undefined;
    if (this.#hasPermit && waitsAtCluster)
      this.#permitTimer = setTimeout(() => this.leavePermit(), PAUSE_MS_MIN);
    return true;
  }

  leavePermit(): void {
    clearTimeout(this.#permitTimer);
    if (!this.#hasPermit) return;
    this.#hasPermit = false;
    this.admission.crowdedKeyPermits.leave();
  }

  /** Return the pause that the node asks for. A request that has a permit pauses longer, which bounds the rate of retries. */
  #choosePauseMs(refusal: Problem): number {
    const ownPauseMs = this.#hasPermit ? PAUSE_MS_MIN * (1 + Math.random()) : 0;
    return Math.max(refusal.retry_after_ms ?? 0, ownPauseMs);
  }

  /** Wait for `ms`, or until a signal aborts. */
  #pause(ms: number): Promise<void> {
    return new Promise((resolve) => {
      const end = () => {
        clearTimeout(timer);
        stopListening();
        resolve();
      };
      const timer = setTimeout(end, Math.ceil(ms));
      const stopListening = onAbort(this.signals, end);
    });
  }
}
