// The status page. It shows the data of this node and its cluster, and updates it with each event from `/live`.

import {draw} from "./chart.js";
import {byId, element, fillTable, keep, setText, show} from "./dom.js";
import {browser} from "./keys.js";
import {Node, Unauthorized} from "./stream.js";
import {bytes, count, duration, latency, plural, rate} from "./words.js";

const LATE = 3; // seconds without contact after which a member is highlighted
const OVERDUE = 60; // seconds after its next time at which a schedule is highlighted
const NEARLY_FULL = 0.8; // the share of a quota or of the dict's limit above which it is highlighted
const LITTLE_ROOM = 4 * 2 ** 20; // with less room on the disk than this, in bytes, a large value is refused
const SHORTEST = 30; // the fewest intervals in a chart, even if the node was just started
const listed = new Intl.ListFormat("en");

const node = new Node();
const blank = byId("live").cloneNode(true); // the cards without any data
let following = new AbortController();
let isLocked = false; // whether the page waits for the user to enter a token
let lastHeard = null;

function render(live) {
  const {status} = live;
  if (lastHeard === null) node.rememberToken();
  lastHeard = new Date();
  show(byId("token"), false);
  show(byId("live"), true);
  setTitle(status.address);
  setText(byId("node"), [status.address ?? "a single node without a network", `replidict ${live.release}`].join(" · "));
  notice(clusterNotice(live), digestNotice(live), ...roomNotices(live), unreadNotice(live));
  figures(live);
  members(live);
  memberChanges(live);
  charts(live);
  locks(live);
  queues(live);
  schedules(live);
  failedJobs(live);
  prefixes(live);
  clients(live);
  elections(live.recent.elections);
  if (live.reaches_node) state("live", "live");
  else state("lost", "no node");
}

function setTitle(address) {
  document.title = `${address ?? location.host} · replidict`;
}

// Show the state of the connection. Unless it is live, the data is greyed out.
function state(kind, text) {
  byId("state").dataset.state = kind;
  setText(byId("state"), text);
  byId("live").classList.toggle("old", kind !== "live");
}

// Show problems at the top of the screen. Each is [text, class], or null.
function notice(...problems) {
  const present = problems.filter((problem) => problem !== null);
  byId("notice").classList.toggle("bad", present.some(([, kind]) => kind === "bad"));
  setText(byId("notice"), present.map(([text]) => text).join("\n"));
  show(byId("notice"), present.length > 0);
}

// Return the most important problem of the node or its cluster, if there is one.
function clusterNotice({status, members, reaches_node: reachesNode}) {
  const all = status.peers.length + 1;
  const reached = status.connected.length + 1;
  if (status.role === "stopped") return ["This node has stopped. See its log for the reason.", "bad"];
  if (status.role === "removed") return ["This node is no longer a member of its cluster, and has stopped.", "bad"];
  if (status.read_only) return [status.read_only, "bad"];
  if (status.stuck_on) return [`This node is stuck on its ${status.stuck_on}. See its log for the reason.`, "bad"];
  if (!reachesNode) {
    return ["The program that serves this page is not connected to a node. The data below may be out of date.", "bad"];
  }
  if (status.waiting_for && !status.applied_index) {
    const state = status.cluster_id ? "has no data yet" : "is not a member yet";
    return [`This node ${state}. It is waiting for ${status.waiting_for}.`, "bad"];
  }
  if (status.other_cluster.length) {
    const found = `There is a second cluster at ${listed.format(status.other_cluster)}`;
    return [`${found}. The two share no data. See the log of this node for what to do.`, "bad"];
  }
  if (all > 1 && reached === 1) {
    const others = `it can't reach any of the other ${plural(all - 1, "member")}`;
    return [`This node is cut off: ${others}. Its copy may be out of date, and its writes will time out.`, "bad"];
  }
  if (status.unreachable_leader) {
    const leader = `it can't reach the leader, ${status.unreachable_leader}`;
    return [`This node can't write, because ${leader}. Its copy may be out of date.`, "bad"];
  }
  const votes = (address) => kindOf(address, status, members) === "follower";
  const voters = [status.address, ...status.peers].filter(votes).length;
  const running = [status.address, ...status.connected].filter(votes).length;
  if (status.leader === null && running * 2 <= voters) {
    const up = `${running} of the ${plural(voters, "voter")} can be reached`;
    return [`No majority: ${up}. Writes are blocked until more voters return. Local reads still work.`, "bad"];
  }
  if (status.leader === null) {
    return ["An election is in progress. Writes are waiting for the new leader. Local reads still work.", ""];
  }
  if (status.waiting_for) return [`This node is waiting for ${status.waiting_for}.`, "bad"];
  const lost = status.peers.filter((address) => !status.connected.includes(address));
  if (lost.length && members.length) {
    const needed = `${Math.floor(voters / 2) + 1} of the ${plural(voters, "voter")}`;
    return [`This node has no connection to ${listed.format(lost)}. Writes continue as long as ${needed} are up.`, ""];
  }
  return null;
}

