// The path of an acquire, and the choice of its session. Each step has one reason to repeat the step below it:
//
//     Admission.acquire   decides when to ask         asks again while the keys are held and the wait lasts
//     Acquirer.#ask       finds an open session       makes a new request if the session ends, or one was too short for the wait
//     Session.acquire     makes one request           never repeats it, and cancels it if it fails
//     Transport.post      finds a node that responds  tries the identical request at other nodes, until the timeout
//
// All new acquires of a client use its *current* session. The first acquire opens it, and so does one that finds it ended,
// retired or full. A session that was replaced lives on until its locks are released.

import { setTimeout as sleep } from "node:timers/promises";
import { errorFromProblem, UnknownOutcome, Unreachable } from "../errors.js";
import { quoteKeys } from "../keys.js";
import type { AcquireCall, Answer, AskTerms } from "./call.js";
import { Withdrawals } from "./cleanup.js";
import { now } from "./clock.js";
import { runDetached } from "./context.js";
import { PROMPT_RESPONSE_MS } from "./exchange.js";
import type { Hold } from "./hold.js";
import type { KnownCluster } from "./known.js";
import { READ_MS } from "./request.js";
import { LAPSED, Session } from "./session.js";
import { type Signals, throwIfAborted, untilAborted } from "./signals.js";
import type { Transport } from "./transport.js";

/**
 * An ask gives up once its wait is over and it has had more lapses than this.
 *
 * A *lapse* is a request that says nothing about its keys (`LAPSED`), or a session whose lease is over before its use.
 */
const LAPSES_MAX = 3;
/** After a session that has ended before its opening was answered, an ask pauses this long for each of its earlier lapses. */
const REOPEN_PAUSE_MS = 200;
const REOPEN_PAUSE_MS_MAX = 1_000;

interface SessionSettings {
  ttlMs: number;
  owner: string;
  recallCluster(): KnownCluster;
}

interface SharedOpening {
  readonly session: Promise<Session | typeof LAPSED>;
  /** The time from which the opening's timeout counts. */
  readonly timeoutFrom: number;
}

export class Acquirer {
  readonly #withdrawals: Withdrawals;
  #current: Session | undefined;
  /** The opening of the next session, which all acquires that need one share. */
  #opening: SharedOpening | undefined;

  /** `closed` aborts when the client is closed. */
  constructor(
    private readonly transport: Transport,
    private readonly settings: SessionSettings,
    private readonly closed: AbortSignal,
  ) {
    this.#withdrawals = new Withdrawals(transport);
  }

  /** Return a valid hold of the call's keys. A refusal is thrown as its error, such as `NotAcquired`. */
  async acquire(call: AcquireCall): Promise<Hold> {
    const signals = [call.signal, this.closed];
    const ask = (terms: AskTerms) => this.#ask(call, signals, terms);
    const { hold, problem } = await this.transport.admission.acquire(call, signals, ask);
    if (problem) throw errorFromProblem(problem, quoteKeys(call.keys));
    return hold as Hold;
  }

  /** Send the unacknowledged cancels once more, and retire the current session. */
  async close(): Promise<void> {
    await this.#withdrawals.resendAll();
    await this.#current?.retire();
  }

