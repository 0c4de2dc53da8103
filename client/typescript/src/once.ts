// A `once` function, and the steps of one call.
//
// Invariant: the body runs only under an attempt that the cluster has made durable, and never under a lookup or an
// unconfirmed grant that has not been marked `body`. The cluster leaves the key in doubt however such an attempt ends, unless
// this module reports a result or that there was no effect. So no failure here can cause a second run.

import { inspect } from "node:util";
import type { AcquireCall } from "./connection/call.js";
import type { Hold } from "./connection/hold.js";
import { untilAborted } from "./connection/signals.js";
import type { Transport } from "./connection/transport.js";
import { computeDigest } from "./digest.js";
import {
  decodeArguments,
  decodeResult,
  encodeArguments,
  encodeResult,
  NOT_STORED,
  readTagged,
  TextTooLong,
} from "./encoding.js";
import {
  AlreadyDone,
  InDoubt,
  PayloadMismatch,
  Pending,
  Refused,
  ResultNotReadable,
  ResultNotStorable,
  UnknownOutcome,
  Unreachable,
  Unsuitable,
  warn,
} from "./errors.js";
import { ListedErrors } from "./final.js";
import { Attempt } from "./grant.js";
import { checkKey } from "./keys.js";
import { checkNames, checkRange, toList } from "./options.js";
import { hasPath, type PathOf, readPath, Template, type TemplateOf } from "./template.js";
import type { ErrorClass } from "./undecided.js";
import { describeUnfinishedWork, refuseGeneratorFunctions } from "./unfinished.js";
import {
  describeType,
  formatPlainDecimal,
  isEmpty,
  isPlainObject,
  listProperties,
} from "./values.js";
import { type OnceAttempt, type ReleaseOutcome, RETAIN_MS_MAX, TEXT_BYTES_MAX } from "./wire.js";

/** Return this from `recover` if the earlier attempt had no effect, so that the handler runs again. */
export const NOT_DONE: unique symbol = Symbol.for("holdfast.NOT_DONE");

/** What `done` returns. */
export class Done<Result> {
  /** @internal */
  constructor(result: Result) {
    this.#result = result;
  }

  readonly #result: Result;

  get result(): Result {
    return this.#result;
  }
}

/** Return `done()` from `recover` if work without a result has happened, and `done(result)` for an empty result such as 0 or `[]`. */
export function done(): Done<void>;
export function done<Result>(result: Result): Done<Result>;
export function done(result?: unknown): Done<unknown> {
  return new Done(result);
}

/** @internal Follows the JSON text of kept arguments if they are all that the call had. Other readers ignore it. */
export const KEPT_ALL = " ";

export const PENDING_NOT_FOUND =
  "the work is pending, but recover returned NOT_DONE; if it has failed, let recover throw one of the final errors, or resolve the key";

/** The options that `once` and `payment` share. */
export interface KeyOptions<Args, Lock extends string, Path extends string> {
  /** The templates of further keys, which are only locked. */
  lock?: TemplateOf<Args, Lock> | readonly TemplateOf<Args, Lock>[];
  /** The arguments, or paths such as `order.id`, that identify the request. The default is all. Each must be passed, or have a default. */
  payload?: readonly PathOf<Args, Path>[];
  /** The values of absent arguments. As in Python, an argument that equals its default does not count in the digest. */
  defaults?: Partial<NoInfer<Args>>;
  /**
   * Converts kept arguments to their types, such as a Python worker's "19.99" to a `Decimal`.
   *
   * Without it, `reconcile` reports `no_arguments` for a key whose duplicates are compared by such an argument.
   */
  revive?: (kept: Record<string, unknown>) => NoInfer<Args>;
}

type Finding<Result> = Result | Done<Result> | typeof NOT_DONE;

