// The last holds of one lock, from its history, which is read from the end.
import { look } from "./api.js";

const KEPT = 100;
const ENOUGH = 20;
const SPANS = [2_000, 20_000, Infinity]; // revisions of all locks, from the last one back
const PAGE = 1000;
const END = Number.MAX_SAFE_INTEGER;

// { records, last, first, late }. `late`: refused late writes. `before`: what was known, which is gone on from.
export async function historyOf(key, before) {
  if (before) {
    const { records, last, late } = await readOn(key, before.last);
    return { ...before, records: [...before.records, ...records].slice(-2 * KEPT), last, late };
  }
  const { last_revision: last, first_revision: first } = await page(key, END);
  for (const span of SPANS) {
    const after = Math.max(first - 1, last - span, 0);
    const found = await readOn(key, after);
    if (found.records.length >= 2 * ENOUGH || after <= first)
      return { ...found, records: found.records.slice(-2 * KEPT), first };
  }
}

const page = (key, after) => look("history/read", { key, after, limit: PAGE });

async function readOn(key, after) {
  let records = [];
  for (;;) {
    const { records: more, next, last_revision: last, late_writes: late } = await page(key, after);
    records = [...records, ...more].slice(-2 * KEPT);
    if (next === null) return { records, last, late };
    after = next;
  }
}

// Newest first: { token, owner, context, began, ended, end, held, waited, operator, reason, late }; `began` and `end` in Unix
// milliseconds, `late` its late write that was refused.
export function holdsOf({ records, late }) {
  const holds = new Map();
  let markedDone; // An operator's result has a token without a hold. What happens to it is shown with the hold that it settled.
  for (const record of records) {
    const { token, wall_ms: at } = record;
    if (record.kind === "resolved") {
      const [settled, isDone] = [holds.get(token) ?? markedDone, record.context === "done"];
      settled?.resolutions.push({ operator: record.operator, reason: record.reason, isDone });
      markedDone = isDone ? settled : undefined;
      continue;
    }
    const hold = holds.get(token) ?? { token, began: null, end: null, ended: null, held: null, waited: null, resolutions: [] };
    if (record.kind === "granted") Object.assign(hold, { began: at, waited: record.waited_ms ?? 0 });
    if (record.kind === "ended") {
      const ended = record.ended === "released" && record.reason === "failed" ? "failed" : record.ended;
      Object.assign(hold, { end: at, ended, held: record.held_ms ?? 0, operator: record.operator, reason: record.reason });
      hold.began ??= at - hold.held;
    }
    hold.owner ??= record.owner;
    hold.context ??= record.context;
    holds.set(token, hold);
  }
  for (const write of late) if (holds.has(write.fence)) holds.get(write.fence).late = write;
  return [...holds.values()].filter((hold) => hold.began !== null).sort((one, other) => other.token - one.token);
}

// How the hold that closed a key ended. A release closes a key only if the hold failed.
export const endOfClosure = ({ ended }) => (ended === "released" ? "failed" : ended);
