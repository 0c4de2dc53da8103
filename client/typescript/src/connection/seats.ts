// A *seat* is the right to have one acquire in flight that waits at the cluster for a held key.
//
// All seats are behind one gate. A waiter that gets a seat *keeps* it for its whole wait, unless the limit of kept seats is
// reached. Then it has the seat only for a *turn* (turns.ts), and queues again afterwards. Since not all seats can be kept,
// standbys that wait for ever cannot shut out a later waiter.

import { Gate } from "./gate.js";
import type { Signals } from "./signals.js";
import { LongTurns } from "./turns.js";

/** A waiter that has had no seat yet goes ahead of those that have had a turn. */
export const SEAT_RANK = { first: 0, later: 1 };

/** The seats of one client. `tryEnter`, `enter` and `leave` have the contract of `Gate`. */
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
  leave(): void {
    this.#gate.leave();
  }

  failQueued(reason: string): void {
    this.#gate.failQueued(reason);
  }
}
