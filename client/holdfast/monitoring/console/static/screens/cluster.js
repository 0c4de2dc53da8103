// The cluster screen: leader, members, reconcilers, load and health findings.
import { stepDown } from "../actions.js";
import { a, button, code, dd, div, dl, dt, h1, li, p, span, strong, table, tbody, td, th, thead, tr, ul } from "../elements.js";
import { badge, empty, titledSection } from "../components.js";
import { buildHash } from "../routes.js";
import { count, duration } from "../format.js";

const STATES = {
  leader: ["good", "leader"],
  follower: ["good", "follower"],
  candidate: ["wait", "candidate"],
  unreachable: ["bad", "unreachable"],
  unknown: ["quiet", "unknown"],
};

export const name = () => "Cluster";
export const everyMs = 60_000;
export const load = async () => ({}); // main.js already polls the cluster status

export function view({ page }) {
  const { cluster, report, findings, grantsPerSecond } = page;
  if (!cluster) return null;
  const { locks, caller } = report;
  const isStale = page.isStale();
  return div(
    h1({ class: "unseen" }, "Cluster"),
    titledSection("What to do", advice(findings, report, isStale)),
    titledSection("Nodes", nodes(cluster, report, isStale), caller.admin && !isStale && canTransfer(cluster) ? button({ type: "button", onClick: () => page.open(stepDown(cluster)) }, "Transfer the leadership…") : null),
    titledSection("Reconcilers", reconcilers(report.reconcilers.heartbeats)),
    titledSection(
      caller.tenant ? "Load of your prefixes" : "Load",
      dl(
        { class: "figures" },
        caller.tenant ? null : figure("Grants per second", grantsPerSecond === null ? "…" : count(Math.round(grantsPerSecond))),
        figure("Held locks", count(locks.keys)),
        figure("Waiting", count(locks.waiters)),
        figure("Sessions", count(locks.sessions)),
        figure("In doubt", count(locks.in_doubt)),
        caller.tenant ? null : figure("Total expired", count(locks.expired_total)),
      ),
    ),
  );
}

const figure = (name, value) => div(dt(name), dd(value));

const advice = (findings, report, isStale) => [
  findings.length === 0
    ? p(isStale ? badge("quiet", `${report.node} found nothing wrong at the last update.`) : badge("good", `${report.node} finds nothing wrong.`))
    : ul({ class: "findings" }, findings.map((each, place) => li({ key: `${each.check} ${place}` }, finding(each)))),
  p({ class: "faint" }, "These checks cover only this node and its connections. To compare the clocks, disks and settings of all nodes, run ", code("holdfast doctor"), "."),
];

const finding = ({ severity, nodes, check, seen, advice: what }) => [
  badge(severity === "bad" ? "bad" : "wait", strong(check), nodes.length > 0 ? ` ${nodes.join(", ")}` : ""),
  p(`${seen}.`),
  what ? p(strong("Do: "), remedy(what)) : null,
];

// Show a command at the end of the advice as code, without a period that would be copied with it.
function remedy(advice) {
  const [, words, command] = /^(.*?: )(holdfast .*)$/s.exec(advice) ?? [];
  return command ? [words, code(command)] : `${advice}.`;
}

const nodes = (cluster, report, isStale) =>
  table(
    { class: "rows" },
    thead(tr(th("Node"), th("State"), th({ class: "figure" }, "Lag"), th("Version"), th("Console"))),
    tbody(
      cluster.nodes.map((node) => {
        const [tone, words] = isStale && STATES[node.state][0] === "good" ? ["quiet", `was ${node.state}`] : STATES[node.state];
        const version = node.name === cluster.node ? report.version : report.peers.find((peer) => peer.name === node.name)?.version;
        return tr(
          { key: node.name },
          td({ class: "main" }, strong(node.name), node.name === cluster.node ? span({ class: "faint" }, " this page") : null),
          td({ "data-label": "State" }, badge(tone, words)),
          td({ "data-label": "Lag", class: "figure" }, formatLag(node, cluster, report)),
          td({ "data-label": "Version" }, version ?? ""),
          td({ "data-label": "Console" }, a({ href: `${node.http}/ui/${buildHash("cluster")}` }, node.http)),
        );
      }),
    ),
  );

const reconcilers = (heartbeats) =>
  heartbeats.length === 0
    ? empty("None has run in the last day.")
    : table(
        { class: "rows" },
        thead(tr(th("Key template"), th({ class: "figure" }, "Last ran"))),
        tbody(
          heartbeats.map(({ template, age_ms }) =>
            tr(
              td({ class: "main" }, template === null ? "Keys that you may not read" : code(template)),
              td({ "data-label": "Last ran", class: "figure" }, `${duration(age_ms)} ago`),
            ),
          ),
        ),
      );

function formatLag(node, cluster, report) {
  if (node.name === cluster.node) return report.lag_ms === null ? "never caught up" : duration(report.lag_ms);
  if (node.match_index === null) return span({ class: "faint", title: "Only the leader knows" }, "–");
  return `${count(Math.max(0, cluster.commit_index - node.match_index))} entries`;
}

const canTransfer = ({ leader, nodes: all }) => leader !== null && all.length > 1;
