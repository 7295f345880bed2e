// URLs of the views. Routes are stored in the fragment, so search terms never appear in proxy logs.

const decoded = (text) => {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
};
// Build a URL fragment. An array in `query` becomes a repeated parameter.
const address = (path, query = {}) => {
  const given = Object.entries(query)
    .flatMap(([name, value]) => [value].flat().map((each) => [name, each]))
    .filter(([, value]) => value !== undefined && value !== null && value !== "");
  const text = new URLSearchParams(given).toString();
  return `#/${path.map(encodeURIComponent).join("/")}${text && `?${text}`}`;
};
export const toTasks = (query) => address(["tasks"], query);
export const toTask = (namespace, id) => address(["tasks", namespace, id]);
// Escape commas in a name, because commas separate the names in a list.
export const inQuery = (name) => name.replaceAll("%", "%25").replaceAll(",", "%2C");
export const fromQuery = (text) => text.split(",").map(decoded);
// Link to the tasks that are due in a fixed time range.
export const toTasksBetween = (from, to, query) => {
  const instant = (ms) => new Date(Math.round(ms / 1000) * 1000).toISOString();
  return toTasks({ ...query, from: instant(from), to: instant(to) });
};
export const toCluster = () => address(["cluster"]);
export const toNamespaces = (query) => address(["namespaces"], query);
export const toNamespace = (name) => address(["namespaces", name]);
export const toKeys = (query) => address(["keys"], query);
export const toSql = (q) => address(["sql"], { q });

export const route = (hash = location.hash) => {
  const [path, ...query] = hash.replace(/^#?\/?/, "").split("?");
  const [view, ...names] = path.split("/").map(decoded);
  return { view: view || "overview", names, query: new URLSearchParams(query.join("?")) };
};
