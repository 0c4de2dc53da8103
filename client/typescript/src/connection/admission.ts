// Bounds what a client asks of the cluster at a time. Admission may delay a call, but never starves or refuses it.
//
// A request that gets a prompt response needs a place. Renewals and the opening of a session need none. A waiter goes on:
//
//     a place --> asks without waiting --> held --> the front of its line --> a seat --> waits at the cluster
//
// Invariants: nobody has a place while it waits in a line, for a seat or for a crowded key. A wait that ends in the client
// makes a last try. A queued call fails only where its request would have failed too.
//
// Waiters without a kept seat take turns, and first turns go ahead of later ones. At most half of the turns are long, and a
// waiter takes short ones until it may have a long one. So half of the turns are passed on every `TURN_MS`.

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
/** A short turn. Each new holder of the key makes a waiter want a longer one, until one outlasts the key's queue. */
const TURN_MS = 1_000;
const TURN_GROWTH = 4;
const TURN_RANK = { first: 0, later: 1 };
/** The requests that may repeat the refusal of a crowded key at a time. */
const CROWDED_KEY_PERMITS = 16;

/** The order in which requests get a place. A read is `continuing`, and an acquire under `n` locks has the rank `new - n`. */
export const RANK = { finishing: 0, continuing: 4, new: 5 };

/**
 * One try, which waits at the cluster until `seatedUntil`, or else has a `place`.
 * If `isBusy`, its keys were found held, so silence is expected.
 */
export type AskTerms = {
  seatedUntil: number;
  timeoutFrom: number;
  isBusy?: boolean;
  place?: Place;
};
export type Ask<T> = (terms: AskTerms) => Promise<{ hold?: T; problem?: Problem }>;

/** The waiters for the same keys. A line moves with each grant, and while a waiter at its front queues for a first seat. */
class Line extends Gate {
  movedAt = -Infinity;
  unseated = 0;
}

/** The place that a call has taken from `gate`. The call leaves it for a while if its key is crowded. */
export class Place {
  #isTaken = true;

  constructor(
    private readonly admission: Admission,
    private readonly gate: Gate,
  ) {}

  get isTaken(): boolean {
    return this.#isTaken;
  }

  /** Free the place, unless it is free already. */
  leave(): void {
    if (!this.#isTaken) return;
    this.#isTaken = false;
    this.gate.leave();
  }

  /** Queue for a place again, for a request whose timeout counts from `timeoutFrom`. */
  async retake(signals: Signals, rank: number, timeoutFrom: number): Promise<void> {
    await this.admission.enter(signals, rank, timeoutFrom - now(), this.gate);
    this.#isTaken = true;
  }
}

/** The lengths of one waiter's turns. `longTurns` has the waiters that want a long turn, of which the first `limit` may. */
class Turns {
  #wantedMs = TURN_MS;
  #lastMs = 0;
  /** The token of the newest holder that a refusal has named. */
  #blocker = Infinity;

  constructor(
    private readonly longTurns: Set<Turns>,
    private readonly limit: number,
  ) {}

  /** Return the length of the turn that begins now. */
  begin(): number {
    const isLong = this.#wantedMs > TURN_MS && this.#requestLongTurn();
    this.#lastMs = isLong ? this.#wantedMs : TURN_MS;
    return this.#lastMs;
  }

  /** End a turn that `refusal` has followed, and want a longer one if the key has a new holder. */
  end(refusal: Problem | undefined): void {
    if (this.#lastMs > TURN_MS) this.withdraw();
    const token = Math.max(0, ...(refusal?.holders ?? []).map((each) => each.token));
    // A short turn that stood in for a long one does not show that the long one is too short.
    if (token > this.#blocker)
      this.#wantedMs = Math.max(this.#wantedMs, TURN_GROWTH * this.#lastMs);
    this.#blocker = token || this.#blocker;
  }

  /** Leave the queue for long turns. */
  withdraw(): void {
    this.longTurns.delete(this);
  }

  #requestLongTurn(): boolean {
    let ahead = 0;
    for (const each of this.longTurns.add(this)) {
      if (each === this || ahead >= this.limit) break;
      ahead++;
    }
    return ahead < this.limit;
  }
}

export class Admission {
  readonly places = new Gate(() => this.capacity.places);
  /** Background retries do not keep the process alive, so no call may wait for their places. */
  readonly backgroundPlaces = new Gate(() => this.capacity.places / 4);
  readonly crowdedKeyPermits = new Gate(() => CROWDED_KEY_PERMITS);
  /** For how long calls have queued without any response. A blocked event loop adds only one step of `#watch`. */
  silentMs = 0;
  readonly #seats = new Gate(() => this.capacity.keptSeats + this.capacity.places);
  readonly #lines = new Map<string, Line>();
  readonly #longTurns = new Set<Turns>();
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
    const askOnce = (timeoutFrom: number) => {
      const place = new Place(this, this.places);
      return ask({ seatedUntil: 0, timeoutFrom, place }).finally(() => place.leave());
    };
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
    const gates = [this.places, this.#seats, this.crowdedKeyPermits, ...this.#lines.values()];
    for (const gate of gates) gate.fail(reason);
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
    const turns = new Turns(this.#longTurns, this.capacity.places / 2);
    try {
      if (!seats.tryEnter()) {
        line.unseated++;
        const entering = seats.enter(signals, { rank: TURN_RANK.first, findEnd });
        if (!(await entering.finally(() => line.unseated--))) return undefined;
        line.movedAt = now();
      }
      until = Math.max(until, now() + graceMs);
      do {
        const kept = this.#keptSeats < this.capacity.keptSeats ? 1 : 0;
        if (kept) turns.withdraw();
        const seatedUntil = kept ? until : Math.min(until, now() + turns.begin());
        const terms = { seatedUntil, timeoutFrom: until };
        this.#keptSeats += kept;
        let outcome = await ask(terms).finally(() => ((this.#keptSeats -= kept), seats.leave()));
        if (terms.seatedUntil < until && isKeyBusy(outcome.problem))
          outcome = await ask({ seatedUntil: 0, timeoutFrom: until });
        if (outcome.hold) line.movedAt = now();
        if (terms.seatedUntil === until || !isKeyBusy(outcome.problem)) return outcome;
        turns.end(outcome.problem);
      } while (await seats.enter(signals, { rank: TURN_RANK.later, findEnd: () => until }));
      return undefined;
    } finally {
      turns.withdraw();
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
