"use strict";
// Shows what `status` says, and makes rates from one answer to the next. Texts go into the page as text only.
const EVERY_MS = 2000;
const SHOWN_MS = 120000;
const UNKNOWN = "unknown";

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const short = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const byId = (id) => document.getElementById(id);

// ---- texts ----

const count = (n) => (n === null || n === undefined ? UNKNOWN : whole.format(n));

function span(seconds) {
  if (seconds === null || seconds === undefined) return UNKNOWN;
  if (seconds < 1) return `${short.format(seconds * 1000)} ms`;
  if (seconds < 120) return `${short.format(seconds)} s`;
  if (seconds < 7200) return `${whole.format(seconds / 60)} min`;
  if (seconds < 172800) return `${whole.format(seconds / 3600)} h`;
  return `${whole.format(seconds / 86400)} days`;
}

function bytes(n) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(n, 1)) / 10), units.length - 1);
  const value = n / 1024 ** power;
  return `${(value < 100 ? short : whole).format(value)} ${units[power]}`;
}

// In UTC and with milliseconds, so that the commands take it as a point.
const moment = (ms) => new Date(ms).toISOString().replace("T", " ");
const clock = (ms) => `${moment(ms).slice(11, 19)}Z`;

// ---- elements ----

function element(name, content, className) {
  const made = document.createElement(name);
  if (className) made.className = className;
  made.append(...[content ?? []].flat());
  return made;
}

const unknown = () => element("span", UNKNOWN, "none");
const cell = (content, className) => element("td", content, className);
const number = (content) => cell(content === UNKNOWN ? unknown() : content, "number");
const rowHead = (content, className) => {
  const made = element("th", content, className);
  made.scope = "row";
  return made;
};

function rows(id, made, otherwise) {
  const body = byId(id).tBodies[0];
  if (made.length === 0) {
    const only = cell(otherwise, "none");
    only.colSpan = byId(id).tHead.rows[0].cells.length;
    made = [element("tr", only)];
  }
  body.replaceChildren(...made);
}

function facts(id, pairs) {
  byId(id).replaceChildren(...pairs.map(([name, value]) =>
    element("div", [element("dt", name), element("dd", value === UNKNOWN ? unknown() : value)])));
}

// Read aloud when it changes: so it is touched only then.
let verdictShown = "";
function verdict(lines, level, warningLines = []) {
  const now = JSON.stringify([lines, level, warningLines]);
  if (now === verdictShown) return;
  verdictShown = now;
  byId("verdict").replaceChildren(
    ...lines.map((line) => element("p", line, `verdict ${level}`)),
    ...warningLines.map((line) => element("p", line, "verdict degraded")),
  );
}

// The conditions that are problems are in `trouble` already.
function warnings({ conditions = [] }) {
  return conditions
    .filter(({ severity }) => severity === "warning")
    .map(({ node, message, remedy, name }) => `Warning: node ${node} reports: ${message}; ${remedy} (${name})`);
}

// Some lines of `trouble` have only their condition's message. A problem that no line quotes gets its own line.
function withRemedies(lines, { conditions = [], nodes }) {
  const isConnected = (name) => nodes.some((node) => node.name === name && node.connected);
  const problems = conditions.filter(({ severity, node }) => severity !== "warning" && isConnected(node));
  const advice = ({ remedy, name }) => `; ${remedy} (${name})`;
  const completed = lines.map((line) => {
    const condition = problems.find(({ message }) => line.endsWith(message));
    return condition ? line + advice(condition) : line;
  });
  const unquoted = problems.filter((condition) => !completed.some((line) => line.includes(condition.message + advice(condition))));
  return [...completed, ...unquoted.map((condition) => `node ${condition.node} reports: ${condition.message}${advice(condition)}`)];
}

// The lines and the level of the verdict: a cluster that has lost a minority still serves.
function judge({ bucket, cluster, nodes, trouble }) {
  if (cluster.quorum_lost) {
    const details = trouble.some((line) => line.includes(cluster.quorum_lost)) ? trouble : [cluster.quorum_lost, ...trouble];
    return [["Quorum is lost: writes and linearizable reads are blocked.", ...details], "bad"];
  }
  const unchecked = bucket.verdict.state === "restorable" ? "" : " The bucket check has no result yet.";
  if (trouble.length === 0) return [[`No problems detected.${unchecked}`], "good"];
  const voters = nodes.filter((node) => node.voter || node.voter_lost);
  const down = voters.filter((node) => !node.connected).length;
  const voting = voters.filter((node) => node.connected && node.voter).length;
  const hasPrimary = nodes.some((node) => node.primary && node.connected);
  if (down === 0 || !hasPrimary || voting * 2 <= voters.length) return [trouble, "bad"];
  const summary = `${down} of ${voters.length} voters ${down === 1 ? "is" : "are"} down or unreachable. A majority and a Primary remain.`;
  // Each missing voter has one line, so any further line is another problem.
  return [[summary, ...trouble], trouble.length > down ? "bad" : "degraded"];
}

