// Usage: node queue.mjs add ORDERS, or node queue.mjs count. Adds jobs of one attempt, or prints the state of the queue.

import { Queue } from "bullmq";

const queue = new Queue("payments", { connection: { url: process.env.REDIS_URL } });
if (process.argv[2] === "add") await queue.addBulk(JSON.parse(process.argv[3]).map((data) => ({ name: "collect", data })));
console.log(JSON.stringify(await queue.getJobCounts("waiting", "active", "delayed", "completed", "failed")));
await queue.close();
