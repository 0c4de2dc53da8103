// A held lock, as its work sees it.

import type { LockLost } from "./errors.js";
import type { Hold } from "./session.js";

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

/** The grant of a `once` call. */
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
