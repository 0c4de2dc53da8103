// Fails the calls that queue for a place while no node responds.
//
// A queued call has no timeout of its own, because a long queue is normal for a large batch. But if the cluster is down, the
// batch would fail 128 calls at a time, each group after a whole timeout. So the client measures the *silence*: the time for
// which all places have been taken and no response has come. When that nears the timeout, queued calls fail unsent.

import { now } from "./clock.js";
import { runDetached } from "./context.js";
import type { Gate } from "./gate.js";

/** The silence is counted in steps of a timer. A blocked event loop thus adds only one step, and is not taken for an outage. */
const STEPS_PER_TIMEOUT = 20;
/** Queued calls fail at this part of the timeout, just before the requests in flight give up and pass their places on. */
const OUTAGE_FRACTION = 0.94;

export class OutageWatch {
  #silentMs = 0;
  #isRunning = false;

  constructor(
    private readonly places: Gate,
    private readonly timeoutMs: number,
  ) {}

  /** Return when the current silence began, or the present time if there is none. */
  findSilenceStart(): number {
    return now() - this.#silentMs;
  }

  recordResponse(): void {
    this.#silentMs = 0;
  }

  /** Start the watch unless it is running. It stops at the first step that finds a free place. */
  start(): void {
    if (this.#isRunning) return;
    this.#isRunning = true;
    runDetached(() => this.#scheduleStep());
  }

  #scheduleStep(): void {
    const stepMs = this.timeoutMs / STEPS_PER_TIMEOUT;
    setTimeout(() => this.#step(stepMs), stepMs).unref();
  }

  #step(stepMs: number): void {
    if (this.places.hasRoom()) {
      this.#isRunning = false;
      this.#silentMs = 0;
      return;
    }
    this.#scheduleStep();
    this.#silentMs += stepMs;
    const outageMs = this.timeoutMs * OUTAGE_FRACTION;
    // A call's timeout begins when its wait for the lock ends, so only calls whose wait ended that long ago fail.
    if (this.#silentMs > outageMs) this.places.failQueued("no node responds", now() - outageMs);
  }
}
