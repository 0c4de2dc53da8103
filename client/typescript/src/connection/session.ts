// A *session* is the client's identity at the cluster. It owns *holds*, which are granted locks (hold.ts), and keeps them all
// with one *lease*, which it renews (lease.ts).
//
//     open --- retire() ---> retired: takes no new acquire --- once idle ---> closed
//
// A session is *idle* if it has no hold and no unfinished acquire. One that stays idle retires itself. At any point the lease
// may end instead, which loses all holds.
//
// Each acquire has a request id. The cluster stores its outcome under that id, so a repeated request cannot be granted twice.
// An acquire is *finished* once it is answered or cancelled. Later acquires say so in `settled`, and the cluster drops the outcome.
//
// Invariant: a session is closed only when it has no hold. Otherwise it is left to expire, which tells the next holder of
// unfinished work.

import { randomBytes } from "node:crypto";
import { errorFromProblem } from "../errors.js";
import * as wire from "../wire.js";
import type { OpenedSession } from "./agreement.js";
import type { AcquireCall, Answer, AskTerms } from "./call.js";
import { Cleanup, type Withdrawal, type Withdrawals } from "./cleanup.js";
import { now } from "./clock.js";
import { runDetached } from "./context.js";
import { PROMPT_RESPONSE_MS } from "./exchange.js";
import { ForcedHolds } from "./forced.js";
import { Hold, type HoldSession } from "./hold.js";
import type { KnownCluster } from "./known.js";
import { Lease } from "./lease.js";
import { HEDGE_AFTER_MS_MAX } from "./nodes.js";
import { isAtOtherCluster, mustOpenAgain, requestSession, TRANSIT_MS } from "./opening.js";
import type { Place } from "./places.js";
import type { Response } from "./request.js";
import type { Signals } from "./signals.js";
import type { Transport } from "./transport.js";

/** A session without locks or requests is closed after this time, or after its TTL if that is shorter. */
const IDLE_MS_MAX = 10_000;
/** The cluster stores 10,000 outcomes of a session, and frees none that follow a waiting acquire. */
const UNFINISHED_IDS_MAX = 1_000;

/** The result of an acquire whose session or grant has ended too early, or whose refusal is outdated. It may be repeated. */
export const LAPSED = Symbol("lapsed");

export class Session implements HoldSession {
  readonly id = randomBytes(16).toString("hex");
  readonly lease: Lease;
  /** The holds by their tokens. */
  readonly #holds = new Map<number, Hold>();
  readonly #forced = new ForcedHolds();
  /** The request ids that may still be sent or cancelled, in ascending order. */
  readonly #unfinished = new Set<number>();
  #lastRequestId = 0;
  #idleTimer: NodeJS.Timeout | undefined;
  #isRetired = false;
  // What the opening has found: see `Opening` in opening.ts.
  #namedCluster: string | undefined;
  /** Set once the session has passed the check of the endpoints. Until then, its responses teach `known` nothing. */
  #checked: OpenedSession | undefined;