interface WithRecover<Args, Result> {
  /**
   * Looks up whether the work has happened, and returns its result, `done()` or `NOT_DONE`.
   *
   * An empty value, such as null, 0 or `{ data: [] }`, throws `TypeError` unless it is wrapped in `done`. An object that is not
   * plain data throws `ResultNotStorable`, because it may be a 404 response. Both leave the key as it was.
   */
  recover: (
    args: Args,
    attempt: Attempt,
  ) => Finding<NoInfer<Result>> | Promise<Finding<NoInfer<Result>>>;
  /**
   * True if `recover` can tell for any key whether its work has happened. It then runs before each first attempt too, so that an
   * expired or lost record repeats no work. False if it may run only for a key in doubt. "always" is another spelling of true.
   */
  verify: boolean | "always";
}

interface WithoutRecover {
  /** Without `recover`, a key in doubt throws `InDoubt`. */
  recover?: undefined;
  verify?: false;
}

/** The options of `once`. `recover` requires `verify`. */
export type OnceOptions<
  Args,
  Result,
  Lock extends string = string,
  Path extends string = string,
> = FurtherOnceOptions<Args, Lock, Path> & (WithRecover<Args, Result> | WithoutRecover);

interface FurtherOnceOptions<Args, Lock extends string, Path extends string> extends KeyOptions<
  Args,
  Lock,
  Path
> {
  /**
   * The errors that are the provider's answer, under the names by which they are stored, as in `{ CardDeclined }`.
   * Duplicates throw them too, with their plain fields. An array uses the names of the classes, which a minifier changes.
   * Stored texts are cut to 300 characters, and recognized secrets are removed.
   */
  final?: Readonly<Record<string, ErrorClass>> | readonly ErrorClass[];
  /** The errors that prove that the attempt had no effect, such as a rate limit. */
  noEffect?: readonly ErrorClass[];
  /** Stores all or some arguments with the attempt, for `reconcile`, which reports `no_arguments` if it lacks one. */
  keep?: boolean | readonly (keyof Args & string)[];
  /** How long the result is stored. The default is the maximum of 30 days. */
  retainMs?: number;
  /** How long to wait for a concurrent call. The default is 30,000. */
  waitMs?: number;
}

export interface CallOptions {
  waitMs?: number;
  /** Ends the wait. It has no effect once the attempt has begun. */
  signal?: AbortSignal;
}

export type OnceFunction<Args, Result> = (args: Args, options?: CallOptions) => Promise<Result>;

/** @internal */
export type Arguments = Record<string, unknown>;

/** @internal */
export interface PreparedOptions extends CallOptions {
  /** The arguments as the caller gave them. The keys come from these, like the digest. */
  snapshot?: Arguments;
  hasDefaultWait?: boolean;
  /** Wraps the arguments before they are read, if they were restored and may be incomplete. */
  guard?: (args: Arguments) => Arguments;
}

/** @internal What a call needs from its client. */
export interface Core {
  transport: Transport;
  acquire(call: AcquireCall): Promise<Hold>;
}

/** @internal A function with its checked options. */
export class Definition {
  readonly key: Template;
  readonly retainMs: number;
  readonly errors: ListedErrors;
  readonly #locks: Template[];
  #warnedPeriod: number | undefined;

  constructor(
    key: string,
    readonly body: (args: Arguments, attempt: Attempt) => unknown,
    readonly options: OnceOptions<Arguments, unknown>,
  ) {
    if (typeof body !== "function")
      throw new TypeError("once takes a key template, a function and then options");
    checkNames(
      "once",
      options,
      "recover, lock, final, noEffect, keep, payload, defaults, revive, verify, retainMs, waitMs",
    );
    const { recover, keep = false, payload = [], verify = false } = options;
    this.key = new Template(key);
    this.#locks = toList(options.lock ?? []).map((each) => new Template(each));
    this.retainMs = checkRange("retainMs", options.retainMs ?? RETAIN_MS_MAX, 1_000, RETAIN_MS_MAX);
    checkRange("waitMs", options.waitMs ?? 0, 0);
    if (![true, false, "always"].includes(verify))
      throw new TypeError(`verify must be true, false or "always", not ${inspect(verify)}`);
    if ((verify || recover !== undefined) && typeof recover !== "function") {
      throw new TypeError(
        `recover must be a function that looks the work up, not ${inspect(recover)}`,
      );
    }
    if (recover !== undefined && options.verify === undefined) {
      throw new TypeError(
        `'${key}' has recover, so it needs verify. Pass verify: true if recover can tell for any key whether its work has happened; it then runs before each first attempt too, so that an expired or lost record repeats no work. ` +
          "Pass verify: false if recover may run only for a key in doubt",
      );
    }
    refuseGeneratorFunctions(`'${key}'`, { "the handler": body, recover });
    const lists = [payload, typeof keep === "boolean" ? [] : keep];
    if (!lists.every((each) => Array.isArray(each) && each.every((it) => typeof it === "string")))
      throw new TypeError("payload and keep take arrays of names; keep also takes true");
    this.errors = new ListedErrors(key, options.final, options.noEffect);
  }

