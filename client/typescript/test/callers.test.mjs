// Who may release a lock, when the requests of one process compete for it.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { after, test } from "node:test";
import { LockLost } from "../dist/index.mjs";
import { connect, post } from "./cluster.mjs";
import { watchWarnings } from "./kit.mjs";

const other = connect();
after(() => other.close());

function start(t) {
  const [hf, key] = [connect(), randomUUID()];
  t.after(() => hf.close());
  const isHeld = async () => (await post("locks/read", { key })).holders.length > 0;
  const force = () => post("locks/force-release", { key, reason: "test", operator: "test" });
  return { hf, key, isHeld, force, warnings: watchWarnings(t) };
}

/** Return a promise with the method `open`, which resolves it. */
function createGate() {
  const { promise, resolve: open } = Promise.withResolvers();
  return Object.assign(promise, { open });
}

test("tryLock returns a lock or null, and a lock releases only itself", async (t) => {
  const { hf, key, isHeld, force } = start(t);
  const { release, fence } = await hf.tryLock(key);
  assert.deepEqual([await hf.tryLock(key), await other.tryLock([key])], [null, null]);
  await force();
  const successor = await hf.tryLock(key);
  assert.ok(successor.fence > fence);
  assert.deepEqual([await release(), await release(), await isHeld()], [false, false, true]);
  assert.equal(await hf.close(), false);
  assert.deepEqual([await successor.release(), await isHeld()], [true, false]);
  await successor[Symbol.asyncDispose]();
});

test("the disposal of a lost lock throws and warns", async (t) => {
  const { hf, key, force, warnings } = start(t);
  const lock = await hf.tryLock(key);
  await force();
  await assert.rejects(lock[Symbol.asyncDispose](), LockLost);
  assert.equal(warnings(), `the lock '${key}' was lost: the hold has ended: forced`);
});

for (const [name, handle] of Object.entries({
  "await and finally": async (hf, key, work) => {
    try {
      if (await hf.acquireLock(key)) await work();
    } finally {
      await hf.releaseLock(key);
    }
  },
  "a chain of promises": (hf, key, work) =>
    hf
      .acquireLock(key)
      .then((isHeld) => isHeld && work())
      .finally(() => hf.releaseLock(key)),
})) {
  test(`a refused request with ${name} frees nothing`, async (t) => {
    const { hf, key, isHeld, warnings } = start(t);
    const [entered, finished] = [createGate(), createGate()];
    const first = handle(hf, key, () => (entered.open(), finished));
    await entered;
    await handle(hf, key, assert.fail);
    assert.equal(await isHeld(), true);
    assert.match(warnings(), /has released nothing/);
    finished.open();
    await first;
    assert.equal(await isHeld(), false);
  });
}

for (const [name, prepare] of Object.entries({
  "was refused": async (key) => {
    const lock = await other.tryLock(key);
    return { afterwards: () => lock.release() };
  },
  "has failed to acquire": () => ({ options: { signal: AbortSignal.abort() } }),
  "has released": () => ({ releases: true }),
})) {
  test(`a caller that ${name} gets nothing of a later holder`, async (t) => {
    const { hf, key, isHeld } = start(t);
    const { options, releases, afterwards } = await prepare(key);
    const [ready, succeeded] = [createGate(), createGate()];
    const late = (async () => {
      await hf.acquireLock(key, options).catch(() => {});
      if (releases) await hf.releaseLock(key);
      await afterwards?.();
      ready.open();
      await succeeded;
      return [hf.grantOf(key), await hf.releaseLock(key)];
    })();
    await ready;
    assert.equal(await hf.acquireLock(key), true);
    succeeded.open();
    assert.deepEqual([await late, await isHeld()], [[undefined, false], true]);
    assert.equal(await hf.releaseLock(key), true);
  });
}

test("a surplus grant leaves the unclean end of the stale holder for the next one", async (t) => {
  const { hf, key, isHeld, force } = start(t);
  await hf.acquireLock(key);
  const { fence } = hf.grantOf(key);
  await force();
  assert.deepEqual([await hf.acquireLock(key), await isHeld()], [false, false]);
  assert.deepEqual([hf.grantOf(key).fence, await hf.releaseLock(key)], [fence, false]);
  const { previous } = await post("locks/acquire", { keys: [key], ttl_ms: 1_000 });
  assert.deepEqual([previous.token, previous.ended], [fence, "forced"]);
});

test("callers that compete through a helper, and release only what they got, hear nothing", async (t) => {
  const { hf, key, isHeld, warnings } = start(t);
  const acquire = async () => hf.acquireLock(key);
  assert.deepEqual([await acquire(), await acquire()], [true, false]);
  assert.ok(hf.grantOf(key).fence);
  assert.deepEqual([await hf.releaseLock(key), await isHeld(), warnings()], [true, false, ""]);
});

test("a caller that has a key twice releases its grant, and hears nothing", async (t) => {
  const { hf, key, isHeld, warnings } = start(t);
  assert.deepEqual([await hf.acquireLock(key), await hf.acquireLock(key)], [true, false]);
  assert.deepEqual([await hf.releaseLock(key), await isHeld(), warnings()], [true, false, ""]);
});

test("a holder whose lock a refused caller has freed through a helper is warned", async (t) => {
  const { hf, key, warnings } = start(t);
  const acquire = async () => hf.acquireLock(key);
  const held = createGate();
  const refused = held.then(acquire).then(() => hf.releaseLock(key));
  assert.equal(await hf.acquireLock(key), true);
  held.open();
  assert.deepEqual([await refused, await hf.releaseLock(key)], [true, false]);
  assert.match(warnings(), /a refused caller has freed its lock/);
});

test("a release after a forgotten await warns", async (t) => {
  const { hf, key, warnings } = start(t);
  const acquired = hf.acquireLock(key);
  assert.equal(await hf.releaseLock(key), false);
  assert.match(warnings(), /has released nothing.*await acquireLock/);
  assert.deepEqual([await acquired, await hf.releaseLock(key)], [true, true]);
});
