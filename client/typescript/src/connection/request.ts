// One request, from its first exchange with a node to a *definite* response: a success, or a refusal that no retry would change.
//
// The request begins at the preferred node, and goes round the nodes in the client's order (route.ts). What follows depends on its latest exchange:
//
//     it fails, or is refused for now   a *retry* at the next node, after a backoff
//     it gets no response               a *hedge* at the next node; the earlier exchange stays open, and may still answer
//     its key is crowded                a retry at the same node, when crowded.ts allows it
//
// After the deadline, no retry or hedge goes to a further node, and the open exchanges get a moment to answer.
//
// Invariant: a retry repeats the same request, so callers pass only idempotent ones. A request without a definite response
// throws `Unreachable` if no exchange can have taken effect, and `UnknownOutcome` otherwise.

import { UnknownOutcome, Unreachable } from "../errors.js";
import type { Problem } from "../wire.js";
import type { Admission } from "./admission.js";
import { now } from "./clock.js";
import { CrowdedKeyBackoff, isKeyCrowded } from "./crowded.js";
import { type Ending, type Exchange, PROMPT_RESPONSE_MS } from "./exchange.js";
import { CLUSTER_SIZE_MIN, type Nodes, REPEAT_INTERVAL_MS, HEDGE_AFTER_MS_MAX } from "./nodes.js";
import type { Place } from "./places.js";
import { onAbort, type Signals, throwIfAborted } from "./signals.js";

/** The pause before a renewal or a cleanup, which must get through, starts over after its request has failed or was refused. */
export const RESEND_PAUSE_MS = 200;
/** The least time for which open exchanges outlast a timeout. After a blocked event loop, timers fire before responses are read. */
export const READ_MS = 50;
const OPEN_EXCHANGES_MAX = 8;
const BACKOFF_MS = 20;
const BACKOFF_MS_MAX = 500;
/** One node may refuse a retry with these although another has accepted the request. */
const NODE_LOCAL_CODES = new Set(["limit_reached", "unauthenticated", "forbidden"]);

/** What a request has from the admission. It is not spread into a copy of the options, which is slow in V8. */
export interface Admitted {
  /** The place of an admitted request that names keys. The request leaves it while one of them is crowded. */
  place: Place | undefined;
  /** The time from which an admitted request's timeout counts, such as the end of its caller's wait. */
  timeoutFrom: number;
}

export interface RequestOptions {
  /** Only a renewal has `Infinity`. Its repeats are free, and its responses say nothing about admitted requests. */
  timeoutMs?: number;
  /** The time before the first hedge. */
  hedgeAfterMs?: number;
  /** Whether the request may wait for its keys at the cluster, so that its silence is no failure of a node. */
  mayWait?: boolean;
  /** The first of these to abort ends the request with its reason. */
  signals?: Signals;
  /** A background request does not keep the process alive. */
  isBackground?: boolean;
}

/** The definite response of `node`. `mayHaveActed` says whether another exchange may have taken effect. */
export type Response<T> = { node: number; sentAt: number; mayHaveActed: boolean } & (
  { data: T; problem?: undefined } | { data?: undefined; problem: Problem }
);

/** What the requests of one client share. */
interface Shared {
  readonly nodes: Nodes;
  readonly admission: Admission;
  readonly timeoutMs: number;
}

/** An admitted request. Call `run` once. */
export class Request<T> {
  readonly #signals: Signals;
  readonly #isBackground: boolean;
  readonly #isRenewal: boolean;
  readonly #mayWait: boolean;
  readonly #timeoutFrom: number;
  readonly #deadline: number;
  readonly #crowded: CrowdedKeyBackoff;
  /** The exchanges whose ending has not been read, oldest first. */
  readonly #open = new Set<Exchange>();
  readonly #unreadEndings: [Exchange, Ending][] = [];
  #latest: Exchange | undefined;
  #nextSendAt = 0;
  #hedgeAfterMs: number;
  #hedges = 0;
  /** Once the deadline has passed, the time at which the open exchanges are given up. */
  #cutOffAt: number | undefined;
  #failures = 0;
  #lastFailure: Error | undefined;
  /** The refusal of the latest exchange, if that has found its key crowded. */
  #crowdedKeyRefusal: Problem | undefined;
  #mayClosedExchangeHaveActed = false;
  /** When the first exchange was sent whose connection has failed or fallen silent. */
  #troubledSince: number | undefined;
  /** Ends the current `#sleep`. */
  #wake: (() => void) | undefined;

