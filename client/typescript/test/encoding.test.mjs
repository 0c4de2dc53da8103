// The digest and the stored texts, against the vectors that every client passes.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { computeDigest } from "../dist/digest.js";
import * as encoding from "../dist/encoding.js";
import { ListedErrors } from "../dist/final.js";
import { Decimal, Duration, Float, IsoTime } from "../dist/index.mjs";
import * as progress from "../dist/payments/progress.js";
import { Template } from "../dist/template.js";

const vectors = JSON.parse(
  readFileSync(new URL("../../../docs/reference/once-vectors.json", import.meta.url)),
);

const NOTATION = {
  $integer: BigInt,
  $float: (text) => new Float(Number(text.replace("inf", "Infinity"))),
  $decimal: (text) => new Decimal(text),
  $bytes: (text) => Buffer.from(text, "hex"),
  $uuid: String,
  $datetime: (text) => (/[+-]\d\d:\d\d$/.test(text) ? new Date(text) : new IsoTime(text)),
  $date: (text) => new IsoTime(text),
  $time: (text) => new IsoTime(text),
  $duration: (text) => new Duration(BigInt(text)),
  $tuple: (items) => items,
  $set: (items) => new Set(items),
  $map: (entries) => new Map(entries),
};

/** Return the value for a vector's notation. A float is read back as a number. */
function build(data, { isRead = false } = {}) {
  return JSON.parse(JSON.stringify(data), (_, each) => {
    const [name] = Object.keys(each ?? {});
    const value = Object.hasOwn(NOTATION, name) ? NOTATION[name](each[name]) : each;
    return isRead && value instanceof Float ? value.value : value;
  });
}

const digestOf = (value) => computeDigest([["value", value]]);

test("no group of vectors is empty", () => {
  for (const name of ["digests", "results", "errors", "kept_arguments"])
    assert.ok(vectors[name].length > 0);
});

for (const each of vectors.digests) {
  test(`digest: ${each.name}`, () => {
    assert.equal(
      computeDigest(Object.entries(build(each.arguments)), build(each.defaults ?? {})),
      each.digest,
    );
  });
}

for (const each of vectors.results) {
  test(`result: ${each.name}`, () => {
    const expected = build(each.value, { isRead: true });
    const text = encoding.encodeResult(build(each.value));
    assert.deepEqual(encoding.decodeResult(each.text), each.declared ? each.as_json : expected);
    assert.deepEqual(encoding.decodeResult(text), expected);
    if (each.json_only) assert.equal(text, each.text);
  });
}

for (const each of vectors.kept_arguments) {
  test(`kept arguments: ${each.name}`, () => {
    const args = build(each.arguments);
    assert.deepEqual(encoding.decodeArguments(each.text), each.declared ? each.as_json : args);
    if (!each.declared) assert.equal(encoding.encodeArguments(Object.entries(args)), each.text);
  });
}

class CardDeclined extends Error {}
class DebitBounced extends Error {}
const errors = new ListedErrors("k", [CardDeclined, DebitBounced]);

for (const each of vectors.errors) {
  test(`error: ${each.name}`, () => {
    const error = errors.decode(each.text);
    assert.deepEqual(
      [error.constructor.name, error.message],
      [each.class, each.message ?? each.class],
    );
    assert.deepEqual({ ...error }, build(each.attributes ?? {}));
    if (each.json_only && each.message) assert.equal(errors.classify(error).finalText, each.text);
  });
}

test("a stored error has no credential and fits in a result", () => {
  const error = new CardDeclined(
    `key sk_live_abc123 at https://u:hunter2@host ${"\0".repeat(9000)}`,
  );
  const long = Array.from({ length: 20 }, (_, index) => [`field${index}`, "\0".repeat(9000)]);
  Object.assign(error, { apiKey: "hunter3", hint: "try hunter3" }, Object.fromEntries(long));
  const text = errors.classify(error).finalText;
  assert.doesNotMatch(text, /abc123|hunter/);
  assert.ok(Buffer.byteLength(text) <= 4096);
});

