// Tells whether an operator has ended holds of a session that no renewal will name.
//
// A renewal lists only the newest `FORCED_TOKENS_MAX` forced holds, and the release of one takes it off the list:
//
//     time 0   An operator forces 1,100 holds. The cluster drops the first 100 from the list.
//     time 1   Five of the other holders finish. The refusals of their releases say "forced".
//     time 2   A renewal lists 995 holds. With those five, that is a full list, so any hold of the session may be forced.
//
// Holds that an earlier renewal has listed do not count: they are dropped first, and their holders have been told.

import { FORCED_TOKENS_MAX } from "../wire.js";

export class ForcedHolds {
  #listed = new Set<number>();
  /** The holds that the latest renewal has listed for the first time, and those that releases have found just before it. */
  #countAtRenewal = 0;
  /** The holds that releases have found since. Such a release may have reached the cluster before that renewal. */
  #countSinceRenewal = 0;

  get mayBeIncomplete(): boolean {
    return this.#countAtRenewal + this.#countSinceRenewal >= FORCED_TOKENS_MAX;
  }

  recordRenewal(tokens: readonly number[]): void {
    const newTokens = tokens.filter((token) => !this.#listed.has(token));
    this.#countAtRenewal = newTokens.length + this.#countSinceRenewal;
    this.#countSinceRenewal = 0;
    this.#listed = new Set(tokens);
  }

  /** Record a release that was refused because its hold was forced. */
  recordRelease(token: number): void {
    if (!this.#listed.has(token)) this.#countSinceRenewal++;
  }
}