function digestNotice({status: {differing}}) {
  const differs = `The data of this node differs from that of ${plural(differing, "other member")}`;
  return differing ? [`${differs}. See the leader's log for what to do.`, "bad"] : null;
}

// Return the shortages for which writes are refused.
function roomNotices({status, disks_full: disksFull, out_of_memory: outOfMemory}) {
  const {dict_bytes: used, max_dict_bytes: most, room_bytes: room} = status;
  const found = [];
  if (most && used / most > NEARLY_FULL) {
    const full = `The dict is ${Math.floor((100 * used) / most)}% full. Writes that don't fit are refused.`;
    found.push(`${full} Delete keys, or give the members more memory or a higher max_dict_bytes.`);
  }
  if (room !== null && room < LITTLE_ROOM) {
    found.push("The disk of this node is full, or nearly so. Delete keys, or make room on it.");
  }
  if (disksFull && status.peers.length) {
    found.push("The disks of too many members are full, so new values are refused. Delete keys, or make room on them.");
  }
  if (outOfMemory) found.push("This node is short of memory, and refuses large values. See its log for what to do.");
  return found.map((text) => [text, "bad"]);
}

function unreadNotice({unread}) {
  return unread.length ? [`The ${listed.format(unread)} can't be read at the moment, and may be missing below.`, ""] : null;
}

// Return the role that a member has unless it leads. The status is more recent than the list of members, so a standby of
// that list that the status no longer names has become a voter.
function kindOf(address, {standbys}, members) {
  if (standbys.includes(address)) return "standby";
  const member = members.find((each) => each.address === address);
  return member && !member.voter && !member.standby ? "learner" : "follower";
}

function figures({status, disk_bytes}) {
  const shown = [
    ["Keys", count(status.keys)],
    ["Dict size", bytes(status.dict_bytes)],
    ["Dict limit", status.max_dict_bytes ? bytes(status.max_dict_bytes) : "–"],
    ["Revision", count(status.revision)],
    ["Term", count(status.term)],
    ["Log entries", count(status.log_entries)],
    ["Log size", bytes(status.log_bytes)],
    ["Disk used", disk_bytes ? bytes(disk_bytes) : "–"], // a connected program has no directory
    ["Space left", status.room_bytes === null ? "–" : bytes(Math.max(status.room_bytes, 0))],
    ["Leases", count(status.leases)],
    ["Locks held", count(status.locks)],
    ["Watchers", count(status.watchers)],
  ];
  if (status.archive_lag !== null) {
    shown.push(["Archive", status.archive_lag ? `${duration(status.archive_lag)} behind` : "up to date"]);
  }
  if (status.certificate_ends) {
    shown.push(["Certificate expires", new Date(1000 * status.certificate_ends).toISOString().slice(0, 10)]);
  }
  const make = () => element("div", {}, element("dt"), element("dd"));
  keep(byId("figures"), shown, make, (box, [name, text]) => {
    setText(box.firstElementChild, name);
    setText(box.lastElementChild, text);
  });
}

// Show the members. This node's status names the leader, and `known` is the list that the leader gave when it was last
// asked. It may be empty, or come from an earlier leader, whose figures no longer hold.
function members({status, members: known}) {
  const unknown = {voter: true, match_index: null, last_contact: null, round_trip: null, release: null, disconnected: []};
  const here = status.address ?? "local";
  const addresses = known.length ? known : [here, ...status.peers].sort().map((address) => ({...unknown, address}));
  const led = known.some((member) => member.is_leader && member.address === status.leader);
  const furthest = Math.max(...addresses.map((member) => member.match_index ?? 0));
  const rows = addresses.map((member) => {
    const {address} = member;
    const leads = address === status.leader;
    const isConnected = address === here || status.connected.includes(address);
    const reached = isConnected && !(led && member.disconnected.includes(status.leader));
    const parts = [[address, ""]];
    if (member.zone) parts.push([member.zone, "tag zone"]);
    if (address === here) parts.push(["this node", "tag here"]);
    const role = leads ? ["leader", "tag leads"] : [kindOf(address, status, known), "tag"];
    // Until a member has acknowledged an entry to this leader, its index is 0, however many entries it has.
    const isKnown = led && member.match_index > 0;
    const behind = leads ? 0 : isKnown ? furthest - member.match_index : null;
    return [
      {parts},
      role,
      member.release ?? "–",
      behind === null ? "–" : count(behind),
      leads && isConnected ? "now" : contact(member, led, isKnown, reached),
      roundTrip(member, led && !leads),
    ];
  });
  fillTable(byId("members"), rows);
  const kept = status.voter_count ? [`the leader keeps ${plural(status.voter_count, "voter")}`] : [];
  setText(byId("voter-count"), [...kept, `failure tolerance ${status.failure_tolerance}`].join(" · "));
}

