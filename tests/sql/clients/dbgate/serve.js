// Starts DbGate's web application. It would otherwise contact its vendor, and listen on every interface.
const dns = require("node:dns");
const http = require("node:http");
const path = require("node:path");

const { lookup } = dns;
dns.lookup = (host, ...rest) =>
  host === "127.0.0.1" ? lookup(host, ...rest) : process.nextTick(rest.at(-1), new Error(`blocked: ${host}`));
const { listen } = http.Server.prototype;
http.Server.prototype.listen = function (port, callback) {
  return listen.call(this, port, "127.0.0.1", callback);
};

const modules = path.join(__dirname, "node_modules");
Object.assign(global, { IS_NPM_DIST: true, PLUGINS_DIR: modules, API_PACKAGE: path.join(modules, "dbgate-api") });
require("dbgate-api").getMainModule().start();
