// Key templates such as `payments/{payment}/collect`, rendered as the Python client does.

import { inspect } from "node:util";
import { Decimal, describeType, formatDecimal } from "./values.js";

export class Template {
  /** The texts before, between and after the placeholders. */
  readonly #literals: string[];
  readonly paths: string[];

  constructor(readonly text: string) {
    const parts = typeof text === "string" ? text.split(/\{([\p{L}_$][\p{L}\d_$.]*)\}/u) : [];
    this.#literals = parts.filter((_, index) => index % 2 === 0);
    this.paths = parts.filter((_, index) => index % 2 === 1);
    if (parts.length === 0 || /[{}]/.test(this.#literals.join(""))) {
      throw new TypeError(
        `a key template looks like 'payments/{payment}/collect', not ${inspect(text)}`,
      );
    }
  }

  get prefix(): string {
    return this.#literals[0] as string;
  }

  render(args: object): string {
    const texts = this.paths.map((path, index) => {
      const value = readPath(args, path);
      const isExact = typeof value === "bigint" || Number.isSafeInteger(value);
      if (!(isExact || value instanceof Decimal || (typeof value === "string" && value))) {
        const found = value === "" ? "empty" : value === null ? "null" : describeType(value);
        throw new TypeError(
          `{${path}} in '${this.text}' is ${found}; pass a string, a safe integer or a bigint`,
        );
      }
      return `${value instanceof Decimal ? formatDecimal(value) : value}${this.#literals[index + 1]}`;
    });
    return this.prefix + texts.join("");
  }

  /** Return the shortest non-empty values that give `key`, or undefined if there are none. */
  split(key: string): string[] | undefined {
    if (this.paths.length === 0) return key === this.text ? [] : undefined;
    const suffix = this.#literals.at(-1) as string;
    if (!key.startsWith(this.prefix) || !key.endsWith(suffix)) return undefined;
    const inner = key.slice(0, key.length - suffix.length);
    const values = [];
    let start = this.prefix.length;
    for (const literal of this.#literals.slice(1, -1)) {
      const found = inner.indexOf(literal, start + 1);
      if (found < 0) return undefined;
      values.push(inner.slice(start, found));
      start = found + literal.length;
    }
    return start < inner.length ? [...values, inner.slice(start)] : undefined;
  }
}

/** Return the value at a path such as `order.id`. */
export function readPath(args: object, path: string): unknown {
  return path
    .split(".")
    .reduce((value: unknown, name) => (value as Record<string, unknown> | undefined)?.[name], args);
}
