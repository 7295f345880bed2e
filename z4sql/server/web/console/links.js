// URLs of the views. Routes are stored in the fragment, so search terms never appear in proxy logs.

const safeDecode = (text) => {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
};

// Build a URL fragment. An array in `query` becomes a repeated parameter.
const buildHash = (path, query = {}) => {
  const params = new URLSearchParams();
  for (const [name, valueOrList] of Object.entries(query)) {
    for (const value of [valueOrList].flat()) {
      if (value !== undefined && value !== null && value !== "") params.append(name, value);
    }
  }

  const route = `#/${path.map(encodeURIComponent).join("/")}`;
  const search = params.toString();
  return search ? `${route}?${search}` : route;
};

export const toTasks = (query) => buildHash(["tasks"], query);
export const toTask = (namespace, id) => buildHash(["tasks", namespace, id]);

// Escape commas in a name, because commas separate the names in a list.
export const encodeListItem = (name) => name.replaceAll("%", "%25").replaceAll(",", "%2C");
export const decodeList = (text) => text.split(",").map(safeDecode);

// Link to the tasks that are due in a fixed time range.
export const toTasksBetween = (from, to, query) => {
  const toTimestamp = (ms) => new Date(Math.round(ms / 1000) * 1000).toISOString();
  return toTasks({ ...query, from: toTimestamp(from), to: toTimestamp(to) });
};

export const toNames = (query) => buildHash(["names"], query);
export const toErrors = (query) => buildHash(["errors"], query);
export const toError = (fingerprint, query) => buildHash(["errors", fingerprint], query);
export const toCluster = () => buildHash(["cluster"]);
export const toNamespaces = (query) => buildHash(["namespaces"], query);
export const toNamespace = (name) => buildHash(["namespaces", name]);
export const toSchedules = (query) => buildHash(["schedules"], query);
export const toKeys = (query) => buildHash(["keys"], query);
export const toSql = (q) => buildHash(["sql"], { q });

export const parseRoute = (hash = location.hash) => {
  const [path, ...query] = hash.replace(/^#?\/?/, "").split("?");
  const [view, ...names] = path.split("/").map(safeDecode);
  return { view: view || "overview", names, query: new URLSearchParams(query.join("?")) };
};
