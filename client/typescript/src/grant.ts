// A held lock, as its work sees it.

/// <reference lib="esnext.disposable" preserve="true" />

import { inspect } from "node:util";
import type { Hold } from "./connection/hold.js";
import { type LockLost, warn } from "./errors.js";
import { quoteKeys } from "./keys.js";
import { checkNames } from "./options.js";
import type { Use } from "./uses.js";

/** The type of a reader's `fence`. For a list of keys it may be null, because each key has a fence of its own. */
export type SharedFence<Keys> = Keys extends string ? number : number | null;

/** A held lock. Its members may be destructured. */
export class Grant<Fence extends number | null = number> {
  readonly keys: readonly string[];
  /** Identifies this hold, as in the history. */
  readonly token: number;
  /**
   * Send this with every write. It is higher for each later holder of any of the keys.
   *
   * Readers that hold a key together have the same one. It is null for a reader whose keys have different ones: see `fenceFor`.
   */
  readonly fence: Fence;
  readonly #hold: Use;
  readonly #fences: Fences;
  #signal: AbortSignal | undefined;

  /** @internal The fence of an exclusive lock is its token. */
  constructor(hold: Use, fences: Fences = hold.response.token) {
    this.#hold = hold;
    this.#fences = fences;
    this.keys = hold.response.keys;
    this.token = hold.response.token;
    this.fence = findCommonFence(this.keys, fences) as Fence;
  }

  /**
   * Return the fencing token of one of the keys, by default the first.
   *
   * @throws RangeError This grant does not hold the key.
   */
  readonly fenceFor = (key: string = this.keys[0] as string): number => {
    if (!this.keys.includes(key))
      throw new RangeError(
        `the lock ${quoteKeys(this.keys)} does not have the key ${inspect(key)}`,
      );
    const fence = findCommonFence([key], this.#fences);
    if (fence === null)
      throw new TypeError("a semaphore has no fence; use an exclusive lock for fenced writes");
    return fence;
  };

  /** Return the time for which the lock is certainly held, even if no renewal succeeds. */
  readonly remainingMs = (): number => this.#hold.remainingMs();

  /** Throw `LockLost` if the lock may be lost, or has been released. */
  readonly throwIfLost = (): void => this.#hold.throwIfLost();

  /**
   * Aborts with `LockLost` before the lease can end, and when the hold is released or found to be forced.
   *
   * `aborted` is true even before a blocked event loop continues. Since every release aborts the signal, it does not show a loss
   * that only the refusal of the release reveals; the error of `throwIfLost` names that.
   */
  get signal(): AbortSignal {
    return (this.#signal ??= this.#createSignal());
  }

  #createSignal(): AbortSignal {
    const hold = this.#hold;
    const controller = new AbortController();
    hold.onLoss((reason: LockLost) => controller.abort(reason));
    // No timer fires while the event loop is blocked, so reading the signal consults the clock.
    return Object.defineProperties(controller.signal, {
      aborted: { get: () => hold.remainingMs() === 0 },
      throwIfAborted: { value: this.throwIfLost },
    });
  }
}

/** One fence for all keys, a fence for each key, or null for a permit. */
type Fences = Use["response"]["fence"];

/** Return the fence that all of `keys` have, or null if there is none. */
function findCommonFence(keys: readonly string[], fences: Fences): number | null {
  if (typeof fences === "number" || !fences) return fences ?? null;
  const [first = null, ...others] = keys.map((key) => fences[key]);
  return others.every((each) => each === first) ? first : null;
}

/** Reports a lock that nothing can release any more. It stays held, because its work may still run. */
const droppedLocks = new FinalizationRegistry((hold: Use) => {
  if (hold.remainingMs() === 0) return;
  warn(
    `the lock ${inspect(hold.response.keys)} was dropped without a release, and stays held until this process exits; write \`await using lock = await hf.tryLock(key)\``,
    "dropped",
  );
});

/** A grant that its caller releases, with `release` or by `await using`. It is renewed until then. */
export class Lock<Fence extends number | null = number> extends Grant<Fence> {
  readonly #hold: Use;
  /** Is given the hold's release as soon as that has begun. */
  readonly #onRelease: (releasing: Promise<boolean>) => void;
  #isReleased = false;

  /** @internal */
  constructor(hold: Use, onRelease: (releasing: Promise<boolean>) => void, fences?: Fences) {
    super(hold, fences);
    this.#hold = hold;
    this.#onRelease = onRelease;
    droppedLocks.register(this, hold, this);
  }

  /**
   * Release this lock, and never a later holder's. `failed` tells the next holder that the work is unfinished.
   *
   * @returns False if the lock was lost or released before, or if the release is still being retried in the background.
   */
  readonly release = async (options: { failed?: boolean } = {}): Promise<boolean> => {
    checkNames("release", options, "failed");
    return this.#release(options.failed ? "failed" : undefined);
  };

  /** Release the lock, and throw `LockLost` if it may have been lost before. If the block has thrown too, JavaScript wraps both. */
  get [Symbol.asyncDispose](): () => Promise<void> {
    // `await using` reads this property at its declaration, which is the only sign that the lock belongs to a block.
    this.#hold.beginBlock?.();
    return this.#dispose;
  }

  async #dispose(): Promise<void> {
    if (this.#isReleased) return;
    try {
      this.throwIfLost();
    } catch (error) {
      await this.#release("failed");
      throw error;
    }
    await this.#release();
    this.#hold.throwIfTakenAway();
  }

  async #release(outcome?: "failed"): Promise<boolean> {
    if (this.#isReleased) return false;
    this.#isReleased = true;
    droppedLocks.unregister(this);
    const releasing = this.#hold.release(outcome);
    this.#onRelease(releasing);
    return releasing;
  }
}

type WithoutFence<T> = Omit<T, "fence" | "fenceFor"> & {
  /** The number of permits of the semaphore. */
  readonly limit: number;
};

/** One permit of a semaphore. It has no fence, because its holders would fence each other out. */
export type Permit = WithoutFence<Grant>;
/** A permit that its caller releases, with `release` or by `await using`. It is renewed until then. */
export type PermitLock = WithoutFence<Lock>;

/** The grant of a `once` call or a payment. */
export class Attempt extends Grant {
  /** Send this to the provider. Every attempt of the key has the same one, in every language. */
  readonly idempotencyKey: string;
  /** Whether an earlier attempt may have had an effect. */
  readonly isRecovering: boolean;

  /** @internal */
  constructor(hold: Hold, idempotencyKey: string) {
    super(hold);
    this.idempotencyKey = idempotencyKey;
    this.isRecovering = hold.response.recovering !== undefined;
  }
}
