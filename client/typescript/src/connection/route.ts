// The *route* of a client: the node at which its requests begin, and the order in which they try the others.
//
// The order begins with the first URL, the client's *home*. The rest is random, so that the clients of a failed node do not
// all reconnect to the same one. Besides a failover, there are two reasons to move:
//
//     a *busy* client    goes to the leader, which saves the forwarding hop. A follower names the leader in a header, the *hint*
//     a *quiet* client   returns home after a random delay, so that a fleet spreads out again after a rolling restart
//
// A quiet client ignores the leader. Otherwise a whole fleet would make its TLS handshakes with each new leader at once.
//
// No call relies on a move. The client first *checks* the node in the background, which also leaves a connection there.
//
// Invariants, which follow the Python client (client/holdfast/stores/connection/):
// * Only a configured endpoint is asked, because it gets the client's credential. So a client of a proxy stays with the proxy.
// * No hint leads from TLS to plaintext.
// * A node that has just failed, or has not passed a check, is left alone for `PAUSE_MS`.

import { now } from "./clock.js";
import { runDetached } from "./context.js";

export const LEADER_HEADER = "holdfast-leader";
const HOME = 0;
const PAUSE_MS = 10_000;
/** Enough for a new connection with TLS. */
const CHECK_TIMEOUT_MS = 2_000;
/** A client is busy after this many requests within `BUSY_WINDOW_MS`. At a lower rate, the hop costs it under 1 % of its time. */
const BUSY_REQUESTS = 32;
const BUSY_WINDOW_MS = 4_000;
/** A client stays busy for this long, which outlasts an election and a `PAUSE_MS`. */
const BUSY_MEMORY_MS = 15_000;
/** The range of the delay before a return. It lets a restarted node settle, and spreads the handshakes of a fleet. */
const RETURN_DELAY_MS_MIN = 10_000;
const RETURN_DELAY_MS_MAX = 60_000;
/** Each return doubles the next delay up to this factor, so that a home that keeps failing is seldom revisited. */
const RETURN_FACTOR_MAX = 8;
/** The time after which a return no longer lengthens the delay. It is well above the longest delay. */
const RETURN_MEMORY_MS = 30 * 60_000;

/** What a node says about itself, its leader and the members. */
export interface ClusterStatus {
  node?: string;
  leader?: string | null;
  nodes?: { http?: string | null }[];
}

interface Cancellable {
  cancel(): void;
}

/** Begins a request in the background. `end` gets no status after a failure, and may be called more than once. */
type StatusReader = (node: number, end: (status: ClusterStatus | undefined) => void) => Cancellable;

export class Route {
  /** The endpoints in the form of `toBaseUrl`. */
  readonly #urls: string[];
  readonly #order: number[];
  /** For each node, the time until which the client does not move there. */
  readonly #pausedUntil: number[];
  readonly #activity = new Activity();
  readonly #homecoming = new Homecoming();
  #preferred = HOME;
  #check: { node: number; exchange: Cancellable; timer: NodeJS.Timeout } | undefined;
  /** The latest hint, and the node that it names or -1. A client of a proxy gets the same one with most responses. */
  #parsed = { hint: "", node: -1 };

  constructor(
    endpoints: URL[],
    private readonly readStatus: StatusReader,
  ) {
    this.#urls = endpoints.map(toBaseUrl);
    this.#order = drawOrder(endpoints.length);
    this.#pausedUntil = endpoints.map(() => -Infinity);
  }

  /** The node at which a request begins. */
  get preferred(): number {
    return this.#preferred;
  }

  /** Return the node that a request tries after `node`. */
  findNext(node: number): number {
    return this.#order[(this.#order.indexOf(node) + 1) % this.#order.length] as number;
  }

