// Usage: node typescript_worker.mjs BUILD ENDPOINTS TTL_MS TASKS
// Runs lock cycles for the seconds on each line of standard input, and prints their totals.

import { randomUUID } from "node:crypto";
import { createInterface } from "node:readline";

const [build, endpoints, ttlMs, tasks] = process.argv.slice(2);
const { connect } = await import(build);
const hf = connect(endpoints, { ttlMs: Number(ttlMs) });

for await (const seconds of createInterface({ input: process.stdin })) {
  const [start, cpuBefore] = [performance.now(), process.cpuUsage()];
  let cycles = 0;
  const runTask = async () => {
    for (; performance.now() < start + seconds * 1000; cycles++) {
      await hf.withLock(`payments/${randomUUID()}/collect`, () => {});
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
