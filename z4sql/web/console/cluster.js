// The cluster view, which shows fault tolerance, the status of each peer and shard, and the connected consumers.

import { overTime } from "./charts.js";
import { changing, confirmed, empty, h, mark, panel, table } from "./dom.js";
import { toNamespace, toNamespaces, toSql } from "./links.js";
import { TOOK_TOO_LONG, call, history, rows } from "./peer.js";
import { clock, count, plural, read, span, zone } from "./times.js";

const CONSUMERS = "SELECT name, namespace, leases, credit, draining FROM consumers ORDER BY leases DESC, name LIMIT 50";
const BUSY = 0.8,
  SLOW_SYNC_US = 20_000;

// Fetch the status of all peers as this peer sees it. `brief` omits the history.
export async function members(brief = false) {
  const [info, past] = await Promise.all([call("Admin/GetClusterInfo"), history(brief)]);
  const peers = (info.members ?? []).map((member) => ({ ...member, ...past.peers[member.id] })),
    silent = peers.filter(({ silent_since }) => silent_since);
  const voters = peers.filter(({ voter }) => voter).length,
    there = voters - silent.filter(({ voter }) => voter).length;
  return { info, peers, silent, past, spare: there - (Math.floor(voters / 2) + 1) };
}

const meter = (part) => {
  const filled = h("i", {});
  filled.style.setProperty("--part", `${Math.round(part * 100)}%`);
  return h("span", { class: `meter${part > BUSY ? " high" : ""}` }, filled, `${Math.round(part * 100)} %`);
};
// A consumer can subscribe to a namespace prefix, which ends in `*`.
const toConsumed = (name) => (name.endsWith("*") ? toNamespaces({ name: name.slice(0, -1) }) : toNamespace(name));
const unknown = () => h("span", { class: "muted" }, "unknown");
// Render the placeholder that replaces the consumer list if its query failed.
export const consumersUnknown = ({ code, message }) =>
  empty(
    "Unavailable",
    code === TOOK_TOO_LONG
      ? "The query timed out. Retrying automatically."
      : code
        ? "Only the leader can list consumers, and it did not respond in time."
        : message,
  );
const busiest = (host) => Math.max(host.raftLoopRatio ?? 0, host.applyingRatio ?? 0, host.flushingRatio ?? 0);
const sync = (us) => (us ? h("span", { class: us > SLOW_SYNC_US && "warn" }, span(us / 1000)) : "–");
const disk = ({ diskFreeBytes: free, diskLow: low }) =>
  h(
    "span",
    { class: low && "bad" },
    free >= 1e10 ? `${count(Math.round(free / 1e9))} GB` : `${count(Math.round(free / 1e6))} MB`,
  );

// Render the table of shards, with the leader and replicas of each.
const shards = ({ shards: all = [] }) =>
  h(
    "div",
    { class: "next" },
    panel(
      "Shards",
      "each shard is a separate Raft group",
      table(
        ["Shard", "Leader", "Voters", ["Learners", "less"], ["Applied index", "num less"]],
        all.map(({ name, leaderId, memberIds = [], learnerIds = [], appliedIndex }) => [
          h("b", {}, name),
          leaderId || h("span", { class: "bad" }, "none"),
          memberIds.join(", "),
          learnerIds.join(", ") || "–",
          appliedIndex ? count(appliedIndex) : "–",
        ]),
      ),
    ),
  );

// Chart each peer's Raft log fsync latency over the last day.
function syncs({ points, peers }) {
  const times = points.map(read),
    lines = Object.entries(peers).map(([name, { sync_us }]) => ({
      name,
      points: sync_us.map((us, at) => ({ at: times[at], ms: us && us / 1000 })).filter(({ ms }) => ms),
    }));
  return lines.some((line) => line.points.length > 1)
    ? overTime(lines, times[0], times.at(-1))
    : empty("No data yet", "This peer records one data point per minute.");
}

