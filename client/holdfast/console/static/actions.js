// Operator actions, with the texts of their confirmation dialogs. Each action identifies a hold by its token,
// so a retry never affects the next holder.
import { callApi, hasRecords } from "./api.js";
import { code } from "./elements.js";
import { key } from "./components.js";
import { count, pluralize, formatOwner } from "./format.js";
import { store } from "./store.js";

const STALE_WRITES_WARNING =
  "This does not stop the old holder's writes. Only the system that it writes to can, by rejecting stale fencing tokens. If yours does not check them, stop the old process first.";
const PERMIT_WARNING = "This does not stop the old holder's work, so the limit is exceeded until that work ends.";

// An action is { heading, will: [effects], cannot: [caveats], verb, run(reason, operator, report, values, signal, noChange) => [results] }.
// `noChange` is the sentence for a try without an effect.
// Optional: `label` of the button that opens it, further `fields` whose `values` go to `run`, an `example` of a reason,
// a `preview` of what it changes, `canStop` if `run` obeys `signal`, and `done()`, which is called after `run`.
export function forceRelease(lock, holder) {
  const name = formatOwner(holder);
  const isPermit = holder.limit !== null;
  return {
    label: "End this hold by force…",
    heading: ["End the hold of ", key(lock.key), " by force"],
    will: [
      describeEnding(lock, holder),
      describeSuccession(lock, isPermit),
      hasRecords ? "If the hold is an attempt of once(), the attempt's key is left in doubt." : null,
      `${name} is notified at its next lease renewal.`,
    ].filter(Boolean),
    cannot: [isPermit ? PERMIT_WARNING : STALE_WRITES_WARNING],
    verb: "End the hold",
    run: async (reason, operator) => {
      const { floor } = await callApi("locks/force-release", { key: lock.key, token: holder.token, reason, operator });
      return ["The hold has ended, but its process may still be working.", ...(isPermit ? [] : [describeFloor(floor, holder)])];
    },
  };
}

function describeEnding(lock, holder) {
  const own = `The hold of ${formatOwner(holder)} (token ${holder.token}) ends now.`;
  if (holder.mode !== "shared" || holder.limit !== null) return own;
  const readers = lock.holder_count ?? lock.holders.length;
  return `${own} So do all other shared holds of this lock (${count(readers - 1)} at the last update), because they share one fence.`;
}

function describeSuccession({ waiters: [next] }, isPermit) {
  const unless = store ? "" : ", unless the old holder set on_unclean to close the key";
  if (!next) return `${isPermit ? "Its permit" : "The lock"} becomes free${unless}.`;
  return `${formatOwner(next)} is next${next.keys.length > 1 ? "" : " and gets the lock"}${unless}.`;
}

// Without --token, the command would end the hold of the successor.
const describeFloor = (floor, { token }) => [
  "The system that the old holder writes to has to refuse every fence below ", code(floor), ". For a Holdfast payment ledger, run ", code("holdfast force"),
  " with ", code(`--token ${token}`), " and ", code("--ledger"), "; the next holder's first write has the same effect.",
];

export function endHolds(session) {
  const name = formatOwner(session);
  return {
    heading: `End all that ${name} holds by force`,
    will: [
      `${pluralize(session.hold_count, "hold")} of this session will be ended one by one, and the locks go to the next waiters.`,
      `${name} is notified at its next lease renewal. Its session stays open: it can acquire locks again. To prevent that, stop its process.`,
    ],
    cannot: [STALE_WRITES_WARNING],
    verb: "End all of them",
    run: async (reason, operator, report) => {
      const auditFields = { reason, operator };
      let done = 0;
      let floor = Infinity; // holds granted after the first release have higher tokens and are kept
      for (;;) {
        const { sessions } = await callApi("sessions/read", { session_ref: session.session_ref });
        const holds = (sessions[0]?.holds ?? []).filter((hold) => hold.keys.length > 0 && hold.token < floor);
        if (holds.length === 0) return [`${pluralize(done, "hold")} ended.`];
        for (const { keys, token } of holds) {
          floor = Math.min(floor, await forceReleaseHold({ key: keys[0], token, ...auditFields }));
          done += 1;
          report(`${pluralize(done, "hold")} ended…`);
        }
      }
    },
  };
}

// Force-release one hold and return the new fence floor, or Infinity if the hold has already ended.
async function forceReleaseHold(body) {
  try {
    return (await callApi("locks/force-release", body)).floor;
  } catch (problem) {
    if (problem.code === "not_held") return Infinity;
    throw problem;
  }
}

export const stepDown = (cluster) => ({
  heading: "Transfer the leadership",
  will: [`${cluster.leader} transfers leadership to the most up-to-date follower. Requests are delayed by a few milliseconds; none fail.`],
  cannot: ["It does not free a lock whose holder hangs."],
  verb: "Transfer it",
  run: async (reason, operator) => {
    const { leader } = await callApi("cluster/step-down", { reason, operator });
    return [`${leader} leads now.`];
  },
});
