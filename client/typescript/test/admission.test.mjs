// What a client sends when it has more calls than places, against scripted nodes in virtual time.

import assert from "node:assert/strict";
import { getEventListeners, once } from "node:events";
import { test } from "node:test";
import { Admission } from "../dist/connection/admission.js";
import { Gate } from "../dist/connection/gate.js";
import { warn } from "../dist/errors.js";
import { connect } from "../dist/index.mjs";
import { watchWarnings } from "./kit.mjs";
import { HEALTHY, problem, SILENT, startNode } from "./nodes.mjs";
import { sleep } from "./time.mjs";

const [PLACES, SLOTS, TURNS] = [128, 512, 8];
const HELD = { problem: { code: "held" } };
const grant = HEALTHY["locks/acquire"];
const range = (length, map) => Array.from({ length }, (_, index) => map(index));
const nameEnding = (call) => call.then(String, (error) => error.name);
const listKeys = (node) => node.received("locks/acquire").map((each) => each.keys[0]);
const listWaiting = (node) => node.received("locks/acquire").filter((each) => each.wait_ms > 0);

async function waitForAcquires(node, isEnough) {
  while (!isEnough()) await once(node.server, "locks/acquire");
}

/** Start a client whose places are all taken by acquires that the node answers only after `resume`. */
async function startCongested(t, script = {}) {
  let resume;
  const resumed = new Promise((resolve) => (resume = resolve));
  const acquire = (body) => resumed.then(() => grant(body));
  const node = await startNode(t, { "locks/acquire": acquire, ...script });
  const hf = connect(node.url, { ttlMs: script["sessions/renew"] ? 3_000 : 60_000 });
  const first = range(PLACES, (index) => nameEnding(hf.withLock(`first/${index}`, () => "ran")));
  await waitForAcquires(node, () => new Set(listKeys(node)).size === PLACES);
  return { node, hf, first, resume };
}

test("a gate admits by rank and then in order, without the waiters that have left", async () => {
  const [gate, admitted, leaving] = [new Gate(1), [], new AbortController()];
  await gate.enter(0, []);
  const waiters = [2, 1, 2, 0, 1].map(async (rank, index) => {
    await gate.enter(rank, []);
    admitted.push(index);
    gate.leave();
  });
  const aborted = gate.enter(0, [leaving.signal]);
  leaving.abort();
  await assert.rejects(aborted, { name: "AbortError" });
  assert.equal(await gate.enter(0, [], 0), false);
  gate.leave();
  await Promise.all(waiters);
  assert.deepEqual([admitted, gate.load], [[3, 1, 4, 0, 2], 0]);
});

test("queued calls send nothing when they are aborted or closed, and renewals pass them", async (t) => {
  const { node, hf, first } = await startCongested(t, { "sessions/renew": () => undefined });
  const [aborting, call] = [new AbortController(), hf.once("once/{id}", assert.fail)];
  const start = (options) =>
    range(20, (id) => (id % 2 ? call({ id }, options) : hf.tryLock("k", options))).map(nameEnding);
  const [aborted, closed] = [start({ signal: aborting.signal }), start({})];
  assert.equal(getEventListeners(aborting.signal, "abort").length, 1);
  await once(node.server, "sessions/renew");
  aborting.abort();
  assert.deepEqual(new Set(await Promise.all(aborted)), new Set(["AbortError"]));
  await hf.close();
  assert.deepEqual(new Set(await Promise.all([...first, ...closed])), new Set(["ClientClosed"]));
  assert.ok(listKeys(node).every((each) => each.startsWith("first/")));
  assert.equal(new Set(node.received("locks/cancel").map((it) => it.request_id)).size, PLACES);
});

test("releases and nested acquires precede the rest of a batch, also inside an outer lock", async (t) => {
  const { hf, resume } = await startCongested(t);
  let [running, runningMax] = [0, 0];
  const runMember = (index) =>
    hf.withLock(`member/${index}`, async () => {
      runningMax = Math.max(runningMax, ++running);
      await hf.withLock(`nested/${index}`, () => {});
      running--;
    });
  const outer = hf.withLock("outer", () => Promise.all(range(4 * PLACES, runMember)));
  const others = range(PLACES, (index) => hf.withLock(`other/${index}`, () => {}));
  resume();
  await Promise.all([outer, ...others]);
  assert.ok(runningMax <= 2 * PLACES, `${runningMax} members ran at once`);
  assert.equal(await hf.close(), true);
});

test("a queued call has the key, digest and kept arguments of the time at which it was made", async (t) => {
  const { node, hf, resume } = await startCongested(t);
  const call = hf.once("orders/{order.id}", ({ amount }) => amount, { keep: true });
  const build = () => ({
    amount: 5,
    order: { id: 1, items: [new Date(0)], tags: new Set("a"), by: new Map([[1, Buffer.of(1)]]) },
  });
  const [args, cyclic] = [build(), build()];
  cyclic.order.items.push(cyclic);
  const calls = [call(args), call({ order: {} }), call(cyclic)].map(nameEnding);
  [args.amount, args.order.id, args.order.by.get(1)[0]] = [6, 2, 2];
  args.order.items[0].setTime(1);
  args.order.tags.clear();
  resume();
  assert.deepEqual(await Promise.all(calls), ["5", "TypeError", "TypeError"]);
  await hf.close({ waitMs: 60_000 });
  const direct = connect(node.url);
  await direct.once("orders/{order.id}", () => {}, { keep: true })(build());
  const sent = node.received("locks/acquire").filter((each) => each.attempt);
  assert.deepEqual([sent[0].keys, sent[0].attempt], [sent.at(-1).keys, sent.at(-1).attempt]);
  await direct.close();
});

