// Operator actions, with the texts of their confirmation dialogs. Each action identifies a hold by its token,
// so a retry never affects the next holder.
import { callApi, hasRecords } from "./api.js";
import { code, li, ul } from "./elements.js";
import { key } from "./components.js";
import { count, pluralize, formatOwner } from "./format.js";
import { store } from "./store.js";

const STALE_WRITES_WARNING =
  "This does not stop the old holder's writes. Only the system that it writes to can, by rejecting stale fencing tokens. If yours does not check them, stop the old process first.";
const SHARED_FENCE_WARNING = "Readers share one fence. While other readers keep a lock, no fence refuses this one.";
const PERMIT_WARNING = "This does not stop the old holder's work, so the limit is exceeded until that work ends.";

// An action is { heading, will: [effects], cannot: [caveats], verb, run(reason, operator, report, values, signal, noChange) => [results] }.
// `noChange` is the sentence for a try without an effect. `report(progress)` is only for an action that has changed something.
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
      describeOtherKeys(lock, holder),
      describeSuccession(lock, isPermit),
      hasRecords ? "If the hold is an attempt of once(), the attempt's key is left in doubt." : null,
      `${name} is notified at its next lease renewal.`,
    ].filter(Boolean),
    cannot: [isPermit ? PERMIT_WARNING : STALE_WRITES_WARNING],
    verb: "End the hold",
    run: async (reason, operator, _report, _values, _signal, noChange) => {
      const { released, floor, other_keys: others, is_repeat: isRepeat } = await callApi("locks/force-release", { key: lock.key, token: holder.token, reason, operator });
      const ending = released.length > 1 ? `${count(released.length)} holds have ended, but their processes` : "The hold has ended, but its process";
      return [
        isRepeat ? `That hold has ended already, by an earlier force. ${noChange}.` : `${ending} may still be working.`,
        others ? ["These keys were taken away with it:", keyList(others)] : null,
        isPermit ? null : describeFloor(floor, holder),
      ].filter(Boolean);
    },
  };
}

function describeEnding(lock, holder) {
  const own = `The hold of ${formatOwner(holder)} (token ${holder.token}) ends now.`;
  if (!isReader(holder)) return own;
  const readers = lock.holder_count ?? lock.holders.length;
  return `${own} So do all other shared holds of this lock (${count(readers - 1)} at the last update), because they share one fence.`;
}

const isReader = ({ mode, limit }) => mode === "shared" && limit === null;
const keyList = (names) => ul({ class: "keys", tabindex: 0 }, names.map((name) => li({ key: name }, key(name))));

// A hold ends with all its keys, and a reader takes the holds of the other readers with it.
function describeOtherKeys(lock, holder) {
  const ending = isReader(holder) ? lock.holders : [holder];
  const names = [...new Set(ending.flatMap((each) => each.other_keys ?? []))].sort();
  const unlisted = isReader(holder) && lock.holder_count > lock.holders.length ? "The readers that are not listed lose their other keys too." : null;
  if (names.length === 0) return unlisted;
  return [`This also takes away ${pluralize(names.length, "key that was", "keys that were")} acquired together with this one:`, keyList(names), isReader(holder) ? "Readers of only these keys keep them. " : null, unlisted];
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
      "Other sessions that share one of these locks keep it.",
      `${name} is notified at its next lease renewal. Its session stays open: it can acquire locks again. To prevent that, stop its process.`,
    ],
    cannot: [STALE_WRITES_WARNING, ...(session.holds.some(isReader) ? [SHARED_FENCE_WARNING] : [])],
    verb: "End all of them",
    run: async (reason, operator, report) => {
      let [ended, gone] = [0, 0];
      let floor = Infinity; // holds granted after the first release have higher tokens and are kept
      let total = null; // bounds the work where no release issues a new floor
      for (;;) {
        const [now] = (await callApi("sessions/read", { session_ref: session.session_ref })).sessions;
        total ??= now?.hold_count ?? 0;
        const holds = (now?.holds ?? []).filter((hold) => hold.keys.length > 0 && hold.token < floor).slice(0, total - ended - gone);
        if (holds.length === 0) return [`${pluralize(ended, "hold")} ended.`, ...(gone > 0 ? [`${pluralize(gone, "hold")} had ended already.`] : [])];
        for (const hold of holds) {
          const issued = await endHoldAlone(hold, { reason, operator });
          if (issued === null) gone += 1;
          else ended += 1;
          if (issued > hold.token) floor = Math.min(floor, issued); // a lower floor is the fence of the remaining readers
          if (ended > 0) report(`${pluralize(ended, "hold")} ended…`);
        }
      }
    },
  };
}

// Force-release one hold and no other. Return the floor, or null if the hold has already ended.
async function endHoldAlone(hold, auditFields) {
  try {
    const body = { key: hold.keys[0], token: hold.token, ...auditFields, ...(isReader(hold) ? { alone: true } : {}) };
    const { floor, is_repeat: isRepeat } = await callApi("locks/force-release", body);
    return isRepeat ? null : floor;
  } catch (problem) {
    if (problem.code === "not_held") return null;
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
