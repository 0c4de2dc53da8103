// A *place* is the right to have one request in flight that the cluster answers promptly: a release, a read, or an acquire
// that does not wait for its keys. The request keeps its place through its retries.
//
// Outages
// -------
// A queued call has no timeout of its own, because a long queue is normal for a large batch. But if the cluster is down, the
// batch would fail 128 calls at a time, each group after a whole timeout. So the client measures the *standstill*: the time for
// which all places have been taken and no response has come. When that nears the timeout, queued calls fail unsent.

import { now } from "./clock.js";
import { runDetached } from "./context.js";
import { Gate } from "./gate.js";
import type { Signals } from "./signals.js";

/** The order in which queued requests get a place, lowest first. Work that has begun goes before new work. */
export const RANK = {
  /** A release, a cancel, or a record of the work under a lock. */
  finishing: 0,
  /** A read, a reconciler's acquire, or a further ask of an acquire. */
  continuing: 4,
  /** An acquire under no lock. Each enclosing lock lowers the rank by one, down to 1: see `Admission.runAsHolder`. */
  new: 5,
};

/** The standstill is counted in steps of a timer. A blocked event loop thus adds only one step, and is not taken for an outage. */
const STEPS_PER_TIMEOUT = 20;
/** Queued calls fail at this part of the timeout, just before the requests in flight give up and pass their places on. */
const OUTAGE_FRACTION = 0.94;

/** The places of one client. */
export class Places {
  /** Without this gate, a `Promise.all` of 10,000 locks would flood the nodes, and starve its own releases and renewals. */
  readonly #gate: Gate;
  /**
   * Background retries of releases and cancels have their own places, because they do not keep the process alive. Without
   * this gate, a script whose next call queued behind them would starve, and exit with that call unfinished.
   */
  readonly #backgroundGate: Gate;
  readonly #outage: OutageWatch;

  constructor(
    readonly count: number,
    timeoutMs: number,
  ) {
    this.#gate = new Gate(() => count);
    this.#backgroundGate = new Gate(() => count / 4);
    this.#outage = new OutageWatch(this.#gate, timeoutMs);
  }

  get taken(): number {
    return this.#gate.taken;
  }

  hasRoom(): boolean {
    return this.#gate.hasRoom();
  }

  /**
   * Queue for a place, however long that takes. Only an abort or an outage ends the queuing, with an error.
   *
   * @param waitMs How long the call may wait for its lock. It bears an outage for that much longer.
   */
  take(signals: Signals, rank: number, waitMs = 0): Promise<Place> {
    return new Place(this.#gate, this.#outage).take(signals, rank, waitMs);
  }

  /** Queue for a place for a background retry. No outage fails it. */
  takeInBackground(signals: Signals, rank: number): Promise<Place> {
    return new Place(this.#backgroundGate, this.#outage).take(signals, rank, 0);
  }

  /** Note that a node has responded, so there is no outage. */
  recordResponse(): void {
    this.#outage.recordResponse();
  }

  failQueued(reason: string): void {
    this.#gate.failQueued(reason);
  }
}

/** The place of one request. The request leaves and retakes it if its key is crowded (crowded.ts). */
export class Place {
  #isTaken = false;
  #timeoutFrom = 0;

  constructor(
    private readonly gate: Gate,
    private readonly outage: OutageWatch,
  ) {}

  get isTaken(): boolean {
    return this.#isTaken;
  }

  /**
   * The time from which the request's timeout counts: when it got the place, or the end of its wait if that is later.
   *
   * Time in the queue is thus not charged, except for a standstill that still lasted when the request got the place.
   */
  get timeoutFrom(): number {
    return this.#timeoutFrom;
  }

  /** Queue as `Places.take` describes. The place must not be taken. */
  take(signals: Signals, rank: number, waitMs: number): Promise<Place> {
    const waitUntil = now() + waitMs;
    if (!this.gate.hasRoom()) this.outage.start();
    return this.gate.enter(signals, { rank, waitUntil }).then(() => {
      this.#isTaken = true;
      this.#timeoutFrom = Math.max(waitUntil, this.outage.findStandstillStart());
      return this;
    });
  }

  /** Queue again after `leave`, for a request whose timeout counts from `timeoutFrom`. */
  async retake(signals: Signals, rank: number, timeoutFrom: number): Promise<void> {
    const msUntilTimeoutBegins = timeoutFrom - now(); // negative if it has begun
    await this.take(signals, rank, msUntilTimeoutBegins);
  }

  /** Free the place, unless it is free already. */
  leave(): void {
    if (!this.#isTaken) return;
    this.#isTaken = false;
    this.gate.leave();
  }

  /** Free this taken place for an acquire that `step` starts synchronously. If it starts none, the next queued call gets it. */
  handOverTo<T>(step: () => T): T {
    this.#isTaken = false;
    return this.gate.handOverTo(step);
  }
}

/** Measures the standstill, and fails the calls that queue for a place in an outage. */
class OutageWatch {
  #standstillMs = 0;
  #isRunning = false;

  constructor(
    private readonly places: Gate,
    private readonly timeoutMs: number,
  ) {}

  /** Return when the current standstill began, or the present time if there is none. */
  findStandstillStart(): number {
    return now() - this.#standstillMs;
  }

  recordResponse(): void {
    this.#standstillMs = 0;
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
      this.#standstillMs = 0;
      return;
    }
    this.#scheduleStep();
    this.#standstillMs += stepMs;
    const outageMs = this.timeoutMs * OUTAGE_FRACTION;
    // A call's timeout begins when its wait for the lock ends, so only calls whose wait ended that long ago fail.
    if (this.#standstillMs > outageMs) this.places.failQueued("no node responds", now() - outageMs);
  }
}