  prefer(node: number): void {
    if (node !== this.#preferred) this.#homecoming.cancel();
    this.#preferred = node;
  }

  /** Note a new request other than a renewal. */
  recordRequest(): void {
    this.#activity.recordRequest();
  }

  /** Return whether the client is busy, and sends its requests to `node` without a move in sight. */
  isBusyAt(node: number): boolean {
    return node === this.#preferred && !this.#check && this.#activity.isBusy();
  }

  /** Note that a node has failed or is slow, so that no move leads back to it for a while. */
  recordFailure(node: number): void {
    this.#pausedUntil[node] = now() + PAUSE_MS;
    if (this.#check?.node === node) this.cancelCheck();
  }

  /** Begin a move if one is due. Call this after a definite response of the preferred node, with its hint. */
  considerMove(hint: string | undefined): void {
    if (this.#activity.isBusy()) {
      this.#homecoming.cancel();
      if (hint) this.#followHint(hint);
    } else if (this.#preferred !== HOME) {
      this.#returnIfDue();
    }
  }

  cancelCheck(): void {
    const check = this.#check;
    this.#check = undefined;
    clearTimeout(check?.timer);
    check?.exchange.cancel();
  }

  #followHint(hint: string): void {
    const leader = this.#findNode(hint);
    if (leader === -1 || leader === this.#preferred || !this.#mayCheck(leader)) return;
    if (this.#isTls(this.#preferred) && !this.#isTls(leader)) return;
    this.#beginCheck(leader, (status) => {
      if (status.leader === status.node) this.#moveTo(leader);
    });
  }

  #returnIfDue(): void {
    this.#homecoming.plan();
    if (!this.#homecoming.isDue() || !this.#mayCheck(HOME)) return;
    this.#homecoming.cancel(); // a check that fails is repeated after a new delay
    this.#beginCheck(HOME, () => {
      this.#homecoming.recordReturn();
      this.#moveTo(HOME);
    });
  }

  #mayCheck(node: number): boolean {
    return !this.#check && now() >= (this.#pausedUntil[node] as number);
  }

  /** Ask `node` for its status, and pass that on if the node knows a leader. */
  #beginCheck(node: number, onLeaderKnown: (status: ClusterStatus) => void): void {
    this.#pausedUntil[node] = now() + PAUSE_MS;
    runDetached(() => {
      const exchange = this.readStatus(node, (status) => {
        if (this.#check?.exchange !== exchange) return;
        clearTimeout(this.#check.timer);
        this.#check = undefined;
        if (status?.leader) onLeaderKnown(status);
      });
      const timer = setTimeout(() => this.cancelCheck(), CHECK_TIMEOUT_MS).unref();
      this.#check = { node, exchange, timer };
    });
  }

  #moveTo(node: number): void {
    this.#pausedUntil[node] = -Infinity;
    this.prefer(node);
  }

  #findNode(hint: string): number {
    if (hint !== this.#parsed.hint) {
      const node = URL.canParse(hint) ? this.#urls.indexOf(toBaseUrl(new URL(hint))) : -1;
      this.#parsed = { hint, node };
    }
    return this.#parsed.node;
  }

  #isTls(node: number): boolean {
    return (this.#urls[node] as string).startsWith("https:");
  }
}

/** Decides whether a client is busy. */
class Activity {
  /** The times of the latest requests, oldest first. */
  readonly #requestTimes: number[] = [];
  #busyUntil = -Infinity;

  recordRequest(): void {
    const time = now();
    this.#requestTimes.push(time);
    if (this.#requestTimes.length < BUSY_REQUESTS) return;
    const oldest = this.#requestTimes.shift() as number;
    if (time - oldest <= BUSY_WINDOW_MS) this.#busyUntil = time + BUSY_MEMORY_MS;
  }

  isBusy(): boolean {
    return now() < this.#busyUntil;
  }
}

/** Decides when a quiet client returns home. It has no timer, because a client without requests need not move. */
class Homecoming {
  #dueAt: number | undefined;
  #factor = 1;
  #returnedAt = -Infinity;

  /** Choose the time of the return, unless there is one. */
  plan(): void {
    if (this.#dueAt !== undefined) return;
    if (now() >= this.#returnedAt + RETURN_MEMORY_MS) this.#factor = 1;
    const extraMs = Math.random() * (RETURN_DELAY_MS_MAX - RETURN_DELAY_MS_MIN);
    this.#dueAt = now() + (RETURN_DELAY_MS_MIN + extraMs) * this.#factor;
  }

  cancel(): void {
    this.#dueAt = undefined;
  }

  isDue(): boolean {
    return this.#dueAt !== undefined && now() >= this.#dueAt;
  }

  recordReturn(): void {
    this.#returnedAt = now();
    this.#factor = Math.min(2 * this.#factor, RETURN_FACTOR_MAX);
  }
}

/** Return the numbers of `count` nodes: the home, and then the others in random order. */
function drawOrder(count: number): number[] {
  const others: number[] = [];
  for (let node = HOME + 1; node < count; node++)
    others.splice(Math.floor(Math.random() * (others.length + 1)), 0, node);
  return [HOME, ...others];
}

/** Return a URL in the form in which two spellings of one endpoint are equal. */
export function toBaseUrl(url: URL): string {
  return url.origin + url.pathname.replace(/\/$/, "");
}
