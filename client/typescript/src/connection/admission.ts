// Bounds what a client asks of the cluster at a time. Admission may delay a call, but never starves or refuses it.
//
// A request that gets a prompt response needs a place. Renewals and the opening of a session need none. A waiter goes on:
//
//     a place --> asks without waiting --> held --> the front of its line --> a seat --> waits at the cluster
//
// Invariants: nobody has a place while it waits in a line or for a seat. A wait that ends in the client makes a last try.
// A queued call fails only where its request would have failed too.

import { AsyncLocalStorage } from "node:async_hooks";
import type { AcquireCall } from "../once.js";
import { isKeyBusy, type Problem } from "../wire.js";
import { now } from "./clock.js";
import { runDetached } from "./context.js";
import { Gate, type Signals } from "./gate.js";

/** With eight open tries for each kept seat and four for each turn, this stays within a node's 5,000 connections per address. */
const CAPACITY = { places: 128, keptSeats: 512 };
/** The waiters of one line at the cluster: enough that a release always finds a successor there. */
const FRONT = 8;
/** The first turn. Each new holder of the key makes the next turn longer, until one outlasts the key's queue. */
const TURN_MS = 1_000;

/** The order in which requests get a place. A read is `continuing`, and an acquire under `n` locks has the rank `new - n`. */
export const RANK = { finishing: 0, continuing: 4, new: 5 };

/** One try, which waits at the cluster until `seatedUntil`. If `isBusy`, its keys were found held, so silence is expected. */
export type AskTerms = { seatedUntil: number; timeoutFrom: number; isBusy?: boolean };
export type Ask<T> = (terms: AskTerms) => Promise<{ hold?: T; problem?: Problem }>;

/** The waiters for the same keys. A line moves with each grant, and while a waiter at its front queues for a first seat. */
class Line extends Gate {
  movedAt = -Infinity;
  unseated = 0;
}

export class Admission {
  readonly places = new Gate(() => this.capacity.places);
  /** Background retries do not keep the process alive, so no call may wait for their places. */
  readonly backgroundPlaces = new Gate(() => this.capacity.places / 4);
  /** For how long calls have queued without any response. A blocked event loop adds only one step of `#watch`. */
  silentMs = 0;
  readonly #seats = new Gate(() => this.capacity.keptSeats + this.capacity.places);
  readonly #lines = new Map<string, Line>();
  readonly #holder = new AsyncLocalStorage<{ rank: number }>();
  readonly #countFront = () => (4 * this.#keptSeats < this.capacity.keptSeats ? FRONT : 1);
  #keptSeats = 0;
  #followedCount = 0;
  #watchTimer: NodeJS.Timeout | undefined;

  constructor(
    private readonly timeoutMs: number,
    private readonly capacity = CAPACITY,
  ) {}

  /** Take a place, and return the time from which the request's timeout counts: now, unless it has queued during an outage. */
  enter(signals: Signals, rank = this.#rankAcquire(), waitMs = 0, gate = this.places) {
    const waitUntil = now() + waitMs;
    if (gate.free <= 0) this.#watchTimer ??= runDetached(() => this.#watch());
    const findStart = () => Math.max(waitUntil, now() - this.silentMs);
    return gate.enter(signals, { rank, waitUntil }).then(findStart);
  }

