// Runs the guide's handler, with a shorter lease, for each JSON line of standard input, and prints each outcome.

import { createInterface } from "node:readline";
import { CardDeclined, collect, hf } from "./short_lease.mjs";

async function handle({ reconcile, ...payment }) {
  try {
    if (!reconcile) return { result: await collect(payment) };
    const reports = await hf.reconcile(collect, { olderThanMs: 0 });
    return { result: Object.fromEntries(reports.map((each) => [each.key, each.outcome])) };
  } catch (error) {
    return error instanceof CardDeclined ? { declined: error.message } : { error: String(error) };
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  const [id, message] = JSON.parse(line);
  handle(message).then((outcome) => console.log(JSON.stringify([id, outcome])));
}
