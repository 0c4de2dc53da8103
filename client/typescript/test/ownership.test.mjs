// Stale holders, their successors, and jobs that a holder starts, against a scripted node in virtual time.

import assert from "node:assert/strict";
import { test } from "node:test";
import { connect } from "../dist/index.mjs";
import { KeyedLocks } from "../dist/ownership.js";
import { range, watchWarnings } from "./kit.mjs";
import { problem, startNode } from "./nodes.mjs";
import { startTable } from "./table.mjs";
import { sleep } from "./time.mjs";

async function start(t) {
  await sleep(60_000); // ends the summary of earlier tests' warnings
  const table = await startTable(t);
  const hf = connect(table.url);
  return {
    hf,
    table,
    warnings: watchWarnings(t),
    isHeld: () => table.findHolder("k") !== undefined,
    acquireInHelper: async () => assert.ok(await hf.acquireLock("k")),
  };
}

for (const [name, lose] of Object.entries({
  "an unnoticed forced release": (table) => table.force("k"),
  "a forced release": (table) => (table.force("k"), sleep(4_000)),
  "an unnoticed expiry": (table) => table.expire(),
  "an expiry": (table) => (table.expire(), sleep(4_000)),
})) {
  test(`after ${name}, only acquireLock of the same client is refused until the release`, async (t) => {
    const { hf, table, isHeld, acquireInHelper } = await start(t);
    await acquireInHelper();
    const stale = hf.grantOf("k");
    await lose(table);
    const tryInHelper = async () => hf.acquireLock("k");
    assert.deepEqual([await tryInHelper(), isHeld()], [false, false]);
    assert.ok(table.holds.slice(1).every((each) => each.outcome === "unused"));
    assert.deepEqual([hf.grantOf("k") === stale, stale.signal.aborted], [true, true]);
    await connect(table.url).withLock("k", () => {});
    const lock = await hf.tryLock("k");
    assert.deepEqual([await hf.releaseLock("k"), isHeld()], [false, true]);
    await lock.release();
    assert.deepEqual([await tryInHelper(), await hf.releaseLock("k")], [true, true]);
  });
}

test("a call that waits at the cluster gets the key only after the stale holder's release", async (t) => {
  const { hf, table, isHeld, acquireInHelper } = await start(t);
  await acquireInHelper();
  const waiting = hf.acquireLock("k", { waitMs: Infinity });
  await sleep(100);
  table.force("k");
  assert.equal(await Promise.race([waiting, sleep(60_000, "waits")]), "waits");
  assert.deepEqual(
    table.holds.map((each) => each.outcome),
    [undefined, "unused"],
  );
  await hf.grantOf("k").release();
  assert.deepEqual([await waiting, isHeld(), hf.grantOf("k").fence], [true, true, 3]);
});

test("a wait in the client ends at its time, at an abort and at close, and claims nothing", async (t) => {
  const { hf, table, acquireInHelper } = await start(t);
  await acquireInHelper();
  table.force("k");
  await sleep(4_000);
  const wait = async (options) => hf.acquireLock("k", { waitMs: Infinity, ...options });
  const startedAt = performance.now();
  assert.deepEqual(
    [await wait({ waitMs: 25_000 }), performance.now() - startedAt],
    [false, 25_000],
  );
  const stopping = new AbortController();
  setTimeout(() => stopping.abort(), 100);
  await assert.rejects(wait({ signal: stopping.signal }), { name: "AbortError" });
  await Promise.all([assert.rejects(wait(), { name: "ClientClosed" }), hf.close()]);
  await assert.rejects(wait({ waitMs: 0 }), { name: "ClientClosed" });
  assert.equal(table.holds.length, 1);
});

test("a grant that a newer one has overtaken goes back, and the newer lock stays held", async (t) => {
  const answers = [() => sleep(500, { token: 1 }), () => ({ token: 2 })];
  const acquire = () => answers.shift()?.() ?? problem(409, "held");
  const node = await startNode(t, { "locks/acquire": acquire });
  const hf = connect(node.url);
  const late = hf.acquireLock("k");
  await sleep(10);
  assert.deepEqual(await Promise.all([hf.acquireLock("k"), late]), [true, false]);
  const released = node.received("locks/release").map(({ token, outcome }) => [token, outcome]);
  assert.deepEqual([released, hf.grantOf("k").signal.aborted], [[[1, "unused"]], false]);
});

