// A held lock, as its work sees it.

/// <reference lib="esnext.disposable" preserve="true" />

import { inspect } from "node:util";
import type { Hold } from "./connection/hold.js";
import { type LockLost, warn } from "./errors.js";
import { checkNames } from "./options.js";

/** A held lock. Its members may be destructured. */
export class Grant {
  readonly keys: readonly string[];
  /** Identifies this hold, as in the history. */
  readonly token: number;
  /** Send this with every write. It is higher for each later holder of any of the keys. */
  readonly fence: number;
  readonly #hold: Hold;
  #signal: AbortSignal | undefined;

  /** @internal */
  constructor(hold: Hold) {
    this.#hold = hold;
    this.keys = hold.response.keys;
    this.token = this.fence = hold.response.token;
  }

  /** Return the time for which the lock is certainly held, even if no renewal succeeds. */
  readonly remainingMs = (): number => this.#hold.remainingMs();

  /** Throw `LockLost` if the lock may be lost, or has been released. */
  readonly throwIfLost = (): void => this.#hold.throwIfLost();

  /** Aborts with `LockLost` before the lease can end, and when the hold is released or found to be forced. */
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

/** Reports a lock that nothing can release any more. It stays held, because its work may still run. */
const droppedLocks = new FinalizationRegistry((hold: Hold) => {
  if (hold.remainingMs() === 0) return;
  warn(
    `the lock ${inspect(hold.response.keys)} was dropped without a release, and stays held until this process exits; write \`await using lock = await hf.tryLock(key)\``,
    "dropped",
  );
});

/** A grant that its caller releases, with `release` or by `await using`. It is renewed until then. */
export class Lock extends Grant {
  readonly #hold: Hold;
  /** Is given the hold's release as soon as that has begun. */
  readonly #onRelease: (releasing: Promise<boolean>) => void;
  #isReleased = false;

  /** @internal */
  constructor(hold: Hold, onRelease: (releasing: Promise<boolean>) => void) {
    super(hold);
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

  /** Release the lock, and throw `LockLost` if it may have been lost before. */
  async [Symbol.asyncDispose](): Promise<void> {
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
