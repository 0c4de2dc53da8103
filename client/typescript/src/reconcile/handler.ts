// The queues, the health and the load of one function of a reconciler. This module does no I/O, and reads no clock.

import type { Definition } from "../once.js";
import type { ClosedKey } from "../wire.js";
import type { Kind, Settings } from "./lookup.js";

/** The different keys that may fail in a row before their handler rests. */
const FAILURES_TOLERATED = 5;
/** The rest doubles between these. A poll and two rests fit into a minute. */
const REST_MS_MIN = 100;
const REST_MS_MAX = 20_000;
/** The lookups of one handler beyond `concurrency`. */
export const HANGING_MAX = 16;
/** The part of a queue that a probe skips, because neighbouring keys often fail for the same reason. */
const PROBE_SKIP_FRACTION = 0.38;
/** The ended lookups that are remembered in order to skip outdated entries. It exceeds the length of all queues. */
const ENDED_KEYS_MAX = 2_000;
/** The least time between two measurements of the load. A backlog that takes less time is never reported. */
export const WINDOW_MS = 60_000;
/** The arrival rate is the lowest of this many windows, so that a burst does not count as a lasting load. */
const ARRIVAL_WINDOWS = 5;
/** The times in which a reconciler that keeps up clears a backlog. */
const DOUBTS_DRAIN_MS = 600_000;
const CHECKS_DRAIN_MS = 3_600_000;
/** The factor by which the advised options exceed the measured need. */
const HEADROOM = 1.25;

/** A key, and the time at which its page was requested. */
export type QueuedKey = ClosedKey & { readAt: number };

/** @internal */
export class Handler {
  /** The next key is the last of its queue. `newest` has the doubts that a poll has put ahead of a backlog. */
  readonly queues: Record<Kind | "newest", QueuedKey[]> = { newest: [], doubts: [], checks: [] };
  readonly running = new Map<string, { isHanging: boolean }>();
  readonly lastTurns = { doubts: 0, checks: 0 };
  failures = 0;
  restUntil = -Infinity;
  usualMs = 0;
  /** The doubts that waited for their first lookup at the last poll, and whether `newest` could not take all doubts. */
  polled = { count: 0, hasOverflowed: false };
  /** The fields of the report for `holdfast doctor`, unless the reconciler keeps up. */
  backlog: string | undefined;
  readonly #failedKeys = new Set<string>();
  readonly #endedAt = new Map<string, number>();
  #isNewestNext = true;
  #window = {
    startedAt: NaN,
    waiting: 0,
    turns: 0,
    busyMs: 0,
    hasAnswer: false,
    hasFailure: false,
  };
  #arrivalRates: number[] = Array(ARRIVAL_WINDOWS).fill(0);
  /** The lookups per millisecond that would keep up, and the time of one. */
  #need = { rate: 0, lookupMs: 0 };

  constructor(readonly definition: Definition) {}

  /** Whether the handler only makes probes: one lookup at a time, each after a rest. */
  get isFailing(): boolean {
    return this.failures > FAILURES_TOLERATED;
  }

  hasKeys(kind: Kind): boolean {
    return this.queues[kind].length > 0 || (kind === "doubts" && this.queues.newest.length > 0);
  }

  /** Remove and return the next key of a kind that `hasKeys`, or undefined if its entry is outdated. */
  takeKey(kind: Kind): QueuedKey | undefined {
    const { queues } = this;
    const mayTakeNewest = kind === "doubts" && queues.newest.length > 0;
    const isNewest = mayTakeNewest && (this.#isNewestNext || queues.doubts.length === 0);
    if (kind === "doubts") this.#isNewestNext = !isNewest;
    if (this.isFailing && !isNewest) {
      const cut = Math.ceil(queues[kind].length * (1 - PROBE_SKIP_FRACTION));
      queues[kind] = [...queues[kind].slice(cut), ...queues[kind].slice(0, cut)];
    }
    const next = queues[isNewest ? "newest" : kind].pop() as QueuedKey;
    const isOutdated = (this.#endedAt.get(next.key) ?? -Infinity) >= next.readAt;
    return isOutdated || this.running.has(next.key) ? undefined : next;
  }

  /** Count a failed or hanging lookup. A key that fails again, or a lookup from before the rest, is no new evidence. */
  countFailure(key: string, isProbe: boolean, at: number): void {
    this.#window.hasFailure = true;
    if (this.isFailing ? !isProbe : this.#failedKeys.has(key)) return;
    if (!this.isFailing) this.#failedKeys.add(key);
    const doublings = this.failures++ - FAILURES_TOLERATED;
    if (doublings >= 0) this.restUntil = at + Math.min(REST_MS_MIN * 2 ** doublings, REST_MS_MAX);
  }

  countAnswer(tookMs: number): void {
    [this.failures, this.restUntil, this.#window.hasAnswer] = [0, -Infinity, true];
    this.#failedKeys.clear();
    this.usualMs = (3 * (this.usualMs || tookMs) + tookMs) / 4;
  }

  endTurn(key: string, tookMs: number, at: number): void {
    this.running.delete(key);
    this.#endedAt.delete(key);
    const [oldest = key] = this.#endedAt.set(key, at).keys();
    if (this.#endedAt.size > ENDED_KEYS_MAX) this.#endedAt.delete(oldest);
    this.#window.turns++;
    this.#window.busyMs += tookMs;
  }

  /** End the window after which `doubts` and `checks` still wait for a first lookup, and update `backlog`. `all` share the workers. */
  measure(at: number, doubts: number, checks: number, all: Handler[], settings: Settings): void {
    const [last, waiting] = [this.#window, doubts + checks];
    this.#window = {
      startedAt: at,
      waiting,
      turns: 0,
      busyMs: 0,
      hasAnswer: false,
      hasFailure: false,
    };
    [this.backlog, this.#need] = [undefined, { rate: 0, lookupMs: 0 }];
    const windowMs = at - last.startedAt;
    if (!(windowMs > 0)) return;
    const hanging = [...this.running.values()].filter((each) => each.isHanging).length;
    const isResting = this.isFailing && (hanging > 0 || last.hasFailure);
    if ((isResting || hanging > HANGING_MAX) && !last.hasAnswer) {
      this.backlog = `failing ${waiting} 0 0 0 0`;
      return;
    }
    const served = last.turns / windowMs;
    this.#arrivalRates = [
      ...this.#arrivalRates.slice(1),
      served + (waiting - last.waiting) / windowMs,
    ];
    const needed =
      Math.min(...this.#arrivalRates) + doubts / DOUBTS_DRAIN_MS + checks / CHECKS_DRAIN_MS;
    this.#need = { rate: Math.max(served, needed), lookupMs: last.busyMs / (last.turns || 1) };
    // Only a backlog that has lasted for the whole window shows the handler's full pace.
    const isSaturated = last.turns > 0 && last.turns < last.waiting;
    if (!isSaturated || needed <= served || waiting / served <= WINDOW_MS) return;
    const advise = (option: number, weigh: (lookupMs: number) => number) => {
      const sum = all.reduce((total, it) => total + it.#need.rate * weigh(it.#need.lookupMs), 0);
      return Math.ceil(HEADROOM * sum) > option ? Math.ceil(HEADROOM * sum) : 0;
    };
    const times = [waiting / served / 1000, this.#need.lookupMs].map(Math.round);
    const options = [advise(settings.concurrency, (ms) => ms), advise(settings.rate, () => 1000)];
    this.backlog = ["slow", waiting, ...times, ...options].join(" ");
  }
}
