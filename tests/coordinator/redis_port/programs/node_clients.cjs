// redlock 4 and 5 and the mutex of redis-semaphore, over ioredis. Arguments: a library, and the ports of two nodes.
"use strict";
const assert = require("node:assert");
const Redis = require("ioredis");

const [library, ...ports] = process.argv.slice(2);
const [first, second] = ports.slice(0, 2).map((port) => new Redis(Number(port), "127.0.0.1"));

// A lock is held while the node that leads is killed: whoever started this program does that between two lines.
async function leaderDies() {
  console.log("held");
  await new Promise((resolve) => process.stdin.once("data", resolve));
}

async function refused(promise, what) {
  await assert.rejects(promise, undefined, what);
}

const stories = {
  async ioredis() {
    const release = `if redis.call("get",KEYS[1]) == ARGV[1] then return redis.call("del",KEYS[1]) else return 0 end`;
    for (const client of [first, second]) client.defineCommand("release", { numberOfKeys: 1, lua: release });
    assert.equal(await first.set("ioredis", "mine", "PX", 60000, "NX"), "OK");
    assert.equal(await second.set("ioredis", "yours", "PX", 60000, "NX"), null);
    assert.equal(await second.release("ioredis", "yours"), 0);
    assert.deepEqual(await second.multi().pexpire("ioredis", 1000).get("ioredis").exec(), [[null, 1], [null, "mine"]]);
    const deadline = Date.now() + 20000;
    while ((await second.set("ioredis", "yours", "PX", 60000, "NX")) === null) assert(Date.now() < deadline);
    assert.equal(await first.release("ioredis", "mine"), 0);
    await leaderDies();
    assert.equal(await first.set("ioredis", "mine", "PX", 60000, "NX"), null);
    assert.equal(await second.release("ioredis", "yours"), 1);
  },
  async redlock5() {
    const { default: Redlock } = require("redlock5");
    const settings = { retryCount: 1, retryDelay: 10 };
    const [mine, yours] = [new Redlock([first], settings), new Redlock([second], settings)];
    let lock = await mine.acquire(["redlock5/a", "redlock5/b"], 60000);
    await refused(yours.acquire(["redlock5/b"], 60000), "a key of two was given twice");
    lock = await lock.extend(120000);
    assert((await second.pttl("redlock5/b")) > 60000);
    await lock.release();
    const next = await yours.acquire(["redlock5/b"], 60000);
    await refused(lock.release(), "released by the wrong owner");
    await next.release();
    await mine.using(["redlock5/a"], 20000, async (signal) => {
      await refused(yours.acquire(["redlock5/a"], 1000), "given twice");
      assert(!signal.aborted);
    });
    lock = await mine.acquire(["redlock5/a"], 60000);
    await leaderDies();
    await refused(yours.acquire(["redlock5/a"], 60000), "given twice after the leader's death");
    lock = await lock.extend(60000);
    await lock.release();
  },
  async redlock4() {
    const Redlock = require("redlock4");
    const settings = { retryCount: 1, retryDelay: 10 };
    const [mine, yours] = [new Redlock([first], settings), new Redlock([second], settings)];
    let lock = await mine.lock("redlock4/a", 60000);
    await refused(yours.lock(["redlock4/a", "redlock4/b"], 60000), "given twice");
    lock = await lock.extend(120000);
    assert((await second.pttl("redlock4/a")) > 60000);
    await lock.unlock();
    const next = await yours.lock("redlock4/a", 60000);
    await refused(lock.unlock(), "released by the wrong owner");
    await next.unlock();
    lock = await mine.lock("redlock4/a", 60000);
    await leaderDies();
    await refused(yours.lock("redlock4/a", 60000), "given twice after the leader's death");
    await (await lock.extend(60000)).unlock();
  },
  async redisson() {
    const { Redisson } = require("node-redisson");
    const [mine, yours] = ports.slice(0, 2).map((port) => {
      return new Redisson({ redis: { options: { host: "127.0.0.1", port: Number(port) } } }).getLock("redisson");
    });
    await mine.lock();
    assert(!(await yours.tryLock(100)), "given twice");
    await refused(yours.unlock(), "released by the wrong owner");
    await mine.lock();
    await mine.unlock();
    assert(await yours.isLocked(), "entered twice, and left once");
    const waiting = yours.lock(); // for thirty seconds, if nobody tells it
    await mine.unlock();
    await waiting;
    await leaderDies();
    assert(!(await mine.tryLock(100)), "given twice after the leader's death");
    await yours.unlock();
    await mine.lock();
    await mine.unlock();
  },
  async semaphore() {
    const { Mutex } = require("redis-semaphore");
    const settings = { lockTimeout: 3000, refreshInterval: 300, acquireTimeout: 100 };
    const [mine, yours] = [new Mutex(first, "mutex", settings), new Mutex(second, "mutex", settings)];
    await mine.acquire();
    await refused(yours.acquire(), "given twice");
    await new Promise((resolve) => setTimeout(resolve, 3300)); // it is renewed meanwhile
    await refused(yours.acquire(), "not renewed");
    await mine.release();
    const patient = new Mutex(first, "mutex", { ...settings, lockTimeout: 60000 });
    await patient.acquire();
    await leaderDies();
    await refused(yours.acquire(), "given twice after the leader's death");
    await patient.release();
    await yours.acquire();
    await yours.release();
  },
};

stories[library]()
  .catch((error) => {
    console.error(error);
    process.exitCode = 1;
  })
  .finally(() => process.exit());
