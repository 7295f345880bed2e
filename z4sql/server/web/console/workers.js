// The Workers view, and the table of workers that the page of a namespace shares.

import { isSqlDown, QUERY_TIMEOUT, queryRows } from "./api.js";
import { countLink } from "./counts.js";
import { emptyState, h, link, muted, panel, sqlLink, table, viewHeader } from "./dom.js";
import { toNamespace, toNamespaces } from "./links.js";
import { TaskSelection, matchNamespaces } from "./selection.js";
import { quote } from "./terms.js";
import { plural } from "./times.js";

// A worker can subscribe to a namespace prefix, which ends in `*`.
const toSubscription = (name) => (name.endsWith("*") ? toNamespaces({ name: name.slice(0, -1) }) : toNamespace(name));

// Resolve to the subscriptions in a namespace or a pattern, or to the error of the query.
export function fetchSubscriptions(name) {
  const sql = `SELECT name, namespace, leases, credit, draining FROM consumers WHERE ${matchNamespaces("namespace", [name])} ORDER BY name, namespace`;
  return queryRows(sql, [], { max_rows: 10_000 }).catch((error) => error);
}

// Render whether a worker can receive further tasks.
function status(subscriptions) {
  if (subscriptions.every(({ draining }) => draining)) return muted("draining");
  if (subscriptions.every(({ credit }) => credit < 1)) return h("span", { class: "warn" }, "full");
  return "ready";
}

// Render one row for each worker's name. `subscriptions` is the result of `fetchSubscriptions` for `selection`.
export function workersPanel(title, subscriptions, selection) {
  if (!subscriptions.sql) {
    const isLeaderMissing = subscriptions.code && subscriptions.code !== QUERY_TIMEOUT && !isSqlDown(subscriptions);
    const text = isLeaderMissing
      ? "Only the leader can list workers, and it did not respond in time."
      : subscriptions.message;
    return panel(title, "", emptyState("Unavailable", text));
  }

  const rows = [...Map.groupBy(subscriptions, ({ name }) => name)].map(([name, items]) => {
    const names = [...new Set(items.map(({ namespace }) => namespace))];
    const running = items.reduce((sum, { leases }) => sum + leases, 0);
    return [
      name,
      names.map((namespace, at) => [at > 0 && ", ", link(namespace, toSubscription(namespace))]),
      countLink(running, selection.with({ q: `owner:${quote(name)}`, state: "leased" })),
      status(items),
    ];
  });

  const content = rows.length
    ? table([["Worker", "wrapped"], ["Namespaces", "wrapped"], ["Running tasks", "num"], "Status"], rows)
    : emptyState("No workers connected", "Due tasks wait until a worker connects.");
  return panel([title, sqlLink(subscriptions.sql, "quiet")], plural(rows.length, "worker"), content);
}

export async function workersView() {
  const subscriptions = await fetchSubscriptions("*");
  if (subscriptions instanceof Error) throw subscriptions;

  const content = workersPanel("Connected", subscriptions, new TaskSelection({}));
  return { title: "Workers", nodes: [viewHeader(h("h1", {}, "Workers")), content] };
}
