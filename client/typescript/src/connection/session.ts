// A session with its lease, and the holds that it owns.
//
// Invariants: the lease is counted from the sending of a request, and once it has ended no response revives it. A session
// is closed only when it has no hold; otherwise it is left to expire, which tells the next holder of unfinished work.

import { randomBytes } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { errorFromProblem, HoldfastError, LockLost, UnknownOutcome, warn } from "../errors.js";
import * as wire from "../wire.js";
import type { AskTerms } from "./ask.js";
import { RANK } from "./places.js";
import type { AcquireCall } from "./call.js";
import { now } from "./clock.js";
import { runDetached } from "./context.js";
import { createLastingController, type Signals } from "./signals.js";
import type { KnownCluster } from "./known.js";
import { armStandby, collectStandbyRenewals, disarmStandby } from "./standby.js";
import {
  type PostOptions,
  type Response,
  SILENCE_MS,
  SILENCE_MS_MAX,
  type Transport,
} from "./transport.js";

/** The part of a lease that the client relies on. The rest covers clock drift, and lets aborted work stop. */
const LEASE_FRACTION = 0.9;
const RENEW_FRACTION = 1 / 3;
/** The age of the lease at which the standby thread renews it. A block that begins just before a renewal then has a whole TTL. */
const STANDBY_FRACTION = 0.45;
/** An event loop that stays blocked for a TTL loses the session, whatever the standby has renewed. It is checked this often. */
const WATCH_FRACTION = 0.1;
/** A session without locks or requests is closed after this time, or after its TTL if that is shorter. */
const IDLE_MS_MAX = 10_000;
/** The cluster stores 10,000 outcomes of a session, and frees none that follow a waiting acquire. */
const UNSETTLED_IDS_MAX = 1_000;
const RETRY_PAUSE_MS = 200;
/** The time for which the end of a client, or of its process, waits for a withdrawal. It lets a second node answer for a silent one. */
const WITHDRAWAL_MS = 2 * SILENCE_MS;
/** The withdrawals that a closing client sends at a time. Each takes a connection, but no place. */
const WITHDRAWAL_SENDERS = 32;
/** The time allowed for a request that opens a session to reach the lock table. */
const TRANSIT_MS = 1_000;
const FOREIGN_CLUSTER: wire.Problem = {
  code: "cluster_replaced",
  status: 409,
  detail:
    "this process has used another cluster at this address, whose records this one lacks, so finished work could happen again. Do not restart this worker: the nodes are too old to refuse the next one. If data is missing, start the nodes on their earlier data, or restore it. If this is the right cluster, end the block with `holdfast verification start --reason TEXT --operator NAME`",
};

/** The withdrawals of one client that the cluster has not acknowledged. Each function sends its request once more. */
export type Withdrawals = Set<(timeoutMs: number) => Promise<void>>;

/** Send `withdrawals` once more, a few at a time. None begins after `WITHDRAWAL_MS`. */
export async function resendWithdrawals(withdrawals: Withdrawals): Promise<void> {
  const unsent = withdrawals.values();
  const giveUpAt = now() + WITHDRAWAL_MS;
  const sendUntilDeadline = async () => {
    for (const resend of unsent) {
      if (now() >= giveUpAt) return;
      await resend(giveUpAt - now());
    }
  };
  await Promise.all(Array.from({ length: WITHDRAWAL_SENDERS }, sendUntilDeadline));
}

export class Session {
  readonly id = randomBytes(16).toString("hex");
  readonly #ended = createLastingController();
  readonly #holds = new Map<number, Hold>();
  /** The request ids that may still be sent or cancelled, in ascending order. */
  readonly #unsettled = new Set<number>();
  #lastRequestId = 0;
  #renewedAt = -Infinity;
  #deadline = Infinity;
  #watchedAt = Infinity;
  /** By how much the watch's timers have been late since the last renewal. */
  #blockedMs = 0;
  #expiry: NodeJS.Timeout | undefined;
  #idleTimer: NodeJS.Timeout | undefined;
  #isRetired = false;
  #namedCluster: string | undefined;
  /** Whether the session is at another cluster than the known one, which is too old to refuse attempts itself. */
  #isForeign = false;

