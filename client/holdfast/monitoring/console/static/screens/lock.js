// The screen for one lock: holders, their liveness, waiters, suggested actions and history.
import { canChangeKey, readLocal } from "../api.js";
import { forceRelease } from "../actions.js";
import { getState, hasResult, parseErrorResult } from "../closed_keys/closed_keys.js";
import { describeAge, describeDueTime, describeError, describeLaterAttempts } from "../closed_keys/closed_table.js";
import { describeRecordsBelow, loadRecordsBelow, recordsBelow } from "../closed_keys/records_below.js";
import { markDone, resolutions } from "../closed_keys/resolutions.js";
import { a, button, code, dd, details, div, dl, dt, form, h1, input, label, li, ol, p, span, strong, summary, table, tbody, td, th, thead, tr } from "../elements.js";
import { loadHistory, loadPast, extractHolds } from "./lock_holds.js";
import { badge, empty, isRecent, key, leaseBadge, listPaymentFacts, lockLink, notice, person, readOnlyNote, titledSection, sessionLink, task, clientText, describeResult } from "../components.js";
import { assessLease } from "../leases.js";
import { buildHash } from "../routes.js";
import { ENDINGS, timeline } from "./lock_timeline.js";
import { medianHoldMs, diagnoseLock, describePausedLock, describeStaleLock } from "./lock_verdicts.js";
import { store } from "../store.js";
import { count, duration, formatDateTime, formatTime, formatOwner } from "../format.js";

const HOLDS_LISTED = 15;
const HOLDERS_STEP = 500; // each poll reads a page for every 100 holders
const TIMELINE_HOLDS_MIN = 3;
const MINUTE_MS = 60_000;
const OMITTED_MS_MIN = 2000;
const TONES = { released: "quiet", completed: "good", failed: "wait", expired: "wait", forced: "bad", declined: "quiet", reversed: "quiet", pending: "wait", no_effect: "quiet", lookup: "quiet" };

export const name = (route) => route.name;
export const everyMs = 2000;
export const everyMsMax = 4000; // a holder that has stopped must not be called alive for long

// The part of the history that was chosen for `key`: a bound for loadPast, or null for the newest holds.
// `holdersMax` is how many of its holders are read.
let chosen = { key: null };

// Read a lock with the pages of its holders.
async function loadLock(key, holdersMax) {
  const lock = await readLocal("locks/read", { key, holders_after: 0 });
  const holders = [...lock.holders];
  let isComplete = lock.holder_count === undefined;
  while (!isComplete && holders.length < holdersMax) {
    const page = await readLocal("locks/read", { key, holders_after: holders.at(-1)?.token ?? 0 });
    holders.push(...page.holders);
    isComplete = page.holders.length === 0 || holders.length >= lock.holder_count;
  }
  return { ...lock, holders, holder_count: isComplete ? undefined : lock.holder_count };
}

export async function load(route, before) {
  if (chosen.key !== route.name) chosen = { key: route.name, bound: null, holdersMax: HOLDERS_STEP };
  const { bound } = chosen;
  const [lock, chain, history, past, below] = await Promise.all([
    loadLock(route.name, chosen.holdersMax),
    readLocal("locks/wait-chain", { key: route.name }),
    store ? { records: [], late: [] } : loadHistory(route.name, before?.history),
    bound && (before?.past?.bound === bound ? before.past : loadPast(route.name, bound)),
    loadRecordsBelow(route.name, before?.below),
  ]);
  return { lock, chain, history, past, below, age_ms: lock.age_ms };
}

export function view({ value, age, page }) {
  const { lock, chain, history, below } = value;
  const holds = addRunningTimes(extractHolds(history), lock, age);
  const mayLackHolder = page.isPaused() && lock.holders.length === 0 && !lock.closed;
  const own = page.isStale() ? describeStaleLock(lock, age) : mayLackHolder ? describePausedLock() : diagnoseLock(lock, chain, medianHoldMs(holds), age);
  const verdict = own.isFree && below.groups.length > 0 ? describeRecordsBelow(below, own) : own;
  return div(
    h1({ class: "name" }, key(lock.key)),
    verdictPanel(verdict, value, holds, age, page),
    lateWriteNotice(history.late, holds),
    recordsBelow(below),
    chain.links.length > 1 || chain.cycle ? titledSection("Who waits for whom", links(chain, age, page.isStale())) : null,
    lock.holders.length > 1 ? titledSection(`Holders: ${count(lock.holder_count ?? lock.holders.length)}`, holders(lock, age, page)) : null,
    titledSection(lock.queue_length > 0 ? `Queue: ${count(lock.queue_length)} waiting` : "Queue", queue(lock, age)),
    lock.checkpoint ? titledSection("Last checkpoint", clientText(lock.checkpoint.value), p({ class: "faint" }, `written by the hold with token ${lock.checkpoint.token}`)) : null,
    lock.closed?.doubt?.arguments ? titledSection("Kept arguments", clientText(lock.closed.doubt.arguments)) : null,
    lock.closed?.payment?.state === "unreadable" ? titledSection("Record", clientText(lock.closed.doubt.note)) : null,
    lock.closed?.result && !lock.closed.payment ? resultSection(lock.closed) : null,
    store ? null : titledSection("What happened", historySection(value, holds, age, page)),
  );
}

