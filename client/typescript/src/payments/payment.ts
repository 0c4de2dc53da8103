// A payment handler, and the steps of a call, of `settle` and of `reconcile`. They differ in whether they may send the payment.
//
//   acquire -> find -> send -> mark pending, with the outcome as the note -> book -> complete
//
// Invariants: a payment is sent only under a durable attempt, after `find` has found nothing, and never for a pending key.
// Recording any outcome makes the key pending. An outcome is recorded before `book` gets it, and the key is done only after
// `book` has returned. If `find` returns `UNKNOWN`, only a recorded request is repeated, and the payment is never declined.
// Each of `find`, the handler and `book` gets its own copy of the arguments, so no step depends on which others ran in its attempt.
// Until a payment has a note, an attempt is released as failed only if it has sent the request. Later attempts read that as proof.

import { inspect, isDeepStrictEqual } from "node:util";
import { now } from "../connection/clock.js";
import { untilAborted } from "../connection/signals.js";
import {
  HoldfastError,
  InDoubt,
  PayloadMismatch,
  Pending,
  UnknownOutcome,
  warn,
} from "../errors.js";
import type { Attempt } from "../grant.js";
import {
  type Arguments,
  type Core,
  Definition,
  type KeyOptions,
  NOT_DONE,
  OnceCall,
  type OnceFunction,
  type PreparedOptions,
} from "../once.js";
import { checkNames, checkRange } from "../options.js";
import type { Verdict } from "../reconcile/verdict.js";
import { describesLostResponse, type ErrorClass } from "../undecided.js";
import { describeUnfinishedWork, refuseGeneratorFunctions } from "../unfinished.js";
import { copyArguments } from "../values.js";
import {
  CHECK_AFTER_MS,
  DAY_MS,
  HOUR_MS,
  type OnceAttempt,
  type Previous,
  TEXT_BYTES_MAX,
} from "../wire.js";
import { checkOutcome, type Decision, type Outcome, type Processing, UNKNOWN } from "./outcomes.js";
import * as record from "./progress.js";
import { NEEDS_A_PERSON, StuckLog } from "./stuck.js";

/** The time after which a request that has not reached the provider is assumed never to arrive. */
const LATE_REQUEST_MS = HOUR_MS;
/** A SEPA debit, the slowest usual method, is decided within 14 business days. */
const PROCESSING_MAX_MS = 21 * DAY_MS;
/** A shorter time is probably in another unit. */
const RESEND_FOR_MS_PLAUSIBLE_MIN = 600_000;
/** No known provider keeps an idempotency key for longer. */
const RESEND_FOR_MS_MAX = 7 * DAY_MS;
const NOT_FOUND: Decision = { status: "declined", reason: "not_found" };
/** What a call reads in place of a foreign result that `find` has yet to confirm. */
const UNCONFIRMED = Symbol("unconfirmed");
const RESOLVE = "check it at the provider, and decide with `holdfast resolve`";
const UNRECORDED_REQUEST =
  "find returned UNKNOWN, but Holdfast has no record of a request, so it cannot tell whether one is safe, and has sent nothing. Let the handler commit a row before its request, keep the provider's ids and verified events in that row, and let find return null while there is no row. If there is a row, Holdfast's record is lost: wait for the provider's event, or check the payment at the provider and correct the row";

/** What `find` returns. */
type Finding = Outcome | typeof UNKNOWN | null;
/** What `find` has returned or thrown. */
type LookupEnd = { found?: Finding; error?: unknown };

export interface PaymentOptions<
  Args,
  Lock extends string = string,
  Path extends string = string,