  constructor(
    readonly transport: Transport,
    private readonly ttlMs: number,
    private readonly known: KnownCluster,
    private readonly withdrawals: Withdrawals,
  ) {}

  /** Return an open session. Every cluster that has it was told of the known cluster. */
  async open(owner: string, timeoutFrom?: number, transitMs = TRANSIT_MS): Promise<Session> {
    const { known, transport, ttlMs } = this;
    const body = () => ({ session: this.id, ttl_ms: ttlMs, owner, cluster_id: this.#namedCluster });
    const options = { isAdmitted: true, timeoutFrom };
    const named = (this.#namedCluster = known.id);
    const silence_ms = named ? known.measureSilenceMs() + transitMs : undefined;
    const timedBody = () => ({ ...body(), silence_ms });
    let response = await transport.post<wire.Lease>("sessions", timedBody, options);
    const isLate = silence_ms && !response.problem && silence_ms < known.measureSilenceMs();
    const isTooOld = () => ["bad_request", "conflict"].includes(response.problem?.code ?? "");
    if (named && isTooOld()) response = await transport.post<wire.Lease>("sessions", body, options);
    if (named && isTooOld()) {
      // The node is too old for the id. A period on all keys shows a restore or an operator's consent.
      const listed = await transport.post<wire.Periods>("verification", () => undefined, options);
      const isAccepted = listed.data?.periods.some(
        (each) => each.prefix === "" && each.operator !== "holdfast found",
      );
      this.#namedCluster = undefined;
      response = await transport.post<wire.Lease>("sessions", body, options);
      if (isAccepted && response.data && !response.data.cluster_id) known.id = undefined;
      this.#isForeign = response.data?.cluster_id !== known.id;
    }
    const { data, problem, sentAt, mayHaveActed } = response;
    if (problem) throw errorFromProblem(problem, "no session could be opened");
    this.#extendLease(sentAt, data);
    this.#watchDeadline();
    const retireIfIdle = () => void (this.#isIdle() && this.retire(true));
    this.#idleTimer = setTimeout(retireIfIdle, Math.min(ttlMs, IDLE_MS_MAX)).unref();
    this.#keepRenewing(sentAt).catch((cause) => this.#end("the renewal failed", cause));
    // The endpoints may lead to two clusters, and a hedge may have opened this session at both.
    const mayBeShared = !named && known.id && (mayHaveActed || data.cluster_id !== known.id);
    // A late request has understated the silence, so a replacement may have taken this client for a stray.
    if (mayBeShared || (isLate && !data.cluster_id)) {
      void this.retire();
      const successor = new Session(transport, ttlMs, known, this.withdrawals);
      return successor.open(owner, undefined, 2 * transitMs);
    }
    if (this.#isForeign || (this.#namedCluster && !data.cluster_id)) known.reportReplacement();
    return this;
  }

  /** Return the rest of the lease, and end the session if there is none. */
  remainingMs(): number {
    if (now() > this.#renewedAt + this.ttlMs * STANDBY_FRACTION) collectStandbyRenewals();
    const hangsAt = this.#watchedAt + this.ttlMs * (1 + WATCH_FRACTION);
    const remaining = Math.min(this.#deadline, hangsAt) - now();
    if (remaining <= 0) {
      const blockedMs = Math.round(this.#measureBlockedMs());
      this.#end(
        blockedMs > this.ttlMs * RENEW_FRACTION
          ? `the event loop was blocked, or the process paused, for ${blockedMs} ms; keep each synchronous step below half of ttlMs (${this.ttlMs})`
          : "no node has renewed the lease in time",
      );
    }
    return this.#ended.signal.aborted ? 0 : remaining;
  }

  acceptsAcquires(): boolean {
    const isFull = this.#lastRequestId - this.#settled() >= UNSETTLED_IDS_MAX;
    return !isFull && !this.#isRetired && this.remainingMs() > 0;
  }

  /** Send an admitted acquire. Return a valid hold or a refusal, or undefined if it must be repeated on another session. */
  async acquire(
    { keys, attempt }: AcquireCall,
    signals: Signals,
    { seatedUntil, timeoutFrom, isBusy, place }: AskTerms,
  ): Promise<Hold | wire.Problem | undefined> {
    if (attempt && this.#isForeign) {
      await this.retire(); // the next call checks again
      return FOREIGN_CLUSTER;
    }
    const id = ++this.#lastRequestId;
    const identity = { session: this.id, request_id: id };
    const body = () => {
      const waitMs = Math.ceil(Math.min(Math.max(seatedUntil - now(), 0), wire.WAIT_MS_MAX));
      return { keys, attempt, settled: this.#settled(), wait_ms: waitMs, ...identity };
    };
    this.#unsettled.add(id);
    let response: Response<wire.Grant>;
    try {
      response = await this.transport.post("locks/acquire", body, {
        isAdmitted: true,
        place,
        timeoutFrom,
        silenceMs: isBusy ? SILENCE_MS_MAX : SILENCE_MS,
        signals: [...signals, this.#ended.signal],
      });
    } catch (error) {
      if (error === this.#ended.signal.reason) return undefined;
      // The lock may have been granted. After an abort the cluster is probably there, so the caller waits for the cancel.
      const isAborted = signals.some((each) => each?.aborted);
      // Calls for a crowded key have left their places, so a whole batch of them would send its cancels at once.
      const hasLeftPlace = place?.isTaken === false;
      await this.#withdraw(id, isAborted && !hasLeftPlace ? SILENCE_MS : 0);
      throw error;
    }
    this.#unsettled.delete(id);
    const { data, problem } = response;
    if (problem) {
      if (wire.isSessionGone(problem)) this.#end("the cluster has ended the session");
      await this.closeIfIdle();
      return wire.isHoldGone(problem) ? undefined : problem;
    }
    const hold = new Hold(this, Object.assign(data, { keys: [...keys] }));
    const isValid = this.remainingMs() > 0; // first, because a hold that nobody has had is no loss
    this.#holds.set(data.token, hold);
    if (isValid) return hold;
    await hold.release("unused", undefined, true);
    return undefined;
  }

  /**
   * Cancel the acquire `id`, and wait up to `timeoutMs` for the acknowledgement.
   *
   * An acquire that stays queued is later granted to nobody, which leaves the key of an attempt in doubt. So the process lives
   * a little longer for the background retries, and closing the client sends the request once more.
   */
  async #withdraw(id: number, timeoutMs: number): Promise<void> {
    const body = { session: this.id, request_id: id };
    const keepAlive = setTimeout(() => {}, timeoutMs + WITHDRAWAL_MS);
    const forget = () => {
      clearTimeout(keepAlive);
      this.withdrawals.delete(resend);
      this.#unsettled.delete(id);
    };
    const resend = async (remainingMs: number) => {
      const options = { timeoutMs: remainingMs, isAdmitted: true };
      // If this fails, the background retries continue.
      const [sent] = await Promise.allSettled([
        this.transport.post("locks/cancel", () => body, options),
      ]);
      if (sent.status === "fulfilled" && !sent.value.problem) forget();
    };
    this.withdrawals.add(resend);
    await this.cleanUp("locks/cancel", body, { timeoutMs, isAdmitted: true }, forget);
  }

  /**
   * Send a release or a cancel. Without success in `first.timeoutMs`, it is retried in the background for the session's life.
   *
   * @param onEnd Is called as soon as the response arrives, or without one if the session ends first.
   */
  async cleanUp(
    path: string,
    body: object,
    first: { timeoutMs: number; isAdmitted: boolean },
    onEnd: (response?: Response<unknown>) => void,
  ): Promise<Response<unknown> | undefined> {
    const send = async (options: PostOptions) => {
      const response = await this.transport
        .post(path, () => body, { rank: RANK.finishing, ...options })
        .catch(() => undefined);
      // Below format level 8, a release cannot name its error.
      if (response?.problem?.code === "conflict") body = { ...body, error: undefined };
      return response?.problem && !wire.isHoldGone(response.problem) ? undefined : response;
    };
    const retry = async () => {
      const options = { signals: [this.#ended.signal], isBackground: true };
      let late: Response<unknown> | undefined;
      while (!late && this.remainingMs() > 0) {
        late = await send(options);
        if (!late) await sleep(RETRY_PAUSE_MS, undefined, { ref: false });
      }
      // The tries before this request may have taken effect.
      onEnd(late && { ...late, mayHaveActed: true });
      await this.closeIfIdle(true);
    };
    const response = first.timeoutMs > 0 ? await send(first) : undefined;
    if (response) {
      onEnd(response);
      await this.closeIfIdle();
    } else {
      void runDetached(retry);
    }
    return response;
  }

  forget(token: number): void {
    this.#holds.delete(token);
  }

  /** Accept no more acquires, and close the session as soon as it has no hold. */
  async retire(isBackground = false): Promise<void> {
    this.#isRetired = true;
    await this.closeIfIdle(isBackground);
  }

  /** Close a retired session that has no hold and no request. For any other idle session, start the time until it is retired. */
  async closeIfIdle(isBackground = false): Promise<void> {
    if (!this.#isIdle() || !this.remainingMs()) return;
    if (!this.#isRetired) return void runDetached(() => this.#idleTimer?.refresh());
    this.#end("the session is closed");
    const options = { timeoutMs: 2 * SILENCE_MS, isAdmitted: true, isBackground };
    // If this fails, the empty session expires.
    await Promise.allSettled([
      this.transport.post("sessions/close", () => ({ session: this.id }), options),
    ]);
  }

  #isIdle(): boolean {
    return this.#holds.size === 0 && this.#unsettled.size === 0;
  }

  #settled(): number {
    const [oldest = this.#lastRequestId + 1] = this.#unsettled;
    return oldest - 1;
  }

  async #keepRenewing(openedAt: number): Promise<void> {
    const { signal } = this.#ended;
    const silenceMs = Math.min(SILENCE_MS, this.ttlMs / 10);
    const options = {
      timeoutMs: Infinity,
      isAdmitted: true,
      silenceMs,
      signals: [signal],
      isBackground: true,
    };
    let renewAt = openedAt + this.ttlMs * RENEW_FRACTION;
    while (!signal.aborted) {
      await sleep(Math.max(1, renewAt - now()), undefined, { signal, ref: false });
      if (this.remainingMs() === 0) return;
      const body = () => ({ session: this.id });
      const { data, problem, sentAt } = await this.transport.post<wire.Lease>(
        "sessions/renew",
        body,
        options,
      );
      if (wire.isSessionGone(problem)) this.#end("the cluster has ended the session");
      if (data && this.remainingMs() > 0) this.#extendLease(sentAt, data);
      // Another refusal, as during the rotation of a token, may pass before the lease ends.
      renewAt = data ? sentAt + this.ttlMs * RENEW_FRACTION : now() + RETRY_PAUSE_MS;
    }
  }

  #extendLease(sentAt: number, renewed: wire.Lease): void {
    if (this.#ended.signal.aborted) return;
    if (!Number.isFinite(renewed.remaining_ms))
      throw new HoldfastError(
        "the response has no lease; check that the endpoints are Holdfast nodes",
      );
    this.known.learn(this.#namedCluster, renewed.cluster_id, sentAt);
    if (sentAt > this.#renewedAt) {
      [this.#renewedAt, this.#blockedMs] = [sentAt, 0];
      this.#deadline = sentAt + renewed.remaining_ms * LEASE_FRACTION;
      queueMicrotask(() => this.#armStandby());
    }
    for (const token of renewed.forced ?? [])
      this.#holds.get(token)?.lose("an operator has ended the hold");
  }

  #armStandby(): void {
    if (this.#ended.signal.aborted) return;
    armStandby(this.id, {
      targets: this.transport.listTargets("sessions/renew"),
      dueAt: this.#renewedAt + this.ttlMs * STANDBY_FRACTION,
      timeoutMs: Math.min(this.ttlMs, this.transport.timeoutMs),
      onRenewed: (sentAt, lease) => runDetached(() => this.#extendLease(sentAt, lease)),
    });
  }

  #watchDeadline(): void {
    const remaining = this.remainingMs();
    if (remaining === 0) return;
    this.#blockedMs = Math.min(this.#measureBlockedMs(), now() - this.#renewedAt);
    this.#watchedAt = now();
    const afterMs = Math.min(remaining, this.ttlMs * WATCH_FRACTION);
    this.#expiry = setTimeout(() => this.#watchDeadline(), afterMs).unref();
  }

  #measureBlockedMs(): number {
    return this.#blockedMs + Math.max(0, now() - this.#watchedAt - this.ttlMs * WATCH_FRACTION);
  }

  #end(reason: string, cause?: unknown): void {
    if (this.#ended.signal.aborted) return;
    clearTimeout(this.#expiry);
    clearTimeout(this.#idleTimer);
    disarmStandby(this.id);
    this.#ended.abort(new LockLost(reason, { cause }));
    for (const hold of this.#holds.values()) runDetached(() => hold.lose(reason, cause));
  }
}

/** One grant of a session, from its arrival to its end. */
export class Hold {
  #loss: { reason: string; cause?: unknown; error?: LockLost } | undefined;
  #listener: ((reason: LockLost) => void) | undefined;
  #hasEnded = false;
  #wasTakenAway = false;

  constructor(
    private readonly session: Session,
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

  /** End the work's claim to the lock, and warn of that once. */
  lose(reason: string, cause?: unknown): void {
    if (!this.#loss) this.#warnOfLoss(cause ? `${reason}: ${cause}` : reason);
    this.#invalidate(reason, cause);
  }

  #warnOfLoss(reason: string): void {
    warn(`the lock '${this.response.keys.join("', '")}' was lost: ${reason}`, "lost");
  }

  #invalidate(reason: string, cause?: unknown): void {
    if (this.#loss) return;
    this.#loss = { reason, cause };
    this.#listener?.(this.#buildLoss());
  }

  /** End the hold, unless it has ended. Return whether the cluster has confirmed that it had kept the hold until now. */
  async release(
    outcome?: wire.ReleaseOutcome,
    error?: string,
    isAdmitted = false,
  ): Promise<boolean> {
    if (this.#hasEnded) return false;
    this.#hasEnded = true;
    const {
      session,
      response: { token },
    } = this;
    const remaining = session.remainingMs();
    const certainUntil = now() + remaining;
    const wasHeld = remaining > 0 && !this.#loss;
    this.#invalidate("it was released");
    // Without a lease the hold expires soon. Only one that was not used is worth a request, which prevents a doubt.
    const timeoutMs = outcome === "unused" ? Math.max(remaining, SILENCE_MS) : remaining;
    const body = { session: session.id, token, outcome, error };
    const response = await session.cleanUp(
      "locks/release",
      body,
      { timeoutMs: Math.min(timeoutMs, session.transport.timeoutMs), isAdmitted },
      (answer) => {
        session.forget(token);
        if (wasHeld && answer?.problem)
          this.#followRefusedRelease(answer.problem, answer.mayHaveActed, certainUntil);
      },
    );
    return response !== undefined && !response.problem;
  }

  /** Throw `LockLost` if the refusal of the release has proved that the hold was taken away. */
  throwIfTakenAway(): void {
    if (this.#wasTakenAway) throw this.#buildLoss();
  }

  /**
   * Record a loss if a refused release proves one. Otherwise only warn, so that finished work is not repeated.
   *
   * Unless it says `forced`, a refusal proves nothing if an earlier try may have released the hold, or if the lease may have
   * run out while the release was in transit.
   */
  #followRefusedRelease(problem: wire.Problem, mayHaveActed: boolean, certainUntil: number): void {
    // A result whose response was lost has ended the hold.
    if (problem.ended === "completed") return;
    const isLeaseCertain = now() < certainUntil || this.session.remainingMs() > 0;
    if (problem.ended === "forced" || (isLeaseCertain && !mayHaveActed)) {
      this.#wasTakenAway = true;
      this.#loss = {
        reason: `it had ended before its release: ${problem.detail}; see \`holdfast history\``,
      };
      this.#warnOfLoss(problem.detail);
      return;
    }
    warn(
      `the release of the lock '${this.response.keys.join("', '")}' was refused, perhaps only because it was repeated or late: ${problem.detail}`,
      "refused release",
    );
  }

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
    await this.session.closeIfIdle();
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
    const message = `the lock '${this.response.keys.join("', '")}' is no longer held: ${loss.reason}`;
    return (loss.error ??= new LockLost(message, { cause: loss.cause }));
  }
}
