// The screen for closed keys, which are not held but cannot be acquired. It selects, exports and resolves them.
import { ApiError, NoResponseError, canChangeAnyKey, canChangeKey, readLocal } from "../api.js";
import { encodeRows, saveCsv } from "../closed_keys/closed_csv.js";
import { isSameRecord, readPages } from "../closed_keys/closed_keys.js";
import { closedTable } from "../closed_keys/closed_table.js";
import { button, div, h1, input, p, span } from "../elements.js";
import { empty, keySearch, readOnlyNote, titledSection } from "../components.js";
import { selectionResolutions } from "../closed_keys/resolutions.js";
import { buildHash } from "../routes.js";
import { store } from "../store.js";
import { count, formatTime, pluralize } from "../format.js";

const ROWS_MAX = 50;
const READS_PER_PAGE_MAX = 5; // declined keys are picked from the done ones, of which there may be millions
const SELECTED_MAX = 100_000;
const RECOUNT_MS = 30_000;
// `countedMax` bounds the keys that are read for a total without being asked. Done keys are many, and each has a result.
const KINDS = {
  in_doubt: { heading: "In doubt", countedMax: 20_000, meaning: "Their work may or may not have been done. holdfast reconcile settles the keys of once() functions with recover. For the others, find out what happened and resolve them. A payment's row has its own next step." },
  pending: { heading: "Pending", countedMax: 20_000, meaning: "The provider has accepted their work and will decide later. A key that is overdue moves to those in doubt." },
  delay: { heading: "Delayed", countedMax: 20_000, meaning: "These keys reopen automatically when their delay ends." },
  done: { heading: "Finished", countedMax: 1000, meaning: "Requests for these get the result of the work, or its final error, instead of the lock." },
  declined: { heading: "Declined or reversed", countedMax: 1000, meaning: "Requests for these get the final error instead of the lock." },
};
const UNFILTERED_KINDS = ["in_doubt", "pending", "delay", "done"];
if (store) delete KINDS.delay; // only on_unclean delays a key, and no store has it
const STORE_COUNTED_MAX = 1000; // a store also serves the application

export const name = () => "Closed keys";
export const everyMs = 3000;

// For each kind: its filter, `cursors` (the `after` of every page that led to the shown one) and `total`. A new search starts anew.
let lists = [];
// The selected keys as the operator saw them, by key. They stay selected across pages and searches.
const selection = new Map();
// The last export or selection of a whole list: { text, isRunning, isStopped, hasFailed }.
let job = null;

export async function load({ find: prefix, kind: chosen }) {
  const kinds = Object.hasOwn(KINDS, chosen) ? [chosen] : UNFILTERED_KINDS.filter((kind) => kind in KINDS);
  lists = kinds.map((kind) => lists.find((list) => list.kind === kind && list.prefix === prefix) ?? { kind, prefix, cursors: [], total: null });
  const pages = await Promise.all(lists.map(loadPage));
  return { pages, filter: { prefix, kind: kinds.length === 1 ? chosen : "" }, age_ms: pages[0].age_ms };
}

async function loadPage(list) {
  const { kind, prefix, cursors } = list;
  const page = { list, cursors, closed: [] };
  let reads = 0;
  for await (const { closed, next, age_ms } of readPages({ kind, prefix, after: cursors.at(-1), limit: kind === "declined" ? undefined : ROWS_MAX }, readLocal)) {
    Object.assign(page, { closed: [...page.closed, ...closed], next, age_ms });
    if (page.closed.length >= ROWS_MAX || ++reads === READS_PER_PAGE_MAX) break;
  }
  if (page.closed.length > ROWS_MAX) Object.assign(page, { closed: page.closed.slice(0, ROWS_MAX), next: page.closed[ROWS_MAX - 1].key });
  const isDue = list.total === null || (!list.total.askedAt && performance.now() - list.total.at > RECOUNT_MS);
  if (!isWholeList(page) && isDue) countKeys(list, store ? STORE_COUNTED_MAX : KINDS[kind].countedMax);
  return page;
}

const isWholeList = ({ cursors, next }) => cursors.length === 0 && next === null;
const isExpected = (problem) => problem instanceof ApiError || problem instanceof NoResponseError;

// Count in the background. A recount replaces the shown total only when it ends. A count that was asked for is not repeated.
async function countKeys(list, keysMax) {
  const total = { count: 0, isComplete: false, isRunning: true, askedAt: keysMax === Infinity && Date.now(), at: Infinity };
  if (list.total === null || total.askedAt) list.total = total;
  const shown = Object.assign(list.total, { at: Infinity });
  const isWanted = () => lists.includes(list) && list.total === shown;
  let read = 0;
  try {
    for await (const { closed, next, scanned } of readPages(list, readLocal)) {
      Object.assign(total, { count: total.count + closed.length, isComplete: next === null });
      if ((read += scanned) >= keysMax || !isWanted()) break;
    }
  } catch (problem) {
    if (!isExpected(problem)) reportError(problem); // otherwise the total stays a lower bound, and says so
  }
  if (isWanted()) list.total = Object.assign(total, { isRunning: false, at: performance.now() });
}

// Run `work(report)`, which returns its last words. `report(text)` shows progress, and returns false if the job has been stopped.
async function runJob(page, failure, work) {
  const mine = (job = { text: "Reading the list…", isRunning: true });
  const report = (text) => {
    mine.text = text;
    page.draw();
    return !mine.isStopped;
  };
  page.draw();
  try {
    mine.text = (await work(report)) ?? `${failure}: you stopped it.`;
  } catch (problem) {
    Object.assign(mine, { text: `${failure}: ${problem.message}.`, hasFailed: true });
    if (!isExpected(problem) && !(problem instanceof RangeError)) reportError(problem);
  }
  mine.isRunning = false;
  page.draw();
}