> extends KeyOptions<Args, Lock, Path> {
  /**
   * Looks the payment up before every request. Returns null if the payment has not been made, and `UNKNOWN` if a request may have
   * gone out and its fate cannot be told. With `find: null`, nothing is sent again, and a person settles each doubt.
   *
   * `undefined` throws `TypeError`, because it may be a forgotten `return`.
   */
  find: ((args: Args, attempt: Attempt) => Finding | Promise<Finding>) | null;
  /**
   * Commits an outcome to your books, before it returns or its promise resolves. It can get the same outcome again, so it must be
   * idempotent. If it returns unfinished work, such as a generator or an array of promises, the call throws and the key stays open.
   */
  book: (args: Args, outcome: Decision, attempt: Attempt) => unknown;
  /** How long after the first request a lost one is sent again. It must be shorter than the provider keeps idempotency keys, and at most 7 days; 0 if it has none. */
  resendForMs: number;
  /** The errors of the handler that prove that it has sent nothing, such as `NotAcquired` from a lock around the request. */
  noEffect?: readonly ErrorClass[];
  /** The time after the first request from which a processing payment needs a person. The default is 21 days. */
  processingMaxMs?: number;
  /** How long to wait for a concurrent call. The default is 30,000. */
  waitMs?: number;
}

export type PaymentFunction<Args> = OnceFunction<Args, Outcome>;

/** @internal A payment handler with its checked options. */
export class PaymentDefinition extends Definition {
  readonly payment: PaymentOptions<Arguments> & { processingMaxMs: number };
  /** Whether a call takes a new key as a lookup, so that a crash in `find` leaves no doubt. That costs one more commit. */
  beginsWithLookup: boolean;
  readonly stuckLog = new StuckLog();
  #hasWarnedOfUnreadKey = false;

  constructor(key: string, send: Definition["body"], options: PaymentOptions<Arguments>) {
    if (typeof send !== "function")
      throw new TypeError("payment takes a key template, a function and then options");
    checkNames(
      "payment",
      options,
      "find, book, resendForMs, noEffect, processingMaxMs, lock, payload, defaults, revive, waitMs",
    );
    const { find, book, resendForMs, processingMaxMs = PROCESSING_MAX_MS, ...shared } = options;
    if (typeof find !== "function" && find !== null)
      throw new TypeError(
        `find must be a function that looks the payment up, or null if the provider has no lookup, not ${inspect(find)}`,
      );
    if (typeof book !== "function")
      throw new TypeError(`book must be a function that commits an outcome, not ${inspect(book)}`);
    checkRange("resendForMs", resendForMs, 0, Number.MAX_SAFE_INTEGER);
    if (resendForMs > RESEND_FOR_MS_MAX)
      throw new RangeError(
        `resendForMs of '${key}' is ${(resendForMs / DAY_MS).toFixed(1)} days, but a resend charges twice once the provider has forgotten the idempotency key; pass less than your provider keeps it, and at most 7 days. For 23 hours, write 23 * 3_600_000`,
      );
    refuseGeneratorFunctions(`'${key}'`, { find, book });
    checkRange("processingMaxMs", processingMaxMs, 0, Number.MAX_SAFE_INTEGER);
    super(key, send, { ...shared, keep: true });
    this.payment = { ...options, processingMaxMs };
    this.beginsWithLookup = find !== null && resendForMs === 0;
    if (!find && resendForMs)
      warn(
        `'${key}' has find: null, so it never sends again, and a person settles each doubt; write resendForMs: 0`,
      );
    if (this.key.paths.length === 0 && shared.payload)
      throw new TypeError(
        `'${key}' has no placeholder, so different payments would get one outcome; write it like 'payments/{payment}/collect'`,
      );
    if (resendForMs > 0 && resendForMs < RESEND_FOR_MS_PLAUSIBLE_MIN)
      warn(
        `'${key}' sends again for only ${resendForMs} ms; for five hours, write resendForMs: 5 * 3_600_000`,
      );
  }

  /** Even without `find`, `reconcile` books recorded outcomes and reports the other keys. */
  override get isRecoverable(): boolean {
    return true;
  }

  warnOfUnreadIdempotencyKey(): void {
    if (this.#hasWarnedOfUnreadKey || this.payment.resendForMs === 0) return;
    this.#hasWarnedOfUnreadKey = true;
    warn(
      `the handler of '${this.key.text}' has not read its attempt's idempotencyKey, so a resend may charge twice; send that key to the provider, or write resendForMs: 0`,
    );
  }

  override createCall(
    core: Core,
    args: Arguments,
    request: OnceAttempt,
    options: PreparedOptions,
  ): PaymentCall {
    return new PaymentCall(core, this, args, request, options);
  }
}

/** @internal One call of a payment handler. */
export class PaymentCall extends OnceCall {
  declare readonly definition: PaymentDefinition;
  /** Why the key stays open, if the steps end without an error and without finishing it. */
  #openReport: Verdict | undefined;
  #hasSent = false;
  #requestedAt = 0;
  /** The arguments as the caller gave them. The user's functions get only copies. */
  readonly #original: Arguments;