export async function cluster(_route, { session, may, act }) {
  const [{ info, peers, silent, past, spare }, consumers, plan] = await Promise.all([
    members(),
    rows(CONSUMERS).catch((error) => error),
    call("Admin/GetPlan").catch(() => ({})),
  ]);
  const planned = [
    ...(plan.steps ?? []).map((step) => `Next: ${step}.`),
    ...(plan.deferredSteps ?? []).map((event) => `Later: ${event}.`),
    ...(plan.obstacles ?? []).map((why) => `Blocked: ${why}.`),
  ];
  const drain = (memberId, undo) => call("Admin/DrainMember", { memberId, undo });
  const emptying = ({ id, draining }) =>
    changing(
      draining ? "Undrain" : "Drain",
      () =>
        act(
          () => drain(id, draining),
          draining
            ? `${id} is back in service`
            : `Draining ${id}: its leader and voter roles are moving to other peers`,
          () => drain(id, !draining),
        ),
      "quiet",
    );
  const leader = info.leaderId;
  const lead = ({ id }) =>
    changing(
      "Make leader",
      () =>
        act(
          () => call("Admin/MoveLeader", { memberId: id }),
          ({ leaderId }) => `${leaderId} is now the leader`,
          () => call("Admin/MoveLeader", { memberId: leader }),
        ),
      "quiet",
    );
  // This button is offered only for draining or unreachable peers.
  const remove = ({ id }) =>
    changing(
      "Remove",
      () =>
        act(
          async () =>
            (await confirmed(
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
    : silent.length
      ? `${silent.map(({ id }) => id).join(" and ")} ${silent.length === 1 ? "is" : "are"} unreachable: ${spare > 0 ? `the cluster can tolerate ${plural(spare, "more failure")}` : "the cluster cannot tolerate another failure"}`
      : peers.length === 1
        ? "Single peer: no fault tolerance"
        : `All ${peers.length} peers are reachable: the cluster can tolerate ${spare === 0 ? "no failures" : plural(spare, "failure")}`;
  return {
    title: "Cluster",
    every_s: 5,
    nodes: [
      h(
        "section",
        { class: "panel verdict" },
        h(
          "div",
          { class: "top" },
          h("h1", {}, mark(!leader ? "dead" : silent.length ? "late" : "done"), title),
          h("span", { class: "grow" }),
          h("span", { class: "live" }),
        ),
        leader &&
          h(
            "p",
            { class: "muted" },
            `${leader} is the leader in term ${info.term}${past.leader === leader && past.leads_since ? `, since at least ${clock(read(past.leads_since))}` : ""}.`,
          ),
        planned.map((text) => h("p", { class: "muted" }, text)),
      ),
      h(
        "div",
        { class: "next" },
        panel(
          "Peers",
          "",
          table(
            [
              "Peer",
              "Role",
              ["Replication lag", "num"],
              ["Utilization", "less"],
              ["Fsync latency", "num less"],
              ["Disk free", "num less"],
              ["SQL", "less"],
              ["Version", "less"],
              ...(may("admin") ? ["Actions"] : []),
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
                  { class: `tag ${peer.id === leader ? "lead" : silent.includes(peer) ? "unreachable" : ""}` },
                  peer.id === leader
                    ? "leader"
                    : silent.includes(peer)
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
                host ? meter(busiest(host)) : unknown(),
                host ? sync(Number(host.logFsyncP99Us ?? 0)) : unknown(),
                report?.diskFreeBytes ? disk(report) : unknown(),
                peer.sqlAddress || "–",
                version || "–",
                ...(may("admin")
                  ? [
                      [
                        emptying(peer),
                        peer.draining || silent.includes(peer)
                          ? remove(peer)
                          : leader && peer.id !== leader && peer.voter && lead(peer),
                      ],
                    ]
                  : []),
              ];
            }),
          ),
        ),
      ),
      shards(info),
      h(
        "div",
        { class: "columns wide-left" },
        panel("Fsync latency", "p99, Raft log", syncs(past)),
        panel(
          `Events observed by ${session.peer}`,
          zone(),
          past.events.length
            ? h(
                "ol",
                { class: "errors seen" },
                past.events
                  .slice(0, 8)
                  .map(({ at, text }) => h("li", {}, h("span", {}, text), h("span", {}, clock(read(at))))),
              )
            : empty("No events", "Nothing has changed since this peer started."),
        ),
      ),
      h(
        "section",
        { class: "panel next" },
        h(
          "header",
          {},
          h("h2", {}, "Consumers"),
          h("span", { class: "muted" }, Array.isArray(consumers) ? "sorted by number of leases" : ""),
          h("span", { class: "grow" }),
          h("a", { href: toSql(CONSUMERS) }, "Open as SQL"),
        ),
        !Array.isArray(consumers)
          ? consumersUnknown(consumers)
          : !consumers.length
            ? empty("No consumers connected", "Due tasks wait until a consumer connects.")
            : table(
                ["Consumer", "Namespace", ["Leases", "num"], ["Free slots", "num less"], "Status"],
                consumers.map((each) => [
                  each.name,
                  h("a", { href: toConsumed(each.namespace) }, each.namespace),
                  count(each.leases),
                  count(each.credit),
                  each.draining
                    ? h("span", { class: "muted" }, "draining")
                    : each.credit < 1
                      ? h("span", { class: "warn" }, "full")
                      : "",
                ]),
              ),
      ),
    ],
  };
}