// Give the holds that go on the time that the lock's state has for them, so that a hold has one time on the screen.
function addRunningTimes(holds, { holders }, age) {
  const times = new Map(holders.map((holder) => [holder.token, holder.held_ms + age]));
  return holds.map((hold) => ({ ...hold, held: hold.held ?? times.get(hold.token) ?? null }));
}

const resultSection = ({ by, result }) =>
  by === "declined"
    ? titledSection("Final error", clientText(describeResult(result)), details(summary({ class: "faint" }, "As stored"), clientText(result)))
    : titledSection("Result", clientText(result));

// Show the most recent write that was rejected for a stale fencing token, if it is recent.
function lateWriteNotice(late, holds) {
  const last = late.at(-1);
  if (!last || !isRecent(last)) return null;
  const writer = holds.find((hold) => hold.late === last);
  return notice(
    "good",
    p(strong(`A late write${writer?.owner ? ` of ${writer.owner}` : ""} was refused at ${formatTime(last.wall_ms)}. `), `It came with fence ${last.fence}, after fence ${last.highest} had been seen.`),
    p("It changed nothing: its worker had lost the lock without noticing. That worker's work is unfinished, so its message must be delivered again."),
  );
}

function verdictPanel(verdict, { lock, chain }, holds, age, page) {
  const { tone, headline, advice, cause } = verdict;
  const canChange = canChangeKey(lock.key);
  const action = lock.holders.length > 1 || !canChange ? null : verdict.action; // each holder has a button of its own
  const actions = {
    force: () => [forceRelease(lock, lock.holders[0])],
    resolve: () => resolutions(lock.closed),
    markDone: () => [markDone({ key: lock.key, token: lock.previous.token })],
  };
  const { payment } = lock.closed ?? {};
  const buttons = div(
    { class: "buttons" },
    cause ? a({ class: "button strong", href: buildHash("lock", cause) }, "Go to ", key(cause)) : null,
    action ? actions[action]().map((each) => button({ type: "button", class: tone === "good" ? "" : "danger", onClick: () => page.open(each) }, each.label)) : null,
  );
  return div(
    { class: `verdict ${tone}` },
    p({ class: "headline" }, headline),
    // Screen readers announce this text, so it omits the ticking durations.
    p({ class: "unseen", role: "status" }, lock.holders.length > 0 ? `Held by ${formatOwner(lock.holders[0])}` : (payment?.label ?? headline.split(/[.:]/)[0])),
    payment ? dl({ class: "facts" }, listPaymentFacts(payment).map(([words, value]) => fact(words, strong({ dir: "auto" }, value)))) : null,
    lock.closed && !hasResult(lock.closed) ? closureFacts(lock.closed, holds, age) : null,
    lock.holders.length === 1 && tone !== "quiet" ? facts(lock, chain, holds, age) : null,
    ...advice.map((sentence) => p(sentence)),
    chain.is_partial ? p({ class: "faint" }, "Too many locks are in use to follow every wait: a holder may wait for a lock that is not shown.") : null,
    verdict.action && !canChange ? readOnlyNote(verdict.action === "force" ? "end a hold by force" : "resolve the key") : null,
    action && payment?.is_automatic ? details(summary({ class: "faint" }, "Override the recorded outcome"), buttons) : buttons,
  );
}

// A key that was closed before an upgrade has no details of its own, so they come from the history.
function closureFacts(closed, holds, age) {
  const { owner, context, end } = closed.ended_wall_ms === undefined ? (holds.find((hold) => hold.token === closed.token) ?? {}) : { ...closed, end: closed.ended_wall_ms };
  const later = describeLaterAttempts(closed.doubt);
  return dl(
    { class: "facts" },
    end ? fact("Left by", person(owner ?? "an unnamed holder"), " ", task(context)) : null,
    end ? fact("Since", strong(formatTime(end)), span({ class: "faint" }, ` ${describeAge(end)}`)) : null,
    fact("Error", describeError(closed)),
    getState(closed) === "pending" ? fact("Due", describeDueTime(closed.doubt, age)) : null,
    later ? fact("Since then", later) : null,
  );
}

