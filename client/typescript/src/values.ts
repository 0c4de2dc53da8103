// Stand-ins for the types of a Python worker that JavaScript lacks.

import { inspect, types } from "node:util";

const DECIMAL = /^([+-]?)(?=\.?\d)(\d*)(?:\.(\d*))?(?:e([+-]?\d{1,4}))?$/i;
const ISO_DATE = /^\d{4}-\d\d-\d\d$/;
const ISO_TIME = /^(\d{4}-\d\d-\d\dT)?\d\d:\d\d:\d\d(\.\d{6})?([+-]\d\d:\d\d)?$/;

/** An exact decimal number, such as `new Decimal("19.99")`. It has no arithmetic. */
export class Decimal {
  constructor(readonly text: string) {
    if (typeof text !== "string" || !DECIMAL.test(text)) {
      throw new TypeError(`a Decimal takes text such as '19.99', not ${inspect(text)}`);
    }
  }

  /** @internal Return the digits without zeros at their ends, and the number of places before the point. */
  normalize(): { sign: string; digits: string; point: number } {
    const [, sign, whole = "", fraction = "", exponent = "0"] = DECIMAL.exec(this.text) ?? [];
    const digits = (whole + fraction).replace(/^0+/, "");
    const point = digits.length - fraction.length + Number(exponent);
    // The pattern /0+$/ would take quadratic time for a long run of zeros before another digit.
    let end = digits.length;
    while (digits[end - 1] === "0") end--;
    return { sign: sign === "-" ? sign : "", digits: digits.slice(0, end), point };
  }

  toString(): string {
    return this.text;
  }

  toJSON(): string {
    return this.text;
  }
}

/** A number that Python has as a `float`. Without this, `10.0` counts as the integer 10. */
export class Float {
  constructor(readonly value: number) {
    if (typeof value !== "number")
      throw new TypeError(`a Float takes a number, not ${inspect(value)}`);
  }

  valueOf(): number {
    return this.value;
  }

  toJSON(): number {
    return this.value;
  }
}

/** A `date`, `time` or `datetime` that no `Date` can hold, as Python's `isoformat()` writes it. */
export class IsoTime {
  constructor(readonly text: string) {
    if (typeof text !== "string" || !(ISO_DATE.test(text) || ISO_TIME.test(text))) {
      throw new TypeError(
        `an IsoTime takes text such as '2026-01-31' or '2026-01-31T12:00:00.000001+00:00', not ${inspect(text)}`,
      );
    }
  }

  toString(): string {
    return this.text;
  }

  toJSON(): string {
    return this.text;
  }
}

/** A Python `timedelta`. */
export class Duration {
  constructor(readonly microseconds: bigint) {
    if (typeof microseconds !== "bigint")
      throw new TypeError(
        `a Duration takes microseconds as a bigint, not ${inspect(microseconds)}`,
      );
  }
}

/** Write a decimal without an exponent and without trailing zeros. */
export function formatDecimal(value: Decimal): string {
  const { sign, digits, point } = value.normalize();
  if (!digits) return `${sign}0`;
  if (point <= 0) return `${sign}0.${"0".repeat(-point)}${digits}`;
  if (point >= digits.length) return sign + digits.padEnd(point, "0");
  return `${sign}${digits.slice(0, point)}.${digits.slice(point)}`;
}

/** Write a decimal in the plain form of Python's lock keys: zero has no sign, and a value below a millionth has an exponent. */
export function formatPlainDecimal(value: Decimal): string {
  const { digits, point } = value.normalize();
  if (!digits) return "0";
  return point > -6 ? formatDecimal(value) : formatScientific(value);
}

/** Write a decimal other than zero with an exponent, as in `1.5E-7`. */
export function formatScientific(value: Decimal): string {
  const { sign, digits, point } = value.normalize();
  const fraction = digits.length > 1 ? `.${digits.slice(1)}` : "";
  return `${sign}${digits[0]}${fraction}E${point > 0 ? "+" : ""}${point - 1}`;
}

