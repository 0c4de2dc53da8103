// What a client sends when it has more calls than places, against scripted nodes in virtual time.

import assert from "node:assert/strict";
import { getEventListeners, once } from "node:events";
import { test } from "node:test";
import { Admission } from "../dist/connection/admission.js";
import { Gate } from "../dist/connection/gate.js";
import { warn } from "../dist/errors.js";
import { connect } from "../dist/index.mjs";
import { range, watchWarnings } from "./kit.mjs";
import { HEALTHY, problem, SILENT, startNode } from "./nodes.mjs";
import { sleep } from "./time.mjs";

const [PLACES, FRONT] = [128, 8];
const HELD = { problem: { code: "held" } };
const grant = HEALTHY["locks/acquire"];
const nameEnding = (call) => call.then(String, (error) => error.name);
const listKeys = (node) => node.received("locks/acquire").map((each) => each.keys[0]);
const listWaiting = (node) => node.received("locks/acquire").filter((each) => each.wait_ms > 0);

async function waitForAcquires(node, isEnough) {
  while (!isEnough()) await once(node.server, "locks/acquire");
}

/** Start a client whose places are all taken by acquires that the node answers only after `resume`. */
async function startCongested(t, script = {}) {
  const { promise: resumed, resolve: resume } = Promise.withResolvers();
  const acquire = (body) => resumed.then(() => grant(body));
  const node = await startNode(t, { "locks/acquire": acquire, ...script });
  const hf = connect(node.url, { ttlMs: script["sessions/renew"] ? 3_000 : 60_000 });
  const first = range(PLACES, (index) => nameEnding(hf.withLock(`first/${index}`, () => "ran")));
  await waitForAcquires(node, () => new Set(listKeys(node)).size === PLACES);
  return { node, hf, first, resume };
}

test("a gate admits by rank and then in order, without the waiters that have left", async () => {
  const [gate, admitted, leaving] = [new Gate(() => 1), [], new AbortController()];
  await gate.enter([]);
  const waiters = [2, 1, 2, 0, 1].map(async (rank, index) => {
    await gate.enter([], { rank });
    admitted.push(index);
    gate.leave();
  });
  const aborted = gate.enter([leaving.signal]);
  leaving.abort();
  await assert.rejects(aborted, { name: "AbortError" });
  assert.equal(await gate.enter([], { findEnd: () => 0 }), false);
  gate.leave();
  await Promise.all(waiters);
  assert.deepEqual([admitted, gate.taken], [[3, 1, 4, 0, 2], 0]);
});

test("a gate gives every eighth place to its oldest caller", async () => {
  const [gate, admitted] = [new Gate(() => 1), []];
  const pass = (rank) => gate.enter([], { rank }).then(() => (admitted.push(rank), gate.leave()));
  await Promise.all([0, 2, 1, ...range(15, () => 0)].map(pass));
  assert.equal(admitted.join(""), "000000002000000010");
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
  await waitForAcquires(node, () => listKeys(node).length >= FRONT);
  node.stop();
  assert.deepEqual(
    await Promise.all(waiters),
    range(500, (index) => (index < FRONT ? "UnknownOutcome" : "Unreachable")),
  );
});

test("behind the front of its line, a waiter of a key asks only when its wait ends", async (t) => {
  const answers = [problem(409, "held")];
  const acquire = (body) => (body.wait_ms > 0 ? SILENT() : (answers.pop() ?? grant(body)));
  const node = await startNode(t, { "locks/acquire": acquire });
  const hf = connect(node.url);
  const waiters = range(50, () => nameEnding(hf.tryLock("k", { waitMs: Infinity })));
  await waitForAcquires(node, () => listKeys(node).length >= FRONT);
  const ask = (waitMs) => hf.withLock("k", () => "ran", { waitMs });
  await assert.rejects(ask(1), { name: "NotAcquired", code: "wait_timeout" });
  assert.deepEqual([await ask(1), await ask(0)], ["ran", "ran"]);
  await hf.close();
  assert.deepEqual(new Set(await Promise.all(waiters)), new Set(["ClientClosed"]));
  assert.equal(new Set(listWaiting(node).map((each) => each.request_id)).size, FRONT);
});

