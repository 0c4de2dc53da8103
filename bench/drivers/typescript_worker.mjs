// Usage: node typescript_worker.mjs MODULE ENDPOINTS TTL_MS TASKS CALL
// Repeats CALL on new keys for the seconds on each line of standard input, and prints their totals.
// CALL is lock, once or payment if MODULE is Holdfast's client, and etcd-lease or etcd-lock if it is etcd3.

import { randomUUID } from "node:crypto";
import { createInterface } from "node:readline";

const [module, endpoints, ttlMs, tasks, call] = process.argv.slice(2);
const library = await import(module);
const KEY = "payments/{payment}/collect";

/** etcd-lease is the cheapest correct cycle: two transactions, under one lease that the library renews. */
async function defineEtcdCycle() {
  const etcd = new library.Etcd3({ hosts: endpoints });
  if (call === "etcd-lock") return ({ payment }) => etcd.lock(`payments/${payment}/collect`).do(() => {});
  const lease = await etcd.lease(ttlMs / 1000).grant();
  return async ({ payment }) => {
    const key = `payments/${payment}/collect`;
    const acquired = await etcd.if(key, "Create", "==", 0).then(etcd.put(key).value("").lease(lease)).commit();
    const released = await etcd.if(key, "Mod", "==", acquired.header.revision).then(etcd.delete().key(key)).commit();
    if (!acquired.succeeded || !released.succeeded) throw new Error(`the lock of ${key} was held or lost`);
  };
}

function defineHoldfastCycle() {
  const hf = library.connect(endpoints, { ttlMs: Number(ttlMs) });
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

const runCycle = call.startsWith("etcd") ? await defineEtcdCycle() : defineHoldfastCycle();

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