  /** Admit an acquire, and `ask` until it is granted, is refused for good, or has waited for `waitMs`. */
  async acquire<T>(call: AcquireCall, signals: Signals, ask: Ask<T>): ReturnType<Ask<T>> {
    const askOnce = (timeoutFrom: number) =>
      ask({ seatedUntil: 0, timeoutFrom }).finally(() => this.places.leave());
    const start = await this.enter(signals, call.rank, call.waitMs);
    if (call.waitMs === 0) return askOnce(start);

    const waitUntil = now() + call.waitMs;
    // Payments compete for their `lock` keys, but their own key may decide at once.
    const name = call.keys.slice(call.attempt && call.keys.length > 1 ? 1 : 0).join("\n");
    const isHeldBack = (this.#lines.get(name)?.free ?? 1) <= 0;
    // A waiting acquire looks like a slow one. So only a few take a seat without evidence that their keys are held.
    const asksFirst = isHeldBack
      ? call.keys.length > 1
      : 2 * this.#keptSeats >= this.capacity.places;
    if (asksFirst) {
      const outcome = await askOnce(waitUntil);
      if (!isKeyBusy(outcome.problem)) return outcome;
    } else this.places.leave();
    const askSeated: Ask<T> = async (terms) => {
      if (terms.seatedUntil) return ask({ ...terms, isBusy: asksFirst });
      return askOnce(await this.enter(signals, RANK.continuing, terms.timeoutFrom - now()));
    };
    const { hold, problem } =
      (await this.#wait(name, call, signals, waitUntil, askSeated)) ??
      (await askOnce(await this.enter(signals, RANK.continuing)));
    return { hold, problem: isKeyBusy(problem) ? { ...problem, code: "wait_timeout" } : problem };
  }

  /** Fail all queued calls, because the client has no session and cannot open one. */
  failAll(reason: string): void {
    for (const gate of [this.places, this.#seats, ...this.#lines.values()]) gate.fail(reason);
  }

  /** Run work under a lock, so that its acquires precede new ones. That slows every promise, so it is done only under congestion. */
  async runAsHolder<T>(work: () => T): Promise<Awaited<T>> {
    if (this.places.free > 0) return await work();
    const holder = { rank: Math.max(this.#rankAcquire() - 1, RANK.finishing + 1) };
    this.#followedCount++;
    try {
      return await this.#holder.run(holder, work);
    } finally {
      holder.rank = RANK.new; // for tasks that outlive the lock
      if (--this.#followedCount === 0) this.#holder.disable();
    }
  }

  #rankAcquire(): number {
    return this.#holder.getStore()?.rank ?? RANK.new;
  }

  /** Go through the line `name` to a seat, and `ask` there. Return undefined if the wait ends in the client. */
  async #wait<T>(name: string, call: AcquireCall, signals: Signals, until: number, ask: Ask<T>) {
    const [line, seats] = [this.#lines.get(name) ?? new Line(this.#countFront), this.#seats];
    this.#lines.set(name, line);
    // The default wait of `once` and `payment` lasts while the line moves, and begins again at the cluster.
    const graceMs = call.hasDefaultWait ? call.waitMs : -Infinity;
    const findEnd = () => Math.max(until, (line.unseated ? now() : line.movedAt) + graceMs);
    if (!line.tryEnter() && !(await line.enter(signals, { findEnd }))) return undefined;
    try {
      if (!seats.tryEnter()) {
        line.unseated++;
        if (!(await seats.enter(signals, { findEnd }).finally(() => line.unseated--)))
          return undefined;
        line.movedAt = now();
      }
      until = Math.max(until, now() + graceMs);
      let [turnMs, blocker] = [TURN_MS, Infinity];
      do {
        const kept = this.#keptSeats < this.capacity.keptSeats ? 1 : 0;
        const seatedUntil = kept ? until : Math.min(until, now() + turnMs);
        const terms = { seatedUntil, timeoutFrom: until };
        this.#keptSeats += kept;
        let outcome = await ask(terms).finally(() => ((this.#keptSeats -= kept), seats.leave()));
        if (terms.seatedUntil < until && isKeyBusy(outcome.problem))
          outcome = await ask({ seatedUntil: 0, timeoutFrom: until });
        if (outcome.hold) line.movedAt = now();
        if (terms.seatedUntil === until || !isKeyBusy(outcome.problem)) return outcome;
        const token = Math.max(0, ...(outcome.problem?.holders ?? []).map((each) => each.token));
        [turnMs, blocker] = [turnMs * (token > blocker ? 4 : 1), token || blocker];
      } while (await seats.enter(signals, { findEnd: () => until }));
      return undefined;
    } finally {
      line.leave();
      if (line.taken === 0) this.#lines.delete(name);
    }
  }

  /** While all places are taken, fail the queued calls that would have timed out, just before the requests in flight do. */
  #watch(): NodeJS.Timeout {
    const [stepMs, limitMs] = [this.timeoutMs / 20, this.timeoutMs * 0.94];
    return setTimeout(() => {
      this.#watchTimer = this.places.free > 0 ? undefined : this.#watch();
      this.silentMs = this.#watchTimer ? this.silentMs + stepMs : 0;
      if (this.silentMs > limitMs) this.places.fail("no node responds", now() - limitMs);
    }, stepMs).unref();
  }
}
