// The client: its options and its public calls. The path of an acquire continues in connection/acquirer.ts.

import { hostname } from "node:os";
import { getCallSites, inspect, types } from "node:util";
import { followCall } from "./callers.js";
import { TemplateOwners } from "./collisions.js";
import { Acquirer } from "./connection/acquirer.js";
import type { AcquireCall } from "./connection/call.js";
import { TIMER_MS_MAX } from "./connection/clock.js";
import {
  followEnvironmentTls,
  followEnvironmentToken,
  hasTlsVariables,
  keepLastValue,
  type TlsOptions,
} from "./connection/credentials.js";
import { type KnownCluster, recallCluster } from "./connection/known.js";
import { createLastingController } from "./connection/signals.js";
import { Transport } from "./connection/transport.js";
import { checkPlaceOfEndpoints, parseEndpoints } from "./endpoints.js";
import { ClientClosed, NotAcquired } from "./errors.js";
import {
  type Attempt,
  type Grant,
  Lock,
  type Permit,
  type PermitLock,
  type SharedFence,
} from "./grant.js";
import { checkKey } from "./keys.js";
import {
  type Arguments,
  type CallOptions,
  type Core,
  Definition,
  type NOT_DONE,
  OnceCall,
  type OnceFunction,
  type OnceOptions,
} from "./once.js";
import { checkNames, checkRange, toList } from "./options.js";
import { KeyedLocks } from "./ownership.js";
import type { Outcome } from "./payments/outcomes.js";
import {
  PaymentDefinition,
  type PaymentFunction,
  type PaymentOptions,
} from "./payments/payment.js";
import { Readers } from "./readers.js";
import {
  checkSettings,
  type KeepReconcilingOptions,
  type ReconciledKey,
  type ReconcileOptions,
  type Settings,
} from "./reconcile/lookup.js";
import { Scheduler } from "./reconcile/scheduler.js";
import type { TemplateOf } from "./template.js";
import { refuseGeneratorFunctions } from "./unfinished.js";
import type { Use } from "./uses.js";
import { copyPlainData, describeType, isPlainObject } from "./values.js";
import { DAY_MS, type Grant as GrantResponse, PERMITS_MAX } from "./wire.js";

export interface ClientOptions {
  /** The lease of the client's session: how long a crashed worker's locks stay held. The default is 10,000. */
  ttlMs?: number;
  /** How long a request is retried. The default is 15,000. */
  timeoutMs?: number;
  /** The name that operators see. The default is the host name and the process id. */
  owner?: string;
  /** A bearer token, or a function that returns the current one. The default is from `HOLDFAST_BEARER` or `HOLDFAST_BEARER_FILE`. */
  token?: string | (() => string);
  /**
   * PEM texts, or a function that returns the current ones. The default is from `HOLDFAST_CA_FILE`, `HOLDFAST_CERTIFICATE_FILE`
   * and `HOLDFAST_KEY_FILE`. The function or the files are read again at most once a second. With any of these,
   * `host:port` means `https://`, and `http://` is refused.
   */
  tls?: TlsOptions | (() => TlsOptions);
}

export interface LockOptions {
  /** How long to wait in the queue. The default is 0, and `Infinity` is allowed. */
  waitMs?: number;
  /**
   * Ends the wait. It has no effect once the lock is held.
   *
   * The withdrawal is retried for a few seconds. If none arrives, the cluster may still grant the key, which then stays held
   * until the lease ends. For `once` and `payment`, that can leave a doubt if the key was free, or below format level 13.
   */
  signal?: AbortSignal;
}

/**
 * Create a client for the nodes' URLs, as a list or separated by commas. It connects at its first call.
 *
 * The default is from `HOLDFAST_ENDPOINTS`. Name all nodes, so that the client can fail over. It begins at the first URL,
 * so give the clients of a large fleet the URLs in different orders.
 *
 * All URLs must lead to one cluster, or an acquire throws `Unsuitable`. A request without a response also goes to the next node,
 * usually after a second. A busy client opens a WebSocket, and moves to the leader if its address in cluster.yml is one of these
 * URLs, with the same host name.
 */
export function connect(endpoints?: string | readonly string[], options?: ClientOptions): Client {
  return new Client(endpoints, options);
}

