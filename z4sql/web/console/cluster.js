// Cluster: how many peers may fail, how each of them stands, and who consumes.

import { overTime } from "./charts.js";
import { changing, confirmed, empty, h, mark, panel, table } from "./dom.js";
import { toNamespace, toNamespaces, toSql } from "./links.js";
import { TOOK_TOO_LONG, call, history, rows } from "./peer.js";
import { clock, count, read, span, zone } from "./times.js";

const CONSUMERS = "SELECT name, namespace, leases, credit, draining FROM consumers ORDER BY leases DESC, name LIMIT 50";
const BUSY = 0.8,
  SLOW_SYNC_US = 20_000;

// How the peers stand, as this one knows them; `brief`: without what it saw of them before.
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
// A consumer may take all namespaces that begin alike.
const toConsumed = (name) => (name.endsWith("*") ? toNamespaces({ name: name.slice(0, -1) }) : toNamespace(name));
const unknown = () => h("span", { class: "muted" }, "not known");
// Instead of consumers, when `error` kept them from being read.
export const consumersUnknown = ({ code, message }) =>
  empty(
    "Not known",
    code === TOOK_TOO_LONG
      ? "Reading them took too long; tried again by itself."
      : code
        ? "Only the leader knows its consumers, and no word of them came in time."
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

// The parts of the data, each with a log and a leader of its own.
const shards = ({ shards: all = [] }) =>
  h(
    "div",
    { class: "next" },
    panel(
      "Shards",
      "parts of the data, each with a log of its own",
      table(
        ["Shard", "Leader", "Vote", ["Listen", "less"], ["Applied", "num less"]],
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

// How long the log took to reach the disk of each peer, over a day.
function syncs({ points, peers }) {
  const times = points.map(read),
    lines = Object.entries(peers).map(([name, { sync_us }]) => ({
      name,
      points: sync_us.map((us, at) => ({ at: times[at], ms: us && us / 1000 })).filter(({ ms }) => ms),
    }));
  return lines.some((line) => line.points.length > 1)
    ? overTime(lines, times[0], times.at(-1))
    : empty("Not yet", "There is a point for each minute that this peer runs.");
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
    ...(plan.obstacles ?? []).map((why) => `Not done: ${why}.`),
  ];
  const drain = (memberId, undo) => call("Admin/DrainMember", { memberId, undo });
  const emptying = ({ id, draining }) =>
    changing(
      draining ? "Use again" : "Drain",
      () =>
        act(
          () => drain(id, draining),
          draining ? `${id} is used again` : `${id} is being emptied: others lead and vote in its place`,
          () => drain(id, !draining),
        ),
      "quiet",
    );
  const leader = info.leaderId;
  const lead = ({ id }) =>
    changing(
      "Lead",
      () =>
        act(
          () => call("Admin/MoveLeader", { memberId: id }),
          ({ leaderId }) => `${leaderId} leads`,
          () => call("Admin/MoveLeader", { memberId: leader }),
        ),
      "quiet",
    );
  // For a peer that was emptied, or is lost.
  const remove = ({ id }) =>
    changing(
      "Remove",
      () =>
        act(
          async () =>
            (await confirmed(
              `Remove ${id}?`,
              "The cluster goes on without it, and its copy of the data ends. It comes back when it starts with empty directories.",
              `Remove ${id}`,
            ))
              ? call("Admin/RemoveClusterMember", { memberId: id })
              : null,
          `${id} is removed`,
        ),
      "quiet danger",
    );
  const title = !leader
    ? "No leader: nothing is written or delivered"
    : silent.length
      ? `${silent.map(({ id }) => id).join(" and ")} ${silent.length === 1 ? "is" : "are"} silent: ${spare > 0 ? `${spare} more may fail` : "none other may fail"}`
      : peers.length === 1
        ? "One peer: none may fail"
        : `All ${peers.length} peers are in touch: ${spare === 0 ? "none" : spare === 1 ? "one" : spare} may fail`;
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
            `${leader} leads, in term ${info.term}${past.leader === leader && past.leads_since ? `, since ${clock(read(past.leads_since))} or before` : ""}.`,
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
              ["Behind", "num"],
              ["Busy", "less"],
              ["Log to disk", "num less"],
              ["Disk free", "num less"],
              ["SQL", "less"],
              ["Version", "less"],
              ...(may("admin") ? ["Change"] : []),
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
                    peer.id === session.peer && ", this page",
                    report?.state && report.state !== "ready" && `, ${report.state}`,
                  ),
                ),
                h(
                  "span",
                  { class: `tag ${peer.id === leader ? "lead" : silent.includes(peer) ? "silent" : ""}` },
                  peer.id === leader
                    ? "leader"
                    : silent.includes(peer)
                      ? "silent"
                      : peer.voter
                        ? "follower"
                        : (peer.tags ?? []).includes("reader")
                          ? "reader"
                          : "listener",
                ),
                peer.id === leader ? "–" : lag === undefined || lag === null ? unknown() : count(lag),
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
        panel("Log to disk", "99 of 100 times within", syncs(past)),
        panel(
          `Seen by ${session.peer}`,
          zone(),
          past.events.length
            ? h(
                "ol",
                { class: "errors seen" },
                past.events
                  .slice(0, 8)
                  .map(({ at, text }) => h("li", {}, h("span", {}, text), h("span", {}, clock(read(at))))),
              )
            : empty("Nothing happened", "since this peer started."),
        ),
      ),
      h(
        "section",
        { class: "panel next" },
        h(
          "header",
          {},
          h("h2", {}, "Consumers"),
          h("span", { class: "muted" }, Array.isArray(consumers) ? "those that hold most first" : ""),
          h("span", { class: "grow" }),
          h("a", { href: toSql(CONSUMERS) }, "Open as SQL"),
        ),
        !Array.isArray(consumers)
          ? consumersUnknown(consumers)
          : !consumers.length
            ? empty("No consumer is connected", "Tasks that become due wait until one is.")
            : table(
                ["Consumer", "Namespace", ["Holds", "num"], ["Would take", "num less"], "Room"],
                consumers.map((each) => [
                  each.name,
                  h("a", { href: toConsumed(each.namespace) }, each.namespace),
                  count(each.leases),
                  count(each.credit),
                  each.draining
                    ? h("span", { class: "muted" }, "leaving")
                    : each.credit < 1
                      ? h("span", { class: "warn" }, "full")
                      : "",
                ]),
              ),
      ),
    ],
  };
}
