// The screen for one session: its lease, held locks and pending acquires.
import { canChangeKey, readLocal } from "../api.js";
import { endHolds } from "../actions.js";
import { button, code, div, h1, p, table, tbody, td, th, thead, tr } from "../elements.js";
import { assessLease } from "../leases.js";
import { empty, lockLink, titledSection, task } from "../components.js";
import { count, pluralize, duration, formatOwner } from "../format.js";

export const name = () => "Session";
export const everyMs = 2000;

export async function load(route, before) {
  const { sessions, age_ms } = await readLocal("sessions/read", { session_ref: route.name });
  // Keep the last known state, to name the session after it has ended.
  return { session: sessions[0] ?? null, last: sessions[0] ?? before?.last ?? null, age_ms };
}

export function view({ route, value: { session, last }, age, page }) {
  if (session === null)
    return div(
      h1({ class: "name", dir: "auto" }, last ? formatOwner(last) : `session ${route.name}`),
      div({ class: "verdict quiet" }, p({ class: "headline" }, "This session has ended."), p("It holds nothing and waits for nothing any more.")),
    );
  return div(
    h1({ class: "name", dir: "auto" }, formatOwner(session)),
    verdictPanel(session, age, page),
    titledSection(`Holds ${pluralize(session.hold_count, "lock")}`, records(session.holds, session.hold_count, "Held for", (hold) => hold.held_ms + age)),
    titledSection(`Waits for ${pluralize(session.wait_count, "lock")}`, records(session.waits, session.wait_count, "Has waited", (wait) => wait.waited_ms + age)),
    p({ class: "faint" }, "Other callers and logs know the session as ", code(session.session_ref), "."),
  );
}

function verdictPanel(session, age, page) {
  if (page.isStale()) return div({ class: "verdict quiet" }, p({ class: "headline" }, "This data is from the node's last contact with the cluster."));
  const { state, silent, left } = assessLease(session, age);
  const isLate = state === "late" || state === "ended";
  return div(
    { class: `verdict ${isLate ? "wait" : "good"}` },
    p({ class: "headline" }, isLate ? `Silent for ${duration(silent)}.` : `${state === "alive" ? "Alive: it" : "It"} renewed its lease ${duration(silent)} ago.`),
    isLate
      ? p(`Its process is frozen, cut off or dead, or it never renews. Without a renewal its locks expire in ${duration(left)}.`)
      : p(`If its process dies, its locks expire within ${duration(session.ttl_ms)}.`),
    session.hold_count === 0 || !session.holds.every((hold) => hold.keys.every(canChangeKey))
      ? null
      : div({ class: "buttons" }, button({ type: "button", class: isLate ? "danger" : "", onClick: () => page.open(endHolds(session)) }, "End all that it holds by force…")),
  );
}

function records(all, total, times, timeOf) {
  if (total === 0) return empty("None.");
  return [
    table(
      { class: "rows" },
      thead(tr(th("Lock"), th({ class: "figure" }, times), th("Task"))),
      tbody(
        all.map((each) =>
          tr(
            { key: each.token ?? `${each.keys} ${each.context}` },
            td({ class: "main" }, each.keys.map((name) => [lockLink(name), " "])),
            td({ "data-label": times, class: "figure" }, duration(timeOf(each))),
            td({ "data-label": "Task" }, task(each.context)),
          ),
        ),
      ),
    ),
    total > all.length ? p({ class: "faint" }, `and ${count(total - all.length)} more`) : null,
  ];
}
