// A *withdrawal* is the cancel of an acquire whose caller has gone without an answer, as after an abort or a timeout.
//
// An acquire that stays queued is later granted to nobody, which leaves the key of a `once` call or a payment in doubt. So a
// withdrawal gets more care than a release: the process lives a little longer for it, and a closing client sends it once more.

import { now } from "./clock.js";
import { SILENCE_MS } from "./nodes.js";
import type { Transport } from "./transport.js";

/** The time for which the end of a client, or of its process, waits for a withdrawal. It lets a second node answer for a silent one. */
const WITHDRAWAL_MS = 2 * SILENCE_MS;
/** The withdrawals that a closing client sends at a time. Each takes a connection, but no place. */
const WITHDRAWAL_SENDERS = 32;

interface Withdrawal {
  /** The body of the cancel. */
  body: object;
  /** Note that the cluster has acknowledged the cancel, or that its session has ended. */
  finish(): void;
}

/** The withdrawals of one client that the cluster has not acknowledged. */
export class Withdrawals {
  readonly #unfinished = new Set<Withdrawal>();

  constructor(private readonly transport: Transport) {}

  /** Register a cancel that the caller is about to send, and to await for `timeoutMs`. */
  add(body: object, timeoutMs: number, onFinish: () => void): Withdrawal {
    const keepProcessAlive = setTimeout(() => {}, timeoutMs + WITHDRAWAL_MS);
    const withdrawal = {
      body,
      finish: () => {
        clearTimeout(keepProcessAlive);
        this.#unfinished.delete(withdrawal);
        onFinish();
      },
    };
    this.#unfinished.add(withdrawal);
    return withdrawal;
  }

  /** Send each withdrawal once more, a few at a time. None begins after `WITHDRAWAL_MS`. */
  async resendAll(): Promise<void> {
    const unsent = this.#unfinished.values(); // shared by all senders
    const giveUpAt = now() + WITHDRAWAL_MS;
    const sendUntilDeadline = async () => {
      for (const withdrawal of unsent) {
        if (now() >= giveUpAt) return;
        await this.#resend(withdrawal, giveUpAt - now());
      }
    };
    await Promise.all(Array.from({ length: WITHDRAWAL_SENDERS }, sendUntilDeadline));
  }

  async #resend(withdrawal: Withdrawal, timeoutMs: number): Promise<void> {
    const response = await this.transport
      .post("locks/cancel", () => withdrawal.body, { timeoutMs, isAdmitted: true })
      .catch(() => undefined); // the background retries continue
    if (response && !response.problem) withdrawal.finish();
  }
}
