// Generated programs, in which the jobs of one process take, lose and release locks in every way. The properties:
//
// 1. A use is protected until its own release, unless the cluster ends it.
// 2. A job gets the fence of its own hold, even after a loss.
// 3. A release ends its own hold at once. After as many releases as acquires, every key is free, also for this client.
// 4. A job that asks to wait is granted the key.
// 5. A grant that no job has got goes back as unused.
//
// HOLDFAST_TEST_SEED and HOLDFAST_TEST_PROGRAMS choose other and more programs.

import assert from "node:assert/strict";
import { test } from "node:test";
import { inspect } from "node:util";
import { connect, LockLost, NotAcquired } from "../dist/index.mjs";
import { range, watchWarnings } from "./kit.mjs";
import { startTable } from "./table.mjs";
import { sleep } from "./time.mjs";

const FIRST_SEED = Number(process.env.HOLDFAST_TEST_SEED ?? 1);
const PROGRAM_COUNT = Number(process.env.HOLDFAST_TEST_PROGRAMS ?? 300);
/** A test may take a virtual hour. */
const PROGRAMS_PER_TEST = 30;
const TTL_MS = 1_000;
const KEYS = ["a", "b"];
/** Longer than all work of a program together. */
const WAIT_MS = 25_000;

const inTimer = (action) => new Promise((resolve) => setTimeout(() => resolve(action()), 0));

/** The ways to use a lock. Each calls `work` with a function that returns its grant, and `release` with its way to release. */
const WAYS = {
  async direct({ hf, key, options, job, work, release }) {
    const isHeld = await hf.acquireLock(key, options);
    if (isHeld && job.asksTwice) assert.equal(await hf.acquireLock(key), false);
    if (isHeld) await work(() => hf.grantOf(key));
    if (isHeld || job.isCareless) await release(() => hf.releaseLock(key));
  },
  // A consumer's loop, whose `finally` also runs for a message that is refused.
  async loop({ hf, key, options, job, work, release, note }) {
    if (await hf.acquireLock(key, options)) await work(() => hf.grantOf(key));
    await release(() => hf.releaseLock(key));
    for (const ms of job.stepsMs) {
      await sleep(ms / 10);
      if (await hf.acquireLock(key)) note();
      await hf.releaseLock(key);
    }
  },
  chain: ({ hf, key, options, work, release }) =>
    hf
      .acquireLock(key, options)
      .then((isHeld) => isHeld && work(() => hf.grantOf(key)))
      .finally(() => release(() => hf.releaseLock(key))),
  async grant({ hf, key, options, work, release }) {
    if (!(await hf.acquireLock(key, options))) return;
    const grant = hf.grantOf(key);
    await work(() => grant);
    await release(() => inTimer(() => hf.releaseLock(grant)));
  },
  async tryLock({ hf, key, options, work, release }) {
    const lock = await hf.tryLock([key, key], options);
    if (!lock) return;
    await work(() => lock);
    await release(lock.release);
  },
  async withLock({ hf, key, options, job, work, release }) {
    const body = async (grant) => {
      await work(() => grant);
      if (job.isCareless) await release(() => hf.releaseLock(grant));
    };
    await hf.withLock(key, body, options).catch((error) => {
      if (!(error instanceof LockLost || error instanceof NotAcquired)) throw error;
    });
  },
  async helper({ hf, key, options, work, release }) {
    if (!(await (async () => hf.acquireLock(key, options))())) return;
    await work(() => hf.grantOf(key));
    await release(() => hf.releaseLock(key));
  },
  async batch({ hf, key, options, work, release }) {
    const [isHeld] = await Promise.all([hf.acquireLock(key, options), Promise.resolve()]);
    if (!isHeld) return;
    await work(() => hf.grantOf(key));
    await release(() => hf.releaseLock(key));
  },
  async timer({ hf, key, options, work, release }) {
    if (!(await hf.acquireLock(key, options))) return;
    await work(() => inTimer(() => hf.grantOf(key)));
    await release(() => inTimer(() => hf.releaseLock(key)));
  },
};
const HANDLE_WAYS = new Set(["grant", "tryLock", "withLock"]);
/** The ways in which the guard knows the caller, which may therefore release by key without a lock. */
const GUARDED_WAYS = new Set(["direct", "loop", "chain"]);

