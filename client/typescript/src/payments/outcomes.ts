// The outcomes of a payment. Even a decline is returned, so an error always means that the outcome is unknown.

import { inspect } from "node:util";
import { checkRange } from "../options.js";
import { describeType, isPlainObject, listProperties } from "../values.js";
import { CHECK_AFTER_MS, CHECK_AFTER_MS_MAX } from "../wire.js";

/** The provider has accepted the payment, and will decide later. It is not sent again. */
export interface Processing {
  status: "processing";
  /** How long `reconcile` waits before it asks the provider again. The default is an hour. */
  checkAfterMs?: number;
  /**
   * What the caller needs to continue the payment, such as a checkout URL or a client secret. In the outcome that a call
   * returns, the property is not enumerable, so it is never stored, printed or compared. A spread and `JSON.stringify`
   * leave it out too, so read `outcome.action` to pass it on.
   */
  action?: unknown;
}

/** The provider has refused the payment. It is not sent again, but may still become paid, say after authentication. */
export interface Declined {
  status: "declined";
  /** The provider's code or message, which is cut to one line of 200 bytes. `not_found` if the provider got no request. */
  reason: string;
}

/** The provider has moved the money. */
export interface Paid {
  status: "paid";
  /** The provider's id of the payment: printable text of at most 255 bytes. */
  reference: string;
}

/** The money has moved and has been taken back, as when a debit bounces. */
export interface Reversed {
  status: "reversed";
  reason: string;
}

/** An outcome that `book` gets. */
export type Decision = Declined | Paid | Reversed;

/** What a provider says of a payment. The usual order is processing, declined, paid, reversed. */
export type Outcome = Processing | Decision;

/** Returned by `find` if a request may have gone out, and `find` cannot tell what became of it. */
export const UNKNOWN: unique symbol = Symbol.for("holdfast.UNKNOWN");

const REFERENCE_BYTES_MAX = 255;
const REASON_BYTES_MAX = 200;
const FIELDS = new Map([
  ["processing", "checkAfterMs"],
  ["declined", "reason"],
  ["paid", "reference"],
  ["reversed", "reason"],
]);

/** @internal Return a checked copy of an outcome. Further properties are refused, because a provider's own object has a `status` too. */
export function checkOutcome(given: unknown): Outcome {
  const field = isPlainObject(given) && FIELDS.get(given.status as string);
  const allowed = ["status", field, field === "checkAfterMs" && "action"];
  if (!field || listProperties(given).some(([name]) => !allowed.includes(name))) {
    const shown = isPlainObject(given)
      ? `an object with ${inspect(Object.keys(given).slice(0, 5))} and the status ${inspect(given.status, { depth: 0 })}`
      : given === null || given === UNKNOWN || typeof given === "boolean"
        ? String(given)
        : describeType(given);
    throw new TypeError(
      `${shown} is no outcome; return { status: "paid", reference }, { status: "declined", reason }, { status: "processing" } or { status: "reversed", reason }`,
    );
  }
  const { status, [field]: value } = given;
  if (status === "processing") {
    const checkAfterMs = (value ?? CHECK_AFTER_MS) as number;
    checkRange(field, checkAfterMs, 0, CHECK_AFTER_MS_MAX);
    const processing: Processing = { status, checkAfterMs };
    return Object.defineProperty(processing, "action", { value: given.action, writable: true });
  }
  if (typeof value !== "string")
    throw new TypeError(
      `a ${status} outcome needs a string as ${field}, not ${describeType(value)}`,
    );
  if (status !== "paid") return { status, reason: shortenReason(value) } as Declined | Reversed;
  if (isReference(value)) return { status, reference: value };
  throw new TypeError(
    `the reference must be printable text of 1 to ${REFERENCE_BYTES_MAX} bytes, not ${inspect(value.slice(0, 80))}; pass the provider's id of the payment`,
  );
}

/** @internal */
export function isReference(text: string): boolean {
  const isPrintable = /^[^\p{C}\p{Z}]+$/u.test(text.replaceAll(" ", ""));
  return isPrintable && Buffer.byteLength(text) <= REFERENCE_BYTES_MAX;
}

/** @internal Return a reason as one line within the limit, cut between characters. */
export function shortenReason(text: string): string {
  const line = Array.from(text.slice(0, REASON_BYTES_MAX + 1), (each) => (each < " " ? " " : each))
    .join("")
    .replace(/\p{Surrogate}/gu, "?");
  return line.slice(0, new TextEncoder().encodeInto(line, new Uint8Array(REASON_BYTES_MAX)).read);
}
