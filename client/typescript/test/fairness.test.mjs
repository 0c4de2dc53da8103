// Admission may delay a call, but never starves it or changes its result. The nodes are scripted, and time is virtual.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Admission } from "../dist/connection/admission.js";
import { connect } from "../dist/index.mjs";
import { range } from "./kit.mjs";
import { HEALTHY, problem, SILENT, startNode } from "./nodes.mjs";
import { block, sleep } from "./time.mjs";

const [PLACES, SEATS] = [128, 512];
const FOREVER = { waitMs: Infinity };
const LONG_LEASE = { ttlMs: 60_000, timeoutMs: 2_000 };
const grant = HEALTHY["locks/acquire"];
const collect = async (calls) => [...new Set(await Promise.all(calls))].toSorted();
const refuse = ({ wait_ms }) =>
  wait_ms ? sleep(wait_ms, problem(409, "wait_timeout")) : problem(409, "held");

async function start(t, acquire, options, script) {
  const node = await startNode(t, { "locks/acquire": acquire, ...script });
  const hf = connect(node.url, options);
  const run = (key, wait) => hf.withLock(String(key), () => "ran", wait).catch(({ name }) => name);
  return { node, hf, run };
}

test("the children of a holder do not starve a new acquire", async (t) => {
  const { hf, run } = await start(t, (body) => sleep(10, grant(body)));
  let [rounds, isDone] = [0, false];
  const repeat = async (key) => (await run(key), isDone || ++rounds >= 2_000 || repeat(key));
  const parent = hf.withLock("parent", () => Promise.all(range(2 * PLACES, repeat)));
  await Promise.all(range(PLACES + 16, run));
  await run("free");
  isDone = true;
  await parent;
  assert.ok(rounds < 2_000, "the acquire has waited for all children");
});

test("beyond the seats, a waiter takes turns at the cluster and does not poll", async (t) => {
  const acquire = (body) => (body.keys[0] === "hot" && body.wait_ms ? grant : refuse)(body);
  const { node, hf, run } = await start(t, acquire);
  const standbys = range(SEATS + PLACES + 2, (key) => run(key, FOREVER));
  await sleep(100);
  assert.equal(await run("hot", { waitMs: 5_000 }), "ran");
  assert.equal(node.received("locks/acquire").filter(({ keys }) => keys[0] === "hot").length, 2);
  await hf.close();
  assert.deepEqual(await collect(standbys), ["ClientClosed"]);
});

test("long lines leave a seat for the first waiter of each key", async (t) => {
  const { node, hf, run } = await start(t, refuse);
  range(800, (index) => run(Math.floor(index / 8), FOREVER));
  await sleep(50);
  const seated = node.received("locks/acquire").filter((each) => each.wait_ms);
  assert.equal(new Set(seated.map(({ keys }) => keys[0])).size, 100);
  assert.ok(seated.length <= SEATS / 4 + 100, `${seated.length} seats`);
  await hf.close();
});

test("a duplicate of finished work passes the waiters for its further key", async (t) => {
  const done = { ...problem(409, "already_done"), closed: { key: "work", result: "7" } };
  const { hf, run } = await start(t, (body) => (body.attempt ? done : refuse(body)));
  range(20, () => run("customer", FOREVER));
  const startedAt = performance.now();
  assert.equal(await hf.once("work", assert.fail, { lock: "customer" })({}), 7);
  assert.equal(performance.now(), startedAt);
  await hf.close();
});

for (const [where, count, call] of [
  ["a line", 20, ({ run }) => run("k", FOREVER)],
  ["its first ask or the queue for a place", 400, ({ run }, key) => run(key, FOREVER)],
  ["a batch of once calls", 400, ({ hf }, id) => hf.once("k/{id}", () => "ran")({ id })],
]) {
  test(`a stall that the lease survives fails no waiter in ${where}, but a call without a wait`, async (t) => {
    const stall = sleep(6_000);
    const client = await start(t, (body) => stall.then(() => grant(body)), LONG_LEASE);
    const waiters = collect(range(count, (index) => call(client, index).catch(String)));
    assert.match(await client.run("other"), /Unreachable|UnknownOutcome/);
    assert.deepEqual(await waiters, ["ran"]);
  });
}

test("a stall that the lease survives fails no waiter that needs a further session", async (t) => {
  let stall;
  const sessions = async (body) => (await stall, HEALTHY.sessions(body));
  const acquire = (body) => (body.keys[0] === "free" ? grant : refuse)(body);
  const { hf, run } = await start(t, acquire, LONG_LEASE, { sessions });
  const standby = run("standby", FOREVER);
  await sleep(1);
  await Promise.all(range(999, run));
  stall = sleep(6_000);
  assert.equal(await run("free", FOREVER), "ran");
  await Promise.all([hf.close(), standby]);
});