// The file is saved only after the last page has arrived.
const exportPages = (pages, page) =>
  runJob(page, "No file was saved", async (report) => {
    const parts = [];
    let rows = 0;
    for await (const { closed } of pages) {
      parts.push(encodeRows(closed));
      if (!report(`Exporting: ${pluralize((rows += closed.length), "key")} read…`)) return null;
    }
    return `Exported ${pluralize(rows, "key")} to ${saveCsv(parts)}.`;
  });

const selectList = (list, page) =>
  runJob(page, "The selection is unchanged", async (report) => {
    const found = [];
    for await (const { closed } of readPages(list)) {
      if (found.push(...closed) > SELECTED_MAX) throw new RangeError(`more than ${count(SELECTED_MAX)} keys match; type a longer prefix, or export the list`);
      if (!report(`Selecting: ${pluralize(found.length, "key")} read…`)) return null;
    }
    for (const each of found) selection.set(each.key, each);
    return "";
  });

export const view = ({ route, value: { pages, filter }, age, page }) =>
  div(
    h1({ class: "unseen" }, "Closed keys"),
    keySearch("Find closed keys that begin with", route.find, page, kindChoice(route.find, filter.kind)),
    toolbar(filter, page),
    ...pages.map((each) => listSection(each, age, page)),
  );

const kindChoice = (find, chosen) =>
  div(
    { class: "choice", role: "group", "aria-label": "Kind" },
    [["", { heading: "All" }], ...Object.entries(KINDS)].map(([kind, { heading }]) =>
      button({ key: kind, type: "button", "aria-pressed": String(kind === chosen), onClick: () => location.replace(buildHash("closed", find, kind)) }, heading),
    ),
  );

function toolbar(filter, page) {
  const act = (words, onClick, more) => button({ key: words, type: "button", disabled: job?.isRunning, onClick, ...more }, words);
  const openDialog = (action) => {
    job = null;
    page.open({ ...action, done: () => lists.forEach((list) => (list.total = null)) });
  };
  const canChange = canChangeAnyKey() && [...selection.keys()].every(canChangeKey);
  const selected = [
    act("Clear", () => { selection.clear(); page.draw(); }),
    act("Export the selection", () => exportPages([{ closed: [...selection.values()] }], page)),
    page.isStale() || !canChange ? null : selectionResolutions(selection).map(({ label, build }) => act(label, () => openDialog(build()), { class: "danger" })),
  ];
  return div(
    { class: "toolbar" },
    div(
      { class: "pager" },
      span({ role: "status", class: selection.size > 0 ? "" : "faint" }, selection.size > 0 ? `${pluralize(selection.size, "key")} selected` : `Select keys to export ${canChange ? "or resolve " : ""}them.`),
      selection.size > 0 ? selected : act("Export the list", () => exportPages(readPages(filter), page)),
    ),
    selection.size > 0 && !canChange ? readOnlyNote("resolve keys") : null,
    job?.text
      ? p(
          { class: job.hasFailed ? "problem" : "faint", role: "status" },
          job.text, " ",
          job.isRunning ? button({ type: "button", onClick: () => (job.isStopped = true) }, "Stop") : null,
        )
      : null,
  );
}

function listSection(shown, age, page) {
  const { list, closed } = shown;
  const { heading, meaning } = KINDS[list.kind];
  const none = !isWholeList(shown) ? "None on this page." : list.prefix === "" ? "None." : "None with this prefix.";
  return titledSection(
    heading,
    p({ class: "faint" }, meaning),
    closed.length === 0 ? empty(none) : closedTable(closed, age, (keys, words) => checkbox(keys, words, page)),
    isWholeList(shown) && closed.length === 0 ? null : pager(shown, page),
  );
}

function checkbox(keys, words, page) {
  const selected = keys.filter((each) => selection.has(each.key) && isSameRecord(selection.get(each.key), each)).length;
  const toggle = ({ target }) => {
    for (const each of keys) target.checked ? selection.set(each.key, each) : selection.delete(each.key);
    page.draw();
  };
  // A key that has changed since it was selected is half checked: it is skipped unless it is selected again.
  const isPartial = selected < keys.length && keys.some((each) => selection.has(each.key));
  return input({ type: "checkbox", "aria-label": words, checked: selected === keys.length, indeterminate: isPartial, onChange: toggle });
}

function pager(shown, page) {
  const { list, cursors, next, closed } = shown;
  const act = (words, onClick, more) => button({ key: words, type: "button", onClick, ...more }, words);
  const turn = (words, to) => act(words, () => { list.cursors = to; page.refreshAll(); });
  const total = isWholeList(shown) ? { count: closed.length, isComplete: true } : (list.total ?? { isRunning: true, count: 0 });
  return div(
    { class: "pager" },
    span({ class: "faint" }, isWholeList(shown) ? "" : `Page ${count(cursors.length + 1)}; `, describeTotal(total)),
    total.isComplete || total.isRunning ? null : act("Count all", () => { countKeys(list, Infinity); page.draw(); }),
    act("Select all that match", () => selectList(list, page), { disabled: job?.isRunning }),
    cursors.length === 0 ? null : turn("Previous page", cursors.slice(0, -1)),
    next === null ? null : turn("Next page", [...cursors, next]),
  );
}

function describeTotal({ count: keys, isComplete, isRunning, askedAt }) {
  if (isComplete) return `${pluralize(keys, "key")} in all${askedAt ? ` at ${formatTime(askedAt)}` : ""}`;
  return isRunning ? `counting: ${count(keys)}…` : `at least ${pluralize(keys, "key")}`;
}
