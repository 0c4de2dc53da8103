// The one point at which a client's requests are admitted, so that more work makes the client slower and never wrong.
//
// A request that gets a prompt response needs a place. An acquire that waits at the cluster needs a turn at its keys and a
// waiting slot instead. Renewals and the opening of a session need nothing.
//
// Invariants: nobody waits for a turn or a slot while it has a place. Only the cluster says that a key is held. Time in the
// queue for a place counts against no limit while the cluster responds.

import { AsyncLocalStorage } from "node:async_hooks";
import { Unreachable } from "../errors.js";
import { isKeyBusy, type Problem } from "../wire.js";
import { now } from "./clock.js";
import { Gate, type Signals } from "./gate.js";

/** Fills two log entries. Each request in flight has its own connection. */
const PLACES = 128;
/** Background retries have places of their own. They do not keep the process alive, so no call may wait for them. */
const BACKGROUND_PLACES = 32;
/** The acquires that wait at the cluster. With eight open tries each, they stay within a node's limit for one address. */
const WAITING_SLOTS = 512;
/** The acquires that wait at the cluster for the same keys: enough that a release always finds a successor there. */
const TURNS_PER_KEY = 8;
/** Waiters without a slot ask for their keys again, together once in this time. */
const POLL_INTERVAL_MS = 10;
/** Acquires that are nested more deeply share one rank. */
const DEPTH_MAX = 4;

/** The order in which requests get a place. An acquire under `n` locks has the rank `continuing - n`. */
export const RANK = {
  finishing: 0,
  continuing: DEPTH_MAX + 1,
  read: DEPTH_MAX + 2,
  new: DEPTH_MAX + 3,
};

/** One try to acquire, which returns a grant or a refusal. */
export type Ask<T> = (terms: AskTerms) => Promise<{ hold?: T; problem?: Problem }>;

export interface AskTerms {
  /** The end of the wait at the cluster, or 0 for no wait. */
  waitUntil: number;
  queuedAt: number;
  /** Whether the keys were just found to be held, so that silence is expected. */
  isBusy?: boolean;
}

export interface AcquireTerms {
  subject: string;
  /** Names the keys for which calls compete, and with that their queue. */
  line: string;
  waitMs: number;
  /** Whether the wait lasts while the client's queues move, and begins again at the cluster. */
  isPatient?: boolean;
  signals: Signals;
  rank?: number;
}

class Turns extends Gate {
  /** When a call last got the keys, or a slot for which it had queued. */
  movedAt = -Infinity;
}

export class Admission {
  readonly #places = new Gate(PLACES);
  readonly #backgroundPlaces = new Gate(BACKGROUND_PLACES);
  readonly #slots = new Gate(WAITING_SLOTS);
  readonly #turns = new Map<string, Turns>();
  readonly #depth = new AsyncLocalStorage<{ depth: number }>();
  #followedCount = 0;
  /** When the call that `pace` is starting has queued, until its acquire takes over the place. */
  #pacedSince: number | undefined;
  #respondedAt = -Infinity;
  /** The time since which the cluster has responded to no admitted request, and the latest failure that has shown this. */
  #outage: { since: number; seenAt: number } | undefined;

  constructor(private readonly timeoutMs: number) {}

  get isCongested(): boolean {
    return this.#places.isFull;
  }

  noteResponse(): void {
    [this.#respondedAt, this.#outage] = [now(), undefined];
  }

  noteSilence(sentAt: number): void {
    const since = this.#outage?.since ?? Math.max(sentAt, this.#respondedAt);
    this.#outage = { since, seenAt: now() };
  }

  /** Return the time from which a request's timeout counts: now, unless it has queued during an outage. */
  findStart(queuedAt: number): number {
    const outage = this.#outage;
    const isCurrent = outage && now() < outage.seenAt + this.timeoutMs;
    return isCurrent ? Math.max(queuedAt, outage.since) : now();
  }

  /** Run `send` under a place. */
  async admit<T>(
    path: string,
    { rank, signals, isBackground }: { rank: number; signals: Signals; isBackground?: boolean },
    send: (queuedAt: number) => Promise<T>,
  ): Promise<T> {
    const gate = isBackground ? this.#backgroundPlaces : this.#places;
    const queuedAt = now();
    await gate.enter(rank, signals);
    this.#leaveIfDown(gate, path, queuedAt);
    return send(queuedAt).finally(() => gate.leave());
  }

  /** Wait for a place, and then run `start`, which must begin its acquire synchronously. A call that waits here needs little memory. */
  pace<T>(signals: Signals, start: () => Promise<T>): Promise<T> {
    const queuedAt = now();
    return this.#places.enter(this.#rankAcquire(RANK.new), signals).then(() => {
      this.#pacedSince = queuedAt;
      try {
        return start();
      } finally {
        if (this.#pacedSince !== undefined) this.#places.leave();
        this.#pacedSince = undefined;
      }
    });
  }

