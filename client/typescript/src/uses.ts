// The *uses* of a reader's hold: the first one, and those of the nested readers that have entered it (readers.ts).
//
// Invariant: a use ends only itself, and only once. The last use to end releases the hold, and a loss reaches every open use.

import type { Hold } from "./connection/hold.js";
import { LockLost } from "./errors.js";
import { quoteKeys } from "./keys.js";
import type * as wire from "./wire.js";

/** @internal What a grant stands for: a whole hold, which documents these members, or one use of it. */
export interface Use extends Pick<
  Hold,
  "response" | "remainingMs" | "throwIfLost" | "onLoss" | "throwIfTakenAway"
> {
  release(outcome?: wire.ReleaseOutcome): Promise<boolean>;
  /** Note that the use ends with a block of its caller, and so not before any call that this block awaits. */
  beginBlock?(): void;
}

/** @internal One reader's use of a shared hold. */
export class ReaderUse implements Use {
  readonly response: wire.Grant;
  #isBlock = false;
  /** Why the use is invalid, or undefined while it is valid. */
  #loss: LockLost | undefined;
  #listener: ((reason: LockLost) => void) | undefined;

  /** Return the first use of `hold`. */
  static begin(hold: Hold): ReaderUse {
    const openUses = new Set<ReaderUse>();
    const first = new ReaderUse(hold, hold.response.keys, openUses, "first");
    hold.onLoss((reason) => {
      for (const use of openUses) use.#invalidate(reason);
    });
    return first;
  }

  /** `openUses` are those of the hold. `position` says whether this one has entered while the first was open, or later. */
  private constructor(
    private readonly hold: Hold,
    keys: readonly string[],
    private readonly openUses: Set<ReaderUse>,
    private readonly position: "first" | "underFirst" | "afterFirst",
  ) {
    this.response = { ...hold.response, keys: [...keys] };
    openUses.add(this);
  }

  get isOpen(): boolean {
    return this.openUses.has(this);
  }

  beginBlock(): void {
    this.#isBlock = true;
  }

  /** Return those of `keys` that the hold has. */
  selectKeys(keys: readonly string[]): string[] {
    return keys.filter((key) => this.hold.response.keys.includes(key));
  }

  /** Return whether a wait of the use's own caller can end: other code may release a lock, but cannot end the caller's block. */
  canBeWaitedFor(waitMs: number): boolean {
    return !this.#isBlock && waitMs > 0 && waitMs < Infinity;
  }

  /** Return whether a nested reader of `keys` may enter the hold through this use, ahead of a waiting writer. */
  admits(keys: readonly string[]): boolean {
    const isEarly = this.position === "first" || (this.position === "underFirst" && this.#isBlock);
    return isEarly && this.selectKeys(keys).length === keys.length && this.remainingMs() > 0;
  }

  /** Return a further use of the hold, for `keys` that this one `admits`. */
  enter(keys: readonly string[]): ReaderUse {
    const [oldest] = this.openUses;
    const position = oldest?.position === "first" ? "underFirst" : "afterFirst";
    return new ReaderUse(this.hold, keys, this.openUses, position);
  }

  remainingMs(): number {
    return this.#loss ? 0 : this.hold.remainingMs();
  }

  throwIfLost(): void {
    this.hold.throwIfLost();
    if (this.#loss) throw this.#loss;
  }

  onLoss(listener: (reason: LockLost) => void): void {
    // This consults the clock, and so may record a loss.
    this.remainingMs();
    if (this.#loss) listener(this.#loss);
    else this.#listener = listener;
  }

  async release(outcome?: wire.ReleaseOutcome): Promise<boolean> {
    const wasValid = this.remainingMs() > 0;
    if (!this.openUses.delete(this)) return false;
    const releasing = this.openUses.size === 0 ? this.hold.release(outcome) : wasValid;
    const keys = quoteKeys(this.response.keys);
    this.#invalidate(new LockLost(`the lock ${keys} is no longer held: it was released`));
    return releasing;
  }

  throwIfTakenAway(): void {
    this.hold.throwIfTakenAway();
  }

  #invalidate(reason: LockLost): void {
    if (this.#loss) return;
    this.#loss = reason;
    this.#listener?.(reason);
  }
}
