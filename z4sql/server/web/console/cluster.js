// The cluster view, which shows fault tolerance, the status of each peer and shard, and the connected consumers.

import { latencyChart } from "./charts.js";
import { actionButton, confirmAction, emptyState, h, stateIcon, panel, table } from "./dom.js";
import { toNamespace, toNamespaces, toSql } from "./links.js";
import { QUERY_TIMEOUT, call, fetchHistory, queryRows, describeShown } from "./api.js";
import { formatTime, formatCount, plural, parseTimestamp, formatDuration, zoneName } from "./times.js";

const CONSUMERS_QUERY =
  "SELECT name, namespace, leases, credit, draining, COUNT(*) OVER () AS row_count FROM consumers ORDER BY leases DESC, name LIMIT 50";
const HIGH_UTILIZATION = 0.8,
  SLOW_FSYNC_US = 20_000;

// Fetch the status of all peers as this peer sees it. `brief` omits the history.
export async function fetchClusterStatus(brief = false) {
  const [info, history] = await Promise.all([call("Admin/GetClusterInfo"), fetchHistory(brief)]);
  const peers = (info.members ?? []).map((member) => ({ ...member, ...history.peers[member.id] })),
    unreachable = peers.filter(({ unreachable_since }) => unreachable_since);
  const voters = peers.filter(({ voter }) => voter).length,
    reachableVoters = voters - unreachable.filter(({ voter }) => voter).length;
  return { info, peers, unreachable, history, faultTolerance: reachableVoters - (Math.floor(voters / 2) + 1) };
}

const meter = (ratio) => {
  const filled = h("i", { "data-key": ratio });
  filled.style.setProperty("--part", `${Math.round(ratio * 100)}%`);
  return h(
    "span",
    { class: `meter${ratio > HIGH_UTILIZATION ? " high" : ""}` },
    filled,
    `${Math.round(ratio * 100)} %`,
  );
};
// A consumer can subscribe to a namespace prefix, which ends in `*`.
const toSubscription = (name) => (name.endsWith("*") ? toNamespaces({ name: name.slice(0, -1) }) : toNamespace(name));
const unknown = () => h("span", { class: "muted" }, "unknown");
// Render the placeholder that replaces the consumer list if its query failed.
export const consumersUnavailable = ({ code, reason, message }) =>
  emptyState(
    "Unavailable",
    code === QUERY_TIMEOUT
      ? "The query timed out. Retrying automatically."
      : code && !reason?.startsWith("SQL_")
        ? "Only the leader can list consumers, and it did not respond in time."
        : message,
  );
const utilization = (host) => Math.max(host.raftLoopRatio ?? 0, host.applyingRatio ?? 0, host.flushingRatio ?? 0);
const fsyncLatency = (us) => (us ? h("span", { class: us > SLOW_FSYNC_US && "warn" }, formatDuration(us / 1000)) : "–");
const diskFree = ({ diskFreeBytes: free, diskLow: low }) =>
  h(
    "span",
    { class: low && "bad" },
    free >= 1e10 ? `${formatCount(Math.round(free / 1e9))} GB` : `${formatCount(Math.round(free / 1e6))} MB`,
  );

// Render the table of shards, with the leader and replicas of each.
const shardsPanel = ({ shards: all = [] }) =>
  h(
    "div",
    { class: "spaced" },
    panel(
      "Shards",
      "each shard is a separate Raft group",
      table(
        ["Shard", "Leader", "Voters", ["Learners", "optional"], ["Applied index", "num optional"]],
        all.map(({ name, leaderId, memberIds = [], learnerIds = [], appliedIndex }) => [
          h("b", {}, name),
          leaderId || h("span", { class: "bad" }, "none"),
          memberIds.join(", "),
          learnerIds.join(", ") || "–",
          appliedIndex ? formatCount(appliedIndex) : "–",
        ]),
      ),
    ),
  );

