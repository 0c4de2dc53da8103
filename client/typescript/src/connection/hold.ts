// A *hold* is one grant of a lock to a session, from its arrival to its end. The cluster identifies it by a *token*.
//
// Two things happen to a hold, each at most once:
// * It becomes *invalid*, so that its work must stop. If the end of the lease or an operator is the cause, it is *lost*, which
//   gives a warning. Otherwise the cause is its own end.
// * Its holder *ends* it, by `release` or by storing a result with `complete`. A lost hold is still ended in this way.
//
// The outcomes of a release
// -------------------------
// `release` makes the hold invalid at once, and never throws. The first row that fits applies. *Gone* is the cluster's refusal
// because it no longer has the hold or its session.
//
//     what happens                                      returns   warning           `throwIfTakenAway`
//     the holder has ended the hold before              false     (nothing is sent, and nothing changes)
//     the cluster confirms the release                  true      none              returns
//     neither that nor gone arrives in time             false     (the release goes on in the background)
//     gone, and the hold was invalid before             false     no further one    returns
//     gone, because its result was stored               false     none              returns
//     gone, because an operator has ended it            false     lost              throws
//     gone, but an earlier try may have released it     false     refused release   returns
//     gone, but the lease may have run out in transit   false     refused release   returns
//     gone otherwise                                    false     lost              throws
//
// In the background, the release is repeated while the lease lasts. The same rows apply to its response, except that the
// caller has its `false` already, and that an earlier try may always have released the hold.

import { errorFromProblem, LockLost, UnknownOutcome, warn } from "../errors.js";
import { quoteKeys } from "../keys.js";
import * as wire from "../wire.js";
import { Cleanup } from "./cleanup.js";
import { now } from "./clock.js";
import { runDetached } from "./context.js";
import { PROMPT_RESPONSE_MS } from "./exchange.js";
import type { Lease } from "./lease.js";
import { RANK } from "./places.js";
import type { Transport } from "./transport.js";

/** What a hold needs from its `Session`, which documents these members. */
export interface HoldSession {
  readonly id: string;
  readonly transport: Transport;
  readonly lease: Lease;
  remainingMs(): number;
  forget(token: number, refusal?: wire.Problem): void;
  windDownIfIdle(options?: { isBackground: boolean }): Promise<void>;
}

interface ReleaseDetails {
  /** The name of the error that has ended the work. */
  error?: string | undefined;
  /** Whether the caller has a place or a seat already, so that the release must not queue for a place. */
  isAdmitted?: boolean;
}

/** What the client knew of a hold when its release began. */
interface BeforeRelease {
  wasValid: boolean;
  leaseEndsAt: number;
}

export class Hold {
  /** Why the hold is invalid, or undefined while it is valid. */
  #loss: { reason: string; cause?: unknown; error?: LockLost } | undefined;
  #listener: ((reason: LockLost) => void) | undefined;
  #onLost: (() => void) | undefined;
  #hasEnded = false;
  /** Whether the release has shown that the hold was lost unnoticed. */
  #wasTakenAway = false;

  constructor(
    private readonly session: HoldSession,
    readonly response: wire.Grant,
  ) {}

  remainingMs(): number {
    const remaining = this.session.remainingMs();
    if (remaining === 0) this.#invalidate("the session has ended");
    return this.#loss ? 0 : remaining;
  }

  throwIfLost(): void {
    if (this.remainingMs() === 0) throw this.#buildLoss();
  }

