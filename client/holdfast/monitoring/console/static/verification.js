// The banner for verification periods, in which a key without a record may still have been paid.
import { ApiError, readLocal } from "./api.js";
import { code, li, p, span, strong, ul } from "./elements.js";
import { command, key, notice, person } from "./components.js";
import { count, duration } from "./format.js";

const CAUSES = { restore: "after a restore", failover: "after a failover", missing_tables: "after tables were created", import: "after an import", operator: "started", replaced: "refused since a client reported another cluster" };
const LISTED_MAX = 5;
const FOUNDER = "holdfast found"; // the operator of a new cluster's first period

// An identity that lacks the right to read has no periods to show.
export async function loadPeriods() {
  try {
    return (await readLocal("verification")).periods;
  } catch (problem) {
    if (problem instanceof ApiError && problem.code === "forbidden") return [];
    throw problem;
  }
}

export function verificationNotice(periods) {
  if (!periods.some((each) => each.remaining_ms > 0)) return null;
  const hidden = periods.length - LISTED_MAX;
  const list = ul(periods.slice(0, LISTED_MAX).map((each) => li({ key: each.prefix }, describe(each))), hidden > 0 ? li(`and ${count(hidden)} more`) : null);
  if (periods.some((each) => each.remaining_ms > 0 && each.cause === "replaced")) {
    return notice("bad", p(strong("This cluster lacks the records of an earlier one, and refuses payments.")), list, p(strong("Do: "), "follow the advice of ", code("holdfast doctor"), "."));
  }
  if (periods.some((each) => each.refuses)) {
    return notice(
      "bad",
      p(strong("Verification period: records may be missing. "), "Handlers without a lookup are refused every key that has no record. Handlers with one ask the provider first."),
      list,
      p(strong("Do: "), "when no message whose record is lost can return, end the period with ", command("verification end"), "."),
    );
  }
  if (periods.every((each) => each.remaining_ms === 0 || each.operator === FOUNDER)) {
    return notice(
      "wait",
      p(strong("Verification period: this cluster is new. "), "It has no record of earlier work, so functions with ", code("verify=True"), " ask the provider before a first attempt."),
      list,
      p(strong("Do: "), "if no other store has ever served your keys, end the period now with ", code("holdfast verification end"), ". Otherwise end it once no message that the other store has handled can return."),
    );
  }
  return notice(
    "wait",
    p(strong("Verification period: records may be missing. "), "Functions with ", code("verify=True"), " ask the provider before a first attempt. Others may repeat work that was done."),
    list,
    p(strong("Do: "), "hold back old messages for those other functions. When no old message can return, end the period with ", command("verification end"), "."),
  );
}

const describe = ({ prefix, remaining_ms: left, age_ms: age, cause, operator, reason, refuses }) => [
  prefix === "" ? "All keys" : key(prefix),
  left === 0
    ? ": exempt"
    : [`: ${duration(left)} left, ${refuses ? "refusing, " : ""}${CAUSES[cause] ?? cause} ${duration(age)} ago`, operator ? [" by ", person(operator)] : null, reason ? [": ", span({ dir: "auto" }, reason)] : null],
];
