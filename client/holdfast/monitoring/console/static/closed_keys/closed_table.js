// The table of closed keys, and the parts of a row that the page of a key also shows.
import { getErrorClass, hasResult } from "./closed_keys.js";
import { describeResult, excerpt, lockLink, paymentLine, person, prose, stateBadge, task } from "../components.js";
import { div, span, table, tbody, td, th, thead, tr } from "../elements.js";
import { duration, formatTime, pluralize } from "../format.js";

const ENDINGS_WITHOUT_ERROR = { expired: "lease expired", forced: "ended by force", released: "not reported" };

// `checkbox(keys, words)`, if given, returns the control that selects `keys`.
export function closedTable(keys, age, checkbox) {
  const hasDoubts = !keys.every(hasResult);
  const row = (closed) =>
    tr(
      { key: closed.key },
      checkbox ? td({ class: "pick" }, checkbox([closed], `Select ${closed.key}`)) : null,
      td({ class: "main" }, lockLink(closed.key), closed.doubt?.arguments ? div(excerpt(closed.doubt.arguments)) : null, closed.payment && !hasResult(closed) ? paymentLine(closed.payment) : null),
      td({ class: closed.payment ? "payment" : "brief" }, stateBadge(closed), remark(describeNextStep(closed, age)), closed.payment && !hasResult(closed) ? remark(prose(closed.payment.next_step)) : null),
      hasResult(closed) ? td({ colspan: hasDoubts ? 3 : 1 }, closed.payment ? paymentLine(closed.payment) : excerpt(describeResult(closed.result))) : doubtCells(closed),
    );
  return table(
    { class: "rows closed" },
    thead(
      tr(
        checkbox ? th({ class: "pick" }, checkbox(keys, "Select this page")) : null,
        th(hasDoubts ? "Key and kept arguments" : "Key"), th("State"),
        hasDoubts ? [th("Since"), th("Left by"), th("Error")] : th("Result"),
      ),
    ),
    tbody(keys.map(row)),
  );
}

const remark = (words) => (words ? div({ class: "faint remark" }, words) : null);

// The node omits the owner and the time of a key that was closed before an upgrade, if its history no longer has them.
const doubtCells = (closed) => [
  td({ "data-label": "Since", class: "brief" }, closed.ended_wall_ms === undefined ? span({ class: "faint" }, "unknown") : [formatTime(closed.ended_wall_ms), remark(describeAge(closed.ended_wall_ms))]),
  td({ "data-label": "Left by" }, closed.owner ? person(closed.owner) : "", remark(task(closed.context))),
  td({ "data-label": "Error" }, describeError(closed), remark(describeLaterAttempts(closed.doubt))),
];

export const describeAge = (unixMs) => `${duration(Date.now() - unixMs)} ago`;

// The class of the first attempt's error, or how that attempt ended without one. Neither holdfast.Pending nor a reopened payment is a failure.
export function describeError(closed) {
  const name = getErrorClass(closed);
  if (name === "Pending" || (name === "" && closed.payment?.outcome && closed.ended === "released")) return span({ class: "faint" }, "none");
  return name === "" ? span({ class: "faint" }, ENDINGS_WITHOUT_ERROR[closed.ended]) : span({ dir: "auto" }, name);
}

// "2 later attempts, the last at 09:30:12: TimeoutError", or null if there were none.
export function describeLaterAttempts(doubt) {
  if (!doubt?.later_attempts) return null;
  const when = doubt.later_wall_ms ? `${doubt.later_attempts > 1 ? ", the last" : ""} at ${formatTime(doubt.later_wall_ms)}` : "";
  return [pluralize(doubt.later_attempts, "later attempt"), when, doubt.later_error ? [": ", span({ dir: "auto" }, doubt.later_error)] : null];
}

// The due time is shown to the minute, because it is computed anew from every response.
export const describeDueTime = ({ check_after_ms: ms }, age) => `${formatTime(Date.now() + ms - age).slice(0, -3)}, in ${duration(ms - age)}`;

function describeNextStep(closed, age) {
  if (closed.doubt?.recovering) return "being looked up";
  if (closed.by === "pending") return `due ${describeDueTime(closed.doubt, age)}`;
  return closed.remaining_ms === null ? null : `opens in ${duration(closed.remaining_ms - age)}`;
}
