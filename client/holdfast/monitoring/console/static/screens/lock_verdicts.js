// Diagnoses a lock's state in plain language and suggests a safe action.
import { describeState, getErrorClass, getState } from "../closed_keys/closed_keys.js";
import { prose } from "../components.js";
import { getClosureCause } from "./lock_holds.js";
import { assessLease } from "../leases.js";
import { ENDINGS } from "./lock_timeline.js";
import { pluralize, duration, list, formatOwner } from "../format.js";
import { store } from "../store.js";

const MUCH_LONGER = 10; // times the usual hold
const USUAL_HOLDS_MIN = 3;
const LONG_MS = 5000;
const STOP_OR_FORCE = "stop it: the lock is free when its lease ends. End the hold by force only if you cannot reach the process.";
const RECONCILE = "holdfast reconcile, run with the module of the key's once() function,";

// Return { tone, headline, advice: [sentences], action, cause }. The optional `action` selects a button,
// and the optional `cause` is the key of another lock that blocks this one.
export function diagnoseLock(lock, chain, usualMs, passed) {
  if (lock.closed) return describeClosed(lock.closed, lock, passed);
  const [holder] = lock.holders;
  if (!holder) return lock.queue_length === 0 && isUnfinished(lock.previous) ? describeUnfinished(lock.previous) : describeFree(lock);
  if (chain.cycle) return describeCycle(chain);
  const { holder: lease, waits_for: wanted } = chain.links[0] ?? { holder: null, waits_for: [] };
  const silent = lock.holders.filter(isSilent);
  if (lock.holders.length > 1 && silent.length > 0) return describeSilentSharers(silent, lock);
  if (lease && isSilent(lease)) return describeSilent(holder, lease, lock, passed);
  if (wanted.length > 0) return describeWaiting(holder, chain);
  return describeAlive(holder, lock, usualMs, passed, lease);
}

const isSilent = (lease) => ["late", "ended"].includes(assessLease(lease).state);

// Describe a lock from stale data.
export function describeStaleLock(lock, passed) {
  const [holder] = lock.holders;
  if (lock.closed) {
    const { tone, headline } = describeClosed(lock.closed, lock, passed);
    return { tone, headline, advice: ["This was its state at the last update."] };
  }
  const name = holder ? formatOwner(holder) : "Nobody";
  if (store) return { tone: "quiet", headline: `${name} held this lock at the last update.`, advice: [] };
  return {
    tone: "quiet",
    headline: `${name} held this lock at the node's last contact with the cluster.`,
    advice: ["If the other nodes have a quorum, they have newer data. Without a quorum, no lock is granted and no lease expires."],
  };
}

// Describe a lock without a holder while the store's grants are paused.
export const describePausedLock = () => ({
  tone: "wait",
  headline: "The store shows no holder, but grants are paused.",
  advice: ["If a worker still holds this lock, it appears here after that worker's next renewal. Waiters get their turn after the pause."],
});

function describeClosed(closed, lock, passed) {
  const left = closed.remaining_ms === null ? null : duration(closed.remaining_ms - passed);
  if (closed.payment) {
    const [words, tone] = describeState(closed);
    const kept = left === null ? [] : [`Duplicates get this outcome for another ${left}.`];
    return { tone, headline: `Payment: ${words}.`, advice: [prose(closed.payment.next_step), ...kept], action: "resolve" };
  }
  if (closed.by === "pending")
    return {
      tone: "wait",
      headline: "Pending: the provider has accepted the work, and will decide later.",
      advice: [`Nothing has to be done yet: duplicates only ask the provider. A webhook can settle the key, and ${RECONCILE} looks it up once it is due.`],
      action: "resolve",
    };
  if (getState(closed) === "overdue")
    return {
      tone: "bad",
      headline: "Overdue: the provider accepted the work, and its decision is not known yet.",
      advice: [`The key is due for a lookup: ${RECONCILE} asks the provider and stores its answer. Otherwise, check with the provider and resolve the key.`],
      action: "resolve",
    };
  if (closed.by === "declined")
    return {
      tone: "quiet",
      headline: `Declined: ${getErrorClass(closed)}. Requests get this error instead of the lock.`,
      advice: [`The error is remembered for another ${left}. To try again, resolve the key as not done, with a new idempotency key.`],
      action: "resolve",
    };
  if (closed.by === "in_doubt")
    return {
      tone: "bad",
      headline: "In doubt: its work may or may not have been done.",
      advice: [
        `The hold with token ${closed.token} ${ENDINGS[getClosureCause(closed)]}. If the key belongs to a once() function with recover, holdfast reconcile settles it, and so does the next delivery of its message.`,
        `Otherwise, check the system that the holder wrote to${lock.checkpoint ? "; its last checkpoint is below" : ""}. Then resolve the key as done (requests get your result), as declined (they get an error) or as not done (the work runs again).`,
      ],
      action: "resolve",
    };
  if (closed.by === "delay")
    return {
      tone: "wait",
      headline: `Closed for another ${left}, then it opens by itself.`,
      advice: [`Its last hold ${ENDINGS[getClosureCause(closed)]}. The delay gives late writes of its holder time to end.`],
      action: "resolve",
    };
  return {
    tone: "good",
    headline: "Done. Requests get the result instead of the lock.",
    advice: [`The result is remembered for another ${left}. Resolve it as not done only if the work has to run again.`],
    action: "resolve",
  };
}

