// A *lease* is the time for which the cluster keeps a session, and so its locks, without hearing from the client. Its full
// length is the *TTL*. This file renews a lease, and decides when the client must stop relying on it:
//
//     0               1/3              0.45                          0.9                1 TTL
//     a renewal is    the next one     the standby thread renews,    the lease ends     the cluster may give
//     sent            is sent          if the event loop is blocked  for the client     the locks to others
//
// The standby thread (standby.ts) connects to every node, so a running event loop keeps postponing it: a slow cluster must not
// get those handshakes from a whole fleet. A timer, the *watch*, notices the end of the lease.
//
// Invariants: the lease is counted from the sending of a request, and once it has ended no response revives it.

import { setTimeout as sleep } from "node:timers/promises";
import { HoldfastError, LockLost } from "../errors.js";
import * as wire from "../wire.js";
import { now } from "./clock.js";
import { runDetached } from "./context.js";
import { PROMPT_RESPONSE_MS } from "./exchange.js";
import { HEDGE_AFTER_MS_MAX } from "./nodes.js";
import { RESEND_PAUSE_MS } from "./request.js";
import { createLastingController } from "./signals.js";
import { armStandby, collectStandbyRenewals, disarmStandby } from "./standby.js";
import type { Transport } from "./transport.js";

/** The part of a lease that the client relies on. The rest covers clock drift, and lets aborted work stop. */
const LEASE_FRACTION = 0.9;
const RENEW_FRACTION = 1 / 3;
/** The age of the lease at which the standby thread renews it. A block that begins just before a renewal then has a whole TTL. */
const STANDBY_FRACTION = 0.45;
/** The standby is postponed by this much at a time. Steps that are shorter leave the event loop enough turns to connect and renew. */
const POSTPONE_FRACTION = 0.06;
/** A lease is *at risk* once only this part of the TTL is left, as in the Python client. */
const RISK_FRACTION = 1 / 3;
/** A renewal may wait for this part of the time until its lease is at risk, which leaves time for two more nodes. */
const HEDGE_MARGIN_FRACTION = 1 / 3;
/** However short the TTL, a renewal waits for this part of it before a hedge, unless `PROMPT_RESPONSE_MS` is shorter. */
const HEDGE_TTL_FRACTION = 0.1;
/** An event loop that stays blocked for a TTL loses the session, whatever the standby has renewed. It is checked this often. */
const WATCH_FRACTION = 0.1;

/** What a lease tells its session. */
interface LeaseListener {
  /** The cluster `clusterId` has confirmed the lease, in response to a request of the time `sentAt`. */
  onConfirmed(clusterId: string | undefined, sentAt: number): void;
  /** A renewal has listed the holds that an operator has ended, and that are not yet released. */
  onForced(tokens: readonly number[]): void;
  /** The lease has ended. This is called once. */
  onEnd(reason: string, cause: unknown): void;
}

export class Lease {
  readonly #ended = createLastingController();
  #renewedAt = -Infinity;
  #deadline = Infinity;
  #formatLevel = wire.FORMAT_LEVEL_UNSTATED;
  #watchedAt = Infinity;
  /** By how much the watch's timers have been late since the last renewal. */
  #blockedMs = 0;
  #expiry: NodeJS.Timeout | undefined;
  #postponement: NodeJS.Timeout | undefined;

  constructor(
    private readonly transport: Transport,
    private readonly sessionId: string,
    private readonly ttlMs: number,
    private readonly listener: LeaseListener,
  ) {}

  /** Aborts with `LockLost` when the lease ends. */
  get signal(): AbortSignal {
    return this.#ended.signal;
  }

  /** The cluster's format level, by the response to the latest opening or renewal. */
  get formatLevel(): number {
    return this.#formatLevel;
  }

  /** Begin the lease that was `granted` to a request of the time `sentAt`. */
  begin(sentAt: number, granted: wire.Lease): void {
    this.#extend(sentAt, granted);
    this.#watchDeadline();
  }