  /** Make one admitted ask, on as many sessions and with as many requests as that takes. */
  async #ask(call: AcquireCall, signals: Signals, terms: AskTerms): Promise<Answer<Hold>> {
    let lapses = 0;
    let mayHaveBeenGranted = false;
    while (lapses <= LAPSES_MAX || now() < terms.waitUntil) {
      throwIfAborted(signals);
      if (this.#current?.acceptsAcquires()) {
        const answer = await this.#current.acquire(call, signals, terms);
        if (answer === LAPSED) {
          lapses++;
          mayHaveBeenGranted = true;
        } else if (!isWaitCutShort(answer, terms)) return answer;
      } else {
        const opening = this.#replaceOrKeepSession(call, terms, mayHaveBeenGranted);
        const session = await untilAborted(opening, call.signal);
        if (session === LAPSED) {
          const pauseMs = Math.min(lapses * REOPEN_PAUSE_MS, REOPEN_PAUSE_MS_MAX);
          await untilAborted(sleep(pauseMs), call.signal);
        }
        if (session === LAPSED || session.remainingMs() === 0) lapses++;
      }
    }
    const message = `the session ended repeatedly during the acquire of ${quoteKeys(call.keys)}; retry, or raise ttlMs`;
    throw mayHaveBeenGranted ? new UnknownOutcome(message) : new Unreachable(message);
  }

  /**
   * Start or join the opening of a session, and return the session that is current afterwards, or `LAPSED`.
   *
   * That is still the old one if no node has answered while both its lease and the call's wait last. `#ask` then starts over.
   */
  async #replaceOrKeepSession(
    call: AcquireCall,
    terms: AskTerms,
    mayHaveBeenGranted: boolean,
  ): Promise<Session | typeof LAPSED> {
    this.#opening ??= this.#startOpening(terms);
    let session: Session | typeof LAPSED | undefined;
    try {
      session = await this.#waitForOpening(this.#opening, terms);
    } catch (error) {
      const isUnanswered = error instanceof UnknownOutcome || error instanceof Unreachable;
      if (!isUnanswered) throw error;
      const current = this.#current;
      const hasLease = current !== undefined && current.remainingMs() > 0;
      // While the lease of a full session lasts, this may be only a stall. Without a lease, the cluster counts as down.
      if (hasLease && now() < terms.waitUntil) return current;
      if (!hasLease) this.transport.admission.failQueued(explainFailedOpening(error));
      throw buildNoSessionError(call, mayHaveBeenGranted, error);
    }
    if (session) return session;
    const timeout = new Unreachable("the call's timeout has ended before a session was opened");
    throw buildNoSessionError(call, mayHaveBeenGranted, timeout);
  }

  #startOpening(terms: AskTerms): SharedOpening {
    // Other calls share the opening, so this call's wait must not extend its timeout.
    const timeoutFrom = Math.min(terms.timeoutFrom, now());
    const session = runDetached(() => this.#replaceSession(timeoutFrom)).finally(() => {
      this.#opening = undefined;
    });
    return { session, timeoutFrom };
  }

  /** Return the result of `opening`, or undefined if the ask's timeout ends first. The opening then goes on for other calls. */
  async #waitForOpening(
    opening: SharedOpening,
    terms: AskTerms,
  ): Promise<Session | typeof LAPSED | undefined> {
    if (terms.timeoutFrom >= opening.timeoutFrom) return opening.session;
    const { timeoutMs } = this.transport;
    // As in request.ts, an ask that has spent its timeout still gets the time for one response.
    const leastMs = Math.min(timeoutMs, PROMPT_RESPONSE_MS);
    const remainingMs = Math.max(terms.timeoutFrom + timeoutMs - now(), leastMs);
    let timer: NodeJS.Timeout | undefined;
    const timeout = new Promise<undefined>((resolve) => {
      // After a blocked event loop, timers fire before responses are read.
      timer = setTimeout(
        () => (timer = setTimeout(() => resolve(undefined), READ_MS)),
        remainingMs,
      );
    });
    return Promise.race([opening.session, timeout]).finally(() => clearTimeout(timer));
  }

  /** Open a session, and make it the current one. */
  async #replaceSession(timeoutFrom: number): Promise<Session | typeof LAPSED> {
    const { ttlMs, owner, recallCluster } = this.settings;
    const unopened = new Session(this.transport, ttlMs, recallCluster(), this.#withdrawals);
    const session = await unopened.open(owner, timeoutFrom);
    if (session === LAPSED) return LAPSED;
    void this.#current?.retire();
    if (this.closed.aborted) await session.retire();
    this.#current = session;
    return session;
  }
}

/** Return whether a request has stopped waiting before the ask should. One request waits for at most 30 s (`WAIT_MS_MAX`). */
function isWaitCutShort(answer: Answer<Hold>, terms: AskTerms): boolean {
  return answer.problem?.code === "wait_timeout" && now() < terms.seatedUntil;
}

function buildNoSessionError(call: AcquireCall, mayHaveBeenGranted: boolean, cause: Error): Error {
  const subject = quoteKeys(call.keys);
  const reason = explainFailedOpening(cause);
  if (mayHaveBeenGranted) {
    return new UnknownOutcome(
      `${subject} may have been granted to a session that has ended, and ${reason}`,
      { cause },
    );
  }
  return new Unreachable(
    `${subject} was not requested, because ${reason}; check the endpoints and the cluster`,
    { cause },
  );
}

function explainFailedOpening(error: Error): string {
  const lastFailure = error.cause as Error | undefined;
  return `no session could be opened: ${lastFailure?.message ?? "no node responded in time"}`;
}
