// A session that renews its lease in the background, and the locks that it holds.

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { type Cluster, Refused, type Schemas } from "./cluster.js";

export class Session {
  private readonly id = randomUUID();
  private readonly ended = new AbortController();
  private readonly unsettled = new Set<number>();
  private lastRequestId = 0;
  private forced: number[] = [];
  private deadline = Infinity;

  private constructor(private readonly cluster: Cluster) {}

  static async open(cluster: Cluster, ttlMs: number): Promise<Session> {
    const session = new Session(cluster);
    const { data, sentAt } = await cluster.post("/v1/sessions", { session: session.id, ttl_ms: ttlMs });
    session.extendLease(sentAt, data.remaining_ms);
    session.keepRenewing().catch((error) => session.ended.abort(error));
    return session;
  }

  /** Acquire `key`, waiting in its queue for up to `waitMs` (at most 30,000). */
  async acquire(key: string, waitMs = 0): Promise<Schemas["Grant"]> {
    this.checkLease();
    const requestId = ++this.lastRequestId;
    this.unsettled.add(requestId);
    const settled = Math.min(...this.unsettled) - 1;
    try {
      const body = { key, session: this.id, request_id: requestId, settled, wait_ms: waitMs };
      // The renewals maintain the deadline. After a long wait the grant's `remaining_ms` cannot.
      const { data } = await this.cluster.post("/v1/locks/acquire", body, waitMs);
      this.checkHeld(data);
      return data;
    } catch (error) {
      // The session may hold a lock whose grant never arrived. Stop renewing, so that it expires.
      if (!(error instanceof Refused)) this.ended.abort(error);
      throw error;
    } finally {
      this.unsettled.delete(requestId);
    }
  }

  /** Throw if the lock may be lost. Call this before each step of the work. */
  checkHeld({ token }: Schemas["Grant"]): void {
    this.checkLease();
    if (this.forced.includes(token)) throw new Error(`an operator ended hold ${token}`);
  }

  async release({ token }: Schemas["Grant"], outcome?: Schemas["ReleaseRequest"]["outcome"]): Promise<void> {
    await this.cluster.post("/v1/locks/release", { session: this.id, token, outcome });
  }

  /** Release the lock and store `result`. For `retainMs`, an acquire of the key gets `already_done`. */
  async complete({ token }: Schemas["Grant"], result: string, retainMs: number): Promise<void> {
    await this.cluster.post("/v1/locks/complete", { session: this.id, token, result, retain_ms: retainMs });
  }

  /** Release all locks. A lost session is left to expire, which warns the next holder of unfinished work. */
  async close(): Promise<void> {
    if (this.ended.signal.aborted) return;
    this.ended.abort(new Error("the session is closed"));
    await this.cluster.post("/v1/sessions/close", { session: this.id });
  }

  private async keepRenewing(): Promise<never> {
    for (;;) {
      await sleep((this.deadline - performance.now()) / 3, undefined, { signal: this.ended.signal });
      this.checkLease();
      const { data, sentAt } = await this.cluster.post("/v1/sessions/renew", { session: this.id });
      this.forced = data.forced;
      this.extendLease(sentAt, data.remaining_ms);
    }
  }

  private extendLease(sentAt: number, remainingMs: number): void {
    this.checkLease();
    this.deadline = sentAt + remainingMs * 0.99 - 10; // The margin covers clock drift.
  }

  private checkLease(): void {
    if (performance.now() >= this.deadline) this.ended.abort(new Error("the lease was not renewed in time"));
    this.ended.signal.throwIfAborted();
  }
}
