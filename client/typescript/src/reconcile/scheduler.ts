// Which key a reconciler looks up next, and when. A single pass lists all open keys; a running reconciler reads what is due.
//
// Invariants: doubts come before routine checks, and handlers take turns. A running reconciler holds a few pages of keys for
// each handler, however many are due. A slow lookup is not interrupted to free its worker, but stops counting:
//
//   time 0    a lookup of handler A starts, and its provider does not answer
//   time 5    the lookup no longer holds up other handlers
//   time 10   it hangs: that counts as a failure, and A goes on with its next key

import { now } from "../connection/clock.js";
import { RANK } from "../connection/places.js";
import { onAbort, type Signals } from "../connection/signals.js";
import { ClientClosed, HoldfastError, warn } from "../errors.js";
import type { Core, Definition } from "../once.js";
import type { ClosedKey } from "../wire.js";
import { Handler, HANGING_MAX, type QueuedKey, WINDOW_MS } from "./handler.js";
import { createHeartbeatWriter } from "./heartbeat.js";
import type { Kind } from "./lookup.js";
import * as lookup from "./lookup.js";
import type { Verdict } from "./verdict.js";

/** The doubts in a row after which a running reconciler makes one check. */
const DOUBT_TURNS_MAX = 9;
/** The times after which a lookup, and a probe of a failing handler, no longer holds up other handlers. */
const YIELD_MS = 5_000;
const PROBE_YIELD_MS = 1_000;
/** A lookup hangs after this multiple of its handler's usual time, within these bounds. The minimum exceeds a wait for a lock. */
const HANG_FACTOR = 3;
const HANG_MS_MIN = 10_000;
const HANG_MS_MAX = 30_000;
/** The time after which the result of `find` or `recover` is no longer awaited. */
const ABANDON_MS = 300_000;
/** The failures in a row after which a single pass gives a handler up. The rests before them take six seconds. */
const PASS_FAILURES_MAX = 12;
const STORE_PAUSE_MS_MAX = 60_000;
/** The length of a queue below which its next page is read. It feeds the highest `concurrency`. */
const REFILL_KEYS = 256;
/** The doubts that a poll puts ahead of a backlog. */
const NEWEST_KEYS_MAX = 100;
/** The average pace of a repeated sweep, so that keys which stay due cost little. It stretches a poll only up to the limit. */
const SWEPT_KEYS_PER_MS = 2;
const POLL_DELAY_MS_MAX = 30_000;
/** The lateness of a timer that the next starts make up for, so that a high `rate` is reached. */
const LATE_START_MS_MAX = 10;
/** The outcomes that say nothing about the provider. */
const NEUTRAL_OUTCOMES = new Set(["busy", "changed", "no_arguments"]);
const KINDS = ["doubts", "checks"] as const;

/** @internal One pass, or with `everyMs` a running reconciler. */
export class Scheduler {
  readonly #core: Core;
  readonly #handlers: Handler[];
  readonly #writeHeartbeats: () => Promise<void>;
  readonly #stop = new AbortController();
  readonly #tasks = new Set<Promise<void>>();
  readonly #sleepers = new Set<() => void>();
  readonly #reports: lookup.ReconciledKey[] = [];
  #reportCount = 0;
  /** The lookups that count against `concurrency`. */
  #busyCount = 0;
  #turnCount = 0;
  #doubtTurns = 0;
  #total: number | undefined;
  #pause = { until: -Infinity, ms: 0 };

  constructor(
    core: Core,
    private readonly definitions: Definition[],
    private readonly settings: lookup.Settings,
    private readonly everyMs?: number,
  ) {
    // These acquires are few, and finish started work, so they do not wait behind a batch.
    this.#core = { ...core, acquire: (call) => core.acquire({ ...call, rank: RANK.continuing }) };
    this.#handlers = definitions.map((each) => new Handler(each));
    this.#writeHeartbeats = createHeartbeatWriter(core.transport, this.#handlers);
  }

