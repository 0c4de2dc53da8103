// The screen that lists locks, most contended first.
import { readLocal } from "../api.js";
import { button, code, div, h1, p, span, table, tbody, td, th, thead, tr } from "../elements.js";
import { assessLease } from "../leases.js";
import { UNLISTED_KEY, badge, empty, isRecent, keySearch, leaseBadge, lockLink, sessionLink } from "../components.js";
import { store } from "../store.js";
import { count, pluralize, duration, formatTime } from "../format.js";

const ROWS_MAX = 50;
const REFUSED_SHOWN = 3;
const ORDERS = { waiters: "Most waited for", held: "Held the longest" };

let order = "waiters";

export const name = () => "Locks";
export const everyMs = 2000;
export const load = ({ find }) => readLocal("locks/top", { prefix: find, by: order, limit: ROWS_MAX });

export function view({ route, value, age, page }) {
  const locks = value.locks;
  return div(
    h1({ class: "unseen" }, "Locks"),
    search(route, page),
    store ? null : lateWriteNotice(value.late_writes.filter(isRecent).reverse()),
    locks.length === 0 ? (page.isPaused() ? empty("The store shows no lock here at the moment.") : emptyMessage(route)) : listing(locks, age, page.isStale()),
    store ? rankingNote(value) : truncationNote(locks, page),
  );
}

const search = ({ find }, page) =>
  keySearch(
    "Find locks that begin with", find, page,
    div(
      { class: "choice", role: "group", "aria-label": "Order" },
      ...Object.entries(ORDERS).map(([by, words]) =>
        button({ type: "button", "aria-pressed": String(by === order), onClick: () => sort(by, page) }, words),
      ),
    ),
  );

function sort(by, page) {
  order = by;
  page.refreshAll();
}

// Show rejected late writes, which are a sign that workers stall for longer than their leases.
function lateWriteNotice(late) {
  if (late.length === 0) return null;
  const [last] = late;
  const keys = [...new Set(late.map((each) => each.key))].slice(0, REFUSED_SHOWN);
  const what = late.length === 1 ? "A late write was refused" : `${count(late.length)} late writes were refused, the last`;
  return p({ class: "news" }, badge("good", `${what} at ${formatTime(last.wall_ms)}:`), " ", keys.map((each) => [lockLink(each), " "]));
}

const listing = (locks, age, isStale) =>
  table(
    { class: "rows" },
    thead(tr(th("Lock"), th("Held by"), th({ class: "figure" }, "For"), th("Holder"), th({ class: "figure" }, "Waiting"))),
    tbody(locks.map((lock) => row(lock, age, isStale))),
  );

const row = (lock, age, isStale) =>
  tr(
    { key: lock.key, class: lock.queue_length > 0 ? "wanted" : "" },
    td({ class: "main" }, lockLink(lock.key, { class: "whole" })),
    td({ "data-label": "Held by" }, held(lock)),
    td({ "data-label": "For", class: "figure" }, lock.holder ? duration(lock.holder.held_ms + age) : ""),
    td({ "data-label": "" }, state(lock, age, isStale)),
    td({ "data-label": "Waiting", class: lock.queue_length === 0 ? "figure none" : "figure" }, waiting(lock, age)),
  );

const held = ({ holder, holder_count: holders }) =>
  holder === null ? "" : [sessionLink(holder), holders > 1 ? span({ class: "faint" }, ` and ${count(holders - 1)} more`) : null];

function state({ holder, quietest, waits_for: wanted }, age, isStale) {
  if (holder === null) return badge("quiet", "no holder");
  if (quietest && !isStale && assessLease(quietest).state === "late") return [leaseBadge(quietest, age), " ", sessionLink(quietest)];
  const isWaiting = wanted.length > 0 && assessLease(holder).state !== "late";
  return isWaiting ? badge("wait", "waits for another lock") : leaseBadge(holder, age, isStale);
}

const waiting = ({ queue_length: length, waited_ms: waited }, age) =>
  length === 0 ? span({ class: "faint" }, "0") : [count(length), span({ class: "faint" }, ` for ${duration(waited + age)}`)];

const emptyMessage = ({ find }) =>
  find === ""
    ? [
        empty("No lock is held, and nobody waits for one."),
        empty("To see one, type: ", code(`holdfast lock --endpoints ${store ? "ADDRESS" : location.origin} hello -- sleep 60`)),
      ]
    : empty(`No lock with this prefix is held or waited for. Press Enter to open a ${UNLISTED_KEY}.`);

function rankingNote({ locks, ranked, is_partial: isPartial }) {
  if (ranked === locks.length) return null;
  const rest = isPartial ? "More locks are in use, with later names; they are not ranked. " : "";
  return p({ class: "faint" }, `These are the first ${ROWS_MAX} of ${pluralize(ranked, "lock")}. ${rest}Type more of the name to see others.`);
}

function truncationNote(locks, { report }) {
  if (locks.length < ROWS_MAX) return null;
  const total = report ? ` of ${pluralize(report.locks.keys, "held lock")}` : "";
  return p({ class: "faint" }, `These are the first ${ROWS_MAX}${total}. Type more of the name to see others.`);
}