  /** Admit an acquire, and `ask` until it is granted, is refused for good, or has waited for `waitMs`. */
  async acquire<T>(request: AcquireTerms, send: Ask<T>): ReturnType<Ask<T>> {
    const { subject, line, waitMs, isPatient, signals } = request;
    const ask: Ask<T> = async (terms) => {
      const outcome = await send(terms);
      const turns = outcome.hold && this.#turns.get(line);
      if (turns) turns.movedAt = now();
      return outcome;
    };
    const [hasPlace, queuedAt] = [this.#pacedSince !== undefined, this.#pacedSince ?? now()];
    this.#pacedSince = undefined;
    const enter = async (rank: number) => {
      await this.#places.enter(this.#rankAcquire(rank), signals);
      this.#leaveIfDown(this.#places, subject, queuedAt);
    };
    const askOnce = () => ask({ waitUntil: 0, queuedAt }).finally(() => this.#places.leave());
    if (hasPlace) this.#leaveIfDown(this.#places, subject, queuedAt);
    else await enter(request.rank ?? RANK.new);
    if (waitMs === 0) return askOnce();

    let waitUntil = now() + waitMs;
    const turns = this.#turns.get(line) ?? new Turns(TURNS_PER_KEY);
    this.#turns.set(line, turns);
    let hasTurn = false;
    try {
      const mustQueue = turns.isFull;
      if (mustQueue) this.#places.leave();
      hasTurn = await turns.enter(0, mustQueue ? signals : [], waitUntil);
      while (!hasTurn) {
        waitUntil = (this.#slots.isFull ? now() : turns.movedAt) + waitMs;
        if (!isPatient || now() >= waitUntil) break;
        hasTurn = await turns.enter(0, signals, waitUntil);
      }
      if (isPatient) waitUntil = Infinity;
      if (mustQueue) await enter(RANK.continuing);
      for (;;) {
        // A waiting acquire looks like a slow one. So only the first few wait without evidence that their keys are held.
        const isBusy = !hasTurn || this.#slots.load >= PLACES;
        if (isBusy) {
          const outcome = await askOnce();
          if (!isKeyBusy(outcome.problem)) return outcome;
          if (!hasTurn || now() >= waitUntil)
            return { problem: { ...outcome.problem, code: "wait_timeout" } };
        } else this.#places.leave();
        const pollAt = now() + Math.max(10, this.#slots.load - WAITING_SLOTS) * POLL_INTERVAL_MS;
        const isSlotFree = !this.#slots.isFull;
        if (await this.#slots.enter(0, signals, Math.min(waitUntil, pollAt))) {
          if (!isSlotFree) turns.movedAt = now();
          if (isPatient) waitUntil = now() + waitMs;
          this.#leaveIfDown(this.#slots, subject, queuedAt);
          return await ask({ waitUntil, queuedAt, isBusy }).finally(() => this.#slots.leave());
        }
        await enter(RANK.continuing);
      }
    } finally {
      if (hasTurn) turns.leave();
      if (turns.load === 0 && this.#turns.get(line) === turns) this.#turns.delete(line);
    }
  }

  /** Run work under a lock, so that its acquires precede new ones. That slows every promise, so it is done only under congestion. */
  async runAsHolder<T>(work: () => T): Promise<Awaited<T>> {
    if (!this.isCongested) return await work();
    const holder = { depth: Math.min((this.#depth.getStore()?.depth ?? 0) + 1, DEPTH_MAX) };
    this.#followedCount++;
    try {
      return await this.#depth.run(holder, work);
    } finally {
      holder.depth = 0; // for tasks that outlive the lock
      if (--this.#followedCount === 0) this.#depth.disable();
    }
  }

  #rankAcquire(rankWithoutLock: number): number {
    const depth = this.#depth.getStore()?.depth;
    return depth ? RANK.continuing - depth : rankWithoutLock;
  }

  /** The requests in flight fail after one timeout. Each waiter then fails here, and passes its place to the next. */
  #leaveIfDown(gate: Gate, subject: string, queuedAt: number): void {
    if (now() < this.findStart(queuedAt) + this.timeoutMs) return;
    gate.leave();
    throw new Unreachable(
      `the request for ${subject} was not sent, because no node has responded for ${this.timeoutMs} ms; check the endpoints and the cluster`,
    );
  }
}
