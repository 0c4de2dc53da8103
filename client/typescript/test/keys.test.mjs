// The keys that the client refuses before it sends anything, and the nearest ones that it accepts.

import assert from "node:assert/strict";
import { test } from "node:test";
import { connect, Decimal } from "../dist/index.mjs";
import { range } from "./kit.mjs";
import { problem, startNode } from "./nodes.mjs";

const PAID = { status: "paid", reference: "ch_1" };
const ENTRY_POINTS = {
  withLock: (hf, id) => hf.withLock(["a", `k/${id}`], () => {}),
  tryLock: (hf, id) => hf.tryLock(`k/${id}`),
  acquireLock: (hf, id) => hf.acquireLock(`k/${id}`),
  once: (hf, id) => hf.once("k/{id}", () => {})({ id }),
  "the lock of once": (hf, id) => hf.once("a", () => {}, { lock: "k/{id}" })({ id }),
  payment: (hf, id) =>
    hf.payment("k/{id}", () => PAID, { find: () => null, book() {}, resendForMs: 0 })({ id }),
};
const TOO_LONG = { name: "Refused", code: "bad_request", message: /^.{0,520}at most 512 bytes/ };
const OBJECT_TEXT = { name: "TypeError", message: /contains \[object \w+\].*the object's id/ };
const REFUSED_IDS = [
  ["x".repeat(511), TOO_LONG],
  ["é".repeat(256), TOO_LONG],
  [`e${"\u0323\u0301".repeat(500_000)}`, TOO_LONG],
  ["a\ud83d", { name: "Refused", code: "bad_request", message: /a\ufffd.*lone surrogate/ }],
  [`${{}}`, OBJECT_TEXT],
  [`7-${Promise.resolve()}`, OBJECT_TEXT],
  [`${[new Map()]}`, OBJECT_TEXT],
];
const ACCEPTED_IDS = ["x".repeat(510), "é".repeat(255), "😀", "[object]", "undefined", "null"];

for (const [name, call] of Object.entries(ENTRY_POINTS)) {
  test(`${name} refuses an oversized key, half a character and an object's text`, async (t) => {
    const node = await startNode(t);
    for (const [id, expected] of REFUSED_IDS)
      await assert.rejects(call(connect(node.url), id), expected);
    assert.deepEqual(node.received("sessions"), []);
  });

  test(`${name} asks for the nearest valid keys`, async (t) => {
    const node = await startNode(t, { "locks/acquire": () => problem(403, "forbidden") });
    const hf = connect(node.url);
    for (const id of ACCEPTED_IDS) await assert.rejects(call(hf, id), { code: "forbidden" });
    const asked = node.received("locks/acquire").map(({ keys }) => keys.at(-1).slice(2));
    assert.deepEqual(asked, ACCEPTED_IDS);
  });
}

test("the refusal of many keys names only the first", async (t) => {
  const node = await startNode(t, { "locks/acquire": () => problem(400, "bad_request") });
  await assert.rejects(connect(node.url).tryLock(range(5_000, String)), /'9' and 4990 more: /);
});

test("equal arguments share a lock key, and the key of the work stays as it is stored", async (t) => {
  const node = await startNode(t);
  const run = connect(node.url).once("work/{n}", () => {}, { lock: "locks/{n}" });
  const decimals = ["0.00", "0E+3", "-0.0"].map((text) => new Decimal(text));
  for (const n of [0, -0, 0n, "0", ...decimals]) await run({ n });
  assert.deepEqual(
    node.received("locks/acquire").map(({ keys }) => keys),
    [...range(6, () => ["work/0", "locks/0"]), ["work/-0", "locks/-0", "locks/0"]],
  );
});

test("a tiny decimal also locks the key that a Python worker locks", async (t) => {
  const node = await startNode(t);
  const run = connect(node.url).once("work", () => {}, { lock: "{n}" });
  for (const text of ["0.000001", "0.00000010", "-15e-8"]) await run({ n: new Decimal(text) });
  assert.deepEqual(
    node.received("locks/acquire").map(({ keys }) => keys.slice(1)),
    [["0.000001"], ["0.0000001", "1E-7"], ["-0.00000015", "-1.5E-7"]],
  );
});

test("a decimal with a million inner zeros is refused as a key without a long computation", async (t) => {
  const hf = connect((await startNode(t)).url);
  const before = process.cpuUsage();
  await assert.rejects(ENTRY_POINTS.once(hf, new Decimal(`1${"0".repeat(1_000_000)}1`)), TOO_LONG);
  // Quadratic work would take minutes.
  assert.ok(process.cpuUsage(before).user < 5e6);
});
