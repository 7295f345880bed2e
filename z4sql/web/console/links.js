// Addresses of views. They stand behind `#`: no proxy's log ever holds what was searched for.

const decoded = (text) => {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
};
// Of a list each value stands for itself.
const address = (path, query = {}) => {
  const given = Object.entries(query)
    .flatMap(([name, value]) => [value].flat().map((each) => [name, each]))
    .filter(([, value]) => value !== undefined && value !== null && value !== "");
  const text = new URLSearchParams(given).toString();
  return `#/${path.map(encodeURIComponent).join("/")}${text && `?${text}`}`;
};
export const toTasks = (query) => address(["tasks"], query);
export const toTask = (namespace, id) => address(["tasks", namespace, id]);
// Names may hold commas, which stand between several.
export const inQuery = (name) => name.replaceAll("%", "%25").replaceAll(",", "%2C");
export const fromQuery = (text) => text.split(",").map(decoded);
// Those that are due in a time, which stays where it is.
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