  /** Return the rest of the lease, and end it if there is none. */
  remainingMs(): number {
    const mayStandbyHaveRenewed = now() > this.#renewedAt + this.ttlMs * STANDBY_FRACTION;
    if (mayStandbyHaveRenewed) collectStandbyRenewals();
    const countsAsHungAt = this.#watchedAt + this.ttlMs * (1 + WATCH_FRACTION);
    const remaining = Math.min(this.#deadline, countsAsHungAt) - now();
    if (remaining <= 0) this.end(this.#explainExpiry());
    return this.#ended.signal.aborted ? 0 : remaining;
  }

  /** End the lease, unless it has ended. This sends nothing. */
  end(reason: string, cause?: unknown): void {
    if (this.#ended.signal.aborted) return;
    clearTimeout(this.#expiry);
    clearTimeout(this.#postponement);
    disarmStandby(this.sessionId);
    this.#ended.abort(new LockLost(reason, { cause }));
    this.listener.onEnd(reason, cause);
  }

  /** Renew the lease until it ends. */
  async keepRenewing(openedAt: number): Promise<void> {
    const { signal } = this.#ended;
    const options = {
      timeoutMs: Infinity,
      isAdmitted: true,
      signals: [signal],
      isBackground: true,
    };
    let renewAt = openedAt + this.ttlMs * RENEW_FRACTION;
    while (!signal.aborted) {
      await sleep(Math.max(1, renewAt - now()), undefined, { signal, ref: false });
      if (this.remainingMs() === 0) return;
      const body = () => ({ session: this.sessionId });
      const { data, problem, sentAt } = await this.transport.post<wire.Lease>(
        "sessions/renew",
        body,
        { ...options, hedgeAfterMs: this.#chooseHedgeDelayMs() },
      );
      if (wire.isSessionGone(problem)) this.end("the cluster has ended the session");
      if (data && this.remainingMs() > 0) this.#extend(sentAt, data);
      // Another refusal, as during the rotation of a token, may pass before the lease ends.
      renewAt = data ? sentAt + this.ttlMs * RENEW_FRACTION : now() + RESEND_PAUSE_MS;
    }
  }

  /** Return how long a renewal waits for a node. A long lease can afford to spare the next node a handshake. */
  #chooseHedgeDelayMs(): number {
    const usualMs = Math.min(PROMPT_RESPONSE_MS, this.ttlMs * HEDGE_TTL_FRACTION);
    const untilRiskMs = this.#deadline - this.ttlMs * RISK_FRACTION - now();
    return Math.min(Math.max(usualMs, untilRiskMs * HEDGE_MARGIN_FRACTION), HEDGE_AFTER_MS_MAX);
  }

  #extend(sentAt: number, renewed: wire.Lease): void {
    if (this.#ended.signal.aborted) return;
    if (!Number.isFinite(renewed.remaining_ms))
      throw new HoldfastError(
        "the response has no lease; check that the endpoints are Holdfast nodes",
      );
    this.listener.onConfirmed(renewed.cluster_id, sentAt);
    if (sentAt > this.#renewedAt) {
      this.#renewedAt = sentAt;
      this.#formatLevel = renewed.format_level ?? wire.FORMAT_LEVEL_UNSTATED;
      this.#blockedMs = 0;
      this.#deadline = sentAt + renewed.remaining_ms * LEASE_FRACTION;
      queueMicrotask(() => this.#armStandby(this.#renewedAt + this.ttlMs * STANDBY_FRACTION));
    }
    if (renewed.forced) this.listener.onForced(renewed.forced);
  }

  /** Let the standby renew at `dueAt`, unless the event loop runs just before. */
  #armStandby(dueAt: number): void {
    if (this.#ended.signal.aborted) return;
    armStandby(this.sessionId, {
      targets: this.transport.nodes.listTargets("sessions/renew"),
      dueAt,
      timeoutMs: Math.min(this.ttlMs, this.transport.timeoutMs),
      onRenewed: (sentAt, lease) => runDetached(() => this.#extend(sentAt, lease)),
    });
    const postponeByMs = this.ttlMs * POSTPONE_FRACTION;
    const postpone = () => {
      const hasStandbyBegun = now() >= dueAt;
      if (!hasStandbyBegun) this.#armStandby(now() + postponeByMs);
    };
    clearTimeout(this.#postponement);
    this.#postponement = setTimeout(
      postpone,
      Math.max(1, dueAt - postponeByMs / 2 - now()),
    ).unref();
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

  #explainExpiry(): string {
    const blockedMs = Math.round(this.#measureBlockedMs());
    if (blockedMs <= this.ttlMs * RENEW_FRACTION) return "no node has renewed the lease in time";
    return `the event loop was blocked, or the process paused, for ${blockedMs} ms; keep each synchronous step below half of ttlMs (${this.ttlMs})`;
  }
}