  constructor(
    core: Core,
    definition: PaymentDefinition,
    args: Arguments,
    request: OnceAttempt,
    options: PreparedOptions,
  ) {
    const flags = { verify: definition.payment.find !== null, payment: true };
    super(core, definition, args, Object.assign(request, flags), options);
    this.#original = copyArguments(options.snapshot ?? args);
  }

  /** Return the stored outcome, or else get one from `find` or by sending the payment. */
  override async run(): Promise<unknown> {
    // A crash in `find` leaves a doubt unless the attempt is a lookup. That saves a commit, and a resend heals it.
    this.request.lookup = this.definition.beginsWithLookup;
    const outcome = await this.readOrRun(() => this.#advanceOrThrow(true));
    if (outcome !== UNCONFIRMED) return outcome;
    Object.assign(this.request, { lookup: true, reopen: true });
    return this.readOrRun(() => this.#advanceOrThrow(false));
  }

  /** Ask the provider, even if an outcome is stored, and return the outcome or `NOT_DONE`. */
  override settle(): Promise<unknown> {
    if (!this.definition.payment.find) {
      throw new TypeError(
        `'${this.definition.key.text}' has find: null, so settle cannot ask the provider; write a find, which may read the provider's events from your database`,
      );
    }
    Object.assign(this.request, { lookup: true, reopen: true });
    return this.readOrRun(async () => (await this.#advance(false)) ?? NOT_DONE);
  }

  /** Try to finish a payment whose key is locked. `isComplete` tells, after the lookup, whether it had all arguments. */
  async reconcile(isComplete: () => boolean): Promise<Verdict> {
    const outcome = await this.#advance(true, isComplete);
    return (
      this.#openReport ?? [outcome?.status === "paid" ? "settled" : "declined", inspect(outcome)]
    );
  }

  override async takeKey(): Promise<void> {
    this.#requestedAt = now();
    await super.takeKey();
  }

  /** Add a note to the error of a call that has neither sent the payment nor recorded an outcome. */
  protected override async readOrRun(work: () => Promise<unknown>): Promise<unknown> {
    let isHeld = false;
    try {
      return await super.readOrRun(() =>
        work().finally(() => (isHeld = this.hold.remainingMs() > 0)),
      );
    } catch (error) {
      const isRecorded = this.hold?.response.recovering !== undefined || this.outcome === "failed";
      if (isRecorded || error instanceof PayloadMismatch) throw error;
      const isFromCluster = error instanceof HoldfastError && !(error instanceof InDoubt);
      const note = `reconcile ${isHeld && !isFromCluster ? "will" : "may"} not see the payment '${this.key}', so this call must be repeated`;
      Reflect.set(Object(error), "holdfastNote", note); // a frozen error or a primitive takes no note
      throw error;
    }
  }

  protected override readStoredResult(text: string): Decision | typeof UNCONFIRMED {
    const outcome = record.decodeConfirmedResult(text);
    if (outcome) return outcome;
    if (!this.request.reopen) return UNCONFIRMED;
    throw this.#buildDoubt(`its foreign result could not be reopened for a lookup; ${RESOLVE}`);
  }

  async #advanceOrThrow(maySend: boolean): Promise<Outcome> {
    const outcome = await this.#advance(maySend);
    if (outcome) return outcome;
    throw this.#buildDoubt(
      this.#openReport?.[1] ?? "its record has changed during this call; repeat the call",
    );
  }

  /** Process the payment under its lock, and return its outcome, or undefined if that is still unknown. */
  async #advance(maySend: boolean, isComplete = () => true): Promise<Outcome | undefined> {
    this.outcome = "no_effect"; // however the hold ends before a request or an outcome
    let progress = this.#readProgress();
    if (record.isUnconfirmed(progress)) return this.#confirmForeignResult(progress);
    let found: Finding;
    try {
      found = await this.#find();
    } catch (error) {
      if (!progress.outcome || this.hold.remainingMs() === 0) throw error;
      const outcome = await this.#finish(progress, { error });
      if (!maySend) throw error; // the provider must repeat its event
      warn(
        `'${this.key}' is ${outcome.status}, but its lookup has failed: ${error}`,
        "failed lookup",
      );
      return outcome;
    }
    const known = progress.outcome;
    if (!found && known && this.definition.payment.find && !isDeepStrictEqual(known, NOT_FOUND))
      warn(
        `find has no trace of '${this.key}', which is ${known.status}; unless the provider forgets such payments, find misses charges`,
        "no trace",
      );
    if (!isOutcome(found) && this.hold.response.doubt_check_after_ms === undefined) {
      found = (await this.#handleUnfound(found === UNKNOWN, maySend, isComplete())) ?? null;
      if (!found) return undefined;
    }
    if (isOutcome(found)) progress = await this.#record(progress, found);
    return progress.outcome ? this.#finish(progress, { found }) : this.#keepProcessing(found);
  }

  /** Ask `find` what became of a payment whose key `once` or an operator has finished. Nothing is ever sent. */
  async #confirmForeignResult(progress: record.Progress): Promise<Outcome | undefined> {
    const { find } = this.definition.payment;
    const found = find ? await this.#find() : null;
    if (isOutcome(found) && found.status === "reversed")
      return this.#finish(await this.#record(progress, found), { found });
    if (!progress.awaitsPerson) {
      // Whoever finished the key has booked the payment in their own way.
      if (isOutcome(found) && found.status === "paid")
        return this.#finish({ outcome: found, unbooked: [] }, { found });
      const note = record.encodeNote({ ...progress, awaitsPerson: true });
      await this.report(this.hold.mark("pending", 0, note));
    }
    const answer = find ? `find reports ${inspect(found)}` : "there is no find";
    return this.#leaveOpen(
      "review",
      `\`once\` or an operator has finished it with a result that the provider did not confirm as paid, so it may not be booked (${answer}); ${RESOLVE}`,
      "ResultNotConfirmed",
    );
  }

