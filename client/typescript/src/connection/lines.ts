// A *line* is one client's waiters for the same keys, in order of arrival. Only the first few, its *front*, may take a seat
// and wait at the cluster. The others wait in the client, and send nothing meanwhile.
//
// A line *moves* when a waiter at its front is granted the keys, and all the time while one queues for its first seat. A line
// that moves is merely long, whereas one that stands is blocked by a holder. The default wait tells them apart (waiter.ts).

import type { AcquireCall } from "./call.js";
import { now } from "./clock.js";
import { Gate } from "./gate.js";
import type { Seats } from "./seats.js";

/** The size of a front: enough that a release always finds a successor at the cluster. */
const FRONT = 8;

/**
 * Return the name of the line of `call`. Calls of `once` or `payment` that have `lock` keys compete for those alone.
 *
 * Readers and writers share a line, so that neither overtakes the other. Each limit of a semaphore has its own, so that the
 * cluster reports a conflict at once.
 */
export function nameLine({ keys, attempt, limit }: AcquireCall): string {
  if (limit !== undefined) return `${keys[0]}\0${limit}`;
  const hasLockKeys = attempt && keys.length > 1;
  const contested = hasLockKeys ? keys.slice(1) : keys;
  return contested.join("\n");
}

/**
 * A line is a gate, and the callers inside are its front.
 *
 * Without it, 1,000 waiters for one key would fill all seats and their queue, and starve a waiter for another key.
 */
export class Line extends Gate {
  #movedAt = -Infinity;
  #queuedForFirstSeat = 0;

  /** Return when the line last moved, which is the present time if it is moving. */
  findLastMove(): number {
    return this.#queuedForFirstSeat > 0 ? now() : this.#movedAt;
  }

  recordMove(): void {
    this.#movedAt = now();
  }

  /** Run `queueForFirstSeat`, and count the line as moving until that has ended. */
  moveDuring(queueForFirstSeat: () => Promise<boolean>): Promise<boolean> {
    this.#queuedForFirstSeat++;
    return queueForFirstSeat().finally(() => this.#queuedForFirstSeat--);
  }
}

/** The lines of one client, by name. A line exists while it has a waiter. */
export class Lines {
  readonly #lines = new Map<string, Line>();

  constructor(private readonly seats: Seats) {}

  isFrontFull(name: string): boolean {
    const line = this.#lines.get(name);
    return line !== undefined && !line.hasRoom();
  }

  /** Return the line `name`. The caller enters it before any `await`, because `leaveFront` drops an empty line. */
  findOrCreate(name: string): Line {
    const line = this.#lines.get(name) ?? new Line(() => this.#chooseFrontSize());
    this.#lines.set(name, line);
    return line;
  }

  leaveFront(name: string): void {
    const line = this.#lines.get(name) as Line;
    line.leave();
    if (line.taken === 0) this.#lines.delete(name);
  }

  failQueued(reason: string): void {
    for (const line of this.#lines.values()) line.failQueued(reason);
  }

  /** Once a quarter of the kept seats are in use, the rest are saved for the first waiter of each line. */
  #chooseFrontSize(): number {
    const areSeatsScarce = this.seats.keptCount >= this.seats.keptLimit / 4;
    return areSeatsScarce ? 1 : FRONT;
  }
}