  /** Whether `settle` and `reconcile` accept the function. */
  get isRecoverable(): boolean {
    return this.options.recover !== undefined;
  }

  createCall(
    core: Core,
    args: Arguments,
    request: OnceAttempt,
    options: PreparedOptions,
  ): OnceCall {
    return new OnceCall(core, this, args, request, options);
  }

  /** Throw if a path of `payload` matches nothing, because it would then compare nothing. */
  checkPayload(given: Arguments): void {
    const { payload = [], defaults } = this.options;
    const args = { ...defaults, ...given };
    const unknown = payload.find((path) => !hasPath(args, path));
    if (unknown === undefined) return;
    throw new TypeError(
      `payload of '${this.key.text}' lists '${unknown}', which the arguments lack; correct the path, or if it is optional, pass undefined or give it a value in defaults`,
    );
  }

  addDefaults(args: Arguments): Arguments {
    return { ...this.options.defaults, ...Object.fromEntries(listProperties(args)) };
  }

  /** Return the work's own key, and then its `lock` keys, each also in the form that all equal arguments share. */
  renderKeys(args: Arguments): string[] {
    const locks = this.#locks.flatMap((each) => [
      each.render(args),
      each.render(args, formatPlainDecimal),
    ]);
    return [...new Set([this.key.render(args), ...locks])];
  }

  digest(args: Arguments): string {
    const { payload = Object.keys(args), defaults } = this.options;
    const read = (path: string) => (Object.hasOwn(args, path) ? args[path] : readPath(args, path));
    return computeDigest(
      [...new Set(payload)].map((path) => [path, read(path)]),
      defaults,
    );
  }

  /** Return whether a compared argument has no default, so that no call like this one has the empty digest. */
  hasRequiredArgument(args: Arguments): boolean {
    const { payload = Object.keys(args), defaults = {} } = this.options;
    return payload.some((path) => !Object.hasOwn(defaults, path));
  }

  /** Return the text of the kept arguments. Those that stand in a key are always among them. */
  keep(args: Arguments, digest: string): string | undefined {
    const { keep } = this.options;
    if (!keep) return undefined;
    const inKeys = [this.key, ...this.#locks].flatMap((each) =>
      each.paths.map((path) => path.split(".")[0]),
    );
    const kept = listProperties(args).filter(
      ([name]) => keep === true || keep.includes(name) || inKeys.includes(name),
    );
    try {
      let text = encodeArguments(kept);
      const isAll = kept.length === listProperties(args).length;
      if (isAll && Buffer.byteLength(text) < TEXT_BYTES_MAX) text += KEPT_ALL;
      if (
        this.digest({ ...args, ...Object.fromEntries(listProperties(this.restore(text))) }) ===
        digest
      )
        return text;
      throw new TypeError("they would come back with other types unless revive converts them");
    } catch (cause) {
      throw new TypeError(
        `the arguments of '${this.key.text}' cannot be kept: ${(cause as Error).message}; pass less, or list fewer in the option keep of once`,
        { cause },
      );
    }
  }

  chooseWaitMs(call: CallOptions): number {
    return checkRange("waitMs", call.waitMs ?? this.options.waitMs ?? 30_000, 0);
  }

  restore(text: string): Arguments {
    const kept = decodeArguments(text);
    return this.options.revive?.(kept) ?? kept;
  }

  warnOfUnverifiedAttempt(key: string, period: number, remedy: string): void {
    if (this.#warnedPeriod === period) return;
    this.#warnedPeriod = period;
    warn(
      `'${key}' runs without a lookup during a verification period, so finished work may happen again; ${remedy}. ` +
        "The cluster is new, or may have lost records: `holdfast verification` says which. If it is new, and no other store has ever served your keys, end the period: holdfast verification end --reason TEXT --operator NAME",
    );
  }
}

