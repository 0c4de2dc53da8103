// Stale holders, their successors, and jobs that a holder starts, against a scripted node in virtual time.

import assert from "node:assert/strict";
import { test } from "node:test";
import { connect } from "../dist/index.mjs";
import { KeyedLocks } from "../dist/ownership.js";
import { range, watchWarnings } from "./kit.mjs";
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
    /** Acquire directly, and return the grant with a function that releases by key as that caller. */
    async acquireAsKnownCaller() {
      const acquired = hf.acquireLock("k");
      const grant = await acquired.then(() => hf.grantOf("k"));
      return { grant, release: async () => acquired.then(() => hf.releaseLock("k")) };
    },
  };
}

test("ambiguous callers get no fence, and only their last release frees the key", async (t) => {
  const { hf, table, isHeld, acquireInHelper, warnings } = await start(t);
  await acquireInHelper();
  table.force("k");
  await acquireInHelper();
  assert.equal(hf.grantOf("k"), undefined);
  assert.equal(await hf.releaseLock("k", { failed: true }), false);
  assert.deepEqual([hf.grantOf("k"), isHeld()], [undefined, true]);
  assert.match(warnings(), /releaseLock\('k'\) has left the key held.*keep the Lock/);
  assert.deepEqual([await hf.releaseLock("k"), isHeld()], [true, false]);
  assert.equal(table.findNewest("k").outcome, "failed");
});

test("a helper's lost lock without a successor still gives its grant, which shows the loss", async (t) => {
  const { hf, table, acquireInHelper } = await start(t);
  await acquireInHelper();
  table.expire();
  await sleep(10_000);
  assert.equal(hf.grantOf("k").signal.aborted, true);
});

for (const [name, release] of Object.entries({
  key: (stale) => stale.release(),
  "its Lock": (stale) => stale.grant.release(),
})) {
  test(`a stale holder's release by ${name} frees the key of a successor that has released`, async (t) => {
    const { hf, table, isHeld, acquireInHelper, acquireAsKnownCaller } = await start(t);
    const stale = await acquireAsKnownCaller();
    table.expire();
    await acquireInHelper();
    assert.deepEqual([await hf.releaseLock("k"), isHeld()], [false, true]);
    assert.deepEqual([await release(stale), isHeld()], [false, false]);
    assert.equal(table.findNewest("k").outcome, undefined);
  });
}

test("an ambiguous release does not count towards a lock that is granted later", async (t) => {
  const { hf, table, isHeld, acquireAsKnownCaller } = await start(t);
  const first = await acquireAsKnownCaller();
  table.force("k");
  const second = await acquireAsKnownCaller();
  await hf.releaseLock("k");
  table.force("k");
  const third = await acquireAsKnownCaller();
  await first.release();
  await second.release();
  assert.equal(isHeld(), true);
  assert.equal(await third.release(), true);
});

test("a stale holder that has started its successor through a helper never acts for it", async (t) => {
  const { hf, table, isHeld, acquireInHelper } = await start(t);
  await hf.acquireLock("k");
  const { fence } = hf.grantOf("k");
  table.force("k");
  await (async () => {
    await acquireInHelper();
    await hf.releaseLock("k");
  })();
  assert.equal(hf.grantOf("k").fence, fence);
  await hf.releaseLock("k");
  assert.equal(isHeld(), false);
});

test("a stale holder's release is counted once, although it is refused and releases again", async (t) => {
  const { hf, table, isHeld } = await start(t);
  await hf.acquireLock("k");
  table.force("k");
  const successor = await (async () => (await hf.acquireLock("k"), hf.grantOf("k")))();
  await hf.releaseLock("k");
  assert.equal(await hf.acquireLock("k"), false);
  assert.deepEqual([await hf.releaseLock("k"), isHeld()], [false, true]);
  assert.deepEqual([await successor.release(), isHeld()], [true, false]);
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

/** Return a stand-in for a lock that `keyed` has got through a helper. */
async function addLock(keyed, key, { isLost }) {
  const lock = { isLost, isReleased: false, remainingMs: () => (lock.isLost ? 0 : 1) };
  await keyed.acquire(key, async (onRelease) => {
    lock.release = async () => ((lock.isReleased = true), onRelease(), !lock.isLost);
    return lock;
  });
  return lock;
}

test("the oldest lost locks beyond the limit are forgotten with a warning, and no held one is", async (t) => {
  const [keyed, warnings] = [new KeyedLocks(4), watchWarnings(t)];
  const held = await addLock(keyed, "held", { isLost: false });
  for (const key of range(11, String)) await addLock(keyed, key, { isLost: true });
  const kept = range(11, String).filter((key) => keyed.findGrant(key));
  assert.deepEqual([kept, held.isReleased], [["7", "8", "9", "10"], false]);
  assert.match(warnings(), /lost locks of acquireLock were never released/);
});

test("a forgotten lost lock does not leave its counted release to the successor", async (t) => {
  watchWarnings(t);
  const keyed = new KeyedLocks(2);
  const stale = await addLock(keyed, "k", { isLost: true });
  const successor = await addLock(keyed, "k", { isLost: false });
  await keyed.release("k", {});
  for (const key of ["a", "b"]) await addLock(keyed, key, { isLost: true });
  assert.deepEqual([stale.isReleased, successor.isReleased], [true, false]);
  assert.equal(await keyed.release("k", {}), true);
});
