// Usage: node dist/worker.js ENDPOINTS KEY STEPS
// Works under the lock KEY for STEPS half seconds, then marks the key as done for an hour.

import { setTimeout as sleep } from "node:timers/promises";
import { Cluster, Refused } from "./cluster.js";
import { Session } from "./session.js";

const [endpoints, key, steps] = process.argv.slice(2);
if (!steps) throw new Error("usage: node dist/worker.js ENDPOINTS KEY STEPS");

const session = await Session.open(new Cluster(endpoints.split(",")), 5_000);
try {
  const grant = await session.acquire(key, 30_000);
  try {
    for (let step = 1; step <= Number(steps); step++) {
      session.checkHeld(grant);
      console.log(`step ${step} with fence ${grant.fence}`); // Send the fence with every write.
      await sleep(500);
    }
    await session.complete(grant, `finished under token ${grant.token}`, 3_600_000);
  } catch (error) {
    await session.release(grant, "failed").catch(console.error);
    throw error;
  }
} catch (error) {
  if (!(error instanceof Refused && error.problem.code === "already_done")) throw error;
  console.log(`already done: ${error.problem.closed?.result}`);
} finally {
  await session.close();
}
