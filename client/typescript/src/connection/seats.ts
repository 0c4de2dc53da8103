// A *seat* is the right to have one acquire in flight that waits at the cluster for a held key.
//
// All seats are behind one gate. A waiter that gets a seat *keeps* it for its whole wait, unless the limit of kept seats is
// reached. Then it has the seat only for a *turn*, and queues again afterwards. Since not all seats can be kept,
// standbys that wait for ever cannot shut out a later waiter.
//
// The length of a turn
// --------------------
// At the end of a turn, the waiter loses its position in the cluster's queue of the key. While the same holder has the key,
// short turns do no harm. But if the key has gone to a new holder, others were ahead, and short turns might never reach the
// head of the queue. So each new holder makes the waiter want a turn four times as long as its last:
//
//     turn                   1 s    1 s    1 s    4 s    4 s    16 s
//     holder after the turn  A      A      B      B      C
//
// Only the refusal after a turn counts, so the first two turns are always short.
//
// At most half of the turns may be long at a time, so the other half are passed on every second. A waiter takes short turns
// until it may have its long one.

import type { Problem } from "../wire.js";
import { Gate } from "./gate.js";
import type { Signals } from "./signals.js";

/** A waiter that has had no seat yet goes ahead of those that have had a turn. */
export const SEAT_RANK = { first: 0, later: 1 };
const SHORT_TURN_MS = 1_000;
const TURN_GROWTH = 4;

/** The seats of one client. `tryEnter` and `enter` have the contract of `Gate`. */
export class Seats {
  readonly longTurns: LongTurns;
  /** Without this gate, standbys for 10,000 held keys would use up a node's connections, and starve every release. */
  readonly #gate: Gate;
  #keptCount = 0;

  constructor(
    readonly keptLimit: number,
    seatsForTurns: number,
  ) {
    this.#gate = new Gate(() => keptLimit + seatsForTurns);
    this.longTurns = new LongTurns(seatsForTurns / 2);
  }

  get keptCount(): number {
    return this.#keptCount;
  }

  tryEnter(): boolean {
    return this.#gate.tryEnter();
  }

  enter(signals: Signals, rank: number, findEnd: () => number): Promise<boolean> {
    return this.#gate.enter(signals, { rank, findEnd });
  }

  /** Make the caller's seat a kept one if the limit allows that. If this returns true, free it with `leaveKept`. */
  tryKeep(): boolean {
    if (this.#keptCount >= this.keptLimit) return false;
    this.#keptCount++;
    return true;
  }

  leaveKept(): void {
    this.#keptCount--;
    this.#gate.leave();
  }

  /** Free a seat that was taken for a turn. */
  leaveAfterTurn(): void {
    this.#gate.leave();
  }

  failQueued(reason: string): void {
    this.#gate.failQueued(reason);
  }
}

/** The waiters that have or want a long turn, in the order of their requests. Only the first `limit` may have one. */
export class LongTurns {
  readonly #queue = new Set<Turns>();

  constructor(private readonly limit: number) {}

  /** Queue `waiter` unless it is queued already, and return whether it may have a long turn now. */
  request(waiter: Turns): boolean {
    this.#queue.add(waiter);
    let ahead = 0;
    for (const each of this.#queue) {
      if (each === waiter || ahead >= this.limit) break;
      ahead++;
    }
    return ahead < this.limit;
  }

  leave(waiter: Turns): void {
    this.#queue.delete(waiter);
  }
}

/** The turns of one waiter. */
export class Turns {
  #wantedMs = SHORT_TURN_MS;
  #lastMs = 0;
  /** The token of the last holder that a refusal has named. A later holder of a key has a higher token. */
  #holderToken: number | undefined;

  constructor(private readonly longTurns: LongTurns) {}

  /** Return the length of the turn that begins now. */
  begin(): number {
    const wantsLongTurn = this.#wantedMs > SHORT_TURN_MS;
    if (wantsLongTurn && this.longTurns.request(this)) this.#lastMs = this.#wantedMs;
    else this.#lastMs = SHORT_TURN_MS;
    return this.#lastMs;
  }

  /** End a turn that `refusal` has followed, and want a longer one if the key has a new holder. */
  end(refusal: Problem | undefined): void {
    const wasLong = this.#lastMs > SHORT_TURN_MS;
    if (wasLong) this.giveUpLongTurn();

    const holders = refusal?.holders ?? [];
    const token = Math.max(0, ...holders.map((each) => each.token));
    if (!token) return; // the refusal names no holder
    const hasNewHolder = this.#holderToken !== undefined && token > this.#holderToken;
    // A short turn that stood in for a long one does not show that the long one is too short.
    if (hasNewHolder) this.#wantedMs = Math.max(this.#wantedMs, TURN_GROWTH * this.#lastMs);
    this.#holderToken = token;
  }

  /** Leave the queue for long turns, if the waiter is in it. */
  giveUpLongTurn(): void {
    this.longTurns.leave(this);
  }
}