/**
 * A client of one cluster. Share it within a process.
 *
 * `Promise.all` over any number of calls needs no semaphore: 128 requests run at a time, and the others queue. Starting calls
 * blocks the event loop, so start hundreds of thousands in several steps, each shorter than half of `ttlMs`.
 *
 * An idle client never keeps a process alive. Warnings have the type `HoldfastWarning`, and go to `process.on("warning")`.
 * Node.js prints a warning before it calls your listener, and treats an error of that listener as an uncaught exception.
 *
 * Renewals, background retries and the `abort` listeners of a lost session run in the `AsyncLocalStorage` context in which the
 * package was loaded. So import it at startup, and wrap a listener that needs a request's context in `AsyncResource.bind`.
 */
export class Client {
  readonly #transport: Transport;
  readonly #acquirer: Acquirer;
  readonly #readers: Readers;
  readonly #core: Core;
  readonly #closed = createLastingController();
  readonly #running = new Set<Promise<unknown>>();
  readonly #keyed: KeyedLocks;
  readonly #definitions = new WeakMap<object, Definition>();
  readonly #templateOwners = new TemplateOwners();
  #unreleasedCount = 0;

  constructor(endpoints?: string | readonly string[], options: ClientOptions = {}) {
    checkPlaceOfEndpoints(options);
    const urls = parseEndpoints(endpoints, Boolean(options?.tls) || hasTlsVariables());
    checkNames("connect", options, "ttlMs, timeoutMs, owner, token, tls");
    const { ttlMs = 10_000, timeoutMs = 15_000, token = followEnvironmentToken(), tls } = options;
    const readToken = keepLastValue(
      "the token",
      () => (typeof token === "function" ? token() : token)?.trim() || undefined,
    );
    this.#transport = new Transport(
      urls,
      checkRange("timeoutMs", timeoutMs, 1, DAY_MS),
      readToken,
      chooseTlsReader(tls),
    );
    let known: KnownCluster | undefined;
    const settings = {
      ttlMs: checkRange("ttlMs", ttlMs, 1_000, DAY_MS),
      owner: options.owner ?? `${hostname()}:${process.pid}`,
      recallCluster: () => (known ??= recallCluster(urls, readToken())),
    };
    this.#acquirer = new Acquirer(this.#transport, settings, this.#closed.signal);
    this.#readers = new Readers(this.#acquirer, this.#transport, this.#closed.signal);
    this.#core = { transport: this.#transport, acquire: (call) => this.#readers.write(call) };
    this.#keyed = new KeyedLocks({
      ttlMs,
      closed: this.#closed.signal,
      acquire: (call) => this.#readers.write(call).catch(acceptNotAcquired),
      createLock: (hold, onRelease) => this.#createLock(hold, { onRelease }),
    });
  }

  /**
   * Run `work` under the lock of one or several keys, which are granted together, and return its result.
   *
   * If `work` throws, the lock is released as failed, and the call throws that error even if the lock was lost too.
   *
   * @throws NotAcquired The lock was not free within `waitMs`, or its key is done or in doubt.
   * @throws LockLost The lock may have been lost before `work` ended. The refusal of the release can be the first sign of that.
   * @throws TypeError `work` has returned a generator, whose body would run without the lock.
   */
  withLock<T>(
    keys: string | readonly string[],
    work: (grant: Grant) => T,
    options: LockOptions = {},
  ): Promise<Awaited<T>> {
    return this.#track(async (): Promise<Awaited<T>> => {
      checkWork("withLock", "keys", work);
      const lock = this.#createLock(await this.#readers.write(checkLockCall(keys, options)));
      return await this.#runUnder("withLock", lock, work);
    });
  }

  /**
   * Return the lock of one or several keys, or null if it is not free within `waitMs`, or if a key is done or in doubt.
   *
   * Write `await using lock = await hf.tryLock(key)`, or call `lock.release()` in a `finally`.
   */
  tryLock(keys: string | readonly string[], options: LockOptions = {}): Promise<Lock | null> {
    return this.#track(async () => {
      const hold = await this.#readers.write(checkLockCall(keys, options)).catch(acceptNotAcquired);
      return hold && this.#createLock(hold);
    });
  }

  /**
   * Run `work` as a reader of one or several keys, and return its result. Readers exclude only the exclusive locks of a key.
   *
   * A reader queues behind a waiting writer, unless its caller already reads the keys. While `work` runs, an exclusive lock
   * that it starts for one of the keys is refused, even if `work` does not await it. The errors are those of `withLock`.
   *
   * @throws Deadlock The caller reads some of the keys, a writer waits for those, and this call cannot enter the caller's lock.
   */
  withShared<T, Keys extends string | readonly string[] = string>(
    keys: Keys,
    work: (grant: Grant<SharedFence<Keys>>) => T,
    options: LockOptions = {},
  ): Promise<Awaited<T>> {
    return this.#track(async (): Promise<Awaited<T>> => {
      checkWork("withShared", "keys", work);
      const use = await this.#readers.read(checkSharedCall(keys, options));
      const lock = this.#createLock<SharedFence<Keys>>(use, { fences: use.response.fence });
      return await this.#readers.runBlock(use, () => this.#runUnder("withShared", lock, work));
    });
  }

  /**
   * Return a reader's lock of one or several keys, or null if a writer holds or awaits one of them for all of `waitMs`.
   *
   * Write `await using lock = await hf.tryShared(key)`, or call `lock.release()` in a `finally`.
   *
   * The code that continues from this call's `await` is the reader's caller, as `work` is for `withShared`. Without `await
   * using`, other code may release the lock, so the caller's own writers wait as usual if their `waitMs` is finite. Following
   * callers slows the process's promises a little, so prefer `withShared`.
   */
  tryShared<Keys extends string | readonly string[]>(
    keys: Keys,
    options: LockOptions = {},
  ): Promise<Lock<SharedFence<Keys>> | null> {
    return this.#readers.followCall((onGrant) =>
      this.#track(async () => {
        const call = checkSharedCall(keys, options);
        const use = await this.#readers.read(call).catch(acceptNotAcquired);
        if (!use) return null;
        onGrant(use);
        return this.#createLock<SharedFence<Keys>>(use, { fences: use.response.fence });
      }),
    );
  }

  /**
   * Run `work` with one of the `limit` permits of a semaphore, and return its result. The errors are those of `withLock`.
   *
   * @throws Refused With the code `conflict`: the key is in use with another limit, or as another kind of lock.
   */
  withSemaphore<T>(
    key: string,
    limit: number,
    work: (permit: Permit) => T,
    options: LockOptions = {},
  ): Promise<Awaited<T>> {
    return this.#track(async (): Promise<Awaited<T>> => {
      checkWork("withSemaphore", "a key, a limit", work);
      const permit = await this.#acquirePermit(key, limit, options);
      return await this.#runUnder("withSemaphore", permit, work);
    });
  }

  /**
   * Return one of the `limit` permits of a semaphore, or null if none is free within `waitMs`.
   *
   * Write `await using permit = await hf.trySemaphore(key, limit)`, or call `permit.release()` in a `finally`.
   *
   * @throws Refused With the code `conflict`: the key is in use with another limit, or as another kind of lock.
   */
  trySemaphore(key: string, limit: number, options: LockOptions = {}): Promise<PermitLock | null> {
    return this.#track(() => this.#acquirePermit(key, limit, options).catch(acceptNotAcquired));
  }

  /**
   * Acquire a lock and return true, or return false if it is not free. It is renewed until `releaseLock`. Prefer `tryLock`.
   *
   * Until `releaseLock`, no further `acquireLock` of this client gets the key, even if the lock is lost. Such refusals warn about
   * once per `ttlMs`, with an `Error` that has the `code` `HOLDFAST_KEY_BLOCKED` and the `key`, and that names the file and line
   * of the blocking call. Other clients, `tryLock`, `withLock`, `once` and `payment` get a lost key as usual. Beyond 10,000
   * unreleased lost locks, the client forgets the oldest, whose late release can then free a later lock.
   *
   * False does not mean that the work is done: the holder may have another message, so deliver this one again.
   */
  acquireLock(key: string, options: LockOptions = {}): Promise<boolean> {
    const [, site] = getCallSites(2);
    return followCall(this.#keyed, key, (call) =>
      this.#track(async () => this.#keyed.take(call, checkLockCall([key], options), site)),
    );
  }

  /**
   * Return the grant of this client's unreleased `acquireLock` of a key, with its fence and signal, even if it is lost.
   *
   * @returns Undefined if there is none, or if the caller was refused the key or has released it.
   */
  grantOf(key: string): Grant | undefined {
    return this.#keyed.find(key);
  }

  /**
   * Release a lock of `acquireLock`. Call this once for each acquire that returned true, in a `finally`, even after a loss.
   *
   * Code that continues from the `await` of a refused or released `acquireLock` frees nobody's lock. That guard does not cover a
   * timer, code whose `async` helper has acquired, or a lock that the same function has acquired since.
   *
   * @returns False if the caller does not hold the lock, which also warns, if the lock was lost, or if the release is
   *   still being retried in the background.
   */
  async releaseLock(
    lock: string | Grant<number | null> | Permit,
    options: { failed?: boolean } = {},
  ): Promise<boolean> {
    checkNames("releaseLock", options, "failed");
    if (lock instanceof Lock) return lock.release(options);
    // What `grantOf` gives a refused caller is undefined, and may reach this call in a `finally`.
    if (lock === undefined || lock === null) return false;
    if (typeof lock !== "string")
      throw new TypeError(
        `releaseLock takes one key or the grant of a lock, not ${describeType(lock)}`,
      );
    return this.#keyed.release(lock, options);
  }

  /**
   * Return a function that runs `body` once for each key, and gives duplicates its stored result. For money, use `payment`.
   *
   * Without a lookup (`recover` with `verify: true`), that means once within `retainMs`.
   *
   * The function takes one plain object. A key template belongs to one handler, which may be defined again, as for each request,
   * if it and its `recover` keep their names and source texts. The same holds for a payment with its `find` and `book`.
   *
   * If the result exceeds 4,096 bytes or is not plain data, the key is done without it: the caller gets the value, and duplicates
   * throw `ResultNotReadable`. Duplicates read `undefined` as null, and a small `bigint` as a number. A timeout or an abort
   * error, also as a `cause`, leaves the key in doubt. So does a result that is or contains unfinished work, such as a generator
   * or an array of promises.
   *
   * @param key A template such as `mails/{order}/receipt`, which names properties of the arguments.
   */
  once<
    Args extends object,
    Result,
    Key extends string = string,
    Further extends string = string,
    Path extends string = string,
  >(
    key: TemplateOf<Args, Key>,
    body: (args: Args, attempt: Attempt) => Result | Promise<Result>,
    options: OnceOptions<Args, Result, Further, Path> = {},
  ): OnceFunction<Args, Result> {
    return this.#define(
      new Definition(key, body as Definition["body"], options as unknown as Definition["options"]),
    );
  }

  /**
   * Return a function that moves money once for each key, books each outcome, and returns the payment's outcome.
   *
   * If that function throws, the outcome is unknown or not yet booked: repeat the call, from your queue or from a sweep of your
   * pending rows. `reconcile` does not replace that, because a call that fails before its request leaves no record.
   *
   * The error of such a call says so in its property `holdfastNote`. `send`, `find` and `book` each get their own deep copy of
   * the arguments.
   *
   * After `send` has returned a decline, `find` runs once more, and any other outcome that it finds counts instead. If `find`
   * throws, so does the call. If it finds nothing and the decline's reason is the text of a lost response, the call throws
   * `UnknownOutcome`.
   *
   * @param key A template such as `payments/{payment}/collect`, which names properties of the arguments.
   * @param send Sends the request, with the attempt's `idempotencyKey`. It runs only after `find` has returned null or,
   *   for a resend, `UNKNOWN`.
   */
  payment<
    Args extends object,
    Key extends string = string,
    Further extends string = string,
    Path extends string = string,
  >(
    key: TemplateOf<Args, Key>,
    send: (args: Args, attempt: Attempt) => Outcome | Promise<Outcome>,
    options: PaymentOptions<Args, Further, Path>,
  ): PaymentFunction<Args> {
    return this.#define(
      new PaymentDefinition(
        key,
        send as Definition["body"],
        options as PaymentDefinition["payment"],
      ),
    );
  }

  /** Store what `recover` or `find` finds for a call, as in a webhook, and return its result or outcome. The body never runs. */
  settle<Args extends object, Result>(
    once: OnceFunction<Args, Result>,
    args: Args,
    options?: CallOptions,
  ): Promise<Result | typeof NOT_DONE> {
    return this.#track(async () =>
      this.#start(this.#findRecoverable(once), "settle", args, options),
    );
  }

  /**
   * Look up the keys of `once` handlers and payments that are in doubt or pending, and report on each.
   *
   * This is one pass, which throws an error of the cluster instead of retrying. Any number of passes may run at once.
   */
  reconcile(
    functions: OnceFunction<never, unknown> | readonly OnceFunction<never, unknown>[],
    options: ReconcileOptions = {},
  ): Promise<ReconciledKey[]> {
    return this.#track(() => this.#reconcile(functions, checkSettings(options), options.signal));
  }

  /**
   * Look up the keys of `once` handlers and payments as they fall due, until `signal` aborts or the client is closed.
   *
   * An error of the cluster gives a warning and a pause. Any number of reconcilers may run at once.
   *
   * When it stops, it waits for its running lookups. JavaScript cannot cancel a `find` or `recover`, so the attempt's `signal`
   * aborts and the result is ignored after five minutes, or once the lookup hangs and the reconciler is stopping.
   */
  keepReconciling(
    functions: OnceFunction<never, unknown> | readonly OnceFunction<never, unknown>[],
    options: KeepReconcilingOptions = {},
  ): Promise<void> {
    return this.#track(async () => {
      const settings = checkSettings(options, ", everyMs");
      const everyMs = checkRange("everyMs", options.everyMs ?? 10_000, 1, DAY_MS);
      await this.#reconcile(functions, settings, options.signal, everyMs);
    });
  }

  /**
   * Refuse new calls, end the waiting ones, and wait up to `waitMs` (30,000) for running work.
   *
   * No lock is freed under its work: one that is still held is renewed until its release, or until the process exits.
   *
   * @returns Whether all work has ended and all locks were released.
   */
  async close(options: { waitMs?: number } = {}): Promise<boolean> {
    checkNames("close", options, "waitMs");
    const waitMs = checkRange("waitMs", options.waitMs ?? 30_000, 0);
    this.#closed.abort(
      new ClientClosed(
        "the client was closed, so nothing has run; stop a queue's worker before its client",
      ),
    );
    let timer: NodeJS.Timeout | undefined;
    const timeout = new Promise(
      (resolve) => (timer = setTimeout(resolve, Math.min(waitMs, TIMER_MS_MAX))),
    );
    await Promise.race([Promise.allSettled(this.#running), timeout]);
    clearTimeout(timer);
    await this.#acquirer.close();
    this.#transport.nodes.disconnect();
    return this.#running.size === 0 && this.#unreleasedCount === 0;
  }

  /** Run `call` as work for which `close` waits. */
  async #track<T>(call: () => Promise<T>): Promise<T> {
    const running = call();
    this.#running.add(running);
    try {
      return await running;
    } finally {
      this.#running.delete(running);
    }
  }

  #define<Args, Result>(definition: Definition): OnceFunction<Args, Result> {
    const helpers =
      definition instanceof PaymentDefinition
        ? [definition.payment.find, definition.payment.book]
        : [definition.options.recover];
    this.#templateOwners.claim(definition.key, definition.body, helpers);
    const call = (args: Args, options?: CallOptions) =>
      this.#track(() => this.#start<Result>(definition, "run", args, options));
    this.#definitions.set(call, definition);
    return call;
  }

  /**
   * Start a call of a `once` handler or a payment.
   *
   * Preparing a call computes a digest of its arguments. For a large batch, that would block the event loop beyond the lease.
   * So while all places are taken, a call only copies its arguments, if they can be copied, and is prepared once it has a place.
   */
  #start<T>(
    definition: Definition,
    step: "run" | "settle",
    given: unknown,
    options: CallOptions = {},
  ): Promise<T> {
    const { admission } = this.#transport;
    const mayDefer = !admission.places.hasRoom() && isPlainObject(given) && isPlainObject(options);
    const snapshot = mayDefer ? copyPlainData(given as Arguments) : undefined;
    const prepareAndStart = (args: unknown, callOptions: CallOptions) => {
      const call = OnceCall.prepare(this.#core, definition, args, callOptions, snapshot);
      return call[step]() as Promise<T>;
    };
    if (!snapshot) return prepareAndStart(given, options);

    const argsCopy = { ...(given as object) };
    const optionsCopy = { ...options };
    const signals = [optionsCopy.signal, this.#closed.signal];
    const waitMs = definition.chooseWaitMs(optionsCopy);
    // Timing: the call gets this place back only if it reaches `Admission.acquire` without an `await`.
    return admission.places
      .take(signals, admission.rankAcquire(), waitMs)
      .then((place) => place.handOverTo(() => prepareAndStart(argsCopy, optionsCopy)));
  }

  #reconcile(functions: object, settings: Settings, signal?: AbortSignal, everyMs?: number) {
    this.#closed.signal.throwIfAborted();
    const definitions = [...new Set(toList(functions).map((each) => this.#findRecoverable(each)))];
    if (definitions.length === 0)
      throw new TypeError("reconcile needs at least one function of once or payment");
    return new Scheduler(this.#core, definitions, settings, everyMs).run([
      signal,
      this.#closed.signal,
    ]);
  }

  #findRecoverable(once: object): Definition {
    const definition = this.#definitions.get(once);
    if (!definition)
      throw new TypeError(
        `${inspect(once)} is not a function of this client; pass what its once or payment returned`,
      );
    if (!definition.isRecoverable)
      throw new TypeError(
        `'${definition.key.text}' has no recover, so nothing can look up its work; pass recover and verify to once`,
      );
    return definition;
  }

  /** Run the `work` of the public call `name` under `lock`, and release that. */
  async #runUnder<T, Held extends PermitLock | Lock<number | null>>(
    name: string,
    lock: Held,
    work: (grant: Held) => T,
  ): Promise<Awaited<T>> {
    let result: Awaited<T>;
    try {
      result = await this.#transport.admission.runAsHolder(() => work(lock));
      if (types.isGeneratorObject(result)) {
        throw new TypeError(
          `the work of ${name} has returned a generator, whose body would run without the lock; return \`await Array.fromAsync(generator)\`, or use ${name.replace("with", "try")} inside the generator`,
        );
      }
    } catch (error) {
      await lock.release({ failed: true });
      throw error;
    }
    await lock[Symbol.asyncDispose]();
    return result;
  }

  async #acquirePermit(key: string, limit: number, options: LockOptions): Promise<PermitLock> {
    const hold = await this.#acquirer.acquire(checkSemaphoreCall(key, limit, options));
    return Object.assign(this.#createLock(hold, { fences: null }), { limit });
  }

  /** Return the lock of `hold`, for whose release `close` waits. Without `fences`, it is an exclusive one. */
  #createLock<Fence extends number | null = number>(
    hold: Use,
    { fences, onRelease }: { fences?: GrantResponse["fence"]; onRelease?: () => void } = {},
  ): Lock<Fence> {
    this.#unreleasedCount++;
    const trackRelease = (releasing: Promise<boolean>) => {
      this.#unreleasedCount--;
      onRelease?.();
      const forget = () => this.#running.delete(releasing);
      this.#running.add(releasing);
      releasing.then(forget, forget);
    };
    return new Lock(hold, trackRelease, fences);
  }
}

