// A *turn* is the limited time for which a waiter has a seat that it may not keep. This file decides the length of a turn.
//
// At the end of a turn, the waiter loses its position in the cluster's queue of the key. While the same holder has the key,
// short turns do no harm. But if the key has gone to a new holder, others were ahead, and short turns might never reach the
// head of the queue. So each new holder makes the waiter want a turn four times as long as its last:
//
//     turn                   1 s    1 s    1 s    4 s    4 s    16 s
//     holder after the turn  A      A      B      B      C
//
// At most half of the turns may be long at a time, so the other half are passed on every second. A waiter takes short turns
// until it may have its long one.

import type { Problem } from "../wire.js";

const SHORT_TURN_MS = 1_000;
const TURN_GROWTH = 4;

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
