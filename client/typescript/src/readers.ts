// Readers, and the calls that a reader's own caller makes for its keys. The rules are those of the Python client
// (client/holdfast/locks/acquiring/acquiring.py and sessions/self_waits.py), so change both together.
//
// The rule: a call never queues behind a reader that only its own caller can end. A *nested reader* would:
//
//     time 0   A function takes k as a reader.
//     time 1   A writer waits for k, and so for that function.
//     time 2   The function's helper takes k as a reader. In the queue it would wait for the writer, and so for itself.
//
// So a nested reader first asks without queueing. If it is refused for waiters, it *enters* the outer hold: it becomes a further
// *use* of that, and the last use to end releases the hold. Overlapping readers must not pass a hold on for ever. So only its
// first use admits readers, and a *block* that has entered under the first use. A block is `withShared` or `await using`.
//
// The *caller* of `withShared` is its work, with all that the work starts. That of `tryShared` is defined in callers.ts.
// Exclusive locks and permits are not followed, so a client without readers pays nothing for any of this.

import { AsyncLocalStorage } from "node:async_hooks";
import { follow, type Followed, listFollowed } from "./callers.js";
import type { Acquirer } from "./connection/acquirer.js";
import type { AcquireCall } from "./connection/call.js";
import { now } from "./connection/clock.js";
import type { Hold } from "./connection/hold.js";
import { throwIfAborted } from "./connection/signals.js";
import type { Transport } from "./connection/transport.js";
import { errorFromProblem, NotAcquired, UnknownOutcome, Unreachable, warn } from "./errors.js";
import { quoteKeys } from "./keys.js";
import { ReaderUse } from "./uses.js";
import { isKeyBusy, type LockState, type Problem, WAIT_MS_MAX } from "./wire.js";

/** One call of `tryShared`, with its use once it is granted. */
class SharedCall implements Followed {
  use: ReaderUse | undefined;
  job: number | undefined;

  constructor(readonly owner: object) {}

  get isOver(): boolean {
    return !this.use?.isOpen;
  }
}

/** @internal The readers of one client. */
export class Readers {
  /** The uses of the `withShared` calls under which the running code has been started. */
  readonly #blocks = new AsyncLocalStorage<readonly ReaderUse[]>();
  #hasRead = false;

  /** `closed` aborts when the client is closed. */
  constructor(
    private readonly acquirer: Acquirer,
    private readonly transport: Transport,
    private readonly closed: AbortSignal,
  ) {}

  /** Return a use of a shared hold of the call's keys. Timing: call this before any `await`, while the caller's code runs. */
  async read(call: AcquireCall): Promise<ReaderUse> {
    this.#hasRead = true;
    const own = this.#listOwn(call.keys);
    if (own.length > 0) return this.#readNested(call, own);
    return ReaderUse.begin(await this.acquirer.acquire(call));
  }

