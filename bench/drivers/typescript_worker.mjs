// Usage: node typescript_worker.mjs BUILD ENDPOINTS TTL_MS TASKS CALL
// Repeats CALL (lock, once or payment) on new keys for the seconds on each line of standard input, and prints their totals.

import { randomUUID } from "node:crypto";
import { createInterface } from "node:readline";

const [build, endpoints, ttlMs, tasks, call] = process.argv.slice(2);
const { connect } = await import(build);
const hf = connect(endpoints, { ttlMs: Number(ttlMs) });
const KEY = "payments/{payment}/collect";

function defineCycle() {
  if (call === "once") {
    const charge = ({ payment, amount }) => ({ id: payment, amount, status: "succeeded" });
    return hf.once(KEY, charge, { retainMs: 3_600_000 });
  }
  if (call === "payment") {
    const charge = (_, attempt) => ({ status: "paid", reference: attempt.idempotencyKey });
    const options = { find: () => null, book: () => {}, resendForMs: 23 * 3_600_000 };
    return hf.payment(KEY, charge, options);
  }
  return ({ payment }) => hf.withLock(`payments/${payment}/collect`, () => {});
}

const runCycle = defineCycle();

for await (const seconds of createInterface({ input: process.stdin })) {
  const [start, cpuBefore] = [performance.now(), process.cpuUsage()];
  let cycles = 0;
  const runTask = async () => {
    for (; performance.now() < start + seconds * 1000; cycles++) {
      await runCycle({ payment: randomUUID(), amount: 1999 });
    }
  };
  await Promise.all(Array.from({ length: Number(tasks) }, runTask));
  const { user, system } = process.cpuUsage(cpuBefore);
  const totals = {
    cycles,
    seconds: (performance.now() - start) / 1000,
    client_cpu: (user + system) / 1e6,
    client_mib: process.memoryUsage.rss() / 2 ** 20,
  };
  console.log(JSON.stringify(totals));
}
