// A *cleanup* is a request that gives something back: the release of a hold, or the cancel of an acquire.
//
// It must get through, because the session's renewals would keep the lock for ever. But it must not fail its caller, whose
// work is over. So the caller waits for a limited time, and after that the request is repeated in the background.
//
// A *withdrawal* is the cancel of an acquire whose caller has gone without an answer, as after an abort or a timeout.
//
// An acquire that stays queued is later granted to nobody, which leaves the key of a `once` call or a payment in doubt. So a
// withdrawal gets more care than a release: the process lives a little longer for it, and a closing client sends it once more.

import { setTimeout as sleep } from "node:timers/promises";
import { isHoldGone } from "../wire.js";
import { now } from "./clock.js";
import { PROMPT_RESPONSE_MS } from "./exchange.js";
import type { Lease } from "./lease.js";
import { RANK } from "./places.js";
import { RESEND_PAUSE_MS, type Response } from "./request.js";
import type { PostOptions, Transport } from "./transport.js";

/** The time for which the end of a client, or of its process, waits for a withdrawal. It lets a second node answer for a hung one. */
const WITHDRAWAL_MS = 2 * PROMPT_RESPONSE_MS;
/** The withdrawals that a closing client sends at a time. Each takes a connection, but no place. */
const WITHDRAWAL_SENDERS = 32;

/** Sends one release or cancel. Its owner decides what the response means. */
export class Cleanup {
  constructor(
    private readonly transport: Transport,
    private readonly path: "locks/release" | "locks/cancel",
    private readonly body: object,
  ) {}

  /** Send the request, and return its response if that is final: a success, or the news that the hold is gone. Never throws. */
  async send(options: PostOptions): Promise<Response<unknown> | undefined> {
    const response = await this.transport
      .post(this.path, () => this.body, { rank: RANK.finishing, ...options })
      .catch(() => undefined);
    if (!response) return undefined;
    const { problem } = response;
    return !problem || isHoldGone(problem) ? response : undefined;
  }

  /** Repeat the request in the background, and return its final response, or undefined if `lease` ends first. */
  async repeatDuring(lease: Lease): Promise<Response<unknown> | undefined> {
    while (lease.remainingMs() > 0) {
      const response = await this.send({ signals: [lease.signal], isBackground: true });
      if (response) return response;
      await sleep(RESEND_PAUSE_MS, undefined, { ref: false });
    }
    return undefined;
  }
}

export interface Withdrawal {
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