test("a blocked key is reported once in each TTL, with the place of its acquire, while calls are refused", async (t) => {
  const { hf, table, acquireInHelper } = await start(t);
  const listReports = () =>
    process.emitWarning.mock.calls
      .map((each) => each.arguments[0])
      .filter((each) => each.code === "HOLDFAST_KEY_BLOCKED");
  await acquireInHelper();
  table.force("k");
  await sleep(60_000);
  assert.deepEqual(listReports(), []);
  await Promise.all(range(5, () => hf.acquireLock("k", { waitMs: 25_000 })));
  await sleep(60_000);
  assert.deepEqual(
    listReports().map((each) => each.key),
    ["k", "k", "k"],
  );
  assert.match(
    listReports()[0].message,
    /'k', from acquireLock at .*ownership\.test\.mjs:\d+\. Call releaseLock in a finally/,
  );
});

test("a holder that is refused its own key after 200 other calls still releases it", async (t) => {
  const { hf } = await start(t);
  await hf.acquireLock("k");
  for (const key of range(200, String)) await hf.acquireLock(key);
  assert.deepEqual([await hf.acquireLock("k"), await hf.releaseLock("k")], [false, true]);
});

test("a call by key refuses what is not one key, and accepts the missing grant of a refused caller", async (t) => {
  const { hf } = await start(t);
  await assert.rejects(hf.acquireLock(["a", "b"]), /only tryLock and withLock take a list/);
  await hf.acquireLock("7");
  for (const wrong of [7, ["7"], Promise.resolve("7")])
    await assert.rejects(hf.releaseLock(wrong), /takes one key or the grant/);
  await hf.acquireLock("undefined");
  assert.equal(await hf.releaseLock(hf.grantOf("other")), false);
  assert.deepEqual([await hf.releaseLock("7"), await hf.releaseLock("undefined")], [true, true]);
});

for (const [name, startJob] of Object.entries({
  "at once": (job) => job(),
  "after an await": async (job) => (await sleep(1), job()),
  "through a queue of promises": (job) => Promise.resolve().then(job),
  "and that starts another": (job) => job(job),
})) {
  test(`a refused job that the holder starts ${name} gets nothing of the holder`, async (t) => {
    const { hf, isHeld } = await start(t);
    const job = async (next) => {
      const isGranted = await hf.acquireLock("k");
      await next?.();
      return [isGranted, hf.grantOf("k"), await hf.releaseLock("k")];
    };
    await hf.acquireLock("k");
    assert.deepEqual(await startJob(job), [false, undefined, false]);
    assert.deepEqual([isHeld(), await hf.releaseLock("k")], [true, true]);
  });
}

test("a holder that is refused its own key again may release in a function that it calls", async (t) => {
  const { hf, warnings } = await start(t);
  const held = [];
  for (const key of ["k", "k"]) {
    void sleep(50).then(() => {}); // other work that the holder starts
    if (await hf.acquireLock(key).catch(assert.fail)) held.push(key);
    await sleep(1);
  }
  const finish = async (key) => (await sleep(1), hf.releaseLock(key));
  assert.deepEqual([await Promise.all(held.map(finish)), warnings()], [[true], ""]);
});

test("a refused caller releases the lock that a helper has got for it after several tries", async (t) => {
  const { hf } = await start(t);
  const other = await hf.tryLock("k");
  setTimeout(other.release, 25);
  const retry = async () => {
    while (!(await hf.acquireLock("k"))) await sleep(10);
  };
  assert.equal(await hf.acquireLock("k"), false);
  await retry();
  assert.equal(await hf.releaseLock("k"), true);
});

test("the oldest lost locks beyond 10,000 are forgotten with a warning, and no held one is", async (t) => {
  const warnings = watchWarnings(t);
  const keyed = new KeyedLocks({
    acquire: async ({ keys }) => ({ whenLost: (listener) => keys[0] !== "held" && listener() }),
    createLock: (_, release) => ({ release }),
  });
  const keys = ["held", ...range(10_002, String)];
  for (const key of keys) await keyed.take({ key }, { keys: [key], waitMs: 0 });
  assert.deepEqual(
    keys.filter((key) => !keyed.find(key)),
    ["0", "1"],
  );
  assert.match(warnings(), /lost locks were never released.*'0'/);
});
