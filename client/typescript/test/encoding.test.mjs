// The digest and the stored texts, against the vectors that every client passes.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { computeDigest } from "../dist/digest.js";
import * as encoding from "../dist/encoding.js";
import { Decimal, Duration, Float, IsoTime } from "../dist/index.mjs";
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

for (const each of vectors.errors) {
  test(`error: ${each.name}`, () => {
    const error = encoding.decodeError(each.text, [CardDeclined, DebitBounced]);
    assert.deepEqual(
      [error.constructor.name, error.message],
      [each.class, each.message ?? each.class],
    );
    assert.deepEqual({ ...error }, build(each.attributes ?? {}));
    if (each.json_only && each.message)
      assert.equal(encoding.encodeError(error, error.constructor), each.text);
  });
}

test("a stored error has no credential and fits in a result", () => {
  const error = new CardDeclined(
    `key sk_live_abc123 at https://u:hunter2@host ${"\0".repeat(9000)}`,
  );
  const text = encoding.encodeError(
    Object.assign(error, { code: "\0".repeat(9000) }),
    CardDeclined,
  );
  assert.doesNotMatch(text, /abc123|hunter2/);
  assert.ok(Buffer.byteLength(text) <= 4096);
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