/** Write an instant as Python's `isoformat()` does in UTC. */
export function formatInstant(value: Date): string {
  return value
    .toISOString()
    .replace(/\.(\d{3})Z$/, (_, ms) => `${ms === "000" ? "" : `.${ms}000`}+00:00`);
}

export function isPlainObject(value: unknown): value is Record<string, unknown> {
  if (typeof value !== "object" || value === null) return false;
  const prototype = Object.getPrototypeOf(value);
  return prototype === null || Object.getPrototypeOf(prototype) === null; // also from another realm, as under Jest
}

/** Return the properties of an object. As in JSON, one that is undefined is absent. */
export function listProperties(value: object): [string, unknown][] {
  return Object.entries(value).filter(([, each]) => each !== undefined);
}

/** The depth beyond which a value counts as cyclic. */
const COPY_DEPTH_MAX = 32;

/** Return a deep copy that has the same digest and stored text, or undefined if the value has an object of a further class. */
export function copyPlainData<T extends object>(given: T): T | undefined {
  let isPlain = true;
  const copy = (value: unknown, depth: number): unknown => {
    if (Object(value) !== value || !(isPlain &&= depth < COPY_DEPTH_MAX)) return value;
    if (Array.isArray(value)) return value.map((each) => copy(each, depth + 1));
    if (types.isDate(value)) return new Date(value);
    if (types.isUint8Array(value)) return Buffer.from(value);
    if (types.isSet(value)) return new Set(copy([...value], depth) as unknown[]);
    if (types.isMap(value)) return new Map(copy([...value], depth) as [unknown, unknown][]);
    if (!isPlainObject(value)) {
      isPlain &&= [Decimal, Float, IsoTime, Duration].some((each) => value instanceof each);
      return value;
    }
    const copied = { ...value };
    // A path of `payload` can read a property that is not enumerable.
    for (const name of Object.getOwnPropertyNames(value)) {
      isPlain &&= Object.hasOwn(copied, name);
      if (isPlain) copied[name] = copy(copied[name], depth + 1);
    }
    return copied;
  };
  const copied = copy(given, 0) as T;
  return isPlain ? copied : undefined;
}

/** Return a deep copy of the arguments of a payment. An object of a further class, which cannot be stored, is shared. */
export function copyArguments<T>(value: T): T {
  const copyAll = (items: Iterable<unknown>) => Array.from(items, copyArguments);
  if (Array.isArray(value)) return copyAll(value) as T;
  if (types.isDate(value)) return new Date(value) as T;
  if (types.isUint8Array(value)) return Uint8Array.prototype.slice.call(value) as T;
  if (types.isSet(value)) return new Set(copyAll(value)) as T;
  if (types.isMap(value)) return new Map(copyAll(value) as [unknown, unknown][]) as T;
  if (!isPlainObject(value)) return value;
  // Only enumerable properties are stored, so a later attempt would not see the others either.
  const entries = Object.entries(value).map(([name, each]) => [name, copyArguments(each)]);
  return Object.fromEntries(entries) as T;
}

/** Return whether a value is what a lookup gives when it finds nothing, such as null, 0, `""`, `[]` or `{ data: [] }`. */
export function isEmpty(value: unknown): boolean {
  if (types.isMap(value) || types.isSet(value)) return value.size === 0;
  if (Array.isArray(value)) return value.every((each) => each === undefined);
  if (types.isUint8Array(value)) return value.length === 0;
  if (isPlainObject(value)) {
    const page = value.id === undefined && [value.data, value.rows].find(Array.isArray);
    return (page || listProperties(value)).length === 0;
  }
  if (value instanceof Decimal || value instanceof Float) return Number(value) === 0;
  return typeof value === "string" ? !value.trim() : !value;
}

export function describeType(value: unknown): string {
  return (typeof value === "object" && value?.constructor?.name) || typeof value;
}