test("when no node responds, the queued calls fail unsent, and few requests are repeated", async (t) => {
  const node = await startNode(t, { "locks/acquire": () => problem(503, "no_leader") });
  const hf = connect(node.url, { timeoutMs: 1_500 });
  const endings = await Promise.all(range(2_000, (key) => nameEnding(hf.tryLock(String(key)))));
  assert.deepEqual(new Set(endings), new Set(["Unreachable"]));
  assert.equal(new Set(listKeys(node)).size, PLACES);
  assert.ok(listKeys(node).length < 3 * PLACES, `${listKeys(node).length} tries`);
  await hf.close();
});

test("the waiters in the client's queue of a key fail with those at a cluster that has gone", async (t) => {
  const node = await startNode(t, { "locks/acquire": SILENT });
  const hf = connect(node.url, { ttlMs: 2_000, timeoutMs: 1_000 });
  const waiters = range(500, () => nameEnding(hf.tryLock("k", { waitMs: Infinity })));
  await waitForAcquires(node, () => listKeys(node).length >= TURNS);
  node.stop();
  assert.deepEqual(
    await Promise.all(waiters),
    range(500, (index) => (index < TURNS ? "UnknownOutcome" : "Unreachable")),
  );
});

test("beyond its turns, a waiter of a key asks only when its wait ends", async (t) => {
  const answers = [problem(409, "held")];
  const acquire = (body) => (body.wait_ms > 0 ? SILENT() : (answers.pop() ?? grant(body)));
  const node = await startNode(t, { "locks/acquire": acquire });
  const hf = connect(node.url);
  const waiters = range(50, () => nameEnding(hf.tryLock("k", { waitMs: Infinity })));
  await waitForAcquires(node, () => listKeys(node).length >= TURNS);
  const ask = (waitMs) => hf.withLock("k", () => "ran", { waitMs });
  await assert.rejects(ask(1), { name: "NotAcquired", code: "wait_timeout" });
  assert.deepEqual([await ask(1), await ask(0)], ["ran", "ran"]);
  await hf.close();
  assert.deepEqual(new Set(await Promise.all(waiters)), new Set(["ClientClosed"]));
  assert.equal(new Set(listWaiting(node).map((each) => each.request_id)).size, TURNS);
});

test("waiters take no place from other keys, and one without a slot still gets its key", async (t) => {
  const free = new Set(["free"]);
  const acquire = (body) => {
    if (body.wait_ms > 0) return SILENT();
    if (free.has(body.keys[0])) return grant(body);
    if (body.keys[0] !== "late") return problem(409, "held");
    free.add("late");
    return { ...problem(409, "closed"), closed: { by: "delay" } };
  };
  const node = await startNode(t, { "locks/acquire": acquire });
  const hf = connect(node.url);
  const ask = (key) => nameEnding(hf.withLock(key, () => "ran", { waitMs: Infinity }));
  const waiters = range(SLOTS + 10, (key) => ask(String(key)));
  const countWaiting = () => new Set(listWaiting(node).map((each) => each.keys[0])).size;
  await waitForAcquires(node, () => countWaiting() >= SLOTS);
  assert.deepEqual([await ask("free"), await ask("late"), countWaiting()], ["ran", "ran", SLOTS]);
  await hf.close();
  assert.deepEqual(new Set(await Promise.all(waiters)), new Set(["ClientClosed"]));
});

test("repeated warnings are summarized", (t) => {
  const warnings = watchWarnings(t);
  for (let count = 0; count < 4_096; count++) warn("again", "a test");
  const lines = warnings().match(/^again.*/gm);
  assert.equal(lines.length, 12);
  assert.match(lines.at(-1), /1000 such warnings/);
});

for (const [isPatient, isMoving, granted] of [
  [true, true, 12],
  [false, true, 10],
  [true, false, 0],
]) {
  test(`waiters outlast their wait in a queue only if it moves (${isMoving}) and they are patient (${isPatient})`, async () => {
    const [admission, asking] = [new Admission(15_000), []];
    const ask = ({ waitUntil }) =>
      new Promise((answer) => (waitUntil ? asking.push(answer) : answer(HELD)));
    const terms = { subject: "k", line: "k", waitMs: 30_000, isPatient, signals: [] };
    const calls = range(12, () => admission.acquire(terms, ask));
    for (let step = 1; step <= 14; step++) {
      await sleep(11_000);
      if (isMoving || step > 2) asking.shift()?.(isMoving ? { hold: step } : HELD);
    }
    assert.equal((await Promise.all(calls)).filter((each) => each.hold).length, granted);
    assert.equal(asking.length, 0);
  });
}
