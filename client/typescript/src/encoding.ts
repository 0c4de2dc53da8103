// The stored text of results, final errors and kept arguments.
//
// A value is plain JSON if that restores it, and otherwise in the tagged form `{"$holdfast":[type,content]}`. Stored text
// only selects among the types below and the classes of `final`.

import { types } from "node:util";
import {
  Decimal,
  describeType,
  Duration,
  Float,
  formatInstant,
  IsoTime,
  isPlainObject,
  listProperties,
} from "./values.js";
import { TEXT_BYTES_MAX } from "./wire.js";

export type ErrorClass = abstract new (...args: never[]) => Error;

const TAG = "$holdfast";
export const ERROR_PREFIX = `{"${TAG}":["$error",`;
/** A character takes at most 6 bytes in JSON, so an error always fits in a result. */
const ERROR_TEXT_LENGTH_MAX = 300;
const CREDENTIAL =
  /\b(?:[sr]k_(?:live|test)|whsec|\w{2,4}_\w{1,80}?_secret)_[\w*]+|(?<=\b(?:Bearer|Basic) )[\w.~+/=-]{12,}|(?<=:\/\/)[^\s/:@]*:[^\s/@]+(?=@)|(?<=(?:secret|password|api[_-]?key|token)(?:=|"\s?:\s?"))[^\s"'&,]+/gi;

/** Return the text of a result. `undefined` is stored as null. */
export function encodeResult(value: unknown): string {
  return checkSize(encodeValue(value));
}

/** Return a stored result. Text that is not JSON, as from an operator, is returned as it is. */
export function decodeResult(text: string): unknown {
  let data: unknown;
  try {
    data = parseJson(text);
  } catch (error) {
    if (text.startsWith(`{"${TAG}":`)) throw error;
    return text;
  }
  return text.startsWith(`{"${TAG}":`) ? decodeValue(data) : data;
}

export function encodeArguments(values: [string, unknown][]): string {
  return checkSize(
    `{${values.map(([name, each]) => `${JSON.stringify(name)}:${encodeValue(each)}`).join(",")}}`,
  );
}

export function decodeArguments(text: string): Record<string, unknown> {
  const data = parseJson(text);
  if (!isPlainObject(data)) throw new TypeError("the kept arguments are not a JSON object");
  return Object.fromEntries(Object.entries(data).map(([name, each]) => [name, decodeValue(each)]));
}

/** Return the text of a final error: the name of its listed class, its message without credentials, and its `code`. */
export function encodeError(error: Error, kind: ErrorClass): string {
  const { code } = error as { code?: unknown };
  const attributes = typeof code === "string" ? { code: cleanText(code) } : undefined;
  const content = { message: cleanText(String(error.message)), attributes };
  return JSON.stringify({ [TAG]: ["$error", kind.name, content] });
}

/** Return a stored error as an instance of one of `classes`. Its constructor does not run. */
export function decodeError(text: string, classes: readonly ErrorClass[]): Error {
  const [, name, content] = JSON.parse(text)[TAG];
  const names = [name, ...(content.classes ?? []).map((each: string) => each.split(/[:.]/).at(-1))];
  const kind = names.map((each) => classes.find((listed) => listed.name === each)).find(Boolean);
  if (!kind)
    throw new TypeError(`the stored error is a ${name}; add a class of that name to final`);
  const error = Reflect.construct(Error, [content.message ?? name], kind);
  const attributes = Object.entries(content.attributes ?? {})
    .filter(([key, each]) => !(key in error) && (!Array.isArray(each) || each[0] === "Decimal"))
    .map(([key, each]) => [key, untag(each)]);
  for (const [key, value] of [...attributes, ["name", name]]) {
    Object.defineProperty(error, key, {
      value,
      writable: true,
      configurable: true,
      enumerable: key !== "name",
    });
  }
  return error;
}

function cleanText(text: string): string {
  const start = text
    .slice(0, TEXT_BYTES_MAX)
    .replace(CREDENTIAL, "[redacted]")
    .slice(0, ERROR_TEXT_LENGTH_MAX);
  return start.replace(/\p{Surrogate}/gu, "\ufffd");
}

function checkSize(text: string): string {
  const size = Buffer.byteLength(text);
  if (size > TEXT_BYTES_MAX)
    throw new RangeError(`it takes ${size} bytes, and the limit is ${TEXT_BYTES_MAX}`);
  return text;
}

function encodeValue(value: unknown): string {
  return isPlainData(value) ? writeJson(value) : writeJson({ [TAG]: tag(value) });
}

function decodeValue(data: unknown): unknown {
  return isPlainObject(data) && Object.keys(data)[0] === TAG ? untag(data[TAG]) : data;
}

function isPlainData(value: unknown): boolean {
  if (Array.isArray(value)) return value.every(isPlainData);
  if (isPlainObject(value))
    return listProperties(value)[0]?.[0] !== TAG && Object.entries(value).flat().every(isPlainData);
  if (typeof value === "string") return !/\p{Surrogate}/u.test(value);
  if (typeof value === "number") return Math.abs(value) <= Number.MAX_SAFE_INTEGER;
  return value === null || ["undefined", "boolean", "bigint"].includes(typeof value);
}

/** `JSON.stringify` for plain data with integers of any size. */
function writeJson(value: unknown): string {
  if (typeof value === "bigint") return String(value);
  if (Array.isArray(value)) return `[${Array.from(value, writeJson).join(",")}]`;
  if (!isPlainObject(value)) return JSON.stringify(value ?? null);
  return `{${listProperties(value)
    .map(([key, each]) => `${JSON.stringify(key)}:${writeJson(each)}`)
    .join(",")}}`;
}

/** `JSON.parse` that returns an integer beyond 2**53 as a bigint, instead of rounding it. */
function parseJson(text: string): unknown {
  const data = JSON.parse(text);
  if (!/\d{16}/.test(text)) return data;
  const marker = `${"#".repeat(text.length)}:`; // longer than any string of the text
  const marked = text.replace(/"(?:[^"\\]|\\.)*"|-?\d[\d.eE+-]*/g, (token) =>
    /^-?\d+$/.test(token) && !Number.isSafeInteger(Number(token)) ? `"${marker}${token}"` : token,
  );
  return JSON.parse(marked, (_, each) =>
    typeof each === "string" && each.startsWith(marker) ? BigInt(each.slice(marker.length)) : each,
  );
}

