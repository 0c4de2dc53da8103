// The screen for closed keys, which are not held but cannot be acquired: in doubt, delayed or done.
import { readLocal } from "./api.js";
import { resolutions } from "./actions.js";
import { button, div, h1, p, span, table, tbody, td, th, thead, tr } from "./elements.js";
import { getClosureCause } from "./holds.js";
import { empty, keySearch, lockLink, person, task, titledSection } from "./components.js";
import { ENDINGS } from "./timeline.js";
import { count, duration, formatTime, pluralize } from "./format.js";

const ROWS_MAX = 50;
const KINDS = {
  in_doubt: ["In doubt", "Their work may or may not have been done. A once() function with recover settles its key on the next call. For the others, find out what happened and resolve them."],
  delay: ["Delayed", "These keys reopen automatically when their delay ends."],
  done: ["Done", "Requests for these get the result of the work instead of the lock."],
};

export const name = () => "Closed keys";
export const everyMs = 3000;

// For each kind, the `after` of every page that led to the shown one. A new search starts from the first page again.
let paging = { find: null, cursors: {} };

export async function load({ find }) {
  if (paging.find !== find) paging = { find, cursors: { in_doubt: [], delay: [], done: [] } };
  const pages = await Promise.all(
    Object.entries(paging.cursors).map(async ([by, cursors]) => ({
      cursors,
      ...(await readLocal("closed/read", { by, prefix: find, after: cursors.at(-1), limit: ROWS_MAX })),
    })),
  );
  return { pages, age_ms: pages[0].age_ms };
}

export const view = ({ route: { find }, value: { pages }, age, page }) =>
  div(
    h1({ class: "unseen" }, "Closed keys"),
    keySearch("Find closed keys that begin with", find, page),
    ...Object.entries(KINDS).map(([by, [heading, meaning]], number) =>
      titledSection(
        heading,
        p({ class: "faint" }, meaning),
        pages[number].closed.length === 0 ? empty(find === "" ? "None." : "None with this prefix.") : listing(by, pages[number].closed, age, page),
        pager(by, pages[number], find === "" ? page.report?.locks[by === "delay" ? "delayed" : by] : null, page),
      ),
    ),
  );

function pager(by, { cursors, next }, total, page) {
  if (cursors.length === 0 && next === null) return null;
  const turn = (words, to) =>
    button({ type: "button", onClick: () => { paging.cursors[by] = to; page.refreshAll(); } }, words);
  return div(
    { class: "pager" },
    span({ class: "faint" }, `Page ${count(cursors.length + 1)}`, total ? `; ${pluralize(total, "key")} in all` : ""),
    cursors.length === 0 ? null : turn("Previous page", cursors.slice(0, -1)),
    next === null ? null : turn("Next page", [...cursors, next]),
  );
}

// Who left a key in doubt or delayed, and when; the node omits both if its history no longer has them.
const origin = (closed) => [
  td({ "data-label": "Left by" }, closed.owner ? person(closed.owner) : "", " ", task(closed.context)),
  td({ "data-label": "Since" }, closed.ended_wall_ms === undefined ? span({ class: "faint" }, "unknown") : formatTime(closed.ended_wall_ms)),
];

const listing = (by, closed, age, page) =>
  table(
    { class: "rows" },
    thead(tr(th("Key"), th("Last hold"), by === "done" ? null : [th("Left by"), th("Since")], th({ class: "figure" }, "Opens"), th(span({ class: "unseen" }, "What to do")))),
    tbody(
      closed.map((each) =>
        tr(
          { key: each.key },
          td({ class: "main" }, lockLink(each.key)),
          td({ "data-label": "Last hold", class: "brief" }, `${ENDINGS[getClosureCause(each)]} (token ${each.token})`),
          by === "done" ? null : origin(each),
          td({ "data-label": "Opens", class: "figure" }, each.remaining_ms === null ? "when resolved" : `in ${duration(each.remaining_ms - age)}`),
          td({ class: "does" }, div({ class: "buttons" }, resolutions(each).map((action) => button({ type: "button", onClick: () => page.open(action) }, action.label)))),
        ),
      ),
    ),
  );
