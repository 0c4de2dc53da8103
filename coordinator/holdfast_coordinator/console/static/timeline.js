// The last holds of a lock side by side on one line of time.
import { div, rect, span, svg, title } from "./elements.js";
import { duration, moment } from "./words.js";

const WIDTH = 1000;
const HEIGHT = 16;
const NARROWEST = 3; // of a bar, so that a short hold is seen

export const ENDINGS = { released: "released", completed: "completed", failed: "failed", expired: "expired", forced: "ended by force" };

// `now`: Unix milliseconds, to which a hold that lasts is drawn.
export function timeline(holds, now) {
  const first = Math.min(...holds.map((hold) => hold.began));
  const scale = WIDTH / Math.max(1, now - first);
  return div(
    { class: "timeline" },
    svg(
      { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" },
      holds.map((hold) => bar(hold, first, now, scale)),
      holds.filter((hold) => hold.late).map((hold) => mark(hold, (hold.late.wall_ms - first) * scale)),
    ),
    div({ class: "axis" }, span(moment(first)), span("now")),
  );
}

function bar(hold, first, now, scale) {
  const end = hold.end ?? now;
  const width = Math.max(NARROWEST, (end - hold.began) * scale);
  const x = Math.min(WIDTH - width, (hold.began - first) * scale);
  const how = hold.ended ? ENDINGS[hold.ended] : "still held";
  return rect(
    { key: hold.token, x, y: 0, width, height: HEIGHT, class: hold.ended ?? "held" },
    title(`${hold.owner ?? `token ${hold.token}`}: ${duration(end - hold.began)}, ${how}`),
  );
}

const mark = ({ token, owner }, x) =>
  rect(
    { key: `late ${token}`, x: Math.min(WIDTH - NARROWEST, x), y: 0, width: NARROWEST, height: HEIGHT, class: "refused" },
    title(`late write of ${owner ?? `token ${token}`}: refused`),
  );
