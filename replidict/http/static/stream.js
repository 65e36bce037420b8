// Sends requests to this node, with the token, and reads its stream of events. `EventSource` can't send a token, so the
// events are read from the body of an ordinary response.

const SILENCE = 6000; // milliseconds without an event after which the stream counts as lost
const AGAIN = 1000; // milliseconds before connecting again
const KEPT = `replidict token of ${location.host}${location.pathname}`;

export class Unauthorized extends Error {}

export class Node {
  #token = sessionStorage.getItem(KEPT);

  get hasToken() {
    return this.#token !== null;
  }

  set token(text) {
    this.#token = text;
    if (text === null) sessionStorage.removeItem(KEPT);
    else sessionStorage.setItem(KEPT, text);
  }

  async get(path, signal) {
    const headers = this.#token === null ? {} : {Authorization: `Bearer ${this.#token}`};
    const response = await fetch(path, {headers, signal, cache: "no-store", redirect: "error"});
    if (response.status === 401) throw new Unauthorized();
    return response;
  }

  // Call `onEvent` with each event, and `onLost` when the stream ends or can't be opened. Then connect again, until
  // `signal` is aborted. Throws `Unauthorized`.
  async follow(path, onEvent, onLost, signal) {
    while (!signal.aborted) {
      const given = new AbortController();
      const end = () => given.abort();
      signal.addEventListener("abort", end);
      let silence = setTimeout(end, SILENCE);
      try {
        const response = await this.get(path, given.signal);
        if (response.ok) {
          for await (const data of events(response.body)) {
            clearTimeout(silence);
            silence = setTimeout(end, SILENCE);
            onEvent(JSON.parse(data));
          }
        }
      } catch (error) {
        if (error instanceof Unauthorized) throw error;
      } finally {
        clearTimeout(silence);
        signal.removeEventListener("abort", end);
        given.abort();
      }
      if (signal.aborted) return;
      onLost();
      await new Promise((resolve) => setTimeout(resolve, AGAIN));
    }
  }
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
