// The limit on the handshakes of one client with one node.
//
// A node that is slow because of a fleet's TLS handshakes must not get more of them for being slow. So while one exchange, the
// *opener*, is connecting, the others that need a connection wait for it. What follows depends on the opener:
//
//     it connects        all begin. HTTP needs a connection for each, and in turn they would keep a renewal waiting too long
//     it fails           all fail with its error, and go to the next node
//     it is cancelled    the first of them becomes the opener
//     it is overdue      it fails as soon as a further exchange arrives, which becomes the opener
//
// Invariant: an exchange waits only as long as its request, which hedges and times out as usual. So this file needs no timer.

import { now } from "./clock.js";

/** The time after which a handshake is overdue, because its packets may have been lost. */
const PATIENCE_MS = 2_000;
/** The patience with the successor of an overdue handshake. A slow network, or a resolver's retry after 5 s, must still get through. */
const LONG_PATIENCE_MS = 8_000;

/** What the limit needs from an exchange. */
export interface Entrant {
  /** Send the request, and return whether that opens a connection. */
  begin(): boolean;
  /** End the exchange with `error`. */
  fail(error: Error): void;
}

export class HandshakeLimit {
  /** The exchanges that have not begun, oldest first. The admission bounds their number. */
  readonly #waiting = new Set<Entrant>();
  #opener: Entrant | undefined;
  #overdueAt = 0;
  #patienceMs = PATIENCE_MS;

  constructor(private readonly hasIdleConnection: () => boolean) {}

  /** Return whether a handshake is pending that is not overdue. */
  isAwaited(): boolean {
    return this.#opener !== undefined && now() < this.#overdueAt;
  }

  /** Begin an exchange, now or after the pending handshake. */
  enter(entrant: Entrant): void {
    if (!this.#opener || this.hasIdleConnection()) this.#begin(entrant);
    else if (this.isAwaited()) this.#waiting.add(entrant);
    else this.#replaceOpener(this.#opener, entrant);
  }

  /** Forget an exchange that nobody needs any more. */
  leave(entrant: Entrant): void {
    this.#waiting.delete(entrant);
    if (entrant !== this.#opener) return;
    this.#opener = undefined;
    for (const each of this.#takeWaiting()) this.enter(each);
  }

  recordConnection(entrant: Entrant): void {
    if (entrant !== this.#opener) return;
    this.#endHandshake();
    for (const each of this.#takeWaiting()) this.#begin(each);
  }

  recordFailure(entrant: Entrant, error: Error): void {
    if (entrant !== this.#opener) return;
    this.#endHandshake();
    for (const each of this.#takeWaiting()) each.fail(error);
  }

  #begin(entrant: Entrant): void {
    const isConnecting = entrant.begin();
    if (!isConnecting || this.#opener) return;
    this.#opener = entrant;
    this.#overdueAt = now() + this.#patienceMs;
  }

  #replaceOpener(overdue: Entrant, entrant: Entrant): void {
    this.#opener = undefined;
    overdue.fail(new Error(`no connection was made within ${this.#patienceMs} ms`));
    this.#patienceMs = LONG_PATIENCE_MS;
    this.#begin(entrant);
  }

  #endHandshake(): void {
    this.#opener = undefined;
    this.#patienceMs = PATIENCE_MS;
  }

  #takeWaiting(): Entrant[] {
    const waiting = [...this.#waiting];
    this.#waiting.clear();
    return waiting;
  }
}
