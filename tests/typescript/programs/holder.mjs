// Usage: node holder.mjs ENDPOINTS KEY STEPS
// Works once under KEY, for STEPS half seconds.

import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "holdfast-locks";

const [endpoints, key, steps] = process.argv.slice(2);
const hf = connect(endpoints, { ttlMs: 5_000 });

async function work(_, { fence, token, signal }) {
  for (let step = 1; step <= Number(steps); step++) {
    signal.throwIfAborted();
    console.log(`step ${step} with fence ${fence}`);
    await sleep(500);
  }
  return `finished under token ${token}`;
}

// KEY is only locked. Each worker has work of its own, so that a forced hold leaves no doubt for the next.
console.log(await hf.once(`work/${steps}`, work, { lock: key })({}));
await hf.close();