  constructor(
    readonly transport: Transport,
    private readonly ttlMs: number,
    private readonly known: KnownCluster,
    private readonly withdrawals: Withdrawals,
  ) {
    this.lease = new Lease(transport, this.id, ttlMs, {
      onConfirmed: (clusterId, sentAt) => this.#followRenewal(clusterId, sentAt),
      onForced: (tokens) => this.#loseForced(tokens),
      onEnd: (reason, cause) => {
        clearTimeout(this.#idleTimer);
        for (const hold of this.#holds.values()) runDetached(() => hold.lose(reason, cause));
      },
    });
  }

  /** Return the rest of the lease, and end the session if there is none. */
  remainingMs(): number {
    return this.lease.remainingMs();
  }

  // Acquiring

  acceptsAcquires(): boolean {
    const isFull = this.#lastRequestId - this.#findFinishedId() >= UNFINISHED_IDS_MAX;
    return !isFull && !this.#isRetired && this.remainingMs() > 0;
  }

  /** Send an admitted acquire. Return a valid hold, a refusal or `LAPSED`. Before it throws, it withdraws the acquire. */
  async acquire(
    call: AcquireCall,
    signals: Signals,
    terms: AskTerms,
  ): Promise<Answer<Hold> | typeof LAPSED> {
    const id = ++this.#lastRequestId;
    this.#unfinished.add(id);
    let response: Response<wire.Grant>;
    try {
      response = await this.#sendAcquire(id, call, signals, terms);
    } catch (error) {
      const hasLeaseEnded = error === this.lease.signal.reason;
      if (hasLeaseEnded) return LAPSED;
      await this.#withdraw(id, chooseWithdrawalWaitMs(signals, terms.place));
      throw error;
    }
    this.#unfinished.delete(id);

    const { data: grant, problem } = response;
    if (problem) {
      if (wire.isSessionGone(problem)) this.lease.end("the cluster has ended the session");
      await this.windDownIfIdle();
      // "Gone" says that the session, the grant or the result has ended, not that the keys are refused. A new request may get them.
      return wire.isHoldGone(problem) || wire.isResultGone(problem) ? LAPSED : { problem };
    }

    grant.keys = [...call.keys];
    const hold = new Hold(this, grant);
    // `remainingMs` ends an overdue lease, which reports all listed holds as lost. Nobody has had this hold, so list it afterwards.
    const hasLease = this.remainingMs() > 0;
    this.#holds.set(grant.token, hold);
    if (hasLease) return { hold };

    // The grant has come too late to be relied on. The cluster may still have it, and must learn that no work has begun.
    await hold.release("unused", { isAdmitted: true });
    return LAPSED;
  }

  #sendAcquire(
    id: number,
    call: AcquireCall,
    signals: Signals,
    terms: AskTerms,
  ): Promise<Response<wire.Grant>> {
    const attempt = call.attempt && this.#offerConfirmation(call.attempt);
    // The body is built anew for each retry, which thus asks only for the rest of the wait.
    const buildBody = () => {
      const remainingWaitMs = Math.max(terms.seatedUntil - now(), 0);
      return {
        keys: call.keys,
        mode: call.mode,
        limit: call.limit,
        attempt,
        settled: this.#findFinishedId(),
        wait_ms: Math.ceil(Math.min(remainingWaitMs, wire.WAIT_MS_MAX)),
        session: this.id,
        request_id: id,
      };
    };
    return this.transport.post("locks/acquire", buildBody, {
      isAdmitted: true,
      place: terms.place,
      timeoutFrom: terms.timeoutFrom,
      hedgeAfterMs: terms.isBusy ? HEDGE_AFTER_MS_MAX : PROMPT_RESPONSE_MS,
      mayWait: terms.seatedUntil > 0,
      signals: [...signals, this.lease.signal],
    });
  }

  /**
   * Add `confirms` to an attempt, if the cluster knows that flag. A grant from the queue is then `unconfirmed`, and leaves no
   * doubt until it is marked `body`. So a worker that dies while it waits leaves none.
   */
  #offerConfirmation(attempt: wire.OnceAttempt): wire.OnceAttempt {
    if (attempt.lookup || this.lease.formatLevel < wire.FORMAT_LEVEL_CONFIRMS) return attempt;
    return { ...attempt, confirms: true };
  }

