// The move of a client to the leader, which saves the forwarding hop. A follower names the leader in a header of its responses.
//
// That *hint* may be out of date, or name an address that this client cannot reach. So no call relies on it: the client
// first asks that node in the background whether it leads, and moves only if it says so.
//
// Invariants, which follow the Python client (client/holdfast/connection/leader_endpoint.py):
// * Only a configured endpoint is asked, because it gets the client's credential. So a client of a proxy stays with the proxy.
// * No hint leads from TLS to plaintext.
// * A node that has just failed, or has not confirmed a hint, is left alone for `PAUSE_MS`.

import type { ClientRequest } from "node:http";
import { now } from "./clock.js";
import { runDetached } from "./context.js";

export const LEADER_HEADER = "holdfast-leader";
const PAUSE_MS = 10_000;
/** Enough for a new connection with TLS. */
const CHECK_TIMEOUT_MS = 2_000;

/** What a node says about itself and its leader. */
export interface ClusterStatus {
  node?: string;
  leader?: string | null;
}

/** What the tracker needs from its `Nodes`. */
interface TrackedNodes {
  /** Begin a request in the background. `end` gets no status after a failure, and may be called more than once. */
  readStatus(node: number, end: (status: ClusterStatus | undefined) => void): ClientRequest;
  moveTo(node: number): void;
}

export class LeaderTracker {
  /** The endpoints in the form of `toBaseUrl`. */
  readonly #urls: string[];
  /** For each node, the time until which hints to it are ignored. */
  readonly #pausedUntil: number[];
  /** The open question to a node whether it leads. */
  #check: { node: number; request: ClientRequest; timer: NodeJS.Timeout } | undefined;
  /** The latest hint, and the node that it names or -1. A client of a proxy gets the same one with most responses. */
  #parsed = { hint: "", node: -1 };

  constructor(
    endpoints: URL[],
    private readonly nodes: TrackedNodes,
  ) {
    this.#urls = endpoints.map(toBaseUrl);
    this.#pausedUntil = endpoints.map(() => -Infinity);
  }

  /** Check a hint from the node `current`, at which requests begin, unless an invariant forbids that. */
  follow(hint: string, current: number): void {
    const leader = this.#findNode(hint);
    if (leader === -1 || leader === current || this.#check) return;
    if (this.#isTls(current) && !this.#isTls(leader)) return;
    if (now() < (this.#pausedUntil[leader] as number)) return;
    this.#pausedUntil[leader] = now() + PAUSE_MS;
    runDetached(() => this.#beginCheck(leader));
  }

  recordFailure(node: number): void {
    this.#pausedUntil[node] = now() + PAUSE_MS;
    if (this.#check?.node === node) this.cancelCheck();
  }

  cancelCheck(): void {
    const check = this.#check;
    this.#check = undefined;
    clearTimeout(check?.timer);
    check?.request.destroy();
  }

  #beginCheck(node: number): void {
    const request = this.nodes.readStatus(node, (status) => {
      if (this.#check?.request !== request) return;
      clearTimeout(this.#check.timer);
      this.#check = undefined;
      if (!status?.leader || status.leader !== status.node) return;
      this.#pausedUntil[node] = -Infinity;
      this.nodes.moveTo(node);
    });
    const timer = setTimeout(() => this.cancelCheck(), CHECK_TIMEOUT_MS).unref();
    this.#check = { node, request, timer };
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

/** Return a URL in the form in which two spellings of one endpoint are equal. */
function toBaseUrl(url: URL): string {
  return url.origin + url.pathname.replace(/\/$/, "");
}