// Chart each peer's Raft log fsync latency over the last day.
function fsyncChart({ points, peers }) {
  const times = points.map(parseTimestamp),
    lines = Object.entries(peers).map(([name, { fsync_p99_us }]) => ({
      name,
      points: fsync_p99_us.map((us, at) => ({ at: times[at], ms: us && us / 1000 })).filter(({ ms }) => ms),
    }));
  return lines.some((line) => line.points.length > 1)
    ? latencyChart(lines, times[0], times.at(-1))
    : emptyState("No data yet", "This peer records one data point per minute.");
}

export async function clusterView(_route, { session, hasRole, runAction }) {
  const [{ info, peers, unreachable, history, faultTolerance }, consumers, plan] = await Promise.all([
    fetchClusterStatus(),
    queryRows(CONSUMERS_QUERY).catch((error) => error),
    call("Admin/GetPlan").catch(() => ({})),
  ]);
  const planLines = [
    ...(plan.steps ?? []).map((step) => `Next: ${step}.`),
    ...(plan.deferredSteps ?? []).map((event) => `Later: ${event}.`),
    ...(plan.obstacles ?? []).map((reason) => `Blocked: ${reason}.`),
  ];
  const drain = (memberId, undo) => call("Admin/DrainMember", { memberId, undo });
  const drainButton = ({ id, draining }) =>
    actionButton(
      draining ? "Undrain" : "Drain",
      () =>
        runAction(
          () => drain(id, draining),
          draining
            ? `${id} is back in service`
            : `Draining ${id}: its leader and voter roles are moving to other peers`,
          () => drain(id, !draining),
        ),
      "quiet",
    );
  const leader = info.leaderId;
  const makeLeaderButton = ({ id }) =>
    actionButton(
      "Make leader",
      () =>
        runAction(
          () => call("Admin/MoveLeader", { memberId: id }),
          ({ leaderId }) => `${leaderId} is now the leader`,
          () => call("Admin/MoveLeader", { memberId: leader }),
        ),
      "quiet",
    );
  // This button is offered only for draining or unreachable peers.
  const removeButton = ({ id }) =>
    actionButton(
      "Remove",
      () =>
        runAction(
          async () =>
            (await confirmAction(
              `Remove ${id}?`,
              "The peer leaves the cluster and its replicas are discarded. To add it again, start it with empty data directories.",
              `Remove ${id}`,
            ))
              ? call("Admin/RemoveClusterMember", { memberId: id })
              : null,
          `Removed ${id}`,
        ),
      "quiet danger",
    );
  const title = !leader
    ? "No leader: writes and deliveries are stopped"
    : unreachable.length
      ? `${unreachable.map(({ id }) => id).join(" and ")} ${unreachable.length === 1 ? "is" : "are"} unreachable: ${faultTolerance > 0 ? `the cluster can tolerate ${plural(faultTolerance, "more failure")}` : "the cluster cannot tolerate another failure"}`
      : peers.length === 1
        ? "Single peer: no fault tolerance"
        : `All ${peers.length} peers are reachable: the cluster can tolerate ${faultTolerance === 0 ? "no failures" : plural(faultTolerance, "failure")}`;
  return {
    title: "Cluster",
    refreshInterval_s: 5,
    nodes: [
      h(
        "section",
        { class: "panel summary" },
        h(
          "div",
          { class: "top" },
          h("h1", {}, stateIcon(!leader ? "dead" : unreachable.length ? "late" : "done"), title),
          h("span", { class: "grow" }),
          h("span", { class: "live" }),
        ),
        leader &&
          h(
            "p",
            { class: "muted" },
            `${leader} is the leader in term ${info.term}${history.leader === leader && history.leader_since ? `, since at least ${formatTime(parseTimestamp(history.leader_since))}` : ""}.`,
          ),
        planLines.map((text) => h("p", { class: "muted" }, text)),
      ),
      h(
        "div",
        { class: "spaced" },
        panel(
          "Peers",
          "",
          table(
            [
              "Peer",
              "Role",
              ["Replication lag", "num"],
              ["Utilization", "optional"],
              ["Fsync latency", "num optional"],
              ["Disk free", "num optional"],
              ["SQL", "optional"],
              ["Version", "optional"],
              ...(hasRole("admin") ? ["Actions"] : []),
            ],
            peers.map((peer) => {
              const { host, report, version, lag_entries: lag } = peer;
              return [
                h(
                  "div",
                  { class: "peer" },
                  h("b", {}, peer.id),
                  h(
                    "span",
                    {},
                    peer.address,
                    peer.id === session.peer && ", serving this page",
                    report?.state && report.state !== "ready" && `, ${report.state}`,
                  ),
                ),
                h(
                  "span",
                  { class: `tag ${peer.id === leader ? "lead" : unreachable.includes(peer) ? "unreachable" : ""}` },
                  peer.id === leader
                    ? "leader"
                    : unreachable.includes(peer)
                      ? "unreachable"
                      : peer.voter
                        ? "follower"
                        : (peer.tags ?? []).includes("reader")
                          ? "reader"
                          : "learner",
                ),
                peer.id === leader
                  ? "–"
                  : lag === undefined || lag === null
                    ? unknown()
                    : plural(lag, "entry", "entries"),
                host ? meter(utilization(host)) : unknown(),
                host ? fsyncLatency(Number(host.logFsyncP99Us ?? 0)) : unknown(),
                report?.diskFreeBytes ? diskFree(report) : unknown(),
                peer.sqlAddress || "–",
                version || "–",
                ...(hasRole("admin")
                  ? [
                      [
                        drainButton(peer),
                        peer.draining || unreachable.includes(peer)
                          ? removeButton(peer)
                          : leader && peer.id !== leader && peer.voter && makeLeaderButton(peer),
                      ],
                    ]
                  : []),
              ];
            }),
            peers.map(({ id }) => id),
          ),
        ),
      ),
      shardsPanel(info),
      h(
        "div",
        { class: "columns wide-left" },
        panel("Fsync latency", "p99, Raft log", fsyncChart(history)),
        panel(
          `Events observed by ${session.peer}`,
          zoneName(),
          history.events.length
            ? h(
                "ol",
                { class: "errors events" },
                history.events
                  .slice(0, 8)
                  .map(({ at, text }) =>
                    h(
                      "li",
                      { "data-key": `${at} ${text}` },
                      h("span", {}, text),
                      h("span", {}, formatTime(parseTimestamp(at))),
                    ),
                  ),
              )
            : emptyState("No events", "Nothing has changed since this peer started."),
        ),
      ),
      h(
        "section",
        { class: "panel spaced" },
        h(
          "header",
          {},
          h("h2", {}, "Consumers"),
          Array.isArray(consumers) &&
            h("span", { class: "muted" }, describeShown(consumers, "sorted by number of leases")),
          h("span", { class: "grow" }),
          h("a", { href: toSql(CONSUMERS_QUERY) }, "Open as SQL"),
        ),
        !Array.isArray(consumers)
          ? consumersUnavailable(consumers)
          : !consumers.length
            ? emptyState("No consumers connected", "Due tasks wait until a consumer connects.")
            : table(
                ["Consumer", "Namespace", ["Leases", "num"], ["Free slots", "num optional"], "Status"],
                consumers.map((consumer) => [
                  consumer.name,
                  h("a", { href: toSubscription(consumer.namespace) }, consumer.namespace),
                  formatCount(consumer.leases),
                  formatCount(consumer.credit),
                  consumer.draining
                    ? h("span", { class: "muted" }, "draining")
                    : consumer.credit < 1
                      ? h("span", { class: "warn" }, "full")
                      : "",
                ]),
              ),
      ),
    ],
  };
}
