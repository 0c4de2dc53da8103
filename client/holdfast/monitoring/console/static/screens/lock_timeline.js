// A timeline chart of a lock's recent holds.
import { div, rect, span, svg, title } from "../elements.js";
import { duration, formatTime } from "../format.js";

const WIDTH = 1000;
const HEIGHT = 16;
const NARROWEST = 3; // minimum bar width, so that short holds stay visible

export const ENDINGS = {
  released: "released", completed: "completed", failed: "failed", expired: "expired", forced: "ended by force",
  declined: "declined", reversed: "reversed", pending: "left pending", no_effect: "had no effect", lookup: "looked up, no result",
};

// Current holds extend to `now`, in Unix milliseconds.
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
    div({ class: "axis" }, span(formatTime(first)), span("now")),
  );
}

function bar(hold, first, now, scale) {
  const end = hold.end ?? now;
  const width = Math.max(NARROWEST, (end - hold.began) * scale);
  const x = Math.min(WIDTH - width, (hold.began - first) * scale);
  const how = hold.ended ? ENDINGS[hold.ended] : "still held";
  return rect(
    { key: hold.token, x, y: 0, width, height: HEIGHT, class: hold.ended ?? "held" },
    title(`${hold.owner ?? `token ${hold.token}`}: ${duration(hold.held ?? end - hold.began)}, ${how}`),
  );
}

const mark = ({ token, owner }, x) =>
  rect(
    { key: `late ${token}`, x: Math.min(WIDTH - NARROWEST, x), y: 0, width: NARROWEST, height: HEIGHT, class: "refused" },
    title(`late write of ${owner ?? `token ${token}`}: refused`),
  );
