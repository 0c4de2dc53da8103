// Key templates such as `payments/{payment}/collect`, rendered as the Python client does.

import { inspect } from "node:util";
import { Decimal, describeType, formatDecimal } from "./values.js";

/** Whether `Value` has the property path `Path`. A type whose properties are unknown has every path. */
type HasPath<Value, Path extends string> = unknown extends Value
  ? true
  : Value extends object
    ? [keyof Value] extends [never]
      ? true
      : Path extends keyof Value | `${keyof Value & number}`
        ? true
        : Path extends `${infer Name}.${infer Rest}`
          ? Name extends keyof Value
            ? HasPath<Value[Name], Rest>
            : Name extends `${keyof Value & number}`
              ? HasPath<Value[keyof Value & number], Rest>
              : false
          : false
    : false;

type ListUnknownPaths<Args, Path extends string> = Path extends unknown
  ? string extends Path
    ? never
    : true extends HasPath<Args, Path>
      ? never
      : Path
  : never;

type ListPlaceholders<Text> = Text extends `${string}{${infer Path}}${infer Rest}`
  ? Path | ListPlaceholders<Rest>
  : never;

/** `Given` if `Args` has all of `Paths`, and otherwise a text that the compiler's error shows. */
type RequirePaths<Args, Paths extends string, Given> = [ListUnknownPaths<Args, Paths>] extends [
  never,
]
  ? Given
  : `the arguments have no '${ListUnknownPaths<Args, Paths>}'`;

/** A path such as `order.id`, which must exist in `Args` if it is a literal. */
export type PathOf<Args, Path extends string> = RequirePaths<NoInfer<Args>, Path, Path>;

/** A key template, whose placeholders must exist in `Args` if it is a literal. */
export type TemplateOf<Args, Text extends string> = RequirePaths<
  NoInfer<Args>,
  ListPlaceholders<Text>,
  Text
>;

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

  /** The text without the names of the placeholders, which templates that give the same keys have in common. */
  get pattern(): string {
    return this.#literals.join("{}");
  }

  render(args: object, writeDecimal = formatDecimal): string {
    const texts = this.paths.map((path, index) => {
      const value = readPath(args, path);
      const isExact = typeof value === "bigint" || Number.isSafeInteger(value);
      if (!(isExact || value instanceof Decimal || (typeof value === "string" && value))) {
        const found = value === "" ? "empty" : value === null ? "null" : describeType(value);
        throw new TypeError(
          `{${path}} in '${this.text}' is ${found}; pass a string, a safe integer or a bigint`,
        );
      }
      return `${value instanceof Decimal ? writeDecimal(value) : value}${this.#literals[index + 1]}`;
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

/** Return whether a path leads to a property, even an undefined one, or ends early at one that is null or undefined. */
export function hasPath(args: object, path: string): boolean {
  let value: unknown = args;
  for (const name of Object.hasOwn(args, path) ? [] : path.split(".")) {
    if (value === null || value === undefined) break;
    if (!(name in Object(value))) return false;
    value = (value as Record<string, unknown>)[name];
  }
  return true;
}

/** Return the value at a path such as `order.id`. */
export function readPath(args: object, path: string): unknown {
  return path
    .split(".")
    .reduce((value: unknown, name) => (value as Record<string, unknown> | undefined)?.[name], args);
}
