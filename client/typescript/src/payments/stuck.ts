// Tells an application's error tracker of payments that cannot be booked or need a person.

import { now } from "../connection/clock.js";
import { emitWarning } from "../errors.js";

const ERRORS_PER_MINUTE = 30;
const REMEMBERED_MAX = 10_000;
export const NEEDS_A_PERSON = "needs a person";

/** Emits one error for each key and problem. A key beyond the rate is not remembered, so that its next try emits it. */
export class StuckLog {
  readonly #emitted = new Set<string>();
  #minuteEndsAt = -Infinity;
  #count = 0;

  report(key: string, problem: string, detail: string, options?: { cause: unknown }): void {
    const subject = `'${key}' ${problem}`;
    if (this.#emitted.has(subject)) return;
    if (now() >= this.#minuteEndsAt) [this.#minuteEndsAt, this.#count] = [now() + 60_000, 0];
    if (++this.#count > ERRORS_PER_MINUTE) return;
    if (this.#count === ERRORS_PER_MINUTE)
      detail +=
        " (no further key is logged in this minute; `holdfast closed --by in_doubt` lists all)";
    if (this.#emitted.add(subject).size > REMEMBERED_MAX)
      this.#emitted.delete(this.#emitted.values().next().value as string);
    const fields = { name: "HoldfastWarning", code: "HOLDFAST_PAYMENT_STUCK", key };
    emitWarning(Object.assign(new Error(`${subject}: ${detail}`, options), fields));
  }
}
