// Generated programs, in which the jobs of one process take, lose and release locks in every way. The properties:
//
// 1. A use is protected until its own release, unless the cluster ends it.
// 2. A job never gets the fence of another job's live hold. It gets its own, unless it is ambiguous after a loss.
// 3. When every use has ended, the key is free. The release of a recognized holder frees it at once.
// 4. A job that asks to wait is granted the key.
//
// The exceptions, which docs/reference/typescript.md names too:
//
// * To 1: an unrecognized job that releases by key without a lock, or twice, can free another's lock. So can a recognized one
//   that has started a job which got the key. No program does that.
// * To 3 and 4: after a lost lock that is never released, an ambiguous release leaves the key held. The client must then warn.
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
/** Each program takes over a virtual minute, and a test may take a virtual hour. */
const PROGRAMS_PER_TEST = 30;
const KEYS = ["a", "b"];
/** Longer than all work of a program together. */
const WAIT_MS = 5_000;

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
  async loop({ hf, key, options, job, work, release }) {
    if (await hf.acquireLock(key, options)) await work(() => hf.grantOf(key));
    await release(() => hf.releaseLock(key));
    if (!job.releasesLostLock) return; // its next release would stand in for the missing one
    for (const ms of job.stepsMs) {
      await sleep(ms / 10);
      await hf.acquireLock(key);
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
const UNRECOGNIZED_WAYS = new Set(["helper", "batch", "timer"]);
const HANDLE_WAYS = new Set(["grant", "tryLock", "withLock"]);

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
    releasesLostLock: random() < 0.85,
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
  #keysWithLoss = new Set();
  #keysWithAbandonedLock = new Set();
  #keysWithRefusedWait = new Set();

  constructor(table) {
    this.table = table;
    this.hf = connect(table.url);
  }

  async check(jobs, warnings) {
    for (const job of jobs) this.#start(job);
    // The list grows while jobs start others.
    for (const each of this.#running) assert.ifError(await each);
    for (const key of KEYS) {
      if (!this.table.findHolder(key) && !this.#keysWithRefusedWait.has(key)) continue;
      assert.ok(this.#keysWithAbandonedLock.has(key), `'${key}' was left held`);
      assert.match(warnings(), new RegExp(`releaseLock\\('${key}'\\) has left the key held`));
    }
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
      work: (getGrant) => this.#work(job, (hold = this.table.findNewest(job.key)), getGrant),
      release: (release) => this.#release(job, hold, release),
    });
    if (job.waits && !hold) this.#keysWithRefusedWait.add(job.key);
  }

  async #work(job, hold, getGrant) {
    if (job.child) this.#start(job.child);
    for (const [step, ms] of job.stepsMs.entries()) {
      await sleep(ms);
      if (step === 0 && job.loss && !hold.ended) this.#lose(job);
      const fence = (await getGrant())?.fence;
      assert.notEqual(hold.ended, "released", `another job has freed the lock of ${job.way}`);
      if (fence === hold.token) continue;
      const mayBeAmbiguous = UNRECOGNIZED_WAYS.has(job.way) && this.#keysWithLoss.has(job.key);
      assert.ok(mayBeAmbiguous, `${job.way} did not get its fence`);
      const isLive = fence !== undefined && fence === this.table.findHolder(job.key)?.token;
      assert.ok(!isLive, `${job.way} got its successor's fence`);
    }
  }

  #lose({ loss, key }) {
    for (const each of loss === "force" ? [key] : KEYS) this.#keysWithLoss.add(each);
    this.table[loss](key);
  }

  async #release(job, hold, release) {
    if (hold?.ended === "lost" && !job.releasesLostLock)
      return void this.#keysWithAbandonedLock.add(job.key);
    await release();
    if (UNRECOGNIZED_WAYS.has(job.way)) return;
    assert.ok(!hold || hold.ended, `the release of ${job.way} has left its lock held`);
    if (job.isCareless && (HANDLE_WAYS.has(job.way) || !job.child)) {
      await sleep(job.stepsMs[0]);
      assert.equal(await release(), false, `the second release of ${job.way} has freed a lock`);
    }
  }
}

for (let offset = 0; offset < PROGRAM_COUNT; offset += PROGRAMS_PER_TEST) {
  const count = Math.min(PROGRAMS_PER_TEST, PROGRAM_COUNT - offset);
  const seeds = range(count, (index) => FIRST_SEED + offset + index);
  test(`the programs ${seeds[0]} to ${seeds.at(-1)} keep the properties of ownership`, async (t) => {
    const [table, warnings] = [await startTable(t), watchWarnings(t)];
    for (const seed of seeds) {
      const [jobs, run] = [generateProgram(seed), new Run(table)];
      await run.check(jobs, warnings).catch((cause) => {
        throw new Error(`seed ${seed}: ${cause.message}\n${inspect(jobs, { depth: 5 })}`);
      });
      table.expire();
      await run.hf.close();
      await sleep(70_000); // ends the summary of this program's warnings
      process.emitWarning.mock.resetCalls();
    }
  });
}