// Show what the leader has changed by itself, newest first.
function memberChanges({now, status: {member_changes: changes}}) {
  const make = () => element("li", {}, element("span"), element("span"));
  keep(byId("changes"), [...changes].reverse(), make, (item, {at, reason}) => {
    setText(item.children[0], reason);
    setText(item.children[1], `${duration(Math.max(now - at, 0))} ago`);
  });
  show(byId("changes-card"), changes.length > 0);
}

// Return the cell for a member's last contact. Unless its progress is known, the leader may be counting from its election.
function contact({last_contact: seconds}, led, isKnown, reached) {
  if (!reached) return [isKnown ? `${duration(seconds)} ago` : "unreachable", "late"];
  if (seconds === null || !led) return "–";
  if (seconds < 1) return "now";
  return [isKnown ? `${duration(seconds)} ago` : "no answer", seconds > LATE ? "late" : ""];
}

function roundTrip({round_trip: seconds}, follows) {
  if (seconds === null || !follows) return "–";
  return `${(seconds * 1000).toFixed(seconds < 0.01 ? 1 : 0)} ms`;
}

function charts({runs_node: runsNode, recent: {interval, intervals, known, counted}}) {
  const shown = Math.min(Math.max(known, SHORTEST), intervals);
  const writes = new Array(shown).fill(null).fill(0, -known);
  const p50 = new Array(shown).fill(null);
  const p99 = new Array(shown).fill(null);
  for (const each of counted) {
    const at = shown - 1 - each.ago;
    writes[at] = each.writes / interval;
    [p50[at], p99[at]] = [each.p50, each.p99];
  }
  const whole = (values) => values.slice(0, -1); // the last interval is not over yet
  const seconds = interval * shown;
  const last = (values) => whole(values).findLast((value) => value !== null) ?? null;
  setText(byId("writes-now"), rate(writes.at(-2) ?? 0));
  setText(byId("p50-now"), latency(last(p50)));
  setText(byId("p99-now"), latency(last(p99)));
  draw(byId("writes-chart"), {
    lines: [{name: "writes per second", values: whole(writes), className: "writes"}],
    title: "Writes in the whole cluster", seconds, label: rate, area: true,
  });
  const written = last(p50) !== null;
  show(byId("took"), written);
  show(byId("took-none"), !written);
  const age = interval * (shown - 1 - whole(p50).findLastIndex((value) => value !== null));
  const where = runsNode ? "on this node" : "in this process";
  setText(byId("took-by"), written && age > interval ? `${where}, ${duration(age)} ago` : where);
  draw(byId("took-chart"), {
    lines: [{name: "p50", values: whole(p50), className: "p50"}, {name: "p99", values: whole(p99), className: "p99"}],
    title: "Write latency on this node", seconds, label: latency,
  });
}

function locks({locks: held, status, now, unread}) {
  const rows = held.map((lock) => {
    const age = duration(Math.max(now - lock.since, 0));
    return [lock.name, lock.holder, lock.info || "–", age, lock.waiters ? count(lock.waiters) : "–"];
  });
  fillTable(byId("locks"), rows);
  show(byId("locks"), rows.length > 0);
  show(byId("locks-none"), rows.length === 0);
  const none = status.locks ? "The locks that are held are not visible here." : "No locks are held.";
  setText(byId("locks-none"), unread.includes("locks") ? "The locks can't be read at the moment." : none);
  setText(byId("locks-count"), status.locks > rows.length ? `${rows.length} of ${count(status.locks)}` : "");
}

function queues({queues: shown, queue_count: total}) {
  const rows = shown.map(({prefix, waiting, delayed, running, failed}) => {
    return [prefix, count(waiting), count(delayed), count(running), [count(failed), failed ? "late" : ""]];
  });
  fillTable(byId("queues"), rows);
  show(byId("queues-card"), rows.length > 0);
  setText(byId("queues-count"), total > rows.length ? `the first ${rows.length} of ${count(total)}` : "");
}

function schedules({schedules: shown, schedule_count: total, now}) {
  const time = (text) => (text === null ? "–" : new Date(text).toLocaleString());
  const rows = shown.map(({prefix, name, when, last, next}) => {
    const isOverdue = now - Date.parse(next) / 1000 > OVERDUE;
    return [prefix, name, when, [time(last), ""], isOverdue ? [`${time(next)}, overdue`, "late"] : [time(next), ""]];
  });
  fillTable(byId("schedules"), rows);
  show(byId("schedules-card"), total !== 0);
  const part = total > rows.length ? `${rows.length} of ${count(total)}, the first of each listed queue ·` : "";
  setText(byId("schedules-count"), total === null ? "not of all queues ·" : part);
}

