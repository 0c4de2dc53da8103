// Admission may delay a call, but never starves it or changes its result. The nodes are scripted, and time is virtual.

import assert from "node:assert/strict";
import { test } from "node:test";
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
