// The key templates of one client, each of which belongs to one function.
//
// Two functions with one template share their keys, so a refund would return the stored outcome of its charge, and move no money.

import { isDeepStrictEqual } from "node:util";
import type { Template } from "./template.js";

/** A program may build a template for each job. The oldest are forgotten. */
const TEMPLATES_MAX = 10_000;

type AnyFunction = (...args: never[]) => unknown;

interface Identity {
  name: string;
  handler: WeakRef<AnyFunction>;
  /** The names and source texts of the handler and its helpers, which stay the same when it is defined again, as for each request. */
  texts: string[];
}

/** @internal */
export class TemplateOwners {
  readonly #owners = new Map<string, Identity>();

  /**
   * Give `template` to `handler`, or throw if another function has a template that gives the same keys.
   *
   * All functions that one wrapper returns look alike, so `helpers`, which are `find` and `book` or `recover`, count too.
   * An edited handler is another function, so a development server that reloads one must create the client again too.
   */
  claim(template: Template, handler: AnyFunction, helpers: readonly unknown[]): void {
    const texts = [handler, ...helpers]
      .filter((each) => typeof each === "function")
      .flatMap((each) => [each.name, Function.prototype.toString.call(each)]);
    const claimant = { name: handler.name, handler: new WeakRef(handler), texts };
    const owner = this.#owners.get(template.pattern) ?? claimant;
    if (owner.handler.deref() !== handler && !isDeepStrictEqual(owner.texts, texts)) {
      throw new TypeError(
        `two functions, ${describe(owner)} and ${describe(claimant)}, have the key template '${template.text}', so a call of one would return the stored result of the other; ` +
          "give each a template of its own, such as 'orders/{order}/collect' and 'orders/{order}/refund'. If you have edited and reloaded one function, create its client again too",
      );
    }
    this.#owners.set(template.pattern, claimant);
    if (this.#owners.size > TEMPLATES_MAX)
      this.#owners.delete(this.#owners.keys().next().value as string);
  }
}

function describe({ name }: Identity): string {
  return name ? `'${name}'` : "one without a name";
}