/** Return null for `NotAcquired`, and throw any other error. */
function acceptNotAcquired(error: unknown): null {
  if (error instanceof NotAcquired) return null;
  throw error;
}

/** Check the `work` of the public call `name`, which takes the arguments `before` ahead of it. */
function checkWork(name: string, before: string, work: unknown): void {
  if (typeof work !== "function")
    throw new TypeError(`${name} takes ${before}, a function and then options`);
  refuseGeneratorFunctions(name, { "the work": work });
}

function checkSharedCall(keys: string | readonly string[], options: LockOptions): AcquireCall {
  return { ...checkLockCall(keys, options), mode: "shared" };
}

function checkSemaphoreCall(key: string, limit: number, options: LockOptions): AcquireCall {
  if (typeof key !== "string")
    throw new TypeError(`a semaphore takes one string as its key, not ${describeType(key)}`);
  if (typeof limit !== "number")
    throw new TypeError(
      `a semaphore takes its number of permits after its key, not ${inspect(limit)}; convert a text with Number(), or use withShared or tryShared for any number of holders`,
    );
  return { ...checkSharedCall(key, options), limit: checkRange("limit", limit, 1, PERMITS_MAX) };
}

function checkLockCall(given: string | readonly string[], options: LockOptions): AcquireCall {
  checkNames("a lock", options, "waitMs, signal");
  const keys = toList(given);
  if (keys.length === 0) throw new TypeError("a lock takes one or more strings as keys, not []");
  for (const key of keys) {
    if (typeof key !== "string")
      throw new TypeError(
        `a lock takes strings as keys, not ${describeType(key)}; only tryLock and withLock take a list of them, as do tryShared and withShared`,
      );
    checkKey(key);
  }
  const waitMs = checkRange("waitMs", options.waitMs ?? 0, 0);
  return { keys: [...new Set(keys)], waitMs, signal: options.signal };
}

function chooseTlsReader(tls: ClientOptions["tls"]): () => TlsOptions {
  if (typeof tls === "function") return tls;
  if (tls) return () => tls;
  return followEnvironmentTls();
}
