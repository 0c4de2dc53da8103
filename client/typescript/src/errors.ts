// The error classes. Each says what its caller should do.

import { inspect } from "node:util";
import { checkRange } from "./options.js";
import { CHECK_AFTER_MS, CHECK_AFTER_MS_MAX, type Problem } from "./wire.js";

/** The base class of all errors of this client, except `TypeError` and `RangeError` for invalid input. */
export class HoldfastError extends Error {
  constructor(message: string, options?: { cause?: unknown }) {
    super(message, options);
    this.name = new.target.name;
  }
}

/** The cluster refused the request, which had no effect. Branch on `code`. */
export class Refused extends HoldfastError {
  readonly code: string;

  constructor(
    readonly problem: Problem,
    subject: string,
  ) {
    super(`${subject}: ${problem.detail} (${problem.code})`);
    this.code = problem.code;
  }
}

/** The key is held or closed. Try again later. Python's `KeyHeld` and `KeyClosed` are both this class. */
export class NotAcquired extends Refused {}

/** The key has a done record, which is in `problem.closed`. Do not repeat its work. */
export class AlreadyDone extends NotAcquired {}

/** A nested reader would wait behind a writer that waits for the reader's own caller. Release the outer lock, and start again. */
export class Deadlock extends NotAcquired {}

/** An earlier attempt may have had an effect. Pass `recover`, or let an operator resolve the key. */
export class InDoubt extends NotAcquired {
  constructor(problem: Problem, subject: string) {
    super(problem, subject);
    this.message +=
      "; find out whether its work happened, and record that with `holdfast resolve`;" +
      " a `once` handler does so by itself if it has `recover`";
  }
}

/** The key was used with other arguments. Do not retry; find out which message is wrong. */
export class PayloadMismatch extends Refused {}

/** No node responded in time, and the request had no effect. Try again later. */
export class Unreachable extends HoldfastError {}

/** The request may or may not have taken effect. A `once` handler is safe to call again. */
export class UnknownOutcome extends HoldfastError {}

/** Another worker may hold the lock by now, for other work. Stop this attempt, and deliver the message again. */
export class LockLost extends HoldfastError {}

/** The cluster has taken the place of another one and lacks its records. Nothing has run; leave the message for redelivery. */
export class ClusterReplaced extends Refused {}

/**
 * The cluster was restored, and cannot tell whether the work of a key without a record has run. Nothing has run now; deliver the
 * message again. A handler without a lookup is refused until an operator runs `holdfast verification end`.
 */
export class RecordsLost extends Refused {}

/**
 * The cluster grants nothing, because its locks and records move to another store, or have not fully arrived from one. Nothing
 * has run; deliver the message again. The error names the other store.
 */
export class Sealed extends Refused {}

/** The client was closed, so nothing has run. Stop a queue's worker before its client. */
export class ClientClosed extends HoldfastError {}

/** A node runs a version that lacks what the call needs, or the endpoints lead to two clusters. The message says what to change. */
export class Unsuitable extends HoldfastError {}

/** The handler has returned unfinished work, such as a generator, or `recover` something other than plain data. The key is not settled. */
export class ResultNotStorable extends HoldfastError {}

/** The key is done, but this function cannot read its result. Do not repeat the work. */
export class ResultNotReadable extends HoldfastError {}

/** Throw this in the handler or in `recover` if the provider has accepted the work and will decide later. */
export class Pending extends HoldfastError {
  /** The time after which `reconcile` looks the key up. The default is an hour. */
  readonly checkAfterMs: number;
  /** The pending key, once the cluster has recorded it. */
  key?: string;

  constructor(
    message = "the provider has accepted the work, and will decide later",
    options: { checkAfterMs?: number; cause?: unknown } = {},
  ) {
    super(message, options);
    const { checkAfterMs = CHECK_AFTER_MS } = options;
    this.checkAfterMs = checkRange("checkAfterMs", checkAfterMs, 0, CHECK_AFTER_MS_MAX);
  }
}

/**
 * Return whether `error` means: deliver the message again; that is safe. Pause first, because the cause may last.
 *
 * It says nothing of what your own code did before the call that threw.
 * `LockLost` does not count, because it ends work that has begun. Nor do `AlreadyDone` and `InDoubt`.
 * This stands for Python's `TryAgain`, and is a function because a JavaScript class has only one base.
 */
export function isTryAgain(error: unknown): boolean {
  if (error instanceof AlreadyDone || error instanceof InDoubt) return false;
  if (error instanceof Refused && error.code === "limit_reached") return true;
  return [NotAcquired, Unreachable, UnknownOutcome, ClusterReplaced, RecordsLost, Sealed].some(
    (kind) => error instanceof kind,
  );
}

// A minifier renames classes, but these names are logged, stored and compared.
for (const [value, kind] of Object.entries({
  AlreadyDone,
  ClientClosed,
  ClusterReplaced,
  Deadlock,
  HoldfastError,
  InDoubt,
  LockLost,
  NotAcquired,
  PayloadMismatch,
  Pending,
  RecordsLost,
  Refused,
  ResultNotReadable,
  ResultNotStorable,
  Sealed,
  UnknownOutcome,
  Unreachable,
  Unsuitable,
}))
  Object.defineProperty(kind, "name", { value });

/** The warnings of one topic that are all shown. After them, only the 100th, 1,000th and so on are. */
const WARNINGS_SHOWN = 10;
/** The count of a topic begins again after this time without a warning. */
const WARNINGS_QUIET_MS = 60_000;
const warningsOfTopic = new Map<string, { count: number; at: number }>();

/** Emit a warning. One that a batch can repeat has a `topic`, which is a constant, and is summarized. */
export function warn(message: string, topic?: string): void {
  if (topic) {
    const [earlier, at] = [warningsOfTopic.get(topic), performance.now()];
    const count = earlier && at < earlier.at + WARNINGS_QUIET_MS ? earlier.count + 1 : 1;
    warningsOfTopic.set(topic, { count, at });
    if (count > WARNINGS_SHOWN && !/^10+$/.test(String(count))) return;
    if (count >= WARNINGS_SHOWN)
      message += ` (${count} such warnings so far; further ones are summarized)`;
  }
  emitWarning(message);
}

/** Pass a warning to the process. A program may have replaced `process.emitWarning` with its logger, whose error must end no work here. */
export function emitWarning(warning: string | Error): void {
  try {
    process.emitWarning(warning, "HoldfastWarning");
  } catch (error) {
    const text = typeof warning === "string" ? warning : warning.message;
    process.stderr.write(
      `HoldfastWarning: ${text} (process.emitWarning threw ${inspect(error)})\n`,
    );
  }
}

const REFUSALS = new Map([
  ["held", NotAcquired],
  ["wait_timeout", NotAcquired],
  ["closed", NotAcquired],
  ["deadlock", Deadlock],
  ["already_done", AlreadyDone],
  ["declined", AlreadyDone],
  ["in_doubt", InDoubt],
  ["payload_mismatch", PayloadMismatch],
  ["cluster_replaced", ClusterReplaced],
]);

export function errorFromProblem(problem: Problem, subject: string): HoldfastError {
  if (problem.code === "cluster_replaced" && problem.field === "verify")
    return new RecordsLost(problem, subject);
  if (problem.code === "cluster_replaced" && problem.field === "seal")
    return new Sealed(problem, subject);
  return new (REFUSALS.get(problem.code) ?? Refused)(problem, subject);
}
