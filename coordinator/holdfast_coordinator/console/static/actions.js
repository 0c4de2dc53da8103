// What an operator can do, and what is said before: what will happen, what it cannot do, and afterwards what has happened. Each names
// the hold that is meant by its token, so that doing it again never strikes the next holder.
import { ask } from "./api.js";
import { code, p } from "./elements.js";
import { key } from "./parts.js";
import { counted, who } from "./words.js";

const STALE =
  "It cannot stop what the old holder is writing. Only the system that it writes to can, by refusing old fences. If yours does not compare fences, stop the old process first.";

// { heading, will: [sentences], cannot: [sentences], verb, run(reason, operator, tell, values) => [what has happened] }
// Optional: `label` of the button that opens it, further `fields` whose `values` go to `run`, and an `example` of a reason.
export function forceRelease(lock, holder) {
  const name = who(holder);
  const next = lock.waiters[0];
  const all = holder.limit === null && holder.mode === "shared" && lock.holders.length > 1;
  return {
    label: "End this hold by force…",
    heading: ["End the hold of ", key(lock.key), " by force"],
    will: [
      all
        ? `All ${counted(lock.holder_count ?? lock.holders.length, "shared hold")} of it end now, because they share one fence.`
        : `The hold of ${name} (token ${holder.token}) ends now.`,
      next
        ? `${who(next)} is next and gets the lock, unless the old holder wanted it closed after such an end.`
        : "The lock is free, unless the old holder wanted it closed after such an end.",
      "If the hold is an attempt of once(), the attempt's key is left in doubt.",
      `${name} is told at its next renewal.`,
    ],
    cannot: [STALE],
    verb: "End the hold",
    run: async (reason, operator) => {
      const { floor } = await ask("locks/force-release", { key: lock.key, token: holder.token, reason, operator });
      return ended(floor);
    },
  };
}

const ended = (floor) => [
  "The hold has ended.",
  ["The system that the old holder writes to has to refuse every fence below ", code(floor), ". A payment ledger of Holdfast is told with ", code("holdfast force --ledger"), "; the next holder's first write tells it too."],
];

export function endHolds(session) {
  const name = who(session);
  return {
    heading: `End all that ${name} holds by force`,
    will: [
      `${counted(session.hold_count, "hold")} of it end one after the other. The next requests for them are granted.`,
      `${name} is told at its next renewal. Its session stays open: it can ask for locks again. To prevent that, stop its process.`,
    ],
    cannot: [STALE],
    verb: "End all of them",
    run: async (reason, operator, tell) => {
      const said = { reason, operator };
      let done = 0;
      let floor = Infinity; // what is granted from now on has a token above it, and stays
      for (;;) {
        const { sessions } = await ask("sessions/read", { session_ref: session.session_ref });
        const holds = (sessions[0]?.holds ?? []).filter((hold) => hold.keys.length > 0 && hold.token < floor);
        if (holds.length === 0) return [`${counted(done, "hold")} ended.`];
        for (const { keys, token } of holds) {
          floor = Math.min(floor, await floorOf({ key: keys[0], token, ...said }));
          done += 1;
          tell(`${counted(done, "hold")} ended…`);
        }
      }
    },
  };
}

// Ends one hold. One that has ended meanwhile is as good as ended.
async function floorOf(body) {
  try {
    return (await ask("locks/force-release", body)).floor;
  } catch (problem) {
    if (problem.code === "not_held") return Infinity;
    throw problem;
  }
}

const OPENS = {
  in_doubt: "The next request gets the lock and runs the work again; a once() function does so without calling recover. If the work was done, it happens twice.",
  delay: "The key opens now and the next request runs the work again, although late writes of the last holder may still arrive.",
  done: "The result is deleted. The next request gets the lock and runs the work again.",
};
const UNCHANGED = "The key was resolved or acquired in the meantime. Nothing was changed.";
const RETAIN_DAYS_MAX = 30;
const DAY_MS = 86_400_000;

const reopen = (closed) => ({
  label: "Resolve as not done…",
  heading: ["Resolve ", key(closed.key), " as not done"],
  will: [OPENS[closed.by]],
  cannot: ["It does not undo or finish anything that the last holder has begun."],
  example: "the provider has no charge",
  verb: "Resolve and reopen",
  run: async (reason, operator) => {
    const { resolved } = await ask("locks/resolve", { key: closed.key, token: closed.token, reason, operator });
    return [resolved ? "The key is open. The next request runs the work again." : UNCHANGED];
  },
});

// `hold`: a closure, or the key and token of the last hold of a free key.
export const markDone = (hold) => ({
  label: hold.by === "done" ? "Correct the result…" : "Resolve as done…",
  heading: hold.by === "done" ? ["Correct the result of ", key(hold.key)] : ["Resolve ", key(hold.key), " as done"],
  will: ["The work does not run again: requests get this result instead of the lock, for as long as it is kept."],
  cannot: ["It does not finish any step. Check that all of them happened, for example both the charge and its ledger entry."],
  fields: [
    { name: "result", words: "Result", hint: 'For a key of once(), enter the return value as JSON: {"charge": "ch_1"}, or null for None.', rows: 3, required: true, spellcheck: false, autocapitalize: "off", defaultValue: hold.result ?? "" },
    { name: "days", words: "Days to keep it", type: "number", required: true, min: 1, max: RETAIN_DAYS_MAX, defaultValue: RETAIN_DAYS_MAX },
  ],
  example: "the provider has the charge",
  verb: "Store the result",
  run: async (reason, operator, _, { result, days }) => {
    const { resolved } = await ask("locks/resolve", { key: hold.key, token: hold.token, reason, operator, result, retain_ms: days * DAY_MS });
    if (!resolved) return [UNCHANGED];
    const done = "The key is done. Requests get the result instead of running the work.";
    return isJson(result) ? [done] : [done, "The result is not JSON: a once() function can read it only if it returns str. Otherwise, correct the result."];
  },
});

function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

// The two ways to resolve a closed key.
export const resolutions = (closed) => [reopen(closed), markDone(closed)];

export const stepDown = (cluster) => ({
  heading: "Transfer the leadership",
  will: [`${cluster.leader} has the most advanced of the other nodes lead. Callers are delayed for some milliseconds, and none is refused for it.`],
  cannot: ["It does not free a lock whose holder hangs."],
  verb: "Transfer it",
  run: async (reason, operator) => {
    const { leader } = await ask("cluster/step-down", { reason, operator });
    return [`${leader} leads now.`];
  },
});