  /** Return the reports of a pass. A running reconciler returns when one of `signals` aborts, and a pass throws its reason. */
  async run(signals: Signals): Promise<lookup.ReconciledKey[]> {
    const { signal } = this.#stop;
    onAbort([signal], () => this.#wake());
    const stopListening = onAbort(signals, (reason) => this.#stop.abort(reason));
    for (const each of signals) if (each?.aborted) this.#stop.abort(each.reason);
    this.#spawn(async () => {
      if (!this.everyMs) await this.#queueOpenKeys();
      for (const handler of this.#handlers) {
        this.#spawn(() => this.#keepMeasuring(handler));
        if (!this.everyMs) continue;
        this.#spawn(() => this.#keepPolling(handler));
        for (const kind of KINDS) this.#spawn(() => this.#keepFilling(handler, kind));
      }
      await this.#startTurns();
      await this.#writeHeartbeats();
      this.#stop.abort(this);
    });
    while (this.#tasks.size > 0) await Promise.all(this.#tasks);
    stopListening();
    const isAborted = signals.some((each) => each?.reason === signal.reason);
    if (signal.reason !== this && !(isAborted && this.everyMs)) throw signal.reason;
    return this.#reports.toSorted((a, b) => (a.key < b.key ? -1 : 1));
  }

  /** Run a task until the scheduler stops. The first error stops it. */
  #spawn(run: () => Promise<void>): void {
    const task = run()
      .catch((error) => this.#stop.abort(error))
      .finally(() => (this.#tasks.delete(task), this.#wake()));
    this.#tasks.add(task);
  }

  #wake(): void {
    for (const sleeper of this.#sleepers) sleeper();
  }

  /** Wait until `findTime` is over, which is asked again after each change. Throw when the scheduler stops. */
  async #waitUntil(findTime: () => number): Promise<void> {
    const { signal } = this.#stop;
    for (let at = findTime(); !signal.aborted && now() < at; at = findTime()) {
      const { promise: woken, resolve: wake } = Promise.withResolvers<void>();
      const check = () => void ((signal.aborted || findTime() !== at) && wake());
      const timer = setTimeout(wake, Math.min(Math.ceil(at - now()), WINDOW_MS));
      this.#sleepers.add(check);
      await woken;
      clearTimeout(timer);
      this.#sleepers.delete(check);
    }
    signal.throwIfAborted();
  }

  /** Pause a running reconciler after an error of the cluster, and throw any other error. */
  #pauseOrThrow(error: unknown): void {
    const isOfCluster = error instanceof HoldfastError && !(error instanceof ClientClosed);
    if (!this.everyMs || !isOfCluster) throw error;
    if (now() < this.#pause.until) return;
    const isRepeated = now() < this.#pause.until + STORE_PAUSE_MS_MAX;
    const ms = Math.max(
      this.everyMs,
      isRepeated ? Math.min(2 * this.#pause.ms, STORE_PAUSE_MS_MAX) : 0,
    );
    this.#pause = { until: now() + ms, ms };
    warn(`the reconciler tries again in ${ms} ms: ${error.message}`);
  }

  #findHandler(closed: ClosedKey): Handler | undefined {
    return this.#handlers.find((each) => lookup.isKeyOf(each.definition, closed));
  }

  /** Queue the open keys for a pass, and report those that must wait. Pending keys are listed first, so that none is missed as it falls due. */
  async #queueOpenKeys(): Promise<void> {
    const found = new Map<string, [ClosedKey, Handler]>();
    for (const prefix of new Set(this.definitions.map((each) => each.key.prefix))) {
      // A sealed cluster refuses only the listing of due keys.
      await lookup.listPages(this.#core, { prefix, due: "doubts" }, this.#stop.signal).next();
      for (const by of ["pending", "in_doubt"]) {
        for await (const page of lookup.listPages(this.#core, { prefix, by }, this.#stop.signal)) {
          for (const closed of page) {
            const handler = this.#findHandler(closed);
            if (handler) found.set(closed.key, [closed, handler]);
          }
        }
      }
    }
    this.#total = found.size;
    const sorted = [...found.values()].toSorted(
      ([a], [b]) => lookup.compareTurns(b, a) || (a.key < b.key ? 1 : -1),
    );
    for (const [closed, { queues }] of sorted) {
      const verdict = lookup.findReasonToWait(closed, this.settings.olderThanMs);
      if (verdict) this.#report(closed.key, verdict);
      else queues[lookup.findKind(closed)].push({ ...closed, readAt: Infinity });
    }
  }

  /** Pass each page of a handler's due keys to `take`, and return the time from which the next sweep may begin. */
  async #sweep(
    handler: Handler,
    due: Kind,
    take: (ready: QueuedKey[]) => unknown,
  ): Promise<number> {
    const { prefix } = handler.definition.key;
    const isReady = (closed: ClosedKey) =>
      !lookup.findReasonToWait(closed, this.settings.olderThanMs) &&
      this.#findHandler(closed) === handler;
    await this.#waitUntil(() => this.#pause.until);
    let [readCount, readAt] = [0, now()];
    const startedAt = readAt;
    try {
      for await (const page of lookup.listPages(this.#core, { prefix, due }, this.#stop.signal)) {
        readCount += page.length;
        await take(page.filter(isReady).map((each) => ({ ...each, readAt })));
        readAt = now();
      }
      await this.#writeHeartbeats();
    } catch (error) {
      this.#pauseOrThrow(error);
    }
    return startedAt + Math.max(readCount / SWEPT_KEYS_PER_MS, this.everyMs ?? 0);
  }

  /** Read all due doubts and keep the newest, because the cluster's order may put a new doubt behind a long backlog. */
  async #keepPolling(handler: Handler): Promise<void> {
    for (;;) {
      const latestAt = now() + Math.max(POLL_DELAY_MS_MAX, this.everyMs ?? 0);
      let [best, count] = [[] as QueuedKey[], 0];
      const nextAt = await this.#sweep(handler, "doubts", (ready) => {
        count += lookup.countFirstLookups(ready);
        best = [...best, ...ready]
          .toSorted((a, b) => lookup.compareTurns(a, b) || a.doubt!.age_ms - b.doubt!.age_ms)
          .slice(0, NEWEST_KEYS_MAX + 1);
      });
      handler.polled = { count, hasOverflowed: best.length > NEWEST_KEYS_MAX };
      handler.queues.newest = best.slice(0, NEWEST_KEYS_MAX).toReversed();
      this.#wake();
      await this.#waitUntil(() => Math.min(nextAt, latestAt));
    }
  }