  constructor(
    private readonly shared: Shared,
    private readonly path: string,
    private readonly buildBody: () => object | undefined,
    options: RequestOptions,
    { place, timeoutFrom }: Admitted,
  ) {
    const { timeoutMs = shared.timeoutMs } = options;
    this.#signals = options.signals ?? [];
    this.#isBackground = options.isBackground ?? false;
    this.#isRenewal = timeoutMs === Infinity;
    this.#mayWait = options.mayWait ?? false;
    this.#hedgeAfterMs = options.hedgeAfterMs ?? PROMPT_RESPONSE_MS;
    this.#timeoutFrom = timeoutFrom;
    // A request that has spent its timeout in the queue still gets the time for one response.
    const earliestDeadline = now() + Math.min(timeoutMs, PROMPT_RESPONSE_MS);
    this.#deadline = Math.max(timeoutFrom + timeoutMs, earliestDeadline);
    this.#crowded = new CrowdedKeyBackoff(shared.admission, place, this.#signals);
  }

  async run(): Promise<Response<T>> {
    if (!this.#isRenewal) this.shared.nodes.route.recordRequest();
    const stopListening = onAbort(this.#signals, () => this.#wake?.());
    try {
      for (;;) {
        const response = this.#readEndings();
        if (response) return response;
        throwIfAborted(this.#signals);
        if (this.#crowdedKeyRefusal) {
          const mayRetry = await this.#restartAfterCrowdedKey(this.#crowdedKeyRefusal);
          if (!mayRetry) throw this.#buildFailure();
          continue;
        }
        this.#stopSendingAtDeadline();
        if (this.#isOutOfTime() || this.#isAddressWrong()) throw this.#buildFailure();
        this.#sendIfDue();
        await this.#sleep();
      }
    } finally {
      stopListening();
      this.#crowded.leavePermit();
      for (const exchange of this.#open) exchange.cancel();
      // V8 can keep a finished request until its next full collection. Keeping its HTTP objects too costs a tenth of the cycles.
      this.#latest = undefined;
      this.#wake = undefined;
    }
  }

  // Reading

  /** Return the first definite response that has arrived, and record the failures before it. */
  #readEndings(): Response<T> | undefined {
    if (this.#unreadEndings.length === 0) return undefined;
    for (const [exchange, ending] of this.#unreadEndings.splice(0)) {
      const wasOpen = this.#open.delete(exchange);
      if (!wasOpen) continue;
      if (this.#isDefinite(ending)) return this.#accept(exchange, ending);
      this.#recordFailure(exchange, ending);
      if (exchange === this.#latest) this.#planRetry(exchange, ending);
    }
    return undefined;
  }

  #isDefinite({ problem, error }: Ending): boolean {
    if (error) return false;
    if (!problem) return true;
    if (NODE_LOCAL_CODES.has(problem.code) && this.#mayHaveActed()) return false;
    return problem.status < 500 && problem.retry_after_ms === undefined;
  }

  #accept(exchange: Exchange, { data, problem }: Ending): Response<T> {
    this.shared.nodes.recordDefiniteResponse(exchange);
    if (!this.#isRenewal) this.shared.admission.places.recordResponse();
    const { node, sentAt } = exchange;
    return { data, problem, node, sentAt, mayHaveActed: this.#mayHaveActed() } as Response<T>;
  }

  #recordFailure(exchange: Exchange, { problem }: Ending): void {
    if (problem) {
      this.shared.nodes.recordIndefiniteResponse(exchange);
      const hadNoEffect = problem.status === 503;
      if (problem.status >= 500 && !hadNoEffect) this.#mayClosedExchangeHaveActed = true;
    } else {
      this.#troubledSince ??= exchange.sentAt;
      if (exchange.isSent) this.#mayClosedExchangeHaveActed = true;
    }
  }

  /** Return whether an exchange without a definite response may have taken effect. */
  #mayHaveActed(): boolean {
    if (this.#mayClosedExchangeHaveActed) return true;
    for (const exchange of this.#open) if (exchange.isSent) return true;
    return false;
  }

  // Deciding whether and when to send again

  #planRetry(failed: Exchange, { problem, error }: Ending): void {
    const { nodes } = this.shared;
    const reason = error?.message ?? problem?.detail;
    this.#lastFailure = new Error(`${nodes.describe(failed.node)}: ${reason}`, { cause: error });
    if (isKeyCrowded(problem)) {
      nodes.route.prefer(failed.node); // every node would answer the same
      this.#crowdedKeyRefusal = problem;
      return;
    }
    // A retry during an election also meets the next leader, whose "no leader" is no reason to avoid it.
    if (failed.wasPreferred || problem?.code !== "no_leader")
      nodes.route.recordFailure(failed.node);
    const failedRounds = Math.floor(this.#failures / nodes.count);
    const backoffMs = Math.min(BACKOFF_MS * 2 ** failedRounds, BACKOFF_MS_MAX);
    this.#failures++;
    this.#nextSendAt = now() + (problem?.retry_after_ms ?? 0) + backoffMs * Math.random();
  }

  /** Wait until the request may begin anew, at the preferred node and outside the budget of repeats. False means never. */
  #restartAfterCrowdedKey(refusal: Problem): Promise<boolean> {
    // Nobody would read the responses of the open exchanges, and the retry learns their outcome.
    for (const exchange of this.#open) this.#abandon(exchange);
    this.#crowdedKeyRefusal = undefined;
    this.#latest = undefined;
    this.#nextSendAt = 0;
    return this.#crowded.waitForRetry(refusal, this.#timeoutFrom, this.#deadline);
  }

  /** A first exchange is made even after the deadline. */
  #stopSendingAtDeadline(): void {
    if (this.#latest && now() >= this.#deadline) this.#cutOffAt ??= this.#chooseCutOff();
    if (this.#cutOffAt !== undefined) this.#nextSendAt = Infinity;
  }

  /** To cut off an exchange that has had no time for its response would turn `Unreachable` into `UnknownOutcome`. */
  #chooseCutOff(): number {
    const [oldest] = this.#open;
    const overdueAt = (oldest?.sentAt ?? 0) + Math.min(this.shared.timeoutMs, PROMPT_RESPONSE_MS);
    return Math.max(overdueAt, now() + READ_MS);
  }

  #isOutOfTime(): boolean {
    if (this.#cutOffAt === undefined) return false;
    return this.#open.size === 0 || now() >= this.#cutOffAt;
  }

  /** A client that has never reached a node fails after one round, because a mistyped endpoint is likelier than an outage. */
  #isAddressWrong(): boolean {
    const { nodes } = this.shared;
    return this.#failures >= nodes.count && !nodes.hasResponded && !this.#mayHaveActed();
  }

  #buildFailure(): Error {
    const cause = this.#lastFailure;
    const reason = cause?.message ?? "no node responded in time";
    if (this.#mayHaveActed())
      return new UnknownOutcome(`${this.path} may or may not have taken effect: ${reason}`, {
        cause,
      });
    return new Unreachable(
      `${this.path} had no effect: ${reason}; check the endpoints and the cluster`,
      { cause },
    );
  }

  // Sending

  #sendIfDue(): void {
    if (now() < this.#nextSendAt) return;
    const { nodes } = this.shared;
    if (!this.#latest) this.#sendTo(nodes.route.preferred);
    else if (this.#isRenewal || nodes.tryChargeRepeat(this.#latest)) this.#repeat(this.#latest);
    else this.#nextSendAt = now() + REPEAT_INTERVAL_MS * (1 + 2 * Math.random());
  }

  /** Send a retry or a hedge to the node after that of `latest`. */
  #repeat(latest: Exchange): void {
    const { nodes } = this.shared;
    const isHedge = this.#open.has(latest);
    if (isHedge) this.#recordSilence(latest);
    const node = nodes.route.findNext(latest.node);
    const unsent = [...this.#open].find((each) => each.node === node && !each.isSent);
    if (unsent && nodes.awaitsHandshake(node)) {
      this.#waitFor(unsent);
      return;
    }
    const [oldest] = this.#open;
    if (oldest && this.#open.size >= OPEN_EXCHANGES_MAX) this.#abandon(oldest);
    this.#sendTo(node);
  }

  #recordSilence(silent: Exchange): void {
    const { nodes } = this.shared;
    if (!this.#mayWait) nodes.route.recordFailure(silent.node);
    this.#troubledSince ??= silent.sentAt;
    this.#hedges++;
    // A renewal must reach every node within its lease, so it slows down only after its first round.
    const isInFirstRound = this.#hedges < Math.max(nodes.count, CLUSTER_SIZE_MIN) - 1;
    if (this.#isRenewal && isInFirstRound) return;
    this.#hedgeAfterMs = Math.min(2 * this.#hedgeAfterMs, HEDGE_AFTER_MS_MAX);
  }

  #sendTo(node: number): void {
    const { nodes } = this.shared;
    if (this.#troubledSince !== undefined) nodes.distrustConnections(node, this.#troubledSince);
    const end = (ending: Ending) => {
      this.#unreadEndings.push([exchange, ending]);
      this.#wake?.();
    };
    const exchange: Exchange = this.#latest
      ? nodes.send(node, this.path, this.buildBody(), this.#isBackground, end)
      : nodes.sendFirst(this.path, this.buildBody(), this.#isBackground, end);
    this.#open.add(exchange);
    this.#waitFor(exchange);
  }

  /** Make `exchange` the one whose failure or silence leads to the next. */
  #waitFor(exchange: Exchange): void {
    this.#latest = exchange;
    this.#nextSendAt = now() + this.#hedgeAfterMs;
  }

  #abandon(exchange: Exchange): void {
    if (exchange.isSent) this.#mayClosedExchangeHaveActed = true;
    this.#open.delete(exchange);
    exchange.cancel();
  }

  /** Wait until an exchange ends, a signal aborts, or it is time to send or to give up. */
  #sleep(): Promise<void> {
    const wakeAt = Math.min(this.#nextSendAt, this.#cutOffAt ?? this.#deadline);
    return new Promise((resolve) => {
      const timer = setTimeout(resolve, Math.max(1, wakeAt - now()));
      if (this.#isBackground) timer.unref();
      this.#wake = () => {
        clearTimeout(timer);
        resolve();
      };
    });
  }
}
