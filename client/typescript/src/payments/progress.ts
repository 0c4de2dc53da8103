// The recorded state of one payment, its transitions, and its stored forms (docs/reference/once-protocol.md).
//
// Invariants: the outcome only moves forward, so a stale answer of the provider cannot undo a newer one. An outcome is in
// `unbooked` from before `book` gets it until the key is done. Only a booked payment is stored as a result; the other
// outcomes are stored as errors, which no client takes for success.

import { readTagged, TAG } from "../encoding.js";
import { isPlainObject } from "../values.js";
import { checkOutcome, type Decision, isReference, shortenReason } from "./outcomes.js";

/** The stored names of the decisions, in the order in which they advance. */
const NAMES = { declined: "Declined", paid: "Paid", reversed: "Reversed" };
const IN_ORDER = Object.keys(NAMES);

export interface Progress {
  /** The most advanced outcome so far. There is none while the payment is unknown or processing. */
  outcome?: Decision;
  /** The outcomes that `book` must still get, in order. */
  unbooked: Decision[];
  /** The id of a second charge that the provider has reported. An operator must then resolve the key. */
  secondReference?: string;
  /** The reference under which a reversed payment was paid. */
  reversedReference?: string;
  /** The result with which `once` or an operator has finished the key. It may be no reference at all. */
  foreignResult?: string;
}

/**
 * Return the state after the provider has reported `found`. That is `progress` itself if nothing changes.
 *
 * @param hasWholeHistory False if earlier state may be lost or expired. The payment may then have been booked already.
 */
export function advance(progress: Progress, found: Decision, hasWholeHistory: boolean): Progress {
  const { outcome: known, unbooked, secondReference } = progress;
  const isOwn = known?.status === "paid" && progress.foreignResult === undefined;
  const reference = isOwn ? known.reference : progress.reversedReference;
  if (found.status === "paid" && (reference ?? found.reference) !== found.reference)
    return secondReference ? progress : { ...progress, secondReference: found.reference };
  if (known && IN_ORDER.indexOf(found.status) <= IN_ORDER.indexOf(known.status)) return progress;
  const wasNeverBooked = found.status === "reversed" && hasWholeHistory && known?.status !== "paid";
  return {
    outcome: found,
    unbooked: [...unbooked, wasNeverBooked ? { ...found, status: "declined" } : found],
    secondReference,
    reversedReference: reference,
  };
}

/** Return the note that is stored with a key until its payment is finished. */
export function encodeNote(progress: Progress): string {
  const content = {
    outcome: toPair(progress.outcome as Decision),
    unbooked: progress.unbooked.map(toPair),
    second_reference: progress.secondReference,
    reference: progress.reversedReference,
  };
  return JSON.stringify({ [TAG]: ["$payment", content] });
}

/** Return the result with which a key is finished. */
export function encodeResult({ outcome, foreignResult, reversedReference }: Progress): string {
  if (foreignResult !== undefined) return foreignResult;
  const [name, text] = toPair(outcome as Decision);
  const error = ["$error", name, { message: text, reference: reversedReference }];
  return JSON.stringify({ [TAG]: outcome?.status === "paid" ? text : error });
}

/** Return the state that a key's note records, or throw if the note is damaged. The note of a reopened key is its result. */
export function decodeNote(note: string | undefined): Progress {
  if (!note) return { unbooked: [] };
  const tagged = readTagged(note);
  const [form, content] = Array.isArray(tagged) ? tagged : [];
  if (form !== "$payment" && form !== "$resolved") return decodeFinished(note);
  if (typeof content === "string")
    return { ...decodeFinished(content), unbooked: [decodeResult(content)] };
  return {
    outcome: fromPair(content.outcome),
    unbooked: content.unbooked.map(fromPair),
    secondReference: content.second_reference ?? undefined,
    reversedReference: content.reference ?? undefined,
  };
}

/** Return the outcome of a finished key. A result of `once` or of an operator is paid, and a stored error is declined. */
export function decodeResult(result: string): Decision {
  const tagged = readTagged(result);
  if (Array.isArray(tagged) && tagged[0] === "$error") {
    const [, name, content] = tagged;
    const isOwn = [NAMES.declined, NAMES.reversed].includes(name);
    const reason = isOwn && typeof content?.message === "string" ? content.message : name;
    return {
      status: name === NAMES.reversed ? "reversed" : "declined",
      reason: shortenReason((typeof reason === "string" && reason) || (isOwn ? "" : "Exception")),
    };
  }
  const value = tagged ?? (/^\s*"/.test(result) ? readTagged(`{"${TAG}":${result}}`) : undefined);
  const reference = typeof value === "string" ? value : result;
  return { status: "paid", reference: isReference(reference) ? reference : "unknown" };
}

function decodeFinished(result: string): Progress {
  const progress: Progress = { outcome: decodeResult(result), unbooked: [] };
  if (progress.outcome?.status === "reversed") {
    const [, , content] = readTagged(result) as unknown[];
    if (isPlainObject(content) && typeof content.reference === "string")
      progress.reversedReference = content.reference;
  }
  return encodeResult(progress) === result ? progress : { ...progress, foreignResult: result };
}

function toPair(outcome: Decision): [name: string, text: string] {
  return [NAMES[outcome.status], outcome.status === "paid" ? outcome.reference : outcome.reason];
}

function fromPair([name, text]: [string, string]): Decision {
  const status = Object.entries(NAMES).find(([, each]) => each === name)?.[0];
  return checkOutcome({ status, [status === "paid" ? "reference" : "reason"]: text }) as Decision;
}
