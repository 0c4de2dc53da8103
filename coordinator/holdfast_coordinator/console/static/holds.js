// Reconstructs a lock's recent holds from the end of its history.
import { readLocal } from "./api.js";

const HOLDS_MAX = 100;
const HOLDS_WANTED = 20;
const SPANS = [2_000, 20_000, Infinity]; // how many revisions to search back, in successive attempts
const PAGE = 1000;
const END = Number.MAX_SAFE_INTEGER;

// Return { records, last, first, late }, continuing from the previous result `before`. `late` lists rejected late writes.
export async function loadHistory(key, before) {
  if (before) {
    const { records, last, late } = await readRecordsAfter(key, before.last);
    return { ...before, records: [...before.records, ...records].slice(-2 * HOLDS_MAX), last, late };
  }
  const { last_revision: last, first_revision: first } = await page(key, END);
  for (const span of SPANS) {
    const after = Math.max(first - 1, last - span, 0);
    const found = await readRecordsAfter(key, after);
    if (found.records.length >= 2 * HOLDS_WANTED || after <= first)
      return { ...found, records: found.records.slice(-2 * HOLDS_MAX), first };
  }
}

const page = (key, after) => readLocal("history/read", { key, after, limit: PAGE });

async function readRecordsAfter(key, after) {
  let records = [];
  for (;;) {
    const { records: more, next, last_revision: last, late_writes: late } = await page(key, after);
    records = [...records, ...more].slice(-2 * HOLDS_MAX);
    if (next === null) return { records, last, late };
    after = next;
  }
}

// Newest first: { token, owner, context, began, ended, end, held, waited, operator, reason, late }; `began` and `end` in Unix
// milliseconds; `late` is the holder's rejected late write.
export function extractHolds({ records, late }) {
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
export const getClosureCause = ({ ended }) => (ended === "released" ? "failed" : ended);
