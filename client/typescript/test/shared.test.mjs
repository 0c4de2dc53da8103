// Readers and permits within one client, on the cluster at HOLDFAST_ENDPOINTS. The cases that the Python client must pass too
// are run by tests/typescript/test_shared_conformance.py.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { after, test } from "node:test";
import { ClientClosed, Deadlock, LockLost, NotAcquired } from "../dist/index.mjs";
import { connect, post } from "./cluster.mjs";
import { range, watchWarnings } from "./kit.mjs";

const WAIT = { waitMs: 60_000 };
const POLLS_MAX = 20_000;
const UPGRADE = { name: "NotAcquired", message: /the caller itself.*cannot be upgraded/ };
const other = connect();
after(() => other.close());

function start(t) {
  const [hf, key] = [connect(), randomUUID()];
  t.after(() => hf.close());
  const read = () => post("locks/read", { key });
  const untilQueueIs = async (length) => {
    for (let polls = 0; (await read()).queue_length !== length; polls++)
      assert.ok(polls < POLLS_MAX, `the queue has never had ${length} waiters`);
  };
  return {
    hf,
    key,
    untilQueueIs,
    warnings: watchWarnings(t),
    listTokens: async () => (await read()).holders.map((each) => each.token),
    force: (token) => post("locks/force-release", { key, token, reason: "a", operator: "b" }),
    /** Return `{ writing }` once another client waits for the exclusive lock. */
    async queueWriter() {
      const writing = other.withLock(key, ({ fence }) => fence, WAIT);
      await untilQueueIs(1);
      return { writing };
    },
  };
}

test("a reader's keys have their own fences, in any order, and a permit has none", async (t) => {
  const { hf, key } = start(t);
  await using first = await other.tryShared(key);
  for (const keys of [
    [key, `${key}/z`, `0/${key}`],
    [`0/${key}`, `${key}/z`, key],
  ]) {
    await using lock = await hf.tryShared(keys);
    const expected = keys.map((each) => (each === key ? first.token : lock.token));
    assert.deepEqual([lock.fence, keys.map(lock.fenceFor)], [null, expected]);
    assert.throws(() => lock.fenceFor("another"), RangeError);
  }
  await hf.withShared([`${key}/a`, `${key}/b`], ({ fence, token }) => assert.equal(fence, token));
  await hf.withLock(`${key}/a`, ({ fenceFor, token }) => assert.equal(fenceFor(), token));
  await using permit = await hf.trySemaphore(`${key}/permits`, 1);
  assert.deepEqual([permit.fence, permit.limit], [null, 1]);
  assert.throws(permit.fenceFor, /a semaphore has no fence/);
});

test("a wrong limit, key or work is refused before any request", async (t) => {
  const { hf, key } = start(t);
  for (const limit of [undefined, null, "2", 2n, {}, () => {}])
    await assert.rejects(hf.trySemaphore(key, limit), TypeError);
  for (const limit of [0, -1, 1.5, NaN, Infinity, 1_000_001])
    await assert.rejects(hf.trySemaphore(key, limit), RangeError);
  await assert.rejects(hf.trySemaphore([key], 2), /one string as its key/);
  await assert.rejects(
    hf.withSemaphore(key, () => {}),
    /takes a key, a limit, a function/,
  );
  await assert.rejects(hf.tryShared(key, { limit: 2 }), /no option 'limit'/);
  await assert.rejects(
    hf.withShared(key, function* () {}),
    /generator function/,
  );
  assert.equal((await post("locks/read", { key })).previous, null);
});

test("a nested reader enters with its own keys and fence, and ends only its own use", async (t) => {
  const { hf, key, queueWriter, listTokens } = start(t);
  const earlier = await other.tryShared(key);
  const outer = await hf.tryShared([`${key}/more`, key]);
  await earlier.release();
  const { writing } = await queueWriter();
  const [inner, last] = [await hf.tryShared(key), await hf.tryShared(key)];
  assert.deepEqual([inner.keys, inner.token, inner.fence], [[key], outer.token, earlier.fence]);
  const { signal } = inner;
  assert.deepEqual([await inner.release(), await inner.release()], [true, false]);
  assert.deepEqual([signal.reason.name, outer.signal.aborted], ["LockLost", false]);
  assert.deepEqual([await outer.release(), await listTokens()], [true, [outer.token]]);
  assert.deepEqual([outer.remainingMs(), last.signal.aborted], [0, false]);
  assert.ok(await last.release());
  assert.ok((await writing) > outer.token);
  assert.ok(await hf.close());
});

test("a reader of another caller of the same client queues behind the writer", async (t) => {
  const { hf, key, queueWriter } = start(t);
  for (const hold of [
    (work) => hf.withShared(key, work),
    async (work) => {
      await using _ = await hf.tryShared(key);
      await work();
    },
  ]) {
    const [entered, finished] = [Promise.withResolvers(), Promise.withResolvers()];
    const holding = hold(() => (entered.resolve(), finished.promise));
    await entered.promise;
    const { writing } = await queueWriter();
    assert.equal(await hf.tryShared(key), null);
    const upgrading = hf.withLock(key, () => {}, WAIT);
    finished.resolve();
    await Promise.all([holding, writing, upgrading]);
  }
});