test("waiters take no place from other keys, and one that finds a delay waits for its key", async (t) => {
  const free = new Set(["free"]);
  const acquire = (body) => {
    if (free.has(body.keys[0])) return grant(body);
    if (body.wait_ms > 0) return SILENT();
    if (body.keys[0] !== "late") return problem(409, "held");
    free.add("late");
    return { ...problem(409, "closed"), closed: { by: "delay" } };
  };
  const node = await startNode(t, { "locks/acquire": acquire });
  const hf = connect(node.url);
  const ask = (key) => nameEnding(hf.withLock(key, () => "ran", { waitMs: Infinity }));
  const waiters = range(2 * PLACES, (key) => ask(String(key)));
  const countWaiting = () => new Set(listWaiting(node).map((each) => each.keys[0])).size;
  await waitForAcquires(node, () => countWaiting() >= 2 * PLACES);
  assert.deepEqual([await ask("free"), await ask("late")], ["ran", "ran"]);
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

for (const [hasDefaultWait, isMoving, granted] of [
  [true, true, 12],
  [false, true, 10],
  [true, false, 0],
]) {
  test(`waiters outlast their wait in a queue only if it moves (${isMoving}) and the wait is the default (${hasDefaultWait})`, async () => {
    const [admission, asking] = [new Admission(15_000), []];
    const ask = ({ seatedUntil }) =>
      new Promise((answer) => (seatedUntil ? asking.push(answer) : answer(HELD)));
    const terms = { keys: ["k"], waitMs: 30_000, hasDefaultWait };
    const calls = range(12, () => admission.acquire(terms, [], ask));
    for (let step = 1; step <= 14; step++) {
      await sleep(11_000);
      if (isMoving || step > 2) asking.shift()?.(isMoving ? { hold: step } : HELD);
    }
    assert.equal((await Promise.all(calls)).filter((each) => each.hold).length, granted);
    assert.equal(asking.length, 0);
  });
}

test("the default wait outlasts the queue for a seat, but not a line that stands while others take turns", async () => {
  const admission = new Admission(15_000, { places: 1, keptSeats: 1 });
  const refuse = ({ seatedUntil }) => sleep(Math.max(0, seatedUntil - performance.now()), HELD);
  const serve = async ({ seatedUntil }) => (seatedUntil ? { hold: true } : HELD);
  const pay = (key) =>
    admission.acquire({ keys: [key], waitMs: 3_000, hasDefaultWait: true }, [], serve);
  const standbys = range(20, (key) =>
    admission.acquire({ keys: [key], waitMs: 90_000 }, [], refuse),
  );
  const outcomes = await Promise.all(["hot", "hot", 5].map(pay));
  assert.deepEqual(
    outcomes.map((each) => each.hold ?? each.problem.code),
    [true, true, "wait_timeout"],
  );
  await Promise.all(standbys);
});

test("a waiter that takes turns gets a key whose queue lasts longer than the shortest turn", async () => {
  const admission = new Admission(15_000, { places: 1, keptSeats: 1 });
  const refuse = ({ seatedUntil }) => sleep(Math.max(0, seatedUntil - performance.now()), HELD);
  const standbys = range(4, (key) =>
    admission.acquire({ keys: [key], waitMs: 90_000 }, [], refuse),
  );
  let token = 0;
  const queueFor10Seconds = async (terms) => {
    if (!terms.seatedUntil) return { problem: { code: "held", holders: [{ token: ++token }] } };
    return terms.seatedUntil - performance.now() > 10_000 ? { hold: true } : refuse(terms);
  };
  const { hold } = await admission.acquire({ keys: ["a"], waitMs: 60_000 }, [], queueFor10Seconds);
  assert.equal(hold, true);
  await Promise.all(standbys);
});

for (const seed of range(20, (index) => index + 1)) {
  test(`random calls stay within tiny capacities, and are refused only after their wait (seed ${seed})`, async () => {
    let state = seed;
    const draw = (limit) => (state = (state * 48_271) % 2_147_483_647) % limit;
    const capacity = { places: 1 + draw(3), keptSeats: 1 + draw(8) };
    const [admission, load] = [new Admission(1_000, capacity), { places: 0, seats: 0 }];
    const freeAt = range(12, () => performance.now() + draw(30_000));
    const run = async () => {
      await sleep(draw(10_000));
      const [key, waitMs] = [draw(1 + draw(12)), [0, draw(20_000), Infinity][draw(3)]];
      const [aborting, waitUntil] = [new AbortController(), performance.now() + waitMs];
      if (draw(5) === 0) setTimeout(() => aborting.abort(), draw(5_000));
      const ask = async ({ seatedUntil }) => {
        const kind = seatedUntil ? "seats" : "places";
        assert.ok(++load[kind] <= capacity.places + (seatedUntil ? capacity.keptSeats : 0));
        await sleep(Math.max(draw(200), Math.min(seatedUntil, freeAt[key]) - performance.now()));
        load[kind]--;
        admission.places.recordResponse();
        return performance.now() >= freeAt[key] ? { hold: true } : HELD;
      };
      const call = draw(2)
        ? { keys: [key] }
        : { keys: ["own", key], attempt: {}, hasDefaultWait: true };
      await admission.acquire({ ...call, waitMs }, [aborting.signal], ask).then(
        ({ hold }) => assert.ok(hold || waitUntil < freeAt[key]),
        (error) => assert.equal(error, aborting.signal.reason),
      );
    };
    await Promise.all(range(150, run));
    assert.equal(admission.places.taken, 0);
  });
}