test("when the cluster is down for good, all waiters fail within lease and timeout", async (t) => {
  const { node, run } = await start(t, SILENT, { ttlMs: 2_000, timeoutMs: 1_000 });
  const waiters = range(2_000, (index) => run(index % 2 ? index : "k", FOREVER));
  await sleep(1);
  node.stop();
  const stoppedAt = performance.now();
  assert.deepEqual(await collect(waiters), ["UnknownOutcome", "Unreachable"]);
  assert.ok(performance.now() - stoppedAt <= 3_000);
});

test("an event loop that is blocked beyond the timeout fails no queued call", async (t) => {
  const { run } = await start(t, grant, LONG_LEASE);
  const calls = range(2 * PLACES, run);
  block(5_000);
  assert.deepEqual(await collect(calls), ["ran"]);
});

test("an acquire that is aborted while its grant is in transit is cancelled", async (t) => {
  const aborting = new AbortController();
  const { node, hf, run } = await start(t, (body) => (aborting.abort(), grant(body)));
  assert.equal(await run("k", { ...FOREVER, signal: aborting.signal }), "AbortError");
  assert.deepEqual([node.received("locks/cancel")[0].request_id, await hf.close()], [1, true]);
});

const overloaded = (detail) => ({ ...problem(503, "overloaded"), detail, retry_after_ms: 50 });
const CROWDED = overloaded("very many ended holds of the key are still being removed");
const CROWD = 3 * PLACES;

/** Start a client of a node that refuses the keys in `crowded`, at first only "hot". */
async function startCrowded(t, options, script) {
  const crowded = new Set(["hot"]);
  const acquire = (body) => (body.keys.some((key) => crowded.has(key)) ? CROWDED : grant(body));
  return { crowded, ...(await start(t, acquire, options, script)) };
}

for (const [kind, call] of [
  ["locks without a wait", ({ run }) => run("hot")],
  ["waiters", ({ hf }, id) => hf.withLock([`k/${id}`, "hot"], () => "ran", FOREVER)],
  ["once calls", ({ hf }, id) => hf.once("k/{id}", () => "ran", { lock: "hot" })({ id })],
]) {
  test(`${kind} for a crowded key delay no other call, and succeed when it clears`, async (t) => {
    const client = await startCrowded(t);
    const held = await client.hf.tryLock("held");
    const crowd = collect(range(CROWD, (index) => call(client, index)));
    await sleep(1_000);
    const startedAt = performance.now();
    assert.equal(await client.run("free"), "ran");
    await held.release();
    assert.equal(performance.now(), startedAt);
    client.crowded.clear();
    assert.deepEqual(await crowd, ["ran"]);
    assert.ok(performance.now() - startedAt <= 1_000);
  });
}

test("calls for a crowded key retry at a bounded rate, and each makes a last try", async (t) => {
  const { node, crowded, run } = await startCrowded(t, LONG_LEASE);
  const crowd = collect(range(CROWD, () => run("hot")));
  crowded.add("warm");
  const behindCrowd = run("warm");
  await sleep(1_900);
  assert.ok(node.received("locks/acquire").length <= CROWD + 1 + 2 * 64);
  crowded.delete("warm");
  assert.deepEqual([await behindCrowd, await crowd], ["ran", ["Unreachable"]]);
  assert.ok(node.received("locks/acquire").length <= 2 * (CROWD + 1 + 64));
});

test("waiters that queue behind holders after a crowded key has cleared keep no permits", async (t) => {
  const crowded = new Set(["hot"]);
  const acquire = (body) => {
    if (body.keys.some((key) => crowded.has(key))) return CROWDED;
    return body.keys.includes("hot") ? SILENT : grant(body);
  };
  const { hf, run } = await start(t, acquire, LONG_LEASE);
  const wait = (id) => hf.withLock([`k/${id}`, "hot"], () => "ran", FOREVER);
  const waiters = collect(range(20, (id) => wait(id).catch(({ name }) => name)));
  await sleep(500);
  crowded.clear();
  await sleep(1_500);
  crowded.add("warm");
  const startedAt = performance.now();
  const call = run("warm");
  await sleep(100);
  crowded.clear();
  assert.equal(await call, "ran");
  assert.ok(performance.now() - startedAt <= 1_000);
  await hf.close();
  assert.deepEqual(await waiters, ["ClientClosed"]);
});

test("calls keep their places while the whole node is overloaded", async (t) => {
  let refusal = overloaded("the node is overloaded");
  const { node, run } = await start(t, (body) => refusal ?? grant(body));
  const calls = collect(range(CROWD, (key) => run(key)));
  await sleep(1_000);
  assert.equal(new Set(node.received("locks/acquire").map(({ keys }) => keys[0])).size, PLACES);
  refusal = undefined;
  assert.deepEqual(await calls, ["ran"]);
});

