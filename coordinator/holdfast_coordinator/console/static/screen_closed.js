// The screen for closed keys, which are not held but cannot be acquired: in doubt, delayed or done.
import { readLocal } from "./api.js";
import { resolutions } from "./actions.js";
import { button, div, h1, p, section, span, table, tbody, td, th, thead, tr } from "./elements.js";
import { getClosureCause } from "./holds.js";
import { empty, lockLink, titledSection } from "./components.js";
import { ENDINGS } from "./timeline.js";
import { count, duration } from "./format.js";

const ROWS_MAX = 50;
const KINDS = {
  in_doubt: ["In doubt", "Their work may or may not have been done. A once() function with recover settles its key on the next call. For the others, find out what happened and resolve them."],
  delay: ["Delayed", "These keys reopen automatically when their delay ends."],
  done: ["Done", "Requests for these get the result of the work instead of the lock."],
};

export const name = () => "Closed keys";
export const everyMs = 3000;

export async function load() {
  const pages = await Promise.all(Object.keys(KINDS).map((by) => readLocal("closed/read", { by, limit: ROWS_MAX })));
  return { pages, age_ms: pages[0].age_ms };
}

export const view = ({ value: { pages }, age, page }) =>
  div(
    h1({ class: "unseen" }, "Closed keys"),
    ...Object.entries(KINDS).map(([by, [heading, meaning]], number) => {
      const { closed, next } = pages[number];
      const total = page.report?.locks[by === "delay" ? "delayed" : by];
      return titledSection(
        heading,
        p({ class: "faint" }, meaning),
        closed.length === 0 ? empty("None.") : listing(closed, age, page),
        next === null ? null : p({ class: "faint" }, `the first ${ROWS_MAX}`, total ? ` of ${count(total)}` : ""),
      );
    }),
  );

const listing = (closed, age, page) =>
  table(
    { class: "rows" },
    thead(tr(th("Key"), th("Last hold"), th({ class: "figure" }, "Opens"), th(span({ class: "unseen" }, "What to do")))),
    tbody(
      closed.map((each) =>
        tr(
          { key: each.key },
          td({ class: "main" }, lockLink(each.key)),
          td({ "data-label": "Last hold" }, `${ENDINGS[getClosureCause(each)]} (token ${each.token})`),
          td({ "data-label": "Opens", class: "figure" }, each.remaining_ms === null ? "when resolved" : `in ${duration(each.remaining_ms - age)}`),
          td({ class: "does" }, div({ class: "buttons" }, resolutions(each).map((action) => button({ type: "button", onClick: () => page.open(action) }, action.label)))),
        ),
      ),
    ),
  );