function failedJobs({failed_jobs: shown, failed_job_count: total}) {
  const rows = shown.map((job) => [job.prefix, String(job.number), count(job.attempts), [job.error || "–", "error"]]);
  fillTable(byId("failed"), rows);
  show(byId("failed-card"), total > 0);
  setText(byId("failed-count"), total > rows.length ? `${rows.length} of ${count(total)}, the oldest of each listed queue` : "");
}

function prefixes({prefixes: shown, prefixes_as_of: asOf, prefixes_dict_bytes: counted, now, status}) {
  const rows = shown.map(({prefix, keys, used_bytes: used, quota}) => {
    const name = prefix || [quota ? "all keys" : "keys without a slash", "none"];
    const total = keys === null ? status.dict_bytes : counted; // a row without keys is a quota, whose size is current
    const share = {parts: bar(used / Math.max(total, used, 1))};
    return [name, share, bytes(used), keys === null ? "–" : count(keys), quota ? quotaCell(quota) : "–"];
  });
  fillTable(byId("prefixes"), rows);
  show(byId("prefixes-card"), rows.length > 0);
  setText(byId("prefixes-age"), asOf === null ? "not counted yet" : now - asOf > LATE ? `counted ${duration(now - asOf)} ago` : "");
}

// Return the parts of a cell that show a fraction as a bar and as a percentage.
function bar(fraction, kind = "") {
  return [["", `bar ${kind}`, fraction], [`${Math.round(100 * fraction)}%`, kind]];
}

// A quota that evicts is meant to be full, so only the others are highlighted.
function quotaCell({used_bytes: used, max_bytes: most, evict, evicted}) {
  const parts = [...bar(used / most, !evict && used / most > NEARLY_FULL ? "late" : ""), [`of ${bytes(most)}`, ""]];
  return {parts: evict ? [...parts, [`${count(evicted)} evicted`, "tag"]] : parts};
}

function clients({clients: shown, client_count: total, status}) {
  const rows = shown.map(({name, release, token, old_secret: isOld, reads, writes}) => {
    const access = token !== null ? `token ${token}` : isOld ? ["old secret", "late"] : "full";
    return [name, release, access, count(reads), count(writes)];
  });
  fillTable(byId("clients"), rows);
  const hasPeers = status.peers.length > 0;
  show(byId("clients-card"), total !== null && (total > 0 || hasPeers));
  show(byId("clients"), total > 0);
  show(byId("clients-elsewhere"), hasPeers);
  setText(byId("clients-count"), total > rows.length ? `the busiest ${rows.length} of ${count(total)}` : total ? "" : "none");
}

function elections(seen) {
  const make = () => element("li", {}, element("span"), element("span"), element("span"));
  keep(byId("elections"), seen, make, (item, {term, address, ago}) => {
    setText(item.children[0], `term ${count(term)}`);
    setText(item.children[1], address);
    setText(item.children[2], `${duration(ago)} ago`);
  });
}

// Say that the data, if there is any, is no longer current.
function notLive(kind, text, reason) {
  state(kind, text);
  const age = lastHeard === null ? null : [`The data below is from ${lastHeard.toLocaleString()}.`, ""];
  notice(reason ? [`${reason} Retrying every second.`, "bad"] : null, age);
}

// Remove all data from the page, including the keys and values in the key browser.
function clear() {
  lastHeard = null;
  byId("live").replaceWith(blank.cloneNode(true));
  browser(node, askForToken);
  setText(byId("node"), "");
  setTitle(null);
}

// Show the form for a token, and nothing of what the previous token could see.
function askForToken() {
  following.abort();
  isLocked = true;
  clear();
  notLive("opening", "locked");
  show(byId("token"), true);
  show(byId("token-problem"), node.token !== null);
  node.forgetToken();
  byId("token-text").focus();
}

async function follow() {
  following.abort();
  following = new AbortController();
  notLive("opening", "connecting");
  try {
    await node.follow("live", render, (reason) => notLive("lost", "not connected", reason), following.signal);
  } catch (error) {
    if (!(error instanceof Unauthorized)) throw error;
    askForToken();
  }
}

// The form stays until the node has accepted the token.
byId("token").addEventListener("submit", (event) => {
  event.preventDefault();
  node.token = byId("token-text").value.trim();
  byId("token-text").value = "";
  show(byId("token-problem"), false);
  isLocked = false;
  follow();
});

// Disconnect while the page is hidden.
document.addEventListener("visibilitychange", () => {
  if (isLocked) return;
  if (document.hidden) {
    following.abort();
    notLive("opening", "paused");
  } else follow();
});

clear();
if (document.documentElement.dataset.token === "yes" && node.token === null) askForToken();
else follow();