  /** Walk through all due keys of a kind, as fast as they are looked up. */
  async #keepFilling(handler: Handler, kind: Kind): Promise<void> {
    const { queues } = handler;
    const isNeeded = () => kind === "checks" || handler.polled.hasOverflowed;
    for (let nextAt = 0; ;) {
      await this.#waitUntil(() => (queues[kind].length === 0 && isNeeded() ? nextAt : Infinity));
      nextAt = await this.#sweep(handler, kind, (ready) => {
        queues[kind].unshift(...ready.toReversed());
        this.#wake();
        return this.#waitUntil(() => (queues[kind].length < REFILL_KEYS ? 0 : Infinity));
      });
    }
  }

  /** Count the keys that wait for a first lookup, once in each window. */
  async #keepMeasuring(handler: Handler): Promise<void> {
    for (;;) {
      let [doubts = 0, checks = 0] = KINDS.map((it) =>
        lookup.countFirstLookups(handler.queues[it]),
      );
      let nextAt = now() + WINDOW_MS;
      if (this.everyMs) {
        checks = 0;
        const count = (ready: QueuedKey[]) => (checks += lookup.countFirstLookups(ready));
        nextAt = Math.max(nextAt, await this.#sweep(handler, "checks", count));
        doubts = handler.polled.count;
      }
      handler.measure(now(), doubts, checks, this.#handlers, this.settings);
      await this.#waitUntil(() => nextAt);
    }
  }

  /** Start lookups, until a pass has none left. */
  async #startTurns(): Promise<void> {
    const isFinished = () =>
      !this.everyMs &&
      this.#handlers.every((it) => !it.running.size && !KINDS.some((kind) => it.hasKeys(kind)));
    for (let nextAt = 0; ;) {
      await this.#waitUntil(() => {
        if (isFinished()) return 0;
        return Math.max(
          nextAt,
          this.#pause.until,
          Math.min(...this.#handlers.map((it) => this.#findStart(it))),
        );
      });
      if (isFinished()) return;
      const [handler, kind] = this.#choose();
      if (!handler || !kind) continue;
      if (this.#isGivenUp(handler)) {
        for (const { key } of handler.queues[kind].splice(0))
          this.#report(key, ["backoff", `its handler's last ${PASS_FAILURES_MAX} lookups failed`]);
        continue;
      }
      const closed = handler.takeKey(kind);
      this.#wake();
      if (!closed) continue;
      handler.lastTurns[kind] = ++this.#turnCount;
      const weight = lookup.isRepeated(closed) ? DOUBT_TURNS_MAX : 1;
      this.#doubtTurns = kind === "checks" ? 0 : this.#doubtTurns + weight;
      nextAt = (now() - nextAt > LATE_START_MS_MAX ? now() : nextAt) + 1000 / this.settings.rate;
      this.#spawn(() => this.#runTurn(handler, closed));
    }
  }

  #isGivenUp(handler: Handler): boolean {
    return !this.everyMs && handler.failures >= PASS_FAILURES_MAX;
  }

  /** Return the time from which a handler may start a lookup, unless something changes. */
  #findStart(handler: Handler): number {
    const { concurrency } = this.settings;
    const { size } = handler.running;
    if (!KINDS.some((each) => handler.hasKeys(each))) return Infinity;
    if (this.#isGivenUp(handler)) return size > 0 ? Infinity : 0; // a slow provider may still answer
    if (this.#busyCount >= concurrency || size >= concurrency + HANGING_MAX) return Infinity;
    const active = [...handler.running.values()].filter((each) => !each.isHanging).length;
    return active < (handler.isFailing ? 1 : concurrency) ? handler.restUntil : Infinity;
  }

  #choose(): [Handler, Kind] | [] {
    const ready = this.#handlers.filter((each) => this.#findStart(each) <= now());
    const isTimeToCheck = this.everyMs && this.#doubtTurns >= DOUBT_TURNS_MAX;
    for (const kind of isTimeToCheck ? KINDS.toReversed() : KINDS) {
      const [handler] = ready
        .filter((each) => each.hasKeys(kind))
        .toSorted((a, b) => a.lastTurns[kind] - b.lastTurns[kind]);
      if (!handler) continue;
      const probed = handler.failures % 2 ? "doubts" : "checks";
      return [handler, handler.isFailing && handler.hasKeys(probed) ? probed : kind];
    }
    return [];
  }

  async #runTurn(handler: Handler, closed: ClosedKey): Promise<void> {
    const [startedAt, isProbe, turn] = [now(), handler.isFailing, { isHanging: false }];
    const patience = new AbortController();
    const abandon = () =>
      patience.abort(new DOMException("the lookup has not returned in time", "TimeoutError"));
    let isBusy = true;
    const yieldWorker = () => {
      if (isBusy) this.#busyCount--;
      isBusy = false;
      this.#wake();
    };
    const fail = (detail: string | undefined) => {
      const wasFailing = handler.isFailing;
      handler.countFailure(closed.key, isProbe, now());
      if (handler.isFailing && !wasFailing && this.everyMs)
        warn(
          `the lookups of '${handler.definition.key.text}' keep failing, so they slow down: ${detail}`,
          "failing",
        );
    };
    const hang = () => {
      turn.isHanging = true;
      fail("no response");
      if (this.#stop.signal.aborted) abandon();
      this.#wake();
    };
    const timers = [
      setTimeout(yieldWorker, isProbe ? PROBE_YIELD_MS : YIELD_MS),
      setTimeout(hang, Math.min(Math.max(HANG_FACTOR * handler.usualMs, HANG_MS_MIN), HANG_MS_MAX)),
      setTimeout(abandon, ABANDON_MS),
    ];
    const stopListening = onAbort([this.#stop.signal], () => turn.isHanging && abandon());
    this.#busyCount++;
    handler.running.set(closed.key, turn);
    let verdict: Verdict;
    try {
      await this.#writeHeartbeats();
      verdict = await lookup.lookUpKey(
        this.#core,
        this.definitions,
        closed,
        this.settings,
        patience.signal,
      );
    } catch (error) {
      return this.#pauseOrThrow(error);
    } finally {
      timers.forEach(clearTimeout);
      stopListening();
      handler.endTurn(closed.key, now() - startedAt, now());
      yieldWorker();
    }
    if (verdict[0] === "failed") {
      if (!turn.isHanging) fail(verdict[1]);
    } else if (!NEUTRAL_OUTCOMES.has(verdict[0])) handler.countAnswer(now() - startedAt);
    this.#report(closed.key, verdict);
  }

  #report(key: string, [outcome, detail = ""]: Verdict): void {
    const report = { key, outcome, detail };
    if (!this.everyMs) this.#reports.push(report);
    this.settings.onProgress?.(report, ++this.#reportCount, this.#total ?? Infinity);
  }
}
