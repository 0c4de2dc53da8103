// The screen that lists sessions with their held and awaited locks.
import { readLocal } from "../api.js";
import { div, form, h1, input, label, p, table, tbody, td, th, thead, tr } from "../elements.js";
import { empty, leaseBadge, lockLink, sessionLink } from "../components.js";
import { count, pluralize } from "../format.js";

const ROWS_MAX = 50;
const KEYS_SHOWN = 3;

export const name = () => "Sessions";
export const everyMs = 3000;
export const load = ({ find }) => readLocal("sessions/read", { owner: find, limit: ROWS_MAX });

export const view = ({ route, value: { sessions }, age, page }) =>
  div(
    h1({ class: "unseen" }, "Sessions"),
    form(
      { class: "search", role: "search", onSubmit: (event) => event.preventDefault() },
      div(
        { class: "field" },
        label({ for: "find" }, "Find programs whose name begins with"),
        input({
          id: "find", name: "find", type: "search", value: route.find, placeholder: "worker-7", autocomplete: "off",
          autocapitalize: "off", spellcheck: false, maxlength: 256, onInput: (event) => page.find(event.target.value),
        }),
      ),
    ),
    sessions.length === 0 ? empty(route.find ? "No session has such an owner." : "No program has a session.") : listing(sessions, age, page.isStale()),
    sessions.length < ROWS_MAX ? null : truncationNote(page),
  );

const listing = (sessions, age, isStale) =>
  table(
    { class: "rows" },
    thead(tr(th("Owner"), th("State"), th("Holds"), th("Waits for"))),
    tbody(
      sessions.map((session) =>
        tr(
          { key: session.session_ref },
          td({ class: "main" }, sessionLink(session)),
          td({ "data-label": "State" }, leaseBadge(session, age, isStale)),
          td({ "data-label": "Holds" }, keys(session.holds, session.hold_count)),
          td({ "data-label": "Waits for" }, keys(session.waits, session.wait_count)),
        ),
      ),
    ),
  );

function keys(records, total) {
  const shown = records.slice(0, KEYS_SHOWN).flatMap((each) => each.keys).slice(0, KEYS_SHOWN);
  const hidden = total - Math.min(records.length, KEYS_SHOWN);
  return [shown.map((name) => [lockLink(name), " "]), hidden > 0 ? `and ${count(hidden)} more` : ""];
}

const truncationNote = ({ report }) =>
  p({ class: "faint" }, `These are the first ${ROWS_MAX}`, report ? ` of ${pluralize(report.locks.sessions, "session")}` : "", ". Type more of the name to see others.");