// ---- rates ----

// One for each answer: what had been counted by then, and the rates since the one before.
let samples = [];
let sampledOf = null;

// The bound within which 99 of 100 writes were answered; Infinity: more than one took longer than the last bound.
function mostWithin(then, now, answered) {
  const found = now.answered_within.findIndex(([, total], i) => total - then.answered_within[i][1] >= answered * 0.99);
  return found < 0 ? Infinity : now.answered_within[found][0];
}

function between(then, now) {
  const answered = now.writes.answered_total - then.writes.answered_total;
  const took = now.writes.answered_seconds_total - then.writes.answered_seconds_total;
  return {
    rate: (now.writes.entries_total - then.writes.entries_total) / ((now.at - then.at) / 1000),
    mean: answered > 0 ? took / answered : null,
    most: answered > 0 ? mostWithin(then.writes, now.writes, answered) : null,
  };
}

function append({ up_ms: at, writes }) {
  const now = { at, writes, rate: null, mean: null, most: null };
  samples.push(samples.length > 0 ? { ...now, ...between(samples.at(-1), now) } : now);
}

function sample(status) {
  // Another process counts from zero.
  if (status.history || sampledOf !== status.seen_by || samples.at(-1)?.at >= status.up_ms) samples = [];
  // A rate over a few milliseconds would be noise.
  (status.history ?? []).filter((past) => past.up_ms <= status.up_ms - EVERY_MS / 2).forEach(append);
  append(status);
  sampledOf = status.seen_by;
  while (samples[0].at < status.up_ms - SHOWN_MS) samples.shift();
}

// ---- charts ----

const SVG = "http://www.w3.org/2000/svg";
const WIDTH = 600;
const HEIGHT = 120;

function shape(name, attributes) {
  const made = document.createElementNS(SVG, name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  return made;
}

// The next of 1, 2, 5, 10, … above a value: the scale moves seldom.
function ceiling(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 5, 10].map((step) => step * power).find((step) => step >= value) ?? value;
}

const seen = (key) => samples.map((s) => s[key]).filter((value) => value !== null && Number.isFinite(value));

function draw(id, title, keys, least, text) {
  const top = ceiling(Math.max(least, ...keys.flatMap(seen)));
  const end = samples.at(-1).at;
  const x = (s) => WIDTH * (1 - (end - s.at) / SHOWN_MS);
  const y = (value) => HEIGHT * (1 - Math.min(value, top) / top);
  const svg = shape("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img" });
  const known = seen(keys[0]);
  svg.setAttribute("aria-label", known.length === 0
    ? `${title}: no data yet`
    : `${title} over the last two minutes: from ${text(Math.min(...known))} to ${text(Math.max(...known))}, latest ${text(known.at(-1))}`);
  for (const part of [0, 0.5]) svg.append(shape("line", { x1: 0, x2: WIDTH, y1: HEIGHT * part, y2: HEIGHT * part }));
  keys.forEach((key, i) => {
    // A stretch without a value is a gap in the line.
    const stretches = [[]];
    for (const s of samples) {
      if (s[key] === null) stretches.push([]);
      else stretches.at(-1).push([x(s), y(s[key])]);
    }
    for (const points of stretches.filter((points) => points.length > 0)) {
      // One alone would not be seen.
      if (points.length === 1) points.unshift([points[0][0] - 4, points[0][1]]);
      const line = points.map(([px, py]) => `${px.toFixed(1)} ${py.toFixed(1)}`).join("L");
      if (i === 0) {
        const under = `M${points[0][0].toFixed(1)} ${HEIGHT}L${line}L${points.at(-1)[0].toFixed(1)} ${HEIGHT}Z`;
        svg.append(shape("path", { d: under, class: "under" }));
      }
      svg.append(shape("path", { d: `M${line}`, class: i === 0 ? "first" : "second" }));
    }
  });
  const ages = element("div", [element("span", "2 min ago"), element("span", "now")], "ages");
  byId(id).replaceChildren(element("span", text(top), "top"), element("span", "0", "bottom"), svg, ages);
}