function facts(lock, chain, holds, age) {
  const [holder] = lock.holders;
  const held = holder.held_ms + age;
  const began = holds.find((hold) => hold.token === holder.token)?.began ?? Date.now() - held;
  // Every screen shows `held_ms`, which leaves out the time in which the cluster stood still.
  const omission = Date.now() - began - held > OMITTED_MS_MIN ? ", not counting any time without a quorum" : "";
  const lease = chain.links[0]?.holder;
  const [first] = lock.waiters;
  return dl(
    { class: "facts" },
    fact("Held by", sessionLink(holder), " ", task(holder.context)),
    Number.isNaN(began) ? null : fact("Since", strong(formatTime(began)), span({ class: "faint" }, ` held for ${duration(held)}${omission}`), modeLabel(holder)),
    fact("Its process", lease?.token === holder.token ? leaseBadge(lease, age) : "", span({ class: "faint" }, ` lease: ${duration(assessLease(lease ?? holder, age).left)} left`)),
    fact("Waiting", strong(count(lock.queue_length)), first ? span({ class: "faint" }, ` up to ${duration(first.waited_ms + age)}`) : ""),
    fact(holder.limit === null ? "Fencing token" : "Token", code(holder.token)),
  );
}

const fact = (name, ...value) => div(dt(name), dd(...value));

const links = ({ links: all, cycle }, age, isStale) =>
  ol(
    { class: "chain" },
    all.map((link) =>
      li(
        { key: link.holder.token },
        lockLink(link.key), " is held by ", sessionLink(link.holder), ` for ${duration(link.holder.held_ms + age)}`,
        link.waits_for.length > 0 ? ", which waits for" : [", ", leaseBadge(link.holder, age, isStale)],
      ),
    ),
    cycle ? li({ key: "cycle" }, badge("bad", "one of the locks above")) : null,
  );

function holders(lock, age, page) {
  const hidden = (lock.holder_count ?? 0) - lock.holders.length;
  const showMore = () => {
    chosen = { ...chosen, holdersMax: lock.holders.length + HOLDERS_STEP };
    page.refreshAll();
  };
  return [
    table(
      { class: "rows" },
      thead(tr(th("Who"), th({ class: "figure" }, "Held for"), th("Its process"), th("Lease"), th({ class: "figure" }, "Token"), th(span({ class: "unseen" }, "What to do")))),
      tbody(
        lock.holders.map((holder) =>
          tr(
            { key: holder.token },
            td({ class: "main" }, sessionLink(holder), modeLabel(holder), " ", task(holder.context)),
            td({ "data-label": "Held for", class: "figure" }, duration(holder.held_ms + age)),
            td({ "data-label": "Its process" }, leaseBadge(holder, age, page.isStale())),
            td({ "data-label": "Lease" }, page.isStale() ? "unknown" : `ends in ${duration(assessLease(holder, age).left)} unless renewed`),
            td({ "data-label": "Token", class: "figure" }, holder.token),
            td({ class: "does" }, canChangeKey(lock.key) && !page.isStale() ? button({ type: "button", onClick: () => page.open(forceRelease(lock, holder)) }, "End by force…") : null),
          ),
        ),
      ),
    ),
    hidden > 0 ? div({ class: "pager" }, span({ class: "faint" }, `and ${count(hidden)} more`), button({ type: "button", onClick: showMore }, "Show more holders")) : null,
  ];
}

const modeLabel = ({ mode, limit }) =>
  mode === "exclusive" ? "" : span({ class: "faint" }, limit === null ? " (shared)" : ` (at most ${count(limit)} at once)`);

// A waiter's deadline is unknown: the store sees only its current request, which its client renews.
function queue(lock, age) {
  if (lock.queue_length === 0) return empty("Nobody waits.");
  const hidden = lock.queue_length - lock.waiters.length;
  const others = (waiter) => waiter.keys.filter((other) => other !== lock.key);
  const isWide = lock.waiters.some((waiter) => others(waiter).length > 0);
  return [
    table(
      { class: "rows" },
      thead(tr(th({ class: "figure" }, "Place"), th("Who"), th({ class: "figure" }, "Has waited"), isWide ? th("Also waits for") : null)),
      tbody(
        lock.waiters.map((waiter, place) =>
          tr(
            { key: `${waiter.session_ref} ${waiter.context} ${place}` },
            td({ "data-label": "Place", class: "figure" }, place + 1),
            td({ "data-label": "Who", class: "main" }, sessionLink(waiter), " ", task(waiter.context)),
            td({ "data-label": "Has waited", class: "figure" }, duration(waiter.waited_ms + age)),
            isWide ? td({ "data-label": "Also waits for" }, others(waiter).map((other) => [lockLink(other), " "])) : null,
          ),
        ),
      ),
    ),
    hidden > 0 ? p({ class: "faint" }, `and ${count(hidden)} more behind them`) : null,
  ];
}