  onLoss(listener: (reason: LockLost) => void): void {
    if (this.remainingMs() === 0) listener(this.#buildLoss());
    else this.#listener = listener;
  }

  /** Call `listener` once if the hold is lost, or becomes lost, before its holder ends it. */
  whenLost(listener: () => void): void {
    if (this.#loss) listener();
    else this.#onLost = listener;
  }

  /** End the work's claim to the lock, and warn of that once. */
  lose(reason: string, cause?: unknown): void {
    if (!this.#loss) this.#warnOfLoss(cause ? `${reason}: ${cause}` : reason);
    this.#invalidate(reason, cause);
  }

  #warnOfLoss(reason: string): void {
    warn(`the lock ${quoteKeys(this.response.keys)} was lost: ${reason}`, "lost");
  }

  #invalidate(reason: string, cause?: unknown): void {
    if (this.#loss) return;
    this.#loss = { reason, cause };
    const onLost = this.#onLost;
    this.#onLost = undefined;
    if (!this.#hasEnded) onLost?.();
    this.#listener?.(this.#buildLoss());
  }

  /**
   * End the hold, unless it has ended. Return whether the cluster has confirmed that it had kept the hold until now.
   *
   * @param outcome Tells the next holder what has become of the work. `unused` means that it has not begun.
   */
  async release(
    outcome?: wire.ReleaseOutcome,
    { error, isAdmitted = false }: ReleaseDetails = {},
  ): Promise<boolean> {
    if (this.#hasEnded) return false;
    this.#hasEnded = true;
    const { session } = this;
    const { token } = this.response;
    const leaseMs = session.remainingMs();
    const before = { wasValid: leaseMs > 0 && !this.#loss, leaseEndsAt: now() + leaseMs };
    this.#invalidate("it was released");

    const body = { session: session.id, token, outcome, error };
    const release = new Cleanup(session.transport, "locks/release", body);
    const timeoutMs = this.#chooseReleaseTimeoutMs(leaseMs, outcome);
    return await this.#sendRelease(release, before, { timeoutMs, isAdmitted });
  }

  /** Return whether the release is confirmed within `timeoutMs`. Without a final response, it goes on in the background. */
  async #sendRelease(
    release: Cleanup,
    before: BeforeRelease,
    { timeoutMs, isAdmitted }: { timeoutMs: number; isAdmitted: boolean },
  ): Promise<boolean> {
    const { session } = this;
    const response = timeoutMs > 0 ? await release.send({ timeoutMs, isAdmitted }) : undefined;
    if (!response) {
      void runDetached(() => this.#releaseInBackground(release, before));
      return false;
    }

    const { problem, mayHaveActed } = response;
    session.forget(this.response.token, problem);
    if (problem) this.#judgeRefusal(problem, before, { mayBeRepeat: mayHaveActed });
    await session.windDownIfIdle();
    return !problem;
  }

  async #releaseInBackground(release: Cleanup, before: BeforeRelease): Promise<void> {
    const { session } = this;
    const response = await release.repeatDuring(session.lease);
    session.forget(this.response.token, response?.problem);
    if (response?.problem) this.#judgeRefusal(response.problem, before, { mayBeRepeat: true });
    await session.windDownIfIdle({ isBackground: true });
  }

  /**
   * Return how long the caller waits for its release: while the lease lasts, because the hold then expires anyway.
   *
   * Only an unused hold is worth a request without a lease, because its expiry would suggest that its work had begun.
   */
  #chooseReleaseTimeoutMs(leaseMs: number, outcome: wire.ReleaseOutcome | undefined): number {
    const usefulMs = outcome === "unused" ? Math.max(leaseMs, PROMPT_RESPONSE_MS) : leaseMs;
    return Math.min(usefulMs, this.session.transport.timeoutMs);
  }

  /** Throw `LockLost` if the refusal of the release has proved that the hold was taken away. */
  throwIfTakenAway(): void {
    if (this.#wasTakenAway) throw this.#buildLoss();
  }

  /**
   * Record a loss if a refused release proves one. Otherwise only warn, so that finished work is not repeated.
   *
   * These are the rows for "gone" in the table above. `mayBeRepeat` says that an earlier try may have released the hold.
   */
  #judgeRefusal(
    problem: wire.Problem,
    before: BeforeRelease,
    { mayBeRepeat }: { mayBeRepeat: boolean },
  ): void {
    if (!before.wasValid) return;
    // A result whose response was lost has ended the hold.
    if (problem.ended === "completed") return;
    const isLeaseCertain = now() < before.leaseEndsAt || this.session.remainingMs() > 0;
    if (problem.ended === "forced" || (isLeaseCertain && !mayBeRepeat)) {
      this.#wasTakenAway = true;
      this.#loss = {
        reason: `it had ended before its release: ${problem.detail}; see \`holdfast history\``,
      };
      this.#warnOfLoss(problem.detail);
      return;
    }
    warn(
      `the release of the lock ${quoteKeys(this.response.keys)} was refused, perhaps only because it was repeated or late: ${problem.detail}`,
      "refused release",
    );
  }

  /** Record the step that the work of a `once` call or a payment has reached. */
  async mark(
    mark: "lookup" | "body" | "pending" | "not_done",
    checkAfterMs?: number,
    note?: string,
  ): Promise<void> {
    await this.#post("locks/mark", { mark, check_after_ms: checkAfterMs, note });
  }

  /** Store a result, which ends the hold. This is tried even after a loss, because the cluster may have kept the hold. */
  async complete(result: string, retainMs: number): Promise<void> {
    await this.#post("locks/complete", { result, retain_ms: retainMs });
    this.#hasEnded = true;
    this.#invalidate("its work is done");
    this.session.forget(this.response.token);
    await this.session.windDownIfIdle();
  }

  async #post(path: string, fields: object): Promise<void> {
    const { keys, token } = this.response;
    const body = { session: this.session.id, token, ...fields };
    const { problem, mayHaveActed } = await this.session.transport.post(path, () => body, {
      rank: RANK.finishing,
    });
    if (!problem) return;
    if (!wire.isHoldGone(problem)) throw errorFromProblem(problem, `'${keys[0]}'`);
    this.lose(problem.detail);
    if (!mayHaveActed) throw this.#buildLoss();
    throw new UnknownOutcome(
      `${path} of '${keys[0]}' may or may not have taken effect before the hold ended`,
    );
  }

  #buildLoss(): LockLost {
    const loss = this.#loss ?? { reason: "the session has ended" };
    const message = `the lock ${quoteKeys(this.response.keys)} is no longer held: ${loss.reason}`;
    return (loss.error ??= new LockLost(message, { cause: loss.cause }));
  }
}