/** Return the jobs of a program. Their times have fractions, so that no two jobs act at once, and each run is the same. */
function generateProgram(seed) {
  let state = Math.imul(seed, 0x9e3779b1);
  const random = () => {
    state = (Math.imul(state, 1_664_525) + 1_013_904_223) >>> 0;
    return state / 2 ** 32;
  };
  const pick = (...choices) => choices[Math.floor(random() * choices.length)];
  const generateJob = (depth) => ({
    way: pick("direct", "loop", "helper", ...Object.keys(WAYS)),
    key: pick("a", "a", ...KEYS),
    startMs: depth > 0 && random() < 0.5 ? undefined : 150 * random(),
    waits: random() < 0.6,
    stepsMs: range(3, () => 60 * random()),
    loss: pick("force", "force", "expire", undefined, undefined, undefined),
    // The client learns of the loss from a renewal, and not only from a later grant or from the release.
    outlastsRenewal: random() < 0.2,
    asksTwice: random() < 0.3,
    // Releases although it was refused, and releases twice.
    isCareless: random() < 0.5,
    child: depth < 2 && random() < 0.35 ? generateJob(depth + 1) : undefined,
  });
  return range(pick(2, 3, 4), () => generateJob(0));
}

/** One run of a program, which checks the properties. */
class Run {
  #running = [];
  #deliveredHolds = new Set();

  constructor(table) {
    this.table = table;
    this.hf = connect(table.url, { ttlMs: TTL_MS });
  }

  async check(jobs) {
    const firstIndex = this.table.holds.length;
    for (const job of jobs) this.#start(job);
    // The list grows while jobs start others.
    for (const each of this.#running) assert.ifError(await each);
    for (const hold of this.table.holds.slice(firstIndex)) {
      if (hold.ended !== "released") continue;
      assert.equal(hold.outcome === "unused", !this.#deliveredHolds.has(hold), inspect(hold));
    }
    for (const key of KEYS) {
      assert.equal(this.table.findHolder(key), undefined, `'${key}' was left held`);
      assert.ok(await this.hf.acquireLock(key), `'${key}' was left claimed`);
      await this.hf.releaseLock(key);
    }
  }

  /** Return the hold that a job has just been given. */
  #noteDelivery(key) {
    const hold = this.table.findNewest(key);
    this.#deliveredHolds.add(hold);
    return hold;
  }

  #start(job) {
    this.#running.push(this.#runJob(job).catch((error) => error));
  }

  async #runJob(job) {
    if (job.startMs !== undefined) await sleep(job.startMs);
    let hold;
    await WAYS[job.way]({
      hf: this.hf,
      key: job.key,
      options: { waitMs: job.waits ? WAIT_MS : 0 },
      job,
      work: (getGrant) => this.#work(job, (hold = this.#noteDelivery(job.key)), getGrant),
      note: () => this.#noteDelivery(job.key),
      release: (release) => this.#release(job, hold, release),
    });
    assert.ok(hold || !job.waits, `${job.way} has waited in vain`);
  }

  async #work(job, hold, getGrant) {
    if (job.child) this.#start(job.child);
    for (const [step, ms] of job.stepsMs.entries()) {
      await sleep(ms);
      if (step === 0 && job.loss && !hold.ended) this.table[job.loss](job.key);
      if (step === 1 && job.outlastsRenewal) await sleep(TTL_MS / 2);
      const fence = (await getGrant())?.fence;
      assert.notEqual(hold.ended, "released", `another job has freed the lock of ${job.way}`);
      assert.equal(fence, hold.token, `${job.way} did not get its fence`);
    }
  }

  async #release(job, hold, release) {
    await release();
    assert.ok(!hold || hold.ended, `the release of ${job.way} has left its lock held`);
    // A job that the caller has started looks like a helper that acquires for it.
    const isGuarded = GUARDED_WAYS.has(job.way) && !job.child;
    if (job.isCareless && (isGuarded || HANDLE_WAYS.has(job.way))) {
      await sleep(job.stepsMs[0]);
      assert.equal(await release(), false, `the second release of ${job.way} has freed a lock`);
    }
  }
}

for (let offset = 0; offset < PROGRAM_COUNT; offset += PROGRAMS_PER_TEST) {
  const count = Math.min(PROGRAMS_PER_TEST, PROGRAM_COUNT - offset);
  const seeds = range(count, (index) => FIRST_SEED + offset + index);
  test(`the programs ${seeds[0]} to ${seeds.at(-1)} keep the properties of ownership`, async (t) => {
    const table = await startTable(t);
    watchWarnings(t);
    for (const seed of seeds) {
      const [jobs, run] = [generateProgram(seed), new Run(table)];
      await run.check(jobs).catch((cause) => {
        throw new Error(`seed ${seed}: ${cause.message}\n${inspect(jobs, { depth: 5 })}`);
      });
      table.expire();
      await run.hf.close();
      process.emitWarning.mock.resetCalls();
    }
  });
}