function tag(value: unknown): unknown {
  if (typeof value === "string" && !isPlainData(value))
    throw new TypeError("a string has half of a surrogate pair");
  if (value instanceof Float || (typeof value === "number" && !Number.isSafeInteger(value))) {
    return [
      "float",
      String(Number(value))
        .replace(/^-?\d+$/, "$&.0")
        .replace("Infinity", "inf")
        .toLowerCase(),
    ];
  }
  if (value instanceof Decimal) return ["Decimal", value.text];
  if (value instanceof IsoTime)
    return [
      value.text.includes("T") ? "datetime" : value.text[2] === ":" ? "time" : "date",
      value.text,
    ];
  if (types.isDate(value)) return ["datetime", formatInstant(value)];
  if (types.isUint8Array(value)) return ["bytes", Buffer.from(value).toString("hex")];
  if (Array.isArray(value)) return ["list", Array.from(value, tag)];
  if (types.isSet(value)) return ["set", Array.from(value, tag)];
  if (value instanceof Duration) return ["timedelta", [0, 0, value.microseconds]];
  if (types.isMap(value)) {
    // A dict with only text keys would come back as an object.
    const name = [...value.keys()].every((key) => typeof key === "string") ? "OrderedDict" : "dict";
    return [name, Array.from(value, (entry) => entry.map(tag))];
  }
  if (isPlainObject(value)) return ["dict", listProperties(value).map((entry) => entry.map(tag))];
  if (isPlainData(value)) return value;
  throw new TypeError(`${describeType(value)} is not plain data`);
}

function untag(tagged: unknown): unknown {
  if (!Array.isArray(tagged)) return tagged;
  const [name, content] = tagged;
  const untagEntries = (): [unknown, unknown][] =>
    content.map((entry: unknown[]) => entry.map(untag));
  switch (name) {
    case "float":
      return Number(content.replace("inf", "Infinity"));
    case "Decimal":
      return new Decimal(content);
    case "UUID":
      return content;
    case "bytes":
    case "$bytearray":
      return Buffer.from(content, "hex");
    case "datetime":
      return /:\d\d(\.\d{3}000)?[+-]\d\d:\d\d$/.test(content)
        ? new Date(content)
        : new IsoTime(content);
    case "date":
    case "time":
      return new IsoTime(content);
    case "timedelta": {
      const [days, seconds, microseconds] = content.map(BigInt) as [bigint, bigint, bigint];
      return new Duration((days * 86_400n + seconds) * 1_000_000n + microseconds);
    }
    case "list":
    case "tuple":
      return content.map(untag);
    case "set":
    case "frozenset":
      return new Set(content.map(untag));
    case "OrderedDict":
      return new Map(untagEntries());
    case "dict": {
      const entries = untagEntries();
      return entries.every(([key]) => typeof key === "string")
        ? Object.fromEntries(entries)
        : new Map(entries);
    }
  }
  if (name.startsWith("$")) throw new TypeError(`JavaScript has no ${name}`);
  // A class of the Python worker: a record with its fields, or a member of an enum with its value.
  if (!isPlainObject(content)) return untag(content);
  return Object.fromEntries(Object.entries(content).map(([field, each]) => [field, untag(each)]));
}