  /** Return the request id up to which all acquires are finished. */
  #findFinishedId(): number {
    const [oldestUnfinished] = this.#unfinished;
    return oldestUnfinished === undefined ? this.#lastRequestId : oldestUnfinished - 1;
  }

  // Giving back

  /** Cancel the acquire `id`, which may be queued or granted, and wait up to `timeoutMs` for the acknowledgement. */
  async #withdraw(id: number, timeoutMs: number): Promise<void> {
    const body = { session: this.id, request_id: id };
    const withdrawal = this.withdrawals.add(body, timeoutMs, () => this.#unfinished.delete(id));
    await this.#sendCancel(withdrawal, timeoutMs);
  }

  /** Without a final response within `timeoutMs`, the cancel goes on in the background while the lease lasts. */
  async #sendCancel(withdrawal: Withdrawal, timeoutMs: number): Promise<void> {
    const cancel = new Cleanup(this.transport, "locks/cancel", withdrawal.body);
    const response = timeoutMs > 0 ? await cancel.send({ timeoutMs, isAdmitted: true }) : undefined;
    if (response) {
      withdrawal.finish();
      await this.windDownIfIdle();
      return;
    }
    void runDetached(async () => {
      await cancel.repeatDuring(this.lease);
      withdrawal.finish();
      await this.windDownIfIdle({ isBackground: true });
    });
  }

  /** Drop the hold `token`, which has ended. `refusal` is the cluster's answer to its release, if that has come too late. */
  forget(token: number, refusal?: wire.Problem): void {
    this.#holds.delete(token);
    if (refusal?.ended !== "forced") return;
    this.#forced.recordRelease(token);
    this.#endIfForcedAreUnknown();
  }

  // Forced releases

  #loseForced(tokens: readonly number[]): void {
    for (const token of tokens) this.#holds.get(token)?.lose("an operator has ended the hold");
    this.#forced.recordRenewal(tokens);
    this.#endIfForcedAreUnknown();
  }

  /** Lose all holds if any of them may be forced. They are left to expire, because their holders may still work. */
  #endIfForcedAreUnknown(): void {
    if (!this.#forced.mayBeIncomplete) return;
    this.lease.end(
      `an operator has ended ${wire.FORCED_TOKENS_MAX} or more holds of its session, and the cluster cannot name them all`,
    );
  }

  // Opening and closing

  /**
   * Return an open session: this one, or a successor if the opening must be repeated (opening.ts).
   *
   * Return `LAPSED` if the session has ended before its opening was answered, as after a lost response or a pause.
   */
  async open(
    owner: string,
    timeoutFrom?: number,
    transitMs = TRANSIT_MS,
  ): Promise<Session | typeof LAPSED> {
    const { known, transport, ttlMs } = this;
    const body = { session: this.id, ttl_ms: ttlMs, owner };
    const giveUpAt = (timeoutFrom ?? now()) + transport.timeoutMs;
    const opening = await requestSession(transport, known, body, { timeoutFrom, transitMs });
    const { data: granted, problem, node, sentAt, mayHaveActed } = opening.response;
    if (wire.isSessionGone(problem)) return LAPSED;
    if (problem) throw errorFromProblem(problem, "no session could be opened");
    this.#namedCluster = opening.namedCluster;
    this.#begin(sentAt, granted);

    const opened = {
      id: this.id,
      node,
      clusterId: granted.cluster_id,
      mayBeElsewhere: mayHaveActed,
    };
    try {
      await known.agreement.requireOneCluster(transport.nodes, opened, known.id, giveUpAt - now());
    } catch (error) {
      void this.retire();
      throw error;
    }
    this.#checked = opened;
    known.learn(opening.namedCluster, granted.cluster_id, sentAt);

    if (mustOpenAgain(opening, granted, known)) {
      void this.retire();
      const successor = new Session(transport, ttlMs, known, this.withdrawals);
      return successor.open(owner, undefined, 2 * transitMs);
    }

    if (isAtOtherCluster(opening, granted)) known.reportReplacement();
    return this;
  }

  /** Learn the cluster id of a renewal, and ask the endpoints again that have not answered so far. */
  #followRenewal(clusterId: string | undefined, sentAt: number): void {
    if (!this.#checked) return;
    this.known.learn(this.#namedCluster, clusterId, sentAt);
    this.known.agreement
      .recheck(this.transport.nodes, this.#checked)
      .then((mayGoOn) => (mayGoOn ? undefined : this.retire({ isBackground: true })))
      .catch((cause) => this.lease.end("the check of the endpoints failed", cause));
  }

  /** Start the lease, its renewals, and the time after which an idle session retires. */
  #begin(sentAt: number, granted: wire.Lease): void {
    this.lease.begin(sentAt, granted);
    const retireIfIdle = () => {
      if (this.#isIdle()) void this.retire({ isBackground: true });
    };
    this.#idleTimer = setTimeout(retireIfIdle, Math.min(this.ttlMs, IDLE_MS_MAX)).unref();
    // A repeated opening does not restart the lease, which began with the try that has opened the session.
    const openedAt = sentAt - Math.max(this.ttlMs - granted.remaining_ms, 0);
    this.lease.keepRenewing(openedAt).catch((cause) => this.lease.end("the renewal failed", cause));
  }

  /** Accept no more acquires, and close the session as soon as it has no hold. */
  async retire({ isBackground = false } = {}): Promise<void> {
    this.#isRetired = true;
    await this.windDownIfIdle({ isBackground });
  }

  /**
   * Take an idle session one step towards its end. Call this whenever a hold or an acquire is over.
   *
   * A retired session is closed. For any other, the idle timer restarts, which retires it later.
   */
  async windDownIfIdle({ isBackground = false } = {}): Promise<void> {
    if (!this.#isIdle() || !this.remainingMs()) return;
    if (!this.#isRetired) {
      runDetached(() => this.#idleTimer?.refresh());
      return;
    }
    this.lease.end("the session is closed");
    const options = { timeoutMs: 2 * PROMPT_RESPONSE_MS, isAdmitted: true, isBackground };
    // If this fails, the empty session expires.
    await Promise.allSettled([
      this.transport.post("sessions/close", () => ({ session: this.id }), options),
    ]);
  }

  #isIdle(): boolean {
    return this.#holds.size === 0 && this.#unfinished.size === 0;
  }
}

/** Return how long a failed acquire waits for its cancel before it throws. The cancel goes on in the background after that. */
function chooseWithdrawalWaitMs(signals: Signals, place: Place | undefined): number {
  const isAborted = signals.some((each) => each?.aborted);
  // Any other failure suggests that the cluster would not answer the cancel either.
  if (!isAborted) return 0;
  // Calls for a crowded key have left their places, so a whole batch of them would send its cancels at once.
  if (place && !place.isTaken) return 0;
  return PROMPT_RESPONSE_MS;
}