function figures(name, className, key, text) {
  const all = samples.length > 1 ? between(samples[0], samples.at(-1))[key] : null;
  const highest = samples.reduce((most, s) => (s[key] === null ? most : Math.max(most ?? 0, s[key])), null);
  const shown = [samples.at(-1)[key], all, highest].map((value) => number(value === null ? "–" : text(value)));
  return element("tr", [rowHead(element("span", name, className)), ...shown]);
}

function charts() {
  const rate = (value) => (value < 10 ? short : whole).format(value);
  const time = (value) => (Number.isFinite(value) ? span(value) : "above 8 s");
  draw("rate-chart", "Writes per second", ["rate"], 10, rate);
  rows("rate", [figures("writes/s", "key", "rate", rate)]);
  draw("latency-chart", "Write latency", ["mean", "most"], 0.001, time);
  rows("latency", [figures("mean", "key", "mean", time), figures("p99 at most", "key second", "most", time)]);
}

// ---- the rest ----

function role(node) {
  const roles = [];
  if (node.primary) roles.push("Primary");
  else if (node.voter) roles.push("voter");
  else if (node.voter_lost) roles.push("voter, database lost");
  else roles.push(node.stopped ? "stopped" : "learner");
  if (node.elector) roles.push("Elector");
  return roles.join(", ");
}

function clientUrls(node) {
  return node.client_urls.flatMap((text) => {
    try {
      return [new URL(text)].filter((url) => ["http:", "https:"].includes(url.protocol));
    } catch {
      return [];
    }
  });
}

// Another node's page. A client port without TLS serves it. Nodes do not advertise their health port, so a node on another
// host is assumed to use the port of this page.
function pageOf(node, own) {
  const urls = clientUrls(node);
  const plain = urls.find((url) => url.protocol === "http:");
  if (plain) return `${plain.origin}/`;
  const ownHosts = own ? clientUrls(own).map((url) => url.hostname) : [];
  const elsewhere = urls.find((url) => !ownHosts.includes(url.hostname));
  return elsewhere && location.port ? `${location.protocol}//${elsewhere.hostname}:${location.port}/` : null;
}

function nodeRow(node, seenBy, own) {
  const page = node === own ? null : pageOf(node, own);
  const label = page ? Object.assign(element("a", node.name), { href: page }) : node.name;
  const name = rowHead([label, element("small", node.client_urls.join(" "))]);
  const connected = node.name === seenBy ? "this node" : node.connected ? "yes" : "no";
  const behind = node.lag_entries === null ? UNKNOWN : `${node.known_by === "report" && node.lag_entries > 0 ? "≤ " : ""}${count(node.lag_entries)}`;
  const oldest = node.unarchived_seconds === 0 ? "none" : span(node.unarchived_seconds);
  const wrong = !node.connected && node.voter;
  return element("tr", [
    name,
    cell(role(node), node.primary ? "lead" : node.voter_lost ? "wrong" : ""),
    cell(connected, wrong ? "wrong" : ""),
    number(behind),
    number(oldest),
    cell(node.version ?? unknown(), "wide"),
  ]);
}

function quota({ in_use_bytes: used, quota_bytes: limit }) {
  const meter = element("meter");
  Object.assign(meter, { max: limit, low: limit * 0.8, high: limit * 0.95, optimum: 0, value: used });
  meter.setAttribute("aria-label", "Share of the quota in use");
  return [meter, `${bytes(used)} of ${bytes(limit)} (${Math.floor(100 * used / limit)} %)`];
}

function restorable(range) {
  if (range === null) return element("span", "unknown: needs a successful bucket check by the Primary", "none");
  // An imported cluster's log starts at a later revision than 1.
  const from = range.from_ms === null ? "the start of the log" : `revision ${count(range.from_revision)} (${moment(range.from_ms)})`;
  return `from ${from} to revision ${count(range.to_revision)}`;
}

