// The digest of a call's arguments, by which `once` tells a duplicate from a different request under the same key.
//
// Invariant: digests are stored for weeks and shared with other languages, so this encoding never changes.

import { createHash } from "node:crypto";
import { types } from "node:util";
import {
  Decimal,
  describeType,
  Duration,
  Float,
  formatDecimal,
  formatInstant,
  formatScientific,
  IsoTime,
  isPlainObject,
  listProperties,
} from "./values.js";

/** Return the digest of named values. One that is undefined or equals its default is left out. */
export function computeDigest(
  values: [string, unknown][],
  defaults: Record<string, unknown> = {},
): string {
  let text = "";
  for (const [name, value] of values.toSorted(([a], [b]) => compareCodePoints(a, b))) {
    if (value === undefined) continue;
    try {
      const encoded = encode(value);
      if (!Object.hasOwn(defaults, name) || encoded !== encode(defaults[name]))
        text += `${name}=${encoded}`;
    } catch (cause) {
      const remedy = "pass plain data, or list the arguments that identify the request in payload";
      throw new TypeError(
        `argument '${name}' cannot be compared between calls: ${(cause as Error).message}; ${remedy}`,
        { cause },
      );
    }
  }
  return createHash("sha256").update(text).digest("hex").slice(0, 32);
}

function encode(value: unknown): string {
  if (value === null || value === undefined) return "None;";
  if (typeof value === "boolean") return value ? "True;" : "False;";
  if (typeof value === "string" && !value.isWellFormed())
    throw new TypeError("a string has half of a surrogate pair");
  if (typeof value === "string") return `s${[...value].length}:${value}`;
  if (typeof value === "bigint" || Number.isSafeInteger(value)) return `i${value};`;
  if (Number.isInteger(value))
    throw new TypeError("an integer beyond 2**53 has lost digits unless it is a bigint");
  if (typeof value === "number" || value instanceof Float) return `f${encodeFloat(Number(value))};`;
  if (value instanceof Decimal) return `d${encodeDecimal(value)};`;
  if (value instanceof IsoTime) return `t${encodeTime(value.text)};`;
  if (value instanceof Duration) return `p${value.microseconds};`;
  if (types.isDate(value)) return `t${formatInstant(value)};`;
  if (types.isUint8Array(value)) return `b${Buffer.from(value).toString("hex")};`;
  if (Array.isArray(value)) return `[${Array.from(value, encode).join("")}]`;
  if (types.isSet(value))
    return `<${Array.from(value, encode).toSorted(compareCodePoints).join("")}>`;
  if (!types.isMap(value) && !isPlainObject(value))
    throw new TypeError(`${describeType(value)} has no stable encoding`);
  const entries = types.isMap(value) ? [...value] : listProperties(value);
  return `{${entries
    .map(([key, each]) => encode(key) + encode(each))
    .toSorted(compareCodePoints)
    .join("")}}`;
}

/** Python's `float.hex()`, without a negative zero. */
function encodeFloat(value: number): string {
  if (Number.isNaN(value)) return "nan";
  if (value === 0) return "0x0.0p+0";
  if (value < 0) return `-${encodeFloat(-value)}`;
  if (value === Infinity) return "inf";
  const bytes = Buffer.alloc(8);
  bytes.writeDoubleBE(value);
  const biased = bytes.readUInt16BE() >> 4;
  const exponent = Math.max(biased, 1) - 1023;
  return `0x${biased ? 1 : 0}.${bytes.toString("hex").slice(3)}p${exponent < 0 ? "" : "+"}${exponent}`;
}

/** The scientific string of the General Decimal Arithmetic, without trailing zeros. */
function encodeDecimal(value: Decimal): string {
  const { digits, point } = value.normalize();
  if (!digits) return "0";
  return point <= digits.length && point > -6 ? formatDecimal(value) : formatScientific(value);
}

/** An instant is converted to UTC. Its microseconds bypass `Date`. */
function encodeTime(given: string): string {
  const text = given.replace(".000000", "");
  const [, seconds, fraction = "", offset] = /^(.+T[\d:]{8})(\.\d+)?([+-].+)$/.exec(text) ?? [];
  return offset ? formatInstant(new Date(seconds + offset)).replace("+", `${fraction}+`) : text;
}

/** JavaScript's own order, by UTF-16 units, differs above U+FFFF. */
function compareCodePoints(a: string, b: string): number {
  return Buffer.compare(Buffer.from(a), Buffer.from(b));
}
