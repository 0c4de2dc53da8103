// The flags that an attempt sends at each format level, and what a call does with an unconfirmed grant or a refusal, on scripted nodes.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import {
  ClusterReplaced,
  connect,
  NOT_DONE,
  RecordsLost,
  Refused,
  Sealed,
} from "../dist/index.mjs";
import { HEALTHY, problem, startNode } from "./nodes.mjs";
import { sleep } from "./time.mjs";

const PAID = { status: "paid", reference: "ch_1" };
const LEVEL_13 = { sessions: ({ ttl_ms }) => ({ remaining_ms: ttl_ms, format_level: 13 }) };

/** For each kind of handler, a function that defines it around `work`. */
const KINDS = {
  once: (hf, work) => hf.once("k", work),
  "once with verify: false": (hf, work) =>
    hf.once("k", work, { recover: () => NOT_DONE, verify: false }),
  "once with verify: true": (hf, work) =>
    hf.once("k", work, { recover: () => NOT_DONE, verify: true }),
  "payment with find": (hf, work) =>
    hf.payment("k", work, { find: () => null, book: () => {}, resendForMs: 3_600_000 }),
  "payment that never resends": (hf, work) =>
    hf.payment("k", work, { find: () => null, book: () => {}, resendForMs: 0 }),
  "payment without find": (hf, work) =>
    hf.payment("k", work, { find: null, book: () => {}, resendForMs: 0 }),
};

const pay = (_, { idempotencyKey }) => ({ ...PAID, reference: idempotencyKey });
const listFlags = ({ attempt }) => ["verify", "lookup", "confirms"].filter((it) => attempt[it]);
const grantWith = (fields) => (body) => ({ ...HEALTHY["locks/acquire"](body), ...fields });

for (const [kind, flags] of [
  ["once", ["confirms"]],
  ["once with verify: false", ["confirms"]],
  ["once with verify: true", ["lookup"]],
  ["payment with find", ["verify", "confirms"]],
  ["payment that never resends", ["verify", "lookup"]],
  ["payment without find", ["confirms"]],
]) {
  test(`${kind} sends ${flags.join(" and ")}, but never confirms below level 13`, async (t) => {
    for (const level of [undefined, 12, 13, 14]) {
      const sessions = ({ ttl_ms }) => ({ remaining_ms: ttl_ms, format_level: level });
      const node = await startNode(t, { sessions });
      const hf = connect(node.url);
      await KINDS[kind](hf, pay)({});
      const [acquire] = node.received("locks/acquire");
      const expected = flags.filter((each) => each !== "confirms" || level >= 13);
      assert.deepEqual(listFlags(acquire), expected);
      assert.equal("confirms" in acquire.attempt, expected.includes("confirms"));
      await hf.close();
    }
  });
}

test("each renewal states the level anew", async (t) => {
  let level;
  const renew = () => ({ remaining_ms: 10_000, format_level: level });
  const node = await startNode(t, { "sessions/renew": renew });
  const hf = connect(node.url);
  const call = hf.once("k", () => {});
  await hf.withLock("keeps-the-session", async () => {
    for (level of [13, undefined]) {
      await once(node.server, "sessions/renew");
      await sleep(1);
      await call({});
    }
  });
  const attempts = node.received("locks/acquire").filter((each) => each.attempt);
  assert.deepEqual(attempts.map(listFlags), [["confirms"], []]);
  await hf.close();
});

