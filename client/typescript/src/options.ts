// Checks of options, for callers whose code is not type-checked.

import { inspect } from "node:util";

/** Throw for an unknown option, because a misspelled one would silently take its default. */
export function checkNames(subject: string, options: object, known: string): void {
  if (typeof options !== "object" || options === null) {
    throw new TypeError(`${subject} takes an object of options, not ${inspect(options)}`);
  }
  for (const name of Object.keys(options)) {
    if (!known.split(", ").includes(name)) {
      throw new TypeError(`${subject} has no option '${name}'; its options are ${known}`);
    }
  }
}

/** Return `value` if it is a whole number from `min` to `max`, which may be `Infinity`. */
export function checkRange(name: string, value: number, min: number, max = Infinity): number {
  if ((Number.isInteger(value) || value === Infinity) && value >= min && value <= max) return value;
  const range = max === Infinity ? `${min} or more` : `from ${min} to ${max}`;
  throw new RangeError(`${name} must be a whole number, ${range}, not ${inspect(value)}`);
}

export function toList<T>(given: T | readonly T[]): readonly T[] {
  return Array.isArray(given) ? given : [given as T];
}