/** @internal One call, from the acquire of its keys to the end of its hold. */
export class OnceCall {
  readonly key: string;
  /** What the release reports, unless a result ends the hold. */
  outcome: ReleaseOutcome = "unused";
  /** What the body or `recover` has thrown. */
  userError: unknown;
  isDeclined = false;
  /** Whether a mismatch may mean that the key was started without a payload, as by `holdfast once`. */
  #mayTryEmptyDigest = false;
  /** Whether the request is a lookup only because its key was pending. */
  #wasPending = false;
  /** Ends the wait for `recover` or `find`, which cannot be cancelled. */
  patience: AbortSignal | undefined;
  hold!: Hold;
  protected attempt!: Attempt;
  protected errorName: string | undefined;
  readonly #keys: string[];

  constructor(
    private readonly core: Core,
    readonly definition: Definition,
    private readonly args: Arguments,
    readonly request: OnceAttempt,
    protected readonly options: PreparedOptions,
  ) {
    this.#keys = definition.renderKeys(this.guardArguments(options.snapshot ?? args));
    this.key = this.#keys[0] as string;
  }

  /**
   * Return a new call. Everything that can fail because of the arguments fails here, before the attempt begins.
   *
   * @param snapshot The arguments as they were passed, if the call has queued since.
   */
  static prepare(
    core: Core,
    definition: Definition,
    given: unknown,
    options: CallOptions = {},
    snapshot?: Arguments,
  ): OnceCall {
    checkNames("a once call", options, "waitMs, signal");
    if (!isPlainObject(given))
      throw new TypeError(
        `'${definition.key.text}' takes a plain object of named arguments, not ${describeType(given)}`,
      );
    const { recover, verify, waitMs } = definition.options;
    definition.checkPayload(snapshot ?? given);
    const args = definition.addDefaults(given);
    const compared = snapshot ? definition.addDefaults(snapshot) : args;
    // Not in the constructor, because `reconcile` must still finish the keys that earlier releases have accepted.
    for (const key of definition.renderKeys(compared)) checkKey(key);
    const digest = definition.digest(compared);
    const request = {
      digest,
      arguments: definition.keep(compared, digest),
      recover: recover !== undefined,
      lookup: Boolean(verify),
    };
    const call = definition.createCall(core, args, request, {
      signal: options.signal,
      snapshot: compared,
      waitMs: definition.chooseWaitMs(options),
      hasDefaultWait: (options.waitMs ?? waitMs) === undefined,
    });
    call.#mayTryEmptyDigest = definition.hasRequiredArgument(args);
    return call;
  }

  /** Return the stored result, or get one from `recover` or the body and store it. */
  run(): Promise<unknown> {
    return this.readOrRun(async () => {
      const { response } = this.hold;
      const isAtLookup = this.request.lookup || response.unconfirmed;
      const mustAsk = this.request.lookup || response.recovering !== undefined;
      if (mustAsk) {
        // A worker that dies in `recover` then leaves the doubt, and its token, as they were.
        if (!isAtLookup) await this.hold.mark("lookup");
        const found = await this.runRecover();
        if (found !== NOT_DONE) return this.storeFinding(found);
        this.#throwIfPending();
        this.outcome = "unused";
      } else if (response.verification !== undefined) {
        this.definition.warnOfUnverifiedAttempt(
          this.key,
          response.verification,
          "pass a recover with verify: true",
        );
      }
      if (mustAsk || isAtLookup) await this.hold.mark("body");
      return this.runBody();
    });
  }

  /** Return the stored result, or what `recover` finds. `NOT_DONE` changes nothing. */
  settle(): Promise<unknown> {
    this.request.lookup = true;
    return this.readOrRun(async () => {
      const found = await this.runRecover();
      if (found !== NOT_DONE) return this.storeFinding(found);
      this.outcome = "unused";
      return NOT_DONE;
    });
  }