test("a reader remains its caller's through timers, helpers and many other readers", async (t) => {
  const { hf, key, queueWriter } = start(t);
  const readToken = async () => hf.withShared(key, ({ token }) => token);
  const outer = await hf.tryShared(key);
  const { writing } = await queueWriter();
  for (let count = 0; count < 70; count++) await (await hf.tryShared(key)).release();
  assert.equal(await readToken(), outer.token);
  const inTimer = () => new Promise((resolve) => setImmediate(() => resolve(readToken())));
  assert.equal(await hf.withShared(key, inTimer), outer.token);
  await Promise.all([outer.release(), writing]);
});

test("a block that outlives the first use admits readers, but cannot pass that on", async (t) => {
  const { hf, key, queueWriter } = start(t);
  const first = await hf.tryShared(key);
  const { writing } = await queueWriter();
  const [entered, secondEnded] = [Promise.withResolvers(), Promise.withResolvers()];
  let third;
  await hf.withShared(key, async () => {
    await first.release();
    third = hf.withShared(key, async () => {
      entered.resolve();
      await secondEnded.promise;
      await hf.withShared(key, assert.fail, WAIT);
    });
    await entered.promise;
  });
  secondEnded.resolve();
  await assert.rejects(third, Deadlock);
  await writing;
});

test("an upgrade is refused at once in a block, and otherwise only without a finite wait", async (t) => {
  const { hf, key, untilQueueIs, warnings } = start(t);
  const mail = hf.once(`${key}/{id}`, assert.fail, { lock: key });
  await hf.withShared(key, async () => {
    await assert.rejects(hf.withLock([`${key}/more`, key], assert.fail, WAIT), UPGRADE);
    await assert.rejects(mail({ id: 1 }), UPGRADE);
    assert.equal(await hf.acquireLock(key, WAIT), false);
    await hf.withLock(`${key}/more`, () => {});
  });
  assert.match(warnings(), /the wait was skipped/);
  {
    await using _ = await hf.tryShared(key);
    await assert.rejects(hf.withLock(key, assert.fail, WAIT), UPGRADE);
  }
  const lock = await hf.tryShared(key);
  await assert.rejects(hf.withLock(key, assert.fail, { waitMs: Infinity }), UPGRADE);
  const writing = hf.withLock(key, () => {}, WAIT);
  await untilQueueIs(1);
  await Promise.all([lock.release(), writing]);
  await hf.withLock(key, () => {});
});

test("a forced reader enters no lock that a writer has taken over, and its block throws", async (t) => {
  const { hf, key, force, queueWriter } = start(t);
  const reading = hf.withShared(key, async () => {
    await force();
    const writer = await other.tryLock(key);
    const { writing } = await queueWriter();
    assert.equal(await hf.tryShared(key), null);
    await Promise.all([writer.release(), writing]);
  });
  await assert.rejects(reading, LockLost);
});

test("a forced permit is lost alone", async (t) => {
  const { hf, key, force, listTokens } = start(t);
  await using kept = await hf.trySemaphore(key, 2);
  await assert.rejects(
    hf.withSemaphore(key, 2, ({ token }) => force(token)),
    LockLost,
  );
  assert.deepEqual([await listTokens(), kept.signal.aborted], [[kept.token], false]);
});

test("waits for a permit end at an abort and at close, and do not hide a conflict", async (t) => {
  const { hf, key, untilQueueIs, listTokens } = start(t);
  await using held = await other.trySemaphore(key, 1);
  await assert.rejects(hf.withSemaphore(key, 1, assert.fail), NotAcquired);
  const controller = new AbortController();
  const wait = (options) => hf.trySemaphore(key, 1, { ...WAIT, ...options }).catch((e) => e);
  const aborted = range(12, () => wait({ signal: controller.signal }));
  const closed = wait();
  await untilQueueIs(8);
  await assert.rejects(hf.trySemaphore(key, 2, WAIT), { name: "Refused", code: "conflict" });
  controller.abort();
  assert.ok((await Promise.all(aborted)).every((each) => each.name === "AbortError"));
  await untilQueueIs(1);
  await hf.close();
  assert.ok((await closed) instanceof ClientClosed);
  await untilQueueIs(0);
  assert.deepEqual(await listTokens(), [held.token]);
});

for (const [name, hold] of Object.entries({
  readers: (hf, key, work) => hf.withShared(key, work, WAIT),
  permits: (hf, key, work, count) => hf.withSemaphore(key, count, work, WAIT),
})) {
  test(`more ${name} than a line's front and the places admit are held together`, async (t) => {
    const { hf, key } = start(t);
    const [count, all] = [140, Promise.withResolvers()];
    let inside = 0;
    const work = () => (++inside === count ? all.resolve() : all.promise);
    await Promise.all(range(count, () => hold(hf, key, work, count)));
    assert.equal(inside, count);
  });
}

test("nested readers pass their client's own full line of writers", async (t) => {
  const { hf, key, untilQueueIs } = start(t);
  const entered = Promise.withResolvers();
  const reading = hf.withShared(key, async (outer) => {
    entered.resolve();
    await untilQueueIs(8);
    const tokens = await Promise.all(range(20, () => hf.withShared(key, (g) => g.token, WAIT)));
    assert.deepEqual(new Set(tokens), new Set([outer.token]));
  });
  await entered.promise;
  await Promise.all([reading, ...range(12, () => hf.withLock(key, () => {}, WAIT))]);
});
