// The key browser lists the keys with a prefix, a page at a time. It reads a value when the user opens its key.

import {byId, element, setText, show} from "./dom.js";
import {reasonOf, Unauthorized} from "./stream.js";
import {bytes, count, duration, visible} from "./words.js";

const PAGE = 30;
const SHOWN = 100_000; // the most characters of a text to show
const SHOWN_BYTES = 512; // the most bytes to show of a value that is not text
const WITHIN = 30_000; // milliseconds after which a request has failed
const JSON_ESCAPE = /\\\\|\\u(....)/g; // a backslash, or a code unit
const LITERAL = "text/x-python"; // if this type is accepted, the node sends it for a value that JSON can't represent
const KINDS = {"application/json": "Python value, as JSON", [LITERAL]: "Python value"};
const WHY_UNSHOWN = {
  "urn:replidict:key-absent": "This key no longer exists.",
  "urn:replidict:not-representable": "This value is too large to show while the cluster has access tokens. Use replidict get instead.",
};

// Make the page's key browser work. It keeps to the elements that the page has now, so once those have been replaced,
// a late answer has no effect.
export function browser(node, onUnauthorized) {
  const [keys, note, more, moreProblem] = ["keys", "keys-note", "more", "more-problem"].map(byId);
  let shown = null; // the prefix of the list, when its first page arrived, and where its next page begins
  let asked = 0;

  const get = (path, headers) => node.get(path, AbortSignal.timeout(WITHIN), headers);

  // Return what to tell the user about a failed request. If the token was refused, also ask for another.
  function explain(error) {
    if (error instanceof Unauthorized && keys.isConnected) onUnauthorized();
    return reasonOf(error);
  }

  // List the first keys with a prefix or, with `after`, add the next ones. If that fails, the list stays as it is.
  async function list(prefix, after = null) {
    const number = ++asked;
    const query = new URLSearchParams({prefix, limit: PAGE});
    if (after !== null) query.set("after", after);
    try {
      const response = await get(`kv?${query}`);
      const page = await response.json();
      if (number === asked) showPage(prefix, page, after === null);
    } catch (error) {
      if (number === asked) showFailure(prefix, explain(error), after === null);
    }
  }

  // Show why a request has failed, at the button that made it.
  function showFailure(prefix, reason, isFirst) {
    if (isFirst) {
      setText(note, `The keys${under(prefix)} were not listed. ${reason} ${summary()}`);
      note.classList.add("bad");
    } else setText(moreProblem, `The next keys were not listed. ${reason}`);
  }

  function showPage(prefix, page, isFirst) {
    shown = {prefix, at: isFirst ? new Date() : shown.at, next: page.next};
    const rows = page.keys.map(row);
    if (isFirst) keys.replaceChildren();
    keys.append(...rows);
    show(more, page.next !== null);
    setText(note, summary() || "No matching keys.");
    note.classList.remove("bad");
    setText(moreProblem, "");
    if (!isFirst) rows[0]?.querySelector("button").focus();
  }

  // Describe the list. The text is empty if there is none.
  function summary() {
    if (!keys.children.length) return "";
    const listed = `${count(keys.children.length)}${under(shown.prefix)} shown, as of ${shown.at.toLocaleTimeString()}.`;
    return shown.next === null ? listed : `${listed} More are available.`;
  }

  function row(key) {
    const button = element("button", {type: "button"}, key === "" ? "(the empty key)" : visible(key));
    button.setAttribute("aria-expanded", "false");
    const made = element("li", {}, button);
    button.addEventListener("click", async () => {
      if (made.children.length > 1) {
        made.lastElementChild.remove();
        button.setAttribute("aria-expanded", "false");
        return;
      }
      const value = element("div", {className: "value"}, element("p", {}, "Loading"));
      made.append(value);
      button.setAttribute("aria-expanded", "true");
      try {
        value.replaceChildren(...(await valueOf(key)));
      } catch (error) {
        const why = WHY_UNSHOWN[error.type] ?? explain(error);
        value.replaceChildren(element("p", {className: "bad", role: "alert"}, why));
      }
    });
    return made;
  }

  async function valueOf(key) {
    if (key === "." || key === "..") {
      return [element("p", {}, "Browsers treat this key as a relative path, so it can't be shown here. Use replidict get instead.")];
    }
    const response = await get(`kv/${encodeURIComponent(key)}`, {Accept: `*/*, ${LITERAL}`});
    const data = new Uint8Array(await response.arrayBuffer());
    const type = response.headers.get("Content-Type").split(";")[0];
    const [kind, text, whole] = textOf(type, data);
    const facts = [kind, bytes(data.length), `revision ${response.headers.get("ETag").replaceAll('"', "")}`];
    facts.push(`as of ${new Date().toLocaleTimeString()}`);
    const left = response.headers.get("Expires-In");
    if (left !== null) facts.push(`expires in ${duration(Number(left))}`);
    if (!whole) facts.push("truncated");
    const content = element("pre", {tabIndex: 0}, text);
    content.setAttribute("aria-label", `value of ${key}`);
    return [element("p", {}, facts.join(" · ")), content];
  }

  byId("browse").addEventListener("submit", (event) => {
    event.preventDefault();
    list(byId("prefix").value);
  });
  more.addEventListener("click", () => list(shown.prefix, shown.next));
}

const under = (prefix) => (prefix ? ` under "${prefix}"` : "");

function textOf(type, data) {
  if (type === "application/octet-stream") {
    const digits = [...data.subarray(0, SHOWN_BYTES)].map((byte) => byte.toString(16).padStart(2, "0"));
    const lines = [];
    for (let at = 0; at < digits.length; at += 16) lines.push(digits.slice(at, at + 16).join(" "));
    return ["bytes", lines.join("\n"), data.length <= SHOWN_BYTES];
  }
  const decoded = new TextDecoder().decode(data);
  const text = type === "application/json" ? unescaped(decoded) : decoded;
  return [KINDS[type] ?? "string", text.slice(0, SHOWN), text.length <= SHOWN];
}

// Replace the \u escapes in JSON with their characters, except for those that `visible` escapes. The JSON is not parsed
// as a whole, because that would round large numbers.
function unescaped(json) {
  return visible(json.replace(JSON_ESCAPE, (escape, hex) => (hex ? String.fromCharCode(parseInt(hex, 16)) : escape)));
}