  /** Return an exclusive hold of the call's keys, but refuse an upgrade that would wait for its own caller. */
  write(call: AcquireCall): Promise<Hold> {
    if (!this.#hasRead) return this.acquirer.acquire(call);
    const blocking = this.#listOwn(call.keys).find((use) => !use.canBeWaitedFor(call.waitMs));
    if (!blocking) return this.acquirer.acquire(call);
    throwIfAborted([call.signal, this.closed]);
    const detail = `the caller itself reads ${quoteKeys(blocking.selectKeys(call.keys))}, and a shared lock cannot be upgraded; start the exclusive lock after the shared one has ended, or take it first`;
    return Promise.reject(buildRefusal(call, "held", detail));
  }

  /** Run the work of `withShared`, which is the caller of `use`. */
  runBlock<T>(use: ReaderUse, work: () => T): T {
    use.beginBlock();
    const outer = this.#blocks.getStore()?.filter((each) => each.isOpen) ?? [];
    return this.#blocks.run([...outer, use], work);
  }

  /** Start a call of `tryShared` with `run`, and return its promise. The code that continues from that is the use's caller. */
  followCall<T>(run: (onGrant: (use: ReaderUse) => void) => Promise<T>): Promise<T> {
    const call = new SharedCall(this);
    return follow(call, () => run((use) => (call.use = use)));
  }

  /** Return the running code's valid uses of any of `keys`. */
  #listOwn(keys: readonly string[]): ReaderUse[] {
    const awaited = listFollowed(this).flatMap((call) => (call as SharedCall).use ?? []);
    const uses = [...(this.#blocks.getStore() ?? []), ...awaited];
    return uses.filter((use) => use.selectKeys(keys).length > 0 && use.remainingMs() > 0);
  }

  /**
   * Acquire shared keys of which the caller already reads some.
   *
   * One request waits for at most `WAIT_MS_MAX`, and the next joins the end of the queue. A writer may then be ahead of it, so
   * each wait is preceded by the same checks.
   */
  async #readNested(call: AcquireCall, own: ReaderUse[]): Promise<ReaderUse> {
    const waitUntil = now() + call.waitMs;
    const findRemainingMs = () => Math.max(Math.ceil(waitUntil - now()), 1);
    for (;;) {
      try {
        const firstAsk = { ...call, waitMs: 0, outageMs: call.waitMs && findRemainingMs() };
        return ReaderUse.begin(await this.acquirer.acquire(firstAsk));
      } catch (error) {
        if (!isRefusedAsBusy(error)) throw error;
        const outer = own.find((use) => use.admits(call.keys));
        if (outer && isOnlyBehindWaiters(error.problem)) return outer.enter(call.keys);
        if (call.waitMs === 0) throw error;
        if (error.problem.queue_length) await this.#throwIfWriterWaits(call, own);
      }
      try {
        const waitMs = Math.min(findRemainingMs(), WAIT_MS_MAX);
        return ReaderUse.begin(await this.acquirer.acquire({ ...call, waitMs }));
      } catch (error) {
        const isUnanswered = error instanceof Unreachable || error instanceof UnknownOutcome;
        const mayPass = isUnanswered || isRefusedAsBusy(error);
        if (!mayPass || now() >= waitUntil) throw error;
      }
    }
  }

  /** Throw `Deadlock` if a writer waits for a use of the caller for which `call` cannot wait. */
  async #throwIfWriterWaits(call: AcquireCall, own: ReaderUse[]): Promise<void> {
    const blocking = own.filter((use) => !use.canBeWaitedFor(call.waitMs));
    for (const key of new Set(blocking.flatMap((use) => use.selectKeys(call.keys)))) {
      if (!(await this.#isWriterBehindReaders(key, call.signal))) continue;
      // The caller's uses may have ended during that request.
      const use = blocking.find((each) => each.selectKeys([key]).length && each.remainingMs() > 0);
      if (!use) continue;
      const remedy = use.admits([key])
        ? "take that key and the further ones in separate shared locks, or all of them in the outer lock"
        : "the outer use of that lock has ended, so release the earlier locks first";
      const detail = `the caller already reads ${quoteKeys([key])}, for which a writer waits, so this lock would wait for itself; ${remedy}`;
      throw buildRefusal(call, "deadlock", detail);
    }
  }

  /** Return whether the cluster shows a writer that waits for the readers of `key`. A failed read is no evidence. */
  async #isWriterBehindReaders(key: string, signal: AbortSignal | undefined): Promise<boolean> {
    try {
      const { data: lock } = await this.transport.post<LockState>("locks/read", () => ({ key }), {
        signals: [signal, this.closed],
      });
      if (!lock) return false;
      return lock.holders.every(isShared) && !lock.waiters.every(isShared);
    } catch (error) {
      if (error instanceof Unreachable || error instanceof UnknownOutcome) return false;
      throw error;
    }
  }
}

function isShared({ mode }: { mode: string }): boolean {
  return mode === "shared";
}

function isRefusedAsBusy(error: unknown): error is NotAcquired {
  return error instanceof NotAcquired && isKeyBusy(error.problem);
}

/** Return whether a reader was refused for waiters. If a writer holds a key instead, the caller's hold of it has ended. */
function isOnlyBehindWaiters({ queue_length, holders = [] }: Problem): boolean {
  return Boolean(queue_length) && holders.every(isShared);
}

/** Return the error of a call that would wait for itself. A skipped wait also warns, because `tryLock` only returns null. */
function buildRefusal(call: AcquireCall, code: "held" | "deadlock", detail: string): Error {
  const error = errorFromProblem({ status: 409, code, detail }, quoteKeys(call.keys));
  if (call.waitMs > 0) warn(`the wait was skipped for ${error.message}`, "skipped wait");
  return error;
}
