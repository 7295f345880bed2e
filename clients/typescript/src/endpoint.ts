// The connections to one address.
//
// They use HTTP/1.1, in which a failed request takes its connection with it. `fetch` negotiates HTTP/2 over TLS, and
// would send every retry through the same connection, and therefore to the same peer behind a load balancer.

import { once } from "node:events";
import http from "node:http";
import https from "node:https";
import { text } from "node:stream/consumers";

/** How long an unused connection stays open. A peer or a NAT would close it later, perhaps during a request. */
const IDLE_TIMEOUT_MS = 4_000;

export class Endpoint {
  private readonly url: string;
  private readonly protocol: typeof http | typeof https;
  private readonly agent: http.Agent;

  constructor(address: string) {
    this.url = (address.includes("://") ? address : `http://${address}`).replace(/\/$/, "");
    this.protocol = /^https:/i.test(this.url) ? https : http;
    this.agent = new this.protocol.Agent({ keepAlive: true, timeout: IDLE_TIMEOUT_MS });
  }

  toString(): string {
    return this.url;
  }

  /** Send the JSON text `body`, and return the response. Throw if it is not complete after `timeoutMs`. */
  async post(
    path: string,
    headers: Record<string, string>,
    body: string,
    timeoutMs: number,
    signal: AbortSignal | undefined,
  ): Promise<{ status: number | undefined; body: string }> {
    const request = this.protocol.request(this.url + path, {
      method: "POST",
      headers: { "content-type": "application/json", ...headers },
      agent: this.agent,
      signal,
    });
    const timer = setTimeout(() => request.destroy(new Error(`no response from ${this.url}`)), timeoutMs);
    // Without a listener, an error that follows the headers would end the process. `text` reports it.
    request.on("error", () => undefined);

    try {
      const [response] = (await once(request.end(body), "response")) as [http.IncomingMessage];
      return { status: response.statusCode, body: await text(response) };
    } catch (error) {
      if (!signal?.aborted) this.disconnect();
      // If a name has several addresses, Node reports their failures together, and without a message.
      throw error instanceof AggregateError ? error.errors[0] : error;
    } finally {
      clearTimeout(timer);
    }
  }

  /** Close the unused connections, which probably lead to the same peer as one that has just failed. */
  disconnect(): void {
    for (const sockets of Object.values(this.agent.freeSockets)) for (const socket of sockets ?? []) socket.destroy();
  }
}
