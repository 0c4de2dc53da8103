// Reconstructs a lock's holds from its history.
import { readLocal } from "../api.js";

const RECORDS_MAX = 200;
const ATTEMPT_ENDING = /^(failed|declined|pending|no_effect|lookup)(?:: (.*))?$/s; // the `reason` of an event, with the class of its error
const END = Number.MAX_SAFE_INTEGER;

// Return { records, last, horizon, hasOlder, late } with the newest records, continuing from the previous result `before`.
// `horizon` is the time at which the node's history begins, and `late` lists rejected late writes.
export async function loadHistory(key, before) {
  const page = await readLocal("history/read", { key, after: before?.last ?? 0, before: END, limit: RECORDS_MAX });
  const records = [...(before?.records ?? []), ...page.records.reverse()];
  const hasOlder = page.next !== null || records.length > RECORDS_MAX || (before?.hasOlder ?? false);
  return { records: records.slice(-RECORDS_MAX), last: page.last_revision, horizon: page.first_wall_ms, hasOlder, late: page.late_writes };
}

// Return { bound, records, hasOlder, late } with the newest records within `bound`, which is { to_ms } or { before },
// and the later records that tell how their holds ended.
export async function loadPast(key, bound) {
  const page = await readLocal("history/read", { key, before: END, ...bound, limit: RECORDS_MAX });
  const later = await readLocal("history/read", { key, after: page.records[0]?.revision ?? 0, limit: RECORDS_MAX });
  const began = new Set(later.records.filter((each) => each.kind === "granted").map((each) => each.token));
  const tokens = new Set(page.records.map((each) => each.token));
  const endings = later.records.filter((each) => each.kind === "ended" && tokens.has(each.token) && !began.has(each.token));
  return { bound, records: [...page.records.reverse(), ...endings], hasOlder: page.next !== null, late: later.late_writes };
}

// Newest first: { token, revision, owner, context, began, ended, error, end, held, waited, operator, reason, late }; `began` and `end` in Unix
// milliseconds; `late` is the holder's rejected late write.
export function extractHolds({ records, late }) {
  const holds = new Map();
  for (const record of records.filter((each) => each.kind !== "resolved")) {
    const { token, wall_ms: at } = record;
    const hold = holds.get(token) ?? { token, revision: record.revision, began: null, end: null, ended: null, held: null, waited: null };
    if (record.kind === "granted") Object.assign(hold, { began: at, waited: record.waited_ms ?? 0 });
    if (record.kind === "ended") {
      const isByHolder = ["released", "completed"].includes(record.ended);
      const [, ended = record.ended, error] = (isByHolder && ATTEMPT_ENDING.exec(record.reason ?? "")) || [];
      Object.assign(hold, { end: at, ended, error, held: record.held_ms ?? 0, operator: record.operator, reason: record.reason });
      if (ended === "declined" && error === "Reversed") Object.assign(hold, { ended: "reversed", error: undefined });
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
