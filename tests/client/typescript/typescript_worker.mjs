// A worker whose handler produces every possible outcome. Usage: `node typescript_worker.mjs ENDPOINT`.

import { Dead, Retry, Snooze, Worker } from "z4-worker";

const seen = new Map();

const tag = (name) => async (task, next) => (task.text === "wrapped" ? `${name}(${await next()})` : next());
const options = { name: "from node", graceMs: 1000, log: console.log, token: () => "", middleware: [tag("outer")] };
const worker = new Worker(process.argv[2], options);
worker.handler(
  ["other.*", "typescript"],
  async (task, signal) => {
    const times = (seen.get(task.id) ?? 0) + 1;
    seen.set(task.id, times);
    switch (task.text) {
      case "retry":
        if (times === 1) throw new Retry("once more", 10);
        break;
      case "snooze":
        if (times < 4) throw new Snooze(10, "busy");
        break;
      case "progress":
        if (task.progress) return { resumedAt: task.progress };
        for (let page = 0; page < 100; page++) task.reportProgress({ page });
        throw new Retry("once more", 10);
      case "huge":
        return "x".repeat(65537);
      case "wrapped":
        return `${task.priority} ${task.group === ""} ${task.expireAt}`;
      case "dead":
        throw new Dead("no such address");
      case "broken":
        throw new TypeError("no route");
      case "returns early":
        console.log("waiting");
        await new Promise((resolve) => signal.addEventListener("abort", resolve));
        return "unfinished";
      case "stuck":
        console.log("waiting");
        await new Promise((resolve) => signal.addEventListener("abort", resolve));
        await new Promise(() => {});
    }
    return `${task.metadata.name} ${task.attempts} ${task.payload.length}`;
  },
  { concurrency: 20, leaseMs: 120_000, middleware: [tag("inner")] },
);
worker.handler(
  "typescript.long",
  async (_, signal) => {
    // Longer than the lease.
    await new Promise((resolve) => setTimeout(resolve, 2500));
    return signal.aborted ? "lost" : "renewed";
  },
  { leaseMs: 2000 },
);
worker.handler("typescript.hung", (_, signal) => new Promise((resolve) => signal.addEventListener("abort", resolve)), {
  concurrency: 1,
  timeoutMs: 600_000,
});
await worker.run();
console.log("stopped");
