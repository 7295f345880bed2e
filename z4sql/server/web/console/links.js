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
      if (value !== undefined && value !== null) params.append(name, value);
    }
  }

  const route = `#/${path.map(encodeURIComponent).join("/")}`;
  const search = params.toString();
  return search ? `${route}?${search}` : route;
};

export const toTasks = (query) => buildHash(["tasks"], query);
export const toTask = (namespace, id) => buildHash(["tasks", namespace, id]);

// Commas separate the names in a list, and the spaces around them are ignored. A name escapes both.
export const encodeListItem = (name) => name.replace(/[%,]|^\s|\s$/g, encodeURIComponent);
export const decodeList = (text) =>
  text
    .split(",")
    .map((item) => safeDecode(item.trim()))
    .filter(Boolean);

export const toWorkers = () => buildHash(["workers"]);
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