const isUnfinished = (previous) => previous && !previous.resolved && (previous.failed || ["expired", "forced"].includes(previous.ended));

const describeUnfinished = ({ token, ended, failed }) => ({
  tone: "good",
  headline: `Free. Its last hold (token ${token}) ${ENDINGS[failed ? "failed" : ended]}.`,
  advice: ["The next holder is told so. If the key stands for one job that did finish, resolve it as done. Never do that to a key that is used repeatedly, such as a customer's."],
  action: "markDone",
  isFree: true,
});

const describeFree = ({ queue_length: waiting, waiters: [first] }) =>
  waiting === 0
    ? { tone: "good", headline: "Free. Nobody holds it, and nobody waits for it.", advice: [], isFree: true }
    : {
        tone: "wait",
        headline: `Nobody holds it, and ${pluralize(waiting, "request waits", "requests wait")}.`,
        advice: [
          store && first?.keys.length === 1
            ? "The first waiter has not taken the lock yet. If its process is gone, it leaves the queue when its wait or its lease ends."
            : "The first waiter needs several locks at once. Check the other locks in its row below.",
        ],
      };

const describeCycle = ({ links }) => ({
  tone: "bad",
  headline: "Probably a deadlock: its holder waits for others who wait for it.",
  advice: [
    `${list(links.map((link) => formatOwner(link.holder)))} wait for each other, and none can continue until a wait times out.`,
    "End the hold whose work is the easiest to repeat, so that the others can continue.",
  ],
  action: "force",
});

function describeSilent(holder, lease, lock, passed) {
  const { silent, left } = assessLease(lease, passed);
  const next = lock.waiters[0];
  return {
    tone: "wait",
    headline: `${formatOwner(holder)} holds it, but has been silent for ${duration(silent)}.`,
    advice: [
      "Its process is frozen, cut off or dead, or it never renews.",
      left > 0
        ? `Nothing has to be done: without a renewal the lease ends in ${duration(left)}${next ? `, and ${formatOwner(next)} is next` : ""}.`
        : `Its lease has ended${store ? ", unless it was renewed after the last update" : ". The cluster frees the lock as soon as it has a leader"}.`,
    ],
    action: "force",
  };
}

function describeSilentSharers(silent, lock) {
  const [first, others] = [formatOwner(silent[0]), silent.length - 1];
  const who = others > 0 ? `${first} and ${pluralize(others, "other")} are` : `${first} is`;
  return {
    tone: "wait",
    headline: `It has ${pluralize(lock.holder_count ?? lock.holders.length, "holder")}, and ${who} silent.`,
    advice: ["A silent process is frozen, cut off or dead, or it never renews.", "Nothing has to be done: without a renewal its hold ends with its lease, and the other holders keep theirs."],
    action: "force",
  };
}

function describeWaiting(holder, { links }) {
  const last = links.at(-1);
  return {
    tone: "wait",
    headline: `${formatOwner(holder)} holds it, and waits for another lock itself.`,
    advice: [
      links.length > 1
        ? `The chain is blocked by ${formatOwner(last.holder)}, who holds ${last.key}. Check that holder first.`
        : `The holder continues once it acquires ${list(links[0].waits_for)}.`,
    ],
    cause: links.length > 1 ? last.key : links[0].waits_for[0],
  };
}

function describeAlive(holder, lock, usualMs, passed, lease) {
  const held = holder.held_ms + passed;
  const isLong = usualMs !== null && held > LONG_MS && held > MUCH_LONGER * usualMs;
  const { state, silent, left } = assessLease(lease ?? holder, passed);
  const others = (lock.holder_count ?? lock.holders.length) - 1;
  const headline =
    others > 0
      ? `${formatOwner(holder)} and ${pluralize(others, "other")} hold it, the longest for ${duration(held)}.`
      : `${formatOwner(holder)} has held it for ${duration(held)}${state === "alive" ? ", and is alive" : ""}.`;
  const it = others > 0 ? formatOwner(holder) : "It";
  const renewed =
    state === "alive"
      ? `${it} renewed its lease ${duration(silent)} ago.`
      : `${it} renewed its lease ${duration(silent)} ago, and that lease is long: if its process is gone, the lock is free in ${duration(left)}.`;
  if (isLong)
    return {
      tone: "wait",
      headline,
      advice: [
        `${renewed} Holds of this lock usually last ${duration(usualMs)}: its work may hang.`,
        `Look at that process first. If it cannot be helped, ${STOP_OR_FORCE}`,
      ],
      action: "force",
    };
  return {
    tone: "good",
    headline,
    advice: [
      `${renewed} ${lock.queue_length > 0 ? `${pluralize(lock.queue_length, "request waits", "requests wait")} for it.` : "Nobody waits."}`,
      ...(usualMs === null ? [] : [`Holds of this lock usually last ${duration(usualMs)}.`]),
      ...(store && (lock.queue_length > 0 || held > LONG_MS) ? [`A process whose work hangs still renews its lease. If this one hangs, ${STOP_OR_FORCE}`] : []),
    ],
    action: "force",
  };
}

// Return the median duration of a lock's recent holds, or null if too few are known.
export function medianHoldMs(holds) {
  const times = holds.filter((hold) => hold.ended !== null && hold.held !== null).map((hold) => hold.held);
  if (times.length < USUAL_HOLDS_MIN) return null;
  return times.sort((one, other) => one - other)[Math.floor((times.length - 1) / 2)];
}