test("an unknown outcome stays unknown although a crowded key refuses the retries", async (t) => {
  const responses = [problem(504, "unknown_outcome")];
  const { run } = await start(t, () => responses.pop() ?? CROWDED, LONG_LEASE);
  assert.equal(await run("hot"), "UnknownOutcome");
});

test("calls for a crowded key end at once when they are aborted or closed", async (t) => {
  let [open, mostOpen] = [0, 0];
  const cancel = async () => {
    mostOpen = Math.max(mostOpen, ++open);
    await sleep(10);
    open--;
  };
  const { hf, node, run } = await startCrowded(t, {}, { "locks/cancel": cancel });
  const aborting = new AbortController();
  const aborted = collect(range(CROWD, () => run("hot", { signal: aborting.signal })));
  const closed = collect(range(CROWD, () => run("hot")));
  await sleep(1_000);
  const abortedAt = performance.now();
  aborting.abort();
  assert.deepEqual([await aborted, performance.now()], [["AbortError"], abortedAt]);
  await sleep(1_000);
  assert.ok(mostOpen > 0 && mostOpen <= PLACES, `${mostOpen} cancels at once`);
  await hf.close();
  assert.deepEqual(await closed, ["ClientClosed"]);
  assert.ok(mostOpen <= PLACES + 32, `${mostOpen} cancels at once while closing`);
  const cancelled = new Set(node.received("locks/cancel").map((body) => body.request_id));
  assert.equal(cancelled.size, 2 * CROWD);
});

test("closing waits at most three seconds for withdrawals that a slow node acknowledges", async (t) => {
  const { hf, run } = await startCrowded(t, LONG_LEASE, { "locks/cancel": () => sleep(900) });
  const calls = collect(range(2 * CROWD, () => run("hot")));
  await sleep(1_000);
  const closedAt = performance.now();
  await hf.close();
  assert.ok(performance.now() - closedAt <= 3_000, `${performance.now() - closedAt} ms`);
  assert.deepEqual(await calls, ["ClientClosed"]);
});

test("waiters for a crowded key move to a new session within the places", async (t) => {
  let [open, mostOpen, firstSession] = [0, 0];
  const acquire = async (body) => {
    if (body.session === (firstSession ??= body.session)) return CROWDED;
    mostOpen = Math.max(mostOpen, ++open);
    await sleep(10);
    open--;
    return grant(body);
  };
  const renew = ({ session }) =>
    session === firstSession ? problem(410, "session_expired") : undefined;
  const { hf } = await start(t, acquire, {}, { "sessions/renew": renew });
  const calls = range(CROWD, (id) => hf.withLock([`k/${id}`, "hot"], () => "ran", FOREVER));
  assert.deepEqual(await collect(calls), ["ran"]);
  assert.ok(mostOpen <= PLACES + PLACES / 2, `${mostOpen} acquires at once`);
});

/** Run an admission with one kept seat and four turns, whose keys are held until `freeAt` says. */
function startTurns(freeAt = {}) {
  const admission = new Admission(15_000, { places: 4, keptSeats: 1 });
  const turns = [];
  let token = 0;
  const wait = (key) =>
    admission.acquire({ keys: [key], waitMs: Infinity }, [], async ({ seatedUntil }) => {
      const askedAt = performance.now();
      if (seatedUntil) turns.push({ key, askedAt, ms: seatedUntil - askedAt });
      const grantedAt = freeAt[key] ?? Infinity;
      const endsAt = Math.max(askedAt, Math.min(seatedUntil, grantedAt));
      await sleep(endsAt - askedAt);
      if (grantedAt <= endsAt) return { hold: key };
      const holders = [{ token: key.startsWith("moving") ? ++token : 1 }];
      return { problem: { code: "held", holders } };
    });
  wait("kept");
  return { wait, turns };
}

for (const heldMs of [500, 7_000]) {
  test(`long turns do not keep a waiter from a key that is free after ${heldMs} ms`, async () => {
    const freeAt = {};
    const { wait } = startTurns(freeAt);
    range(4, (index) => wait(`moving/${index}`));
    await sleep(100_000);
    freeAt.order = performance.now() + heldMs;
    await wait("order");
    assert.ok(performance.now() - freeAt.order <= 2_000);
  });
}

test("a first turn goes ahead of any number of later turns", async () => {
  const { wait, turns } = startTurns();
  range(60, (index) => wait(`standby/${index}`));
  await sleep(30_000);
  const startedAt = performance.now();
  wait("order");
  await sleep(2_000);
  assert.ok(turns.find(({ key }) => key === "order")?.askedAt - startedAt <= 2_000);
});

test("more waiters than long turns all get longer and longer turns", async () => {
  const { wait, turns } = startTurns();
  range(8, (index) => wait(`moving/${index}`));
  await sleep(100_000);
  const grown = turns.filter(({ ms }) => ms === 16_000);
  assert.equal(new Set(grown.map(({ key }) => key)).size, 8);
});