  async #find(): Promise<Finding> {
    const { find } = this.definition.payment;
    const { verification } = this.hold.response;
    if (!find) {
      if (verification !== undefined)
        this.definition.warnOfUnverifiedAttempt(this.key, verification, "write a find");
      return null;
    }
    this.hold.throwIfLost();
    const found = await this.#callUser(async (): Promise<Finding> => {
      const given = await untilAborted(find(this.#copyArguments(), this.attempt), this.patience);
      const otherwise = "null if the payment has not been made, or UNKNOWN if it cannot tell";
      return given === null || given === UNKNOWN ? given : this.#check(given, "find", otherwise);
    });
    // A slow lookup may have outlived the lease, and another worker may have sent the payment since.
    this.hold.throwIfLost();
    return found;
  }

  /** Send a payment that `find` did not find, or decline it as `not_found`. Return undefined if neither is safe. */
  async #handleUnfound(
    isUnknown: boolean,
    maySend: boolean,
    isComplete: boolean,
  ): Promise<Outcome | undefined> {
    const { find, resendForMs } = this.definition.payment;
    const { recovering, doubt_age_ms: lastAgeMs = 0 } = this.hold.response;
    if (recovering !== undefined) {
      if (!find) return this.#leaveOpen("review", `its handler has find: null; ${RESOLVE}`);
      const mayResend = (this.#measureFirstAge() ?? Infinity) < resendForMs;
      if (isUnknown && !mayResend)
        return this.#leaveOpen(
          "review",
          `find cannot tell what became of its request, and resendForMs forbids another; wait for the provider's event, or ${RESOLVE}`,
          "FindReturnedUnknown",
        );
      if (!isComplete)
        return this.#leaveOpen(
          "no_arguments",
          "not found, but an argument was not kept; deliver the message again",
        );
      if (!mayResend) {
        // This age is from the grant, so it precedes the lookup.
        if (lastAgeMs >= LATE_REQUEST_MS) return { ...NOT_FOUND };
        return this.#leaveOpen(
          "not_done",
          `the provider does not know the payment, and resendForMs forbids another request; if none arrives in the next ${Math.ceil((LATE_REQUEST_MS - lastAgeMs) / 1000)} s, a later call or reconcile declines it`,
        );
      }
    } else if (isUnknown && maySend) {
      // Otherwise a crash in the `find` of a redelivery would leave a doubt, which looks like a recent request.
      this.definition.beginsWithLookup = true;
      return this.#leaveOpen("review", UNRECORDED_REQUEST, "FindReturnedUnknown");
    }
    if (maySend) return this.#send();
    this.outcome = "unused";
    return undefined;
  }

  async #send(): Promise<Outcome> {
    const { recovering, verification, unconfirmed } = this.hold.response;
    const isVerifying = this.request.verify && verification !== undefined;
    if (this.request.lookup || unconfirmed || recovering !== undefined || isVerifying)
      await this.hold.mark("body");
    this.hold.throwIfLost();
    [this.outcome, this.#hasSent] = ["failed", true];
    const { idempotencyKey } = this.attempt;
    let wasKeyRead = false;
    const get = () => ((wasKeyRead = true), idempotencyKey);
    Object.defineProperty(this.attempt, "idempotencyKey", { get, enumerable: true });
    const sent = await this.#callHandler();
    if (sent.status !== "declined") {
      if (!wasKeyRead) this.definition.warnOfUnreadIdempotencyKey();
      return sent;
    }
    // A `catch` that is too broad turns a lost response into a decline. JavaScript does not show which error was caught, so
    // the provider must confirm the decline.
    const found = await this.#find();
    const isSuspect = describesLostResponse(sent.reason);
    if (isOutcome(found) && (found.status !== "declined" || isSuspect)) return found;
    if (!isSuspect) return sent;
    // This is the handler's failure, so it does not stop a reconciler as an error of the cluster would.
    throw (this.userError = new UnknownOutcome(
      `the handler has declined '${this.key}' for ${inspect(sent.reason)}, after which money may have moved; catch only the provider's definite refusal, and rethrow other errors`,
    ));
  }

  async #callHandler(): Promise<Outcome> {
    try {
      const given = await this.definition.body(this.#copyArguments(), this.attempt);
      return this.#check(given, "the handler", "and throw if the outcome is unknown");
    } catch (error) {
      this.noteUserError(error);
      if (this.definition.errors.classify(error).hadNoEffect) {
        this.outcome = "no_effect";
        this.#hasSent = false;
      }
      throw error;
    }
  }

  /** Return once `book` has finished its work for `outcome`. */
  async #book(outcome: Decision): Promise<void> {
    const { book } = this.definition.payment;
    const returned = await book(this.#copyArguments(), { ...outcome }, this.attempt);
    const unfinished = describeUnfinishedWork(returned);
    if (!unfinished) return;
    throw new TypeError(
      `book has returned ${unfinished}, whose work may not have run, so '${this.key}' stays open; finish that work in book, as with await Promise.all, and return nothing`,
    );
  }

  #copyArguments(): Arguments {
    return this.guardArguments(copyArguments(this.#original));
  }

  async #callUser<T>(call: () => T): Promise<Awaited<T>> {
    try {
      return await call();
    } catch (error) {
      this.noteUserError(error);
      throw error;
    }
  }

  #check(given: unknown, source: string, otherwise: string): Outcome {
    try {
      return checkOutcome(given);
    } catch (cause) {
      throw new TypeError(
        `${source} has given '${this.key}' no outcome: ${(cause as Error).message}, ${otherwise}`,
        { cause },
      );
    }
  }

  /** Return the time since the first attempt began, or undefined if the cluster has not recorded it. */
  #measureFirstAge(): number | undefined {
    const { recovering, doubt_first_age_ms } = this.hold.response;
    const ageMs = recovering === undefined ? 0 : doubt_first_age_ms;
    return ageMs === undefined ? undefined : ageMs + (now() - this.#requestedAt);
  }

  #readProgress(): record.Progress {
    try {
      return record.decodeNote(this.hold.response.doubt_note);
    } catch (error) {
      throw this.#askForPerson(
        `its recorded outcome cannot be read (${error}); upgrade this client, or ${RESOLVE}`,
      );
    }
  }

  /**
   * Return whether the record can show all that `book` has got, which needs a send before its first outcome. An attempt that has
   * crashed proves no send, because it may have died in `find`.
   */
  #hasWholeHistory(): boolean {
    const { keys, previous, recovering, doubt_note, verification } = this.hold.response;
    if (recovering === undefined) return this.#hasSent;
    if (doubt_note === undefined || verification !== undefined) return false;
    const byKey = keys.length > 1 ? previous : { [this.key]: previous };
    const last = (byKey as Record<string, Previous | null> | null)?.[this.key];
    return (
      doubt_note !== "" || this.#hasSent || (last?.failed === true && last.token === recovering)
    );
  }

  /** Apply the provider's outcome to `progress`, store the new state if it differs, and return it. */
  async #record(progress: record.Progress, found: Outcome): Promise<record.Progress> {
    const { doubt_age_ms } = this.hold.response;
    const advanced = record.advance(progress, found, this.#hasWholeHistory(), doubt_age_ms);
    if (advanced === progress) return progress;
    const note = record.encodeNote(advanced);
    if (Buffer.byteLength(note) > TEXT_BYTES_MAX)
      throw this.#askForPerson(
        `find reports ${inspect(found)}, but its stored result is too long to record that; ${RESOLVE}`,
      );
    await this.report(this.hold.mark("pending", 0, note));
    if (advanced.outcome?.status === "paid" && found.status === "declined")
      warn(
        `'${this.key}' stays paid, although find reports a decline; if the money has come back, let find return the status "reversed"`,
        "stays paid",
      );
    return advanced;
  }

  /** Book the unbooked outcomes, store the key's result unless the key must stay open, and return the caller's outcome. */
  async #finish(progress: record.Progress, lookup: LookupEnd): Promise<Outcome> {
    if (progress.unbooked.length > 0) this.outcome = "failed";
    for (const each of progress.unbooked) {
      this.hold.throwIfLost();
      try {
        await this.#callUser(() => this.#book(each));
      } catch (cause) {
        const { status } = progress.outcome as Decision;
        const detail = cause instanceof Error ? String(cause) : inspect(cause);
        if (status !== "declined")
          this.definition.stuckLog.report(this.key, `is ${status}, but cannot be booked`, detail, {
            cause,
          });
        throw cause;
      }
    }
    this.hold.throwIfLost();
    if (progress.secondReference !== undefined || progress.contradiction)
      return this.#keepDecidedOpen(progress, lookup);
    await this.report(this.hold.complete(record.encodeResult(progress), this.definition.retainMs));
    return progress.outcome as Decision;
  }

  /** Leave the key of a payment that was paid twice or is contradicted open, and return the caller's outcome. */
  async #keepDecidedOpen(progress: record.Progress, lookup: LookupEnd): Promise<Outcome> {
    const { unbooked, secondReference, contradiction: seen } = progress;
    const outcome = progress.outcome as Decision;
    if (unbooked.length > 0)
      await this.report(
        this.hold.mark("pending", 0, record.encodeNote({ ...progress, unbooked: [] })),
      );
    let processing = isProcessing(lookup.found) ? lookup.found : buildProcessing();
    if (secondReference !== undefined) {
      const detail = `it is ${inspect(outcome)}, but the provider also reports '${secondReference}' as paid; refund or book that charge, and close the key with \`holdfast resolve\``;
      this.#leaveOpen("review", detail, "SecondPayment");
    } else if (lookup.found === undefined) {
      this.#leaveOpen("failed", String(lookup.error), this.errorName);
    } else if (seen?.reported) {
      await this.#awaitConfirmation(outcome, seen);
    } else {
      processing = await this.#keepProcessing(lookup.found);
    }
    // A caller that took the payment for failed might try a second card.
    return seen?.isProcessing && outcome.status !== "paid" ? processing : outcome;
  }

  /** Schedule the lookup that confirms or refutes `seen.reported`, or leave a confirmed answer to a person. */
  async #awaitConfirmation(outcome: Decision, seen: record.Contradiction): Promise<void> {
    const detail = `it is ${inspect(outcome)}, but the provider has reported ${inspect(seen.reported)} since`;
    const { doubt_age_ms: ageMs = 0 } = this.hold.response;
    const leftMs = record.CONFIRM_AFTER_MS - Math.max(0, ageMs - (seen.reportedAtMs ?? 0));
    if (seen.isConfirmed) {
      const advice = `${detail}, and has confirmed that; book it yourself, and then close the key with \`holdfast resolve\``;
      this.#leaveOpen("review", advice, "Contradicted");
    } else if (leftMs > 0) {
      await this.report(this.hold.mark("pending", leftMs));
      this.#leaveOpen("pending", `${detail}; due in ${leftMs} ms`, Pending.name);
    } else {
      this.#leaveOpen("missing", `${detail}, and now reports neither; ${RESOLVE}`, "NotFound");
    }
  }

  /** Schedule the next lookup of a processing payment, unless it was not found or `processingMaxMs` has passed. */
  async #keepProcessing(finding: Finding): Promise<Processing> {
    const { find, processingMaxMs } = this.definition.payment;
    const { doubt_check_after_ms: dueMs, doubt_age_ms = 0 } = this.hold.response;
    const ageMs = this.#measureFirstAge() ?? doubt_age_ms;
    if (!finding) {
      const detail = `it was processing, but find no longer finds it; ${RESOLVE}`;
      if (find) this.#leaveOpen("missing", detail, "NotFound");
      else this.#leaveOpen("review", `its handler has find: null; ${RESOLVE}`);
      return buildProcessing(dueMs ?? 0);
    }
    // `UNKNOWN` is no news.
    const found = isProcessing(finding) ? finding : buildProcessing(dueMs || undefined);
    if (ageMs < processingMaxMs) {
      const checkAfterMs = Math.round(Math.min(found.checkAfterMs ?? 0, processingMaxMs - ageMs));
      await this.report(this.hold.mark("pending", checkAfterMs));
      this.#leaveOpen("pending", `due in ${checkAfterMs} ms`, Pending.name);
      return found;
    }
    // A further mark would restart the time for which the key is overdue.
    if (dueMs !== 0) await this.report(this.hold.mark("pending", 0));
    const detail = `it has been processing for ${(ageMs / DAY_MS).toFixed(1)} days, which exceeds processingMaxMs; ${RESOLVE}`;
    this.#leaveOpen("review", detail, "ProcessingTooLong");
    return found;
  }

  #leaveOpen(outcome: Verdict[0], detail: string, errorName?: string): undefined {
    this.#openReport = [outcome, detail];
    [this.outcome, this.errorName] = [this.#hasSent ? "failed" : "no_effect", errorName];
    // Until its check is due, a processing payment that is not found may only be ahead of the provider's lookup.
    const isEarly =
      (!errorName || errorName === "NotFound") && this.hold.response.doubt_check_after_ms;
    const problem = errorName === "SecondPayment" ? "may have been paid twice" : NEEDS_A_PERSON;
    if ((outcome === "review" || outcome === "missing") && !isEarly)
      this.definition.stuckLog.report(this.key, problem, detail);
  }

  #askForPerson(detail: string): InDoubt {
    this.definition.stuckLog.report(this.key, NEEDS_A_PERSON, detail);
    return this.#buildDoubt(detail);
  }

  #buildDoubt(detail: string): InDoubt {
    const error = new InDoubt({ status: 409, code: "in_doubt", detail }, `'${this.key}'`);
    return Object.assign(error, { message: `'${this.key}' is in doubt: ${detail}` });
  }
}

function isOutcome(found: Finding | undefined): found is Outcome {
  return typeof found === "object" && found !== null;
}

function isProcessing(found: Finding | undefined): found is Processing {
  return isOutcome(found) && found.status === "processing";
}

function buildProcessing(checkAfterMs = CHECK_AFTER_MS): Processing {
  return { status: "processing", checkAfterMs };
}