test("a final error keeps its plain fields, under its name and under that of its class", () => {
  const fields = {
    code: "51",
    statusCode: 402,
    rate: 0.5,
    isSoft: true,
    param: null,
    id: 2n ** 70n,
  };
  const error = Object.assign(new CardDeclined("no"), fields, { raw: { a: 1 }, retry() {} });
  const named = new ListedErrors("k", { Refusal: CardDeclined });
  for (const { finalText } of [named.classify(error), errors.classify(error)]) {
    assert.ok(named.decode(finalText) instanceof CardDeclined);
    assert.deepEqual({ ...named.decode(finalText) }, fields);
  }
  const renamed = new ListedErrors("k", { Refusal: DebitBounced });
  assert.ok(renamed.decode(named.classify(error).finalText) instanceof DebitBounced);
  assert.throws(() => new ListedErrors("k", { "": CardDeclined }), /printable/);
});

test("an array of minified classes warns, and reads its errors after the names have changed places", (t) => {
  const warn = t.mock.method(process, "emitWarning", () => {});
  const define = (names) => names.map((name) => ({ [name]: class extends Error {} })[name]);
  const [earlier, later] = [define(["a", "b"]), define(["b", "a"])];
  const { finalText } = new ListedErrors("k", earlier).classify(new earlier[0]());
  assert.ok(new ListedErrors("k", later).decode(finalText) instanceof later[0]);
  assert.match(warn.mock.calls[0].arguments[0], /looks minified/);
});

const toOutcome = ([name, text]) => ({
  status: name.toLowerCase(),
  [name === "Paid" ? "reference" : "reason"]: text,
});

for (const each of vectors.payment_outcomes) {
  test(`payment outcome: ${each.name}`, () => {
    assert.deepEqual(progress.decodeResult(each.text), toOutcome(each.outcome));
    assert.equal(progress.encodeResult(progress.decodeNote(each.text)), each.text);
    assert.equal("foreignResult" in progress.decodeNote(each.text), each.foreign);
  });
}

for (const each of vectors.payment_notes) {
  test(`payment note: ${each.name}`, () => {
    const before = progress.decodeNote(each.before);
    const after = progress.advance(before, toOutcome(each.found), each.whole_history, each.age_ms);
    assert.equal(after === before ? null : progress.encodeNote(after), each.after);
  });
}

test("an error that is spaced or cut off is never read as paid", () => {
  for (const text of [' { "$holdfast": [ "$error", "X", {} ] }', '{"$holdfast":["$error","X'])
    assert.equal(progress.decodeResult(text).status, "declined");
  assert.throws(() => progress.decodeNote('{"$holdfast":["$payment",{"outcome":'));
});

test("an instant has one digest as a Date and in any zone", () => {
  assert.equal(
    digestOf(new IsoTime("2026-03-01T00:30:00.120000+01:00")),
    digestOf(new Date("2026-02-28T23:30:00.120Z")),
  );
});

test("a value without a stable encoding is refused", () => {
  const cycle = {};
  cycle.self = cycle;
  for (const value of [() => {}, new URL("http://a"), new Date(NaN), cycle, Symbol(), "\ud800"]) {
    assert.throws(() => digestOf(value), /argument 'value' cannot be compared/);
    assert.throws(() => encoding.encodeResult(value));
  }
  assert.throws(() => digestOf(2 ** 53), /bigint/);
});

test("digits in a string stay text beside a large integer", () => {
  const value = { id: "12345678901234567890", quoted: '"12345678901234567890', count: 2n ** 70n };
  assert.deepEqual(encoding.decodeResult(encoding.encodeResult(value)), value);
});

test("a Python record is read as an object, and an operator's text as it is", () => {
  const record = '{"$holdfast":["Receipt",{"id":"ch_1","amount":["Decimal","1.50"]}]}';
  assert.deepEqual(encoding.decodeResult(record), { id: "ch_1", amount: new Decimal("1.50") });
  assert.equal(encoding.decodeResult("paid by hand"), "paid by hand");
});

test("a template refuses a value that would give different work one key", () => {
  const template = new Template("pay/{order.id}/{part}");
  assert.equal(template.render({ order: { id: 7n }, part: new Decimal("1.50") }), "pay/7/1.5");
  for (const part of [undefined, null, "", {}, NaN, 2 ** 53]) {
    assert.throws(() => template.render({ order: { id: 7 }, part }), /\{part\}/);
  }
});
