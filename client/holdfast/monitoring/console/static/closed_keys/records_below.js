// The closed and held keys below a key, such as payments/1234/collect below payments/1234.
import { hasRecords, readLocal } from "../api.js";
import { STATES, countStates, getState } from "./closed_keys.js";
import { closedTable } from "./closed_table.js";
import { key, lockLink, sessionLink, titledSection } from "../components.js";
import { a, li, p, ul } from "../elements.js";
import { buildHash } from "../routes.js";
import { count, duration, list } from "../format.js";

const ROWS_MAX = 20;
const KEY_BYTES_MAX = 512;
const RELOAD_MS = 10_000; // the node looks at all of its keys for these lists
const NOUN = hasRecords ? "records" : "locks";

// Return { groups, at }, or the previous result `before` if it is recent. A group is { prefix, closed, held, hasMore }.
// A prefix ends with a separator, so that payments/12345/collect is not below payments/1234.
export async function loadRecordsBelow(name, before) {
  const at = performance.now();
  if (before && at - before.at < RELOAD_MS) return before;
  const separators = name.includes(":") ? ["/", ":"] : ["/"];
  const prefixes = /[/:]$/.test(name) ? [name] : separators.map((separator) => name + separator);
  const groups = await Promise.all(prefixes.filter((prefix) => new Blob([prefix]).size <= KEY_BYTES_MAX).map((prefix) => loadGroup(name, prefix)));
  return { groups: groups.filter(({ closed, held }) => closed.length + held.length > 0), at };
}

async function loadGroup(name, prefix) {
  const query = { prefix, after: name, limit: ROWS_MAX };
  const closedPage = hasRecords ? readLocal("closed/read", query) : { closed: [], next: null };
  const [{ closed, next }, inUse] = await Promise.all([closedPage, readLocal("locks/read", query)]);
  const held = inUse.locks.filter((lock) => lock.holders.length > 0 && !closed.some((each) => each.key === lock.key));
  return { prefix, closed, held, hasMore: next !== null || inUse.next !== null };
}

// The verdict for a free key with records below it. What `own` says about an unfinished hold of the key itself is kept.
export function describeRecordsBelow({ groups }, own) {
  const [closed, held] = [groups.flatMap((group) => group.closed), groups.flatMap((group) => group.held)];
  const found = [...countStates(closed), ...(held.length > 0 ? [`${count(held.length)} held`] : [])];
  const hasMore = groups.some((group) => group.hasMore);
  const tones = closed.map((each) => STATES[getState(each)][1]);
  return {
    tone: ["bad", "wait"].find((tone) => tones.includes(tone)) ?? "quiet",
    headline: `Its ${NOUN} are below it: ${list(hasMore ? [...found, "more"] : found)}.`,
    advice: own.action ? [`This exact key: ${own.headline}`, ...own.advice] : [`Nobody holds this exact key${hasRecords ? ", and it has no result of its own" : ""}.`],
    action: own.action,
  };
}

export const recordsBelow = ({ groups, at }) =>
  groups.map(({ prefix, closed, held, hasMore }) =>
    titledSection(
      [hasRecords ? "Records below " : "Locks below ", key(prefix)],
      closed.length > 0 ? closedTable(closed, performance.now() - at) : null,
      held.length > 0 ? ul({ class: "chain" }, held.map((lock) => heldKey(lock, performance.now() - at))) : null,
      p(
        { class: "faint" },
        hasMore ? "These are the first. " : "", "All ", hasRecords ? [a({ href: buildHash("closed", prefix) }, "closed keys"), " and "] : null,
        a({ href: buildHash("locks", prefix) }, "held locks"), " with this prefix",
      ),
    ),
  );

const heldKey = ({ key: name, holders: [holder] }, age) =>
  li({ key: name }, lockLink(name), " is held by ", sessionLink(holder), ` for ${duration(holder.held_ms + age)}`);