for (const kind of [
  "once",
  "once with verify: false",
  "payment with find",
  "payment without find",
]) {
  test(`${kind} runs after the mark body is answered, which only an unconfirmed grant needs`, async (t) => {
    for (const unconfirmed of [true, undefined]) {
      const steps = [];
      const node = await startNode(t, {
        ...LEVEL_13,
        "locks/acquire": grantWith({ unconfirmed }),
        "locks/mark": ({ mark }) => sleep(100).then(() => void steps.push(mark)),
      });
      const hf = connect(node.url);
      await KINDS[kind](hf, (...args) => (steps.push("work"), pay(...args)))({});
      const beforeOutcome = steps.filter((each) => each !== "pending");
      assert.deepEqual(beforeOutcome, unconfirmed ? ["body", "work"] : ["work"]);
      await hf.close();
    }
  });

  test(`${kind} does not run, and leaves no doubt, if its grant cannot be confirmed`, async (t) => {
    const node = await startNode(t, {
      ...LEVEL_13,
      "locks/acquire": grantWith({ unconfirmed: true }),
      "locks/mark": () => problem(429, "limit_reached"),
    });
    const hf = connect(node.url);
    await assert.rejects(KINDS[kind](hf, () => assert.fail())({}), { code: "limit_reached" });
    assert.match(node.received("locks/release")[0].outcome, /^(unused|no_effect)$/);
    await hf.close();
  });
}

test("an unconfirmed grant of a key in doubt is a lookup already", async (t) => {
  const acquire = grantWith({ unconfirmed: true, recovering: 1 });
  const node = await startNode(t, { ...LEVEL_13, "locks/acquire": acquire });
  const hf = connect(node.url);
  const recover = () => (assert.deepEqual(node.received("locks/mark"), []), NOT_DONE);
  assert.equal(await hf.once("k", () => "ran", { recover, verify: false })({}), "ran");
  assert.deepEqual(
    node.received("locks/mark").map((each) => each.mark),
    ["body"],
  );
  await hf.close();
});

test("a recover with verify: false is not asked for a pending key that was reopened meanwhile", async (t) => {
  const refusals = [{ ...problem(409, "in_doubt"), closed: { key: "k", by: "pending" } }];
  const acquire = (body) => refusals.pop() ?? HEALTHY["locks/acquire"](body);
  const node = await startNode(t, { "locks/acquire": acquire });
  const hf = connect(node.url);
  const call = hf.once("k", () => "sent", { recover: () => "assumed sent", verify: false });
  assert.equal(await call({}), "sent");
  assert.deepEqual(node.received("locks/acquire").map(listFlags), [[], ["lookup"], []]);
  assert.equal(node.received("locks/release")[0].outcome, "unused");
  await hf.close();
});

test("the field of cluster_replaced tells RecordsLost, Sealed and ClusterReplaced apart", async (t) => {
  for (const field of ["verify", "seal", undefined]) {
    const refuse = () => ({ ...problem(409, "cluster_replaced"), field });
    const hf = connect((await startNode(t, { "locks/acquire": refuse })).url);
    const error = await hf
      .once("k", () => assert.fail())({})
      .catch((each) => each);
    assert.deepEqual(
      [Refused, RecordsLost, Sealed, ClusterReplaced].map((each) => error instanceof each),
      [true, field === "verify", field === "seal", field === undefined],
    );
    await hf.close();
  }
});

test("a pass of the reconciler reports a seal although no key is open", async (t) => {
  const list = ({ due }) =>
    due ? { ...problem(409, "cluster_replaced"), field: "seal" } : { closed: [], next: null };
  const hf = connect((await startNode(t, { "closed/read": list })).url);
  const handler = KINDS["once with verify: true"](hf, () => assert.fail());
  await assert.rejects(hf.reconcile([handler]), Sealed);
  await hf.close();
});

for (const code of ["already_done", "declined"]) {
  test(`a retry that gets ${code} for a result that is gone makes a new request`, async (t) => {
    const refusals = [problem(409, code)];
    const acquire = (body) => refusals.pop() ?? HEALTHY["locks/acquire"](body);
    const node = await startNode(t, { "locks/acquire": acquire });
    const hf = connect(node.url);
    assert.equal(await hf.once("k", () => "sent")({}), "sent");
    assert.deepEqual(
      node.received("locks/acquire").map((each) => each.request_id),
      [1, 2],
    );
    await hf.close();
  });
}