function show(status) {
  const { cluster, bucket, database, nodes } = status;
  document.title = `${cluster.id} – netsy`;
  byId("cluster").textContent = cluster.id;
  byId("seen").textContent = `Reported by ${status.seen_by} at ${clock(status.time_ms)}`;
  const [lines, level] = judge(status);
  verdict(withRemedies(lines, status), level, warnings(status));
  facts("facts", [
    ["Primary", cluster.primary ?? "none"],
    ["Elector", cluster.elector ?? UNKNOWN],
    ["Voters", nodes.filter((node) => node.voter || node.voter_lost).map((node) => node.name).join(", ") || "none"],
    ["Term", count(cluster.term)],
    ["Revision", count(cluster.revision)],
  ]);
  const own = nodes.find((node) => node.name === status.seen_by);
  rows("nodes", nodes.map((node) => nodeRow(node, status.seen_by, own)), "None.");
  const notes = cluster.survives ? [`Durability: ${cluster.survives}.`] : [];
  if (cluster.migration) notes.push(`Migration from etcd at ${cluster.migration.from.join(", ")}: ${cluster.migration.state}.`);
  if (cluster.encryption) {
    notes.push(`The bucket is encrypted, and ${cluster.encryption.plaintext_remains ? "older" : "no"} plaintext remains.`);
  }
  if (nodes.some((node) => node.lag_entries === null)) notes.push("A node's lag is unknown unless the Primary is reachable and has heard from it.");
  if (nodes.some((node) => node.known_by === "report" && node.lag_entries > 0)) notes.push("≤: as of its last heartbeat.");
  byId("nodes-note").textContent = notes.join(" ");
  facts("database", [
    ["Quota in use", quota(database)],
    ["Size on disk", bytes(database.size_bytes)],
    ["Compaction revision", database.compact_revision === 0 ? "never compacted" : count(database.compact_revision)],
    ["Keys", count(database.keys)],
    ["Leases", count(database.leases)],
    ["Watches", count(database.watches)],
  ]);
  sample(status);
  charts();
  facts("bucket", [
    ["Location", bucket.place],
    ["Last response", bucket.answered_seconds_ago === null ? "none yet" : `${span(bucket.answered_seconds_ago)} ago`],
    ["Uploaded through", `index ${count(bucket.last_entry)}, revision ${count(bucket.revision)}`],
    ["Uploaded by this node", `${count(bucket.chunks_total)} chunks, ${count(bucket.chunk_retries_total)} retried`],
    ["Restorable", restorable(bucket.restorable)],
  ]);
  rows("elections", status.elections.map((seen) => element("tr", [
    rowHead(moment(seen.at_ms)),
    number(count(seen.term)),
    cell(seen.primary),
    number(seen.without_primary_seconds === null ? "–" : span(seen.without_primary_seconds)),
    cell(seen.why ?? "–"),
  ])), "None since this node started.");
  rows("snapshots", (bucket.snapshots ?? []).map((made) => element("tr", [
    rowHead(moment(made.at_ms)),
    number(count(made.last_entry)),
    number(count(made.rows)),
    cell(made.node),
  ])), bucket.snapshots === null ? "Unknown: the bucket has not been listed yet." : "None yet.");
}

// ---- asking ----

let timer = 0;
let asking = false;
let answeredAt = null;

async function ask() {
  clearTimeout(timer);
  if (asking) return;
  asking = true;
  let status = null;
  let why = "";
  try {
    // The node's own samples fill the charts at first, and after a pause.
    const hasGap = samples.length === 0 || Date.now() - answeredAt > 2 * EVERY_MS;
    const answer = await fetch(hasGap ? "status?history" : "status", { cache: "no-store", signal: AbortSignal.timeout(10000) });
    status = await answer.json();
  } catch (error) {
    why = error.message;
  }
  asking = false;
  // While nobody looks, the node is left alone.
  if (!document.hidden) timer = setTimeout(ask, EVERY_MS);
  if (status === null) {
    const since = answeredAt === null ? "" : ` since ${clock(answeredAt)}; the data below is stale`;
    verdict([`No response from this node${since} (${why}).`], "bad");
    return;
  }
  answeredAt = Date.now();
  if (status.starting) verdict([`This node is starting: ${status.starting}`], "bad");
  else show(withMemberNames(status));
}

// A member that was added to a running cluster has a generated node ID, so etcd's member names are shown instead.
function withMemberNames(status) {
  const names = new Map(status.nodes.filter((node) => node.member_name).map((node) => [node.name, node.member_name]));
  const idFields = ["name", "node", "primary", "elector", "seen_by"];
  return JSON.parse(JSON.stringify(status), (field, value) => idFields.includes(field) ? names.get(value) ?? value : value);
}

document.addEventListener("visibilitychange", () => { if (!document.hidden) ask(); });
ask();