function historySection({ lock, history, past }, newest, age, page) {
  const holds = past ? addRunningTimes(extractHolds(past), lock, age) : newest;
  const changes = (past ?? history).records.filter((record) => record.kind === "resolved");
  const rows = [...holds, ...changes].sort((one, other) => other.revision - one.revision);
  const listed = rows.slice(0, HOLDS_LISTED);
  const choose = (bound) => {
    chosen = { ...chosen, bound };
    page.refreshAll();
  };
  const showOlder = () => choose({ before: listed.at(-1).revision });
  const hasOlder = listed.length > 0 && (rows.length > HOLDS_LISTED || (past ?? history).hasOlder);
  // The past is not refreshed, so only the lock's state tells whether one of its holds goes on.
  const isOver = (hold) => past && !lock.holders.some((holder) => holder.token === hold.token);
  return [
    rows.length === 0 ? empty(`The history has no holds of this lock${past ? " up to then" : ""}.`) : null,
    past || holds.length < TIMELINE_HOLDS_MIN ? null : timeline(holds, Date.now()),
    rows.length === 0
      ? null
      : table(
          { class: "rows" },
          thead(tr(th("Began"), th("Who"), th({ class: "figure" }, "Waited"), th({ class: "figure" }, "Held"), th("Ended"), th({ class: "figure" }, "Token"))),
          tbody(listed.map((each) => (each.kind === "resolved" ? resolution(each) : hold(each, isOver(each) ? "ended later" : page.isStale() ? "held at last update" : null)))),
        ),
    div(
      { class: "pager" },
      span({ class: "faint" }, history.horizon === null ? "This node has no history yet." : `This node's history reaches back to ${formatDateTime(history.horizon)}.`),
      past ? button({ type: "button", onClick: () => choose(null) }, "Newest holds") : null,
      hasOlder ? button({ type: "button", onClick: showOlder }, "Older holds") : null,
    ),
    timeSearch(choose),
  ];
}

function timeSearch(choose) {
  const go = (event) => {
    event.preventDefault();
    const typed = new Date(event.target.elements.until.value).getTime();
    choose({ to_ms: Math.max(0, typed + MINUTE_MS - 1) }); // include the whole minute
  };
  return form(
    { class: "pager", onSubmit: go },
    label({ for: "until", class: "faint" }, "Who held it at"),
    input({ id: "until", name: "until", type: "datetime-local", required: true, max: "9999-12-31T23:59" }),
    button({ type: "submit" }, "Show holds up to then"),
  );
}

// `doubt` describes a hold without a recorded end that may not be held any more.
const hold = (each, doubt) =>
  tr(
    { key: each.token },
    td({ "data-label": "Began" }, formatTime(each.began)),
    td({ "data-label": "Who", class: "main" }, each.owner ? person(each.owner) : "", " ", task(each.context)),
    td({ "data-label": "Waited", class: "figure" }, each.waited ? duration(each.waited) : ""),
    td({ "data-label": "Held", class: "figure" }, each.held !== null ? duration(each.held) : ""),
    td({ "data-label": "Ended" }, each.ended ? badge(TONES[each.ended], ENDINGS[each.ended]) : doubt ? badge("quiet", doubt) : badge("good", "still held"), each.error ? span({ dir: "auto" }, ` ${each.error}`) : null, operatorNote(each), each.late ? span({ class: "late" }, `late write refused ${formatTime(each.late.wall_ms)}`) : null),
    td({ "data-label": "Token", class: "figure" }, each.token),
  );

// A change by an operator, by reconcile or by an import, with the result before and after it.
function resolution(record) {
  const { revision, wall_ms: at, token, context, result_before: before, result_after: after } = record;
  const error = parseErrorResult(after);
  const marked = `marked ${!error ? "done" : error.name === "Reversed" ? "reversed" : "declined"}`;
  // An operator may give the same reason, but then the record has a result or no such context.
  const imported = context === "imported" ? "imported without a result" : context === "done" && record.reason === "imported" && after === undefined ? "result imported" : null;
  const what = context === "done" ? marked : context === "new_idempotency_key" ? "reopened with a new idempotency key" : "reopened";
  const side = (words, result) => fact(words, result === undefined ? span({ class: "faint" }, "no result") : code({ dir: "auto" }, describeResult(result)));
  return tr(
    { key: `resolved ${revision}` },
    td({ "data-label": "At" }, formatTime(at)),
    td({ class: "main", colspan: 4 }, imported ? [`${imported} by `, person(record.operator)] : [what, operatorNote(record)], (before ?? after) === undefined ? null : dl({ class: "change" }, side("Before", before), side("After", after))),
    td({ "data-label": "Token", class: "figure" }, token),
  );
}

const operatorNote = ({ operator, reason }) => (operator ? span({ class: "faint", dir: "auto" }, ` by ${operator}: ${reason}`) : null);
