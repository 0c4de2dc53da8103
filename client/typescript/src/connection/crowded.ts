// The retries of a request that is refused because its key is crowded: a node is still removing very many ended holds of it.
//
// The refusal has the code `overloaded`, but it comes from the lock table, so the node is alive and serves other keys. The
// request therefore leaves its place while it backs off. The places then no longer bound the retries, and permits do that:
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
import { type Admission, type Place, RANK } from "./admission.js";
import { now } from "./clock.js";
import { onAbort, type Signals } from "./gate.js";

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
    this.admission.silentMs = 0;
    if (now() >= deadline) return false;
    this.place?.leave();
    const ownPauseMs = this.#hasPermit ? PAUSE_MS_MIN * (1 + Math.random()) : 0;
    const pauseMs = Math.max(refusal.retry_after_ms ?? 0, ownPauseMs);
    await this.#pause(Math.min(pauseMs, deadline - now()));
    this.leavePermit();
    try {
      const permits = this.admission.crowdedKeyPermits;
      this.#hasPermit = await permits.enter(this.signals, { findEnd: () => deadline });
      // Last tries can be as many as the calls of a batch, so they must not go ahead of new calls.
      const rank = this.#hasPermit ? RANK.continuing : RANK.new;
      await this.place?.retake(this.signals, rank, timeoutFrom);
    } catch (error) {
      for (const signal of this.signals) signal?.throwIfAborted();
      if (error instanceof Unreachable) return false; // its "not sent" is untrue of a retry
      throw error;
    }
    if (this.#hasPermit && !this.place)
      this.#permitTimer = setTimeout(() => this.leavePermit(), PAUSE_MS_MIN);
    return true;
  }

  leavePermit(): void {
    clearTimeout(this.#permitTimer);
    if (!this.#hasPermit) return;
    this.#hasPermit = false;
    this.admission.crowdedKeyPermits.leave();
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