  /** Acquire the keys. A pending key admits only a lookup. */
  async takeKey(): Promise<void> {
    const { request, options } = this;
    try {
      this.hold = await this.core.acquire({
        keys: this.#keys,
        waitMs: options.waitMs ?? 0,
        hasDefaultWait: options.hasDefaultWait,
        signal: options.signal,
        attempt: { ...request },
      });
    } catch (error) {
      const isAmended = this.#amendRequest(error);
      if (!isAmended) throw error;
      return this.takeKey();
    }
    if (this.#wasPending && this.hold.response.recovering === undefined) {
      // The key was reopened in between, and this `recover` must not answer for a key that is not in doubt.
      await this.release();
      this.#wasPending = request.lookup = false;
      return this.takeKey();
    }
    const idempotencyKey = this.hold.response.idempotency_key;
    if (idempotencyKey === undefined) {
      await this.release();
      throw new Unsuitable(
        `'${this.key}' was not run, because its grant has no idempotency_key; upgrade all nodes`,
      );
    }
    this.attempt = new Attempt(this.hold, idempotencyKey);
  }

  /** Change the request so that it may overcome `refusal`, or return false. No change is made twice in a row. */
  #amendRequest(refusal: unknown): boolean {
    const { request } = this;
    const closed = refusal instanceof InDoubt ? refusal.problem.closed : undefined;
    const isOwnKeyPending = closed?.key === this.key && closed.by === "pending";
    if (isOwnKeyPending && request.recover && !request.lookup) {
      this.#wasPending = request.lookup = true;
      return true;
    }
    if (!(refusal instanceof PayloadMismatch)) return false;
    const comparesNothing = this.definition.options.payload?.length === 0;
    if (comparesNothing && !request.any_digest) {
      request.any_digest = true;
      return true;
    }
    if (this.#mayTryEmptyDigest) {
      this.#mayTryEmptyDigest = false;
      request.digest = computeDigest([]);
      return true;
    }
    return false;
  }

  async release(): Promise<void> {
    const error = this.outcome === "unused" ? undefined : this.errorName;
    await this.hold.release(this.outcome, { error });
  }

  protected guardArguments(args: Arguments): Arguments {
    return this.options.guard?.(args) ?? args;
  }

  async runRecover(): Promise<unknown> {
    this.hold.throwIfLost();
    this.outcome = "failed";
    let found: unknown;
    try {
      found = await untilAborted(
        this.definition.options.recover?.(this.guardArguments(this.args), this.attempt),
        this.patience,
      );
    } catch (error) {
      throw await this.#recordError(error, false);
    }
    // A slow `recover` may have outlived the lease, and another worker may have run the body since.
    this.hold.throwIfLost();
    if (found instanceof Done) return found.result;
    const remedy =
      "return NOT_DONE if the work did not happen, and otherwise its result, which done(result) marks as meant";
    if (isEmpty(found) || found === "NOT_DONE")
      throw new TypeError(
        `recover returned ${inspect(found)}, so '${this.key}' is not settled; ${remedy}`,
      );
    return found;
  }

  async runBody(): Promise<unknown> {
    this.hold.throwIfLost();
    this.outcome = "failed";
    let result: unknown;
    try {
      result = await this.definition.body(this.guardArguments(this.args), this.attempt);
    } catch (error) {
      throw await this.#recordError(error, true);
    }
    return this.#storeResult(result, "the handler");
  }

  /** Finish the key with what `recover` has found. */
  storeFinding(found: unknown): Promise<unknown> {
    return this.#storeResult(found, "recover");
  }

  /** Finish the key, and return `result`. Work that has happened is done even if its result cannot be stored. */
  async #storeResult(result: unknown, source: "the handler" | "recover"): Promise<unknown> {
    const unfinished = describeUnfinishedWork(result);
    if (unfinished) {
      throw this.#refuseResult(
        `${source} has returned ${unfinished}, whose work may not have run; finish that work before returning, as with await Promise.all or Array.fromAsync`,
      );
    }
    let text = NOT_STORED;
    let obstacle: string | undefined;
    try {
      text = encodeResult(result);
    } catch (cause) {
      obstacle = cause instanceof Error ? cause.message : inspect(cause);
      // An object of another class may mean "not found", as a response with the status 404 does.
      if (source === "recover" && !(cause instanceof TextTooLong)) {
        throw this.#refuseResult(
          `the result of recover cannot be stored: ${obstacle}; return NOT_DONE if the work did not happen, and otherwise plain data`,
          { cause },
        );
      }
    }
    await this.report(this.hold.complete(text, this.definition.retainMs));
    if (obstacle !== undefined) {
      warn(
        `'${this.key}' is done, but its result was not stored, so its duplicates throw ResultNotReadable: ${obstacle}; return a small value of plain data, such as an id`,
        "not stored",
      );
    }
    return result;
  }

  #refuseResult(reason: string, options?: { cause: unknown }): ResultNotStorable {
    this.errorName = ResultNotStorable.name;
    return new ResultNotStorable(`'${this.key}' is not settled, because ${reason}`, options);
  }

  protected async readOrRun(work: () => Promise<unknown>): Promise<unknown> {
    try {
      await this.takeKey();
    } catch (error) {
      const closed = error instanceof AlreadyDone ? error.problem.closed : undefined;
      if (closed?.key !== this.key) throw error;
      return this.readStoredResult(closed.result ?? "null");
    }
    try {
      return await this.core.transport.admission.runAsHolder(work);
    } finally {
      await this.release();
    }
  }

  protected readStoredResult(text: string): unknown {
    let stored: Error;
    try {
      const tagged = readTagged(text);
      if (!Array.isArray(tagged) || tagged[0] !== "$error") return decodeResult(text);
      stored = this.definition.errors.decode(text);
    } catch (cause) {
      throw new ResultNotReadable(
        `'${this.key}' is done, but its result cannot be read: ${(cause as Error).message}`,
        { cause },
      );
    }
    throw stored;
  }

  #throwIfPending(): void {
    const checkAfterMs = this.hold.response.doubt_check_after_ms;
    if (checkAfterMs === undefined) return;
    [this.outcome, this.errorName] = ["no_effect", "NotDone"];
    throw Object.assign(new Pending(`'${this.key}': ${PENDING_NOT_FOUND}`, { checkAfterMs }), {
      key: this.key,
    });
  }

  protected noteUserError(error: unknown): void {
    this.userError = error;
    const name = error instanceof DOMException ? error.name : describeType(error);
    this.errorName = name.replace(/[^\p{L}\d_$]/gu, "").slice(0, 50) || "Error";
  }

  /** Store a final error, or mark the key as pending, and return the error for the caller. */
  async #recordError(error: unknown, isFromBody: boolean): Promise<unknown> {
    this.noteUserError(error);
    if (error instanceof Pending) {
      if ((error.key ?? this.key) !== this.key) return error; // from a `once` function that this one has called
      await this.report(this.hold.mark("pending", error.checkAfterMs));
      // The original may be thrown for other keys too.
      const marked = Object.create(
        Object.getPrototypeOf(error),
        Object.getOwnPropertyDescriptors(error),
      );
      return (this.userError = Object.assign(marked, { key: this.key, stack: error.stack }));
    }
    const { finalText, hadNoEffect } = this.definition.errors.classify(error);
    if (finalText !== undefined) {
      await this.report(this.hold.complete(finalText, this.definition.retainMs));
      this.isDeclined = true;
    } else if (hadNoEffect && isFromBody) {
      this.outcome = "no_effect";
    }
    return error;
  }

  /** Await the report of work that has happened. `Unreachable` or `Refused` would tell the caller that nothing has. */
  protected async report(request: Promise<void>): Promise<void> {
    try {
      await request;
    } catch (cause) {
      if (!(cause instanceof Unreachable || cause instanceof Refused)) throw cause;
      throw new UnknownOutcome(
        `the outcome of '${this.key}' could not be stored, so the key is in doubt: ${cause.message}; call again to recover it`,
        { cause },
      );
    }
  }
}
