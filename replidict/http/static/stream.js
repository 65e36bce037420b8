// Sends requests to this node, with the token, and reads its stream of events. `EventSource` can't send a token, so the
// events are read from the body of an ordinary response.

const SILENCE = 6000; // milliseconds without an event after which the stream counts as lost
const AGAIN = 1000; // milliseconds before connecting again
const LONGEST_TOKEN = 64 * 1024; // all headers of a request may have this many bytes
const BAD_HEADERS = [400, 431]; // the statuses with which the node, other servers and proxies refuse a long header
const KEPT = `replidict token of ${location.host}${location.pathname}`;

export class Unauthorized extends Error {}

// An answer with an error status. `type` is that of the problem, if the answer came from the node and not from a proxy.
class Refused extends Error {
  constructor(response, {type, title, detail}) {
    super(title && detail ? `${title}: ${detail}` : `The server answered with status ${response.status}`);
    this.type = type;
    this.status = response.status;
  }
}

// Return a sentence that says why a request has failed.
export const reasonOf = (error) => (error instanceof Refused ? `${error.message}.` : "Can't reach the node.");

// Return the result of `use(sessionStorage)`, or null if the browser blocks that storage.
function withStorage(use) {
  try {
    return use(sessionStorage);
  } catch {
    return null;
  }
}

export class Node {
  token = withStorage((storage) => storage.getItem(KEPT));

  // Keep the token until the tab is closed.
  rememberToken() {
    if (this.token !== null) withStorage((storage) => storage.setItem(KEPT, this.token));
  }

  forgetToken() {
    this.token = null;
    withStorage((storage) => storage.removeItem(KEPT));
  }

  // Return a successful response. Throws `Unauthorized`, or an error for `reasonOf`.
  async get(path, signal, headers = {}) {
    if (this.token !== null) headers = {...headers, Authorization: bearer(this.token)};
    const response = await fetch(path, {headers, signal, cache: "no-store", redirect: "error"});
    if (response.status === 401) throw new Unauthorized();
    if (!response.ok) throw new Refused(response, await response.json().catch(() => ({})));
    return response;
  }

  // Call `onEvent` with each event, and `onLost` with the reason when the stream ends or can't be opened. Then connect
  // again, until `signal` is aborted. Throws `Unauthorized`.
  async follow(path, onEvent, onLost, signal) {
    while (!signal.aborted) {
      const attempt = new AbortController();
      // Go by the time of day, because timers stand still while the computer sleeps.
      let heardAt = Date.now();
      const watchdog = setInterval(() => Date.now() - heardAt > SILENCE && attempt.abort(), AGAIN);
      let failure = null;
      try {
        const response = await this.get(path, AbortSignal.any([signal, attempt.signal]));
        for await (const data of events(response.body)) {
          if (signal.aborted) return;
          heardAt = Date.now();
          onEvent(JSON.parse(data));
        }
      } catch (error) {
        failure = error;
      } finally {
        clearInterval(watchdog);
        attempt.abort();
      }
      if (signal.aborted) return;
      if (failure instanceof Unauthorized) throw failure;
      // The token is the only part of this request that the user has given.
      if (this.token !== null && BAD_HEADERS.includes(failure?.status)) throw new Unauthorized();
      onLost(reasonOf(failure));
      await new Promise((resolve) => setTimeout(resolve, AGAIN));
    }
  }
}

// Return the header for a token. A header consists of bytes, which the node reads as UTF-8. It can't contain a control
// character, so such a token is wrong. So is a huge one, for which the node may hang up without an answer.
function bearer(token) {
  if (/\p{Cc}/u.test(token) || token.length > LONGEST_TOKEN) throw new Unauthorized();
  const utf8 = Array.from(new TextEncoder().encode(token), (byte) => String.fromCharCode(byte));
  return `Bearer ${utf8.join("")}`;
}

async function* events(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const {done, value} = await reader.read();
    if (done) return;
    const blocks = (rest + value).split("\n\n");
    rest = blocks.pop();
    for (const block of blocks) {
      if (block.startsWith("event: access-denied")) throw new Unauthorized();
      const lines = block.split("\n").filter((line) => line.startsWith("data: "));
      if (lines.length) yield lines.map((line) => line.slice(6)).join("\n");
    }
  }
}
